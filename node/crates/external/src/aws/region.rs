//! The region that S3 reports for a bucket, when it refuses a request that was meant for another.
//!
//! Only the name of the region is taken from a response, never a host or a URL.

use kuorum_base::info;
use parking_lot::Mutex;

use super::hosts;
use crate::base_url::BaseUrl;
use crate::client::{HttpFailure, header};
use crate::messages::{HttpError, Response};
use crate::xml_element;

/// The length of a DNS label.
const REGION_BYTES_MAX: usize = 63;

/// The region that requests are signed for, and the server that gets them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BucketLocation {
    pub(crate) region: String,
    pub(crate) base_url: BaseUrl,
}

/// The last location that S3 has reported. A lock, since requests run on several threads.
#[derive(Default)]
pub(crate) struct ReportedLocation(Mutex<Option<BucketLocation>>);

impl BucketLocation {
    /// Returns the location that a response asks for, if it is another than that of the request.
    pub(crate) fn reported(response: &Response, signed_region: &str, asked: &BaseUrl) -> Option<Self> {
        if !matches!(response.status, 301 | 307 | 400) {
            return None;
        }
        let body = String::from_utf8_lossy(&response.body);
        let region = header(&response.headers, "x-amz-bucket-region").or_else(|| xml_element(&body, "Region"))?;
        let is_name = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_name || region.is_empty() || region.len() > REGION_BYTES_MAX {
            return None;
        }

        let base_url =
            hosts::s3_host_in(region, asked.host()).map_or_else(|| asked.clone(), |host| asked.at_host(host));
        let is_redirected = response.status != 400 && base_url != *asked;
        (region != signed_region || is_redirected).then(|| Self { region: region.to_owned(), base_url })
    }
}

impl ReportedLocation {
    pub(crate) fn get(&self) -> Option<BucketLocation> {
        self.0.lock().clone()
    }

    pub(crate) fn adopt(&self, location: BucketLocation) {
        let is_first = self.0.lock().replace(location.clone()).is_none();
        if is_first {
            let server = location.base_url.authority();
            info!("using the region that S3 reports for the bucket", region = location.region, server = server);
        }
    }
}

/// Advises to name the region, if a request has not reached AWS's default one. A VPC endpoint or a firewall often lets
/// only the own region through, so that S3 can't report the right one.
pub(crate) fn with_region_advice(mut failure: HttpFailure, asked: &BaseUrl) -> HttpFailure {
    let is_unreachable = matches!(failure.error, HttpError::Dns | HttpError::Connect | HttpError::Timeout);
    if is_unreachable && hosts::is_in_default_region(asked.host()) {
        failure.text += "; if the bucket is in another region, add ?region=REGION to the s3:// URL";
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreachable_default_region_draws_the_advice_to_name_another() {
        for (error, host, is_advised) in [
            (HttpError::Timeout, "s3.us-east-1.amazonaws.com", true),
            (HttpError::Dns, "sts.us-east-1.api.aws", true),
            (HttpError::Tls, "s3.us-east-1.amazonaws.com", false),
            (HttpError::Timeout, "s3.eu-west-1.amazonaws.com", false),
            (HttpError::Timeout, "s3.us-east-1.example.com", false),
        ] {
            let asked = BaseUrl::parse(&format!("https://{host}")).unwrap();
            let failure = with_region_advice(HttpFailure::new(error, "no response"), &asked);
            assert_eq!(failure.text.contains("?region="), is_advised, "{error:?} at {host}");
        }
    }

    #[test]
    fn a_refusal_that_names_another_region_moves_the_bucket() {
        let url = |region: &str| BaseUrl::parse(&format!("https://s3.{region}.amazonaws.com/b")).unwrap();
        for (status, region, is_moved) in [
            (301, "eu-west-1", true),
            (307, "eu-west-1", true),
            (400, "eu-west-1", true),
            (400, "us-east-1", false),
            (200, "eu-west-1", false),
            (301, "a.example/", false),
            (301, "", false),
        ] {
            let expected = is_moved.then(|| BucketLocation { region: region.to_owned(), base_url: url(region) });
            let headers = vec![("x-amz-bucket-region".to_owned(), region.to_owned())];
            let body = format!("<Error><Region>{region}</Region></Error>").into_bytes();
            for response in
                [Response { status, headers, body: Vec::new() }, Response { status, headers: Vec::new(), body }]
            {
                assert_eq!(BucketLocation::reported(&response, "us-east-1", &url("us-east-1")), expected);
            }
        }
    }
}
