//! HTTP requests to servers that the operator grants by name, for backup targets.
//!
//! A grant fixes scheme, host, port, method and path prefix. The host adds the credentials, and the
//! plugin never sees them. For bodies of any size, see [`http_stream`](super::http_stream).

use std::time::Duration;

use crate::Failure;
#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::outbound_http as raw;
pub use crate::bindings::host::kuorum::policy::outbound_http::{HttpError, Request, Response};
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::outbound_http as raw;

/// The retry delay after a network error.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Sends a request and waits for the response, whatever its status.
///
/// To retry, send the same request again, a bounded number of times. The host waits before each retry, with exponential backoff.
pub fn send(request: Request) -> Result<Response, HttpError> {
    raw::send(request)
}

impl Response {
    /// The value of a header, by its name in any case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns the response if its status is 2xx, and else its [failure](Response::to_failure).
    pub fn require_success(self) -> Result<Self, Failure> {
        if (200..300).contains(&self.status) { Ok(self) } else { Err(self.to_failure()) }
    }

    /// The failure for a status that was not expected. It is transient if the server is busy, full or broken.
    pub fn to_failure(&self) -> Failure {
        let advice = match self.status {
            300..=399 => ", a redirect, which is not followed: grant the final URL",
            401 => " Unauthorized: check the credentials",
            403 => " Forbidden: check the permissions on the server",
            404 => " Not Found",
            405 => " Method Not Allowed: enable the method on the server",
            411 => " Length Required: it takes no chunked body",
            413 => " Content Too Large: raise its limit on request bodies, or store parts",
            507 => " Insufficient Storage: free space on the server",
            _ => "",
        };
        let text = format!("the server answers {}{advice}", self.status);
        match self.status {
            408 | 423 | 429 | 500.. => Failure::transient(text, RETRY_AFTER),
            _ => Failure::Permanent(text),
        }
    }
}

impl HttpError {
    /// Network errors and server errors are transient.
    pub(crate) fn to_failure(self) -> Failure {
        let transient = |text: &str| Failure::transient(text, RETRY_AFTER);
        match self {
            Self::Denied => Failure::Permanent("a request that no grant covers".into()),
            Self::TooLarge => Failure::Permanent("a request or an answer is larger than the host hands over".into()),
            Self::Dns => transient("the name of the server can't be resolved"),
            Self::Connect => transient("no connection to the server"),
            Self::Tls => transient("TLS with the server fails"),
            Self::Timeout => transient("the server does not answer in time"),
            Self::Protocol => transient("the server does not speak HTTP"),
        }
    }
}
