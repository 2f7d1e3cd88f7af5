//! Interprets S3 responses, and decides whether a retry may help.
//!
//! S3 may send its status before it knows the outcome. So a 200 counts only if its body is complete and is not an error.

use std::time::Duration;

use kuorum_plugin_sdk::{Failure, host::outbound_http::Response};
use kuorum_plugin_xml::{element, is_error};

use crate::moment::Moment;

/// The delay before the next backup attempt when the server stays busy or broken.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// Error codes that are transient, whatever their HTTP status. The host refreshes expired credentials.
const PASSING: [&str; 10] = [
    "InternalError",
    "SlowDown",
    "ServiceUnavailable",
    "RequestTimeout",
    "OperationAborted",
    "IncompleteBody",
    "BadDigest",
    "KMS.ThrottlingException",
    "ExpiredToken",
    "TokenRefreshRequired",
];

pub(crate) struct Answer(pub(crate) Response);

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.0.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// The server's current time.
    pub(crate) fn now(&self) -> Option<Moment> {
        self.header("date").and_then(Moment::of_header)
    }

    /// The body. Empty if it is not UTF-8.
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.0.body).unwrap_or_default()
    }

    /// Returns the response if it reports success.
    pub(crate) fn accepted(self) -> Result<Self, Failure> {
        match self.0.status {
            200 if is_error(&self.0.body) => Err(self.refusal()),
            200..=299 => Ok(self),
            _ => Err(self.refusal()),
        }
    }

    /// Returns the response if it reports success with a complete XML document. `root` is a prefix of the root element's name,
    /// because servers differ in its suffix.
    pub(crate) fn document(self, root: &str) -> Result<Self, Failure> {
        let answer = self.accepted()?;
        let last_tag = answer.text().rsplit_once("</").map(|(_, tag)| tag).unwrap_or_default();
        match last_tag {
            tag if tag.starts_with(root) => Ok(answer),
            tag if tag.starts_with("ListAllMyBuckets") => Err(Failure::Permanent(
                "the server lists its buckets; with `virtual_host`, the granted host must begin with the bucket's name"
                    .into(),
            )),
            _ => Err(unfit(&format!("is cut off, or is no {root}Result"))),
        }
    }

    /// Extracts up to `max` bytes at `offset` from a GET response. The object has `size` bytes, which is more than `offset`.
    pub(crate) fn piece(self, offset: u64, max: u64, size: u64) -> Result<Vec<u8>, Failure> {
        let answer = self.accepted()?;
        let length = answer.0.body.len() as u64;
        let is_meant =
            |range: &str| range.starts_with(&format!("bytes {offset}-{}/", (offset + length).wrapping_sub(1)));
        let is_range = match answer.header("content-range") {
            Some(range) => is_meant(range) && (1..=max).contains(&length),
            None => answer.0.status == 206 && length == max.min(size - offset),
        };
        if is_range {
            return Ok(answer.0.body);
        }
        // A server may ignore the range, and send the whole object.
        let range = usize::try_from(offset).ok().zip(usize::try_from(size.min(offset + max)).ok());
        let piece = range.filter(|_| length == size).map(|(start, end)| answer.0.body[start..end].to_vec());
        piece.ok_or_else(|| unfit(&format!("is cut off, or is not the range at byte {offset}")))
    }

    /// Says why the server refuses, and whether a retry may help.
    pub(crate) fn refusal(&self) -> Failure {
        let (status, text) = (self.0.status, self.text());
        let code = element(text, "Code").unwrap_or_default();
        let mut why = match (status, code, element(text, "Message")) {
            (300..=399, ..) => {
                let place = self.header("location").or_else(|| element(text, "Endpoint"));
                let place = place.map(|place| format!(" ({place})")).unwrap_or_default();
                format!("the server sends its callers elsewhere{place}, which is not granted")
            }
            (200, "", _) => return unfit("is an error that is cut off"),
            (_, "", _) => format!("the server answers with status {status}"),
            (_, code, None) => format!("the server refuses with {code}"),
            (_, code, Some(message)) => format!("the server refuses with {code}: {message}"),
        };
        let is_of_region = (300..400).contains(&status)
            || (status == 400
                && ["", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"].contains(&code));
        if let Some(region) =
            self.header("x-amz-bucket-region").or_else(|| element(text, "Region")).filter(|_| is_of_region)
        {
            why +=
                &format!("; the bucket is in the region {region}: use it in the server's URL and in the credentials");
        }
        match matches!(status, 408 | 429 | 500 | 502..=599) || PASSING.contains(&code) {
            true => Failure::transient(why, RETRY_AFTER),
            false => Failure::Permanent(why),
        }
    }
}

/// The failure for a successful response that is unusable.
pub(crate) fn unfit(how: &str) -> Failure {
    Failure::transient(format!("the server's answer {how}"), RETRY_AFTER)
}
