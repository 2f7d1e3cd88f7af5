//! Signs requests with AWS Signature Version 4 (SigV4), by reqsign.

use std::sync::Arc;

use kuorum_base::{clock, hex};
use reqsign_aws_v4::{Credential as AccessKey, RequestSigner};
use reqsign_core::SignRequest as _;
use ureq::http;

use super::keys::Keys;
use crate::base_url::RequestTarget;
use crate::client::{HttpFailure, header_pairs};
use crate::messages::Response;
use crate::{issuer, xml_element};

/// Error codes by which a server says that a temporary key is no longer valid.
const EXPIRED: [&str; 4] = ["ExpiredToken", "TokenRefreshRequired", "InvalidToken", "InvalidAccessKeyId"];
const CONTENT_HASH: &str = "x-amz-content-sha256";
const ADDED_HEADERS: [&str; 4] = [CONTENT_HASH, "x-amz-date", "x-amz-security-token", "authorization"];

type Headers = Vec<(String, String)>;

/// Signs with the current access key.
pub(crate) struct SigV4Signer {
    pub(crate) region: String,
    pub(super) service: String,
    pub(super) keys: Arc<Keys>,
}

pub(crate) struct UnsignedRequest<'a> {
    pub(crate) method: &'a str,
    /// The header `Host`.
    pub(crate) authority: &'a str,
    pub(crate) target: &'a RequestTarget,
    pub(crate) headers: &'a [(String, String)],
    /// `None` for a streamed body, whose hash is not known in time. It is left out of the signature.
    pub(crate) body: Option<&'a [u8]>,
}

impl SigV4Signer {
    /// Returns the SigV4 headers for a request. May have to fetch a key first.
    pub(crate) fn sign(&self, request: &UnsignedRequest<'_>) -> Result<Headers, HttpFailure> {
        let key = self.keys.current()?;
        let token = key.session_token.as_deref().unwrap_or_default();
        for (name, value) in
            [("access key id", &*key.access_key_id), ("session token", token), ("region", &*self.region)]
        {
            if !value.is_ascii() {
                return Err(HttpFailure::no_credentials(format!("the AWS {name} is not ASCII: copy it again")));
            }
        }

        let signer = RequestSigner::new(&self.service, &self.region).with_time(issuer::timestamp(clock::unix_ms()));
        signature_headers(&signer, &key, request)
            .map_err(|error| HttpFailure::denied(format!("the request can't be signed: {error}")))
    }

    /// Discards a temporary key that the server reports as expired, whatever this member's clock says.
    pub(crate) fn observe(&self, response: &Response) {
        if matches!(response.status, 400 | 401 | 403)
            && xml_element(&String::from_utf8_lossy(&response.body), "Code").is_some_and(|code| EXPIRED.contains(&code))
        {
            self.keys.invalidate();
        }
    }
}

fn signature_headers(
    signer: &RequestSigner,
    key: &AccessKey,
    request: &UnsignedRequest<'_>,
) -> reqsign_core::Result<Headers> {
    let UnsignedRequest { method, authority, target, headers, body } = *request;
    // A body has megabytes. ring hashes it nearly twice as fast on a CPU without SHA instructions.
    let hash = |body| hex(ring::digest::digest(&ring::digest::SHA256, body).as_ref());

    // The scheme is not signed.
    let uri = format!("https://{authority}{}?{}", target.path, target.query);
    let mut head = http::Request::builder().method(method).uri(uri).header("host", authority);
    head = head.header(CONTENT_HASH, body.map_or_else(|| "UNSIGNED-PAYLOAD".to_owned(), hash));
    for (name, value) in headers {
        head = head.header(name, value);
    }
    let (mut head, ()) = head.body(())?.into_parts();

    issuer::complete(signer.sign_request(&issuer::offline_context(), &mut head, Some(key), None))?;
    let mut added = header_pairs(&head.headers);
    added.retain(|(name, _)| ADDED_HEADERS.contains(&name.as_str()));
    Ok(added)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base_url::BaseUrl;
    use crate::client::header;

    #[test]
    fn a_key_that_fits_no_header_is_an_error() {
        let keys = Arc::new(Keys::fixed("KEY\u{200b}".to_owned(), "s".to_owned(), None));
        let signer = SigV4Signer { region: "r".to_owned(), service: "s3".to_owned(), keys };
        let target = &RequestTarget { path: "/".to_owned(), query: String::new() };
        let request = UnsignedRequest { method: "GET", authority: "a", target, headers: &[], body: None };
        assert!(signer.sign(&request).unwrap_err().text.contains("access key id is not ASCII"));
    }

    /// The examples are those of Amazon's guide to S3.
    #[test]
    fn the_signatures_are_those_of_amazons_examples() {
        let key = AccessKey {
            access_key_id: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret_access_key: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            ..AccessKey::default()
        };
        let signer = RequestSigner::new("s3", "us-east-1").with_time(issuer::timestamp(1_369_353_600_000));
        let base_url = BaseUrl::parse("https://examplebucket.s3.amazonaws.com").unwrap();
        let range = [("Range".to_owned(), "bytes=0-9".to_owned())];
        for (path, headers, expected) in [
            ("/test.txt", &range[..], "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"),
            ("/?lifecycle", &[], "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
            ("/?max-keys=2&prefix=J", &[], "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
        ] {
            let target = base_url.target(path).unwrap();
            let authority = base_url.authority();
            let request =
                UnsignedRequest { method: "GET", authority: &authority, target: &target, headers, body: Some(b"") };
            let signed = signature_headers(&signer, &key, &request).unwrap();
            let authorization = header(&signed, "authorization").unwrap();
            assert!(authorization.ends_with(&format!("Signature={expected}")), "{path}: {authorization}");
        }
    }
}
