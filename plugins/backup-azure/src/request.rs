//! Requests to the container. Each is retried after a transient failure. The host waits between the attempts.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_plugin_sdk::Failure;
use kuorum_plugin_sdk::host::http_stream::{granted_path, path_segment};
use kuorum_plugin_sdk::host::outbound_http::{self, HttpError, Request, Response};
use md5::{Digest as _, Md5};

use crate::refusal::{NO_CONTAINER, refusal};

/// The name under which the container is granted.
const GRANT: &str = "store";
/// The version of the REST API. It has the cold tier.
const VERSION: &str = "2021-12-02";
/// Attempts of one request. With the host's backoff they span 12 to 20 seconds.
const ATTEMPTS_MAX: usize = 7;
/// Attempts that may end in a timeout. Each takes a minute, and the host allows five minutes per call.
const TIMEOUTS_MAX: usize = 3;

pub(crate) struct Call<'a> {
    pub(crate) method: &'a str,
    /// The path with its query.
    pub(crate) path: &'a str,
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) body: &'a [u8],
    /// The purpose, as it follows "refuses to" in messages.
    pub(crate) action: String,
}

impl<'a> Call<'a> {
    /// A request without headers or body.
    pub(crate) fn new(method: &'a str, path: &'a str, action: String) -> Self {
        Self { method, path, headers: &[], body: &[], action }
    }

    /// Retries the request, a bounded number of times, until `read` accepts the response or fails permanently.
    pub(crate) fn send<T>(&self, read: impl Fn(Response) -> Result<T, Failure>) -> Result<T, Failure> {
        let Self { method, path, body, .. } = *self;
        let headers = [&[("x-ms-version", VERSION)], self.headers].concat();
        let (mut attempts, mut timeouts, mut has_new_token) = (0, 0, false);
        loop {
            let sent = outbound_http::send(Request { grant: GRANT, method, path, headers: &headers, body });
            attempts += 1;
            timeouts += usize::from(matches!(sent, Err(HttpError::Timeout)));
            // Retrying does not help with a rejected certificate.
            let is_last = attempts == ATTEMPTS_MAX || timeouts == TIMEOUTS_MAX || matches!(sent, Err(HttpError::Tls));
            // After a 401 the host fetches a new access token, which gets one attempt.
            if !is_last && !has_new_token && sent.as_ref().is_ok_and(|response| response.status == 401) {
                has_new_token = true;
                continue;
            }
            match sent.map_err(Failure::from).and_then(&read) {
                Err(failure) if failure.is_transient() && !is_last => {}
                outcome => return outcome,
            }
        }
    }

    /// Returns the response if it reports success.
    pub(crate) fn accepted(&self, response: Response) -> Result<Response, Failure> {
        if (200..300).contains(&response.status) { Ok(response) } else { Err(refusal(&self.action, &response)) }
    }
}

/// The path of the container: `/CONTAINER`, or `/ACCOUNT/CONTAINER` on a server with path-style URLs.
pub(crate) fn container_path() -> Result<String, Failure> {
    Some(granted_path(GRANT)?).filter(|path| !path.is_empty()).ok_or_else(|| Failure::Permanent(NO_CONTAINER.into()))
}

/// The path of a blob. The configured `prefix` needs no escapes.
pub(crate) fn blob_path(prefix: &str, name: &str) -> Result<String, Failure> {
    let segments: Vec<String> = name.split('/').map(path_segment).collect();
    Ok(format!("{}/{prefix}{}", container_path()?, segments.join("/")))
}

/// The value of `Content-MD5`. It detects corruption in transit, and is no defence against forgery.
pub(crate) fn md5(bytes: &[u8]) -> String {
    STANDARD.encode(Md5::digest(bytes))
}
