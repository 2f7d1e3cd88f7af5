//! Requests to the bucket. Each is retried after a transient failure. The host waits between the attempts.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kuorum_plugin_sdk::{
    Failure,
    host::http_stream::granted_path,
    host::outbound_http::{self, HttpError, Request},
};
use md5::{Digest as _, Md5};

use crate::{answer::Answer, config::Config};

/// The name under which the server is granted.
const GRANT: &str = "store";
/// Attempts of one request. With the host's backoff they span 12 to 20 seconds.
const ATTEMPTS_MAX: usize = 7;
/// Attempts that may end in a timeout. Each takes a minute, and the host allows five minutes per call.
const TIMEOUTS_MAX: usize = 3;

pub(crate) type Headers = Vec<(String, String)>;

/// The bucket and its configuration.
pub(crate) struct Bucket(pub(crate) Config);

/// A request about the bucket or, with a key, about an object.
pub(crate) struct Call<'a> {
    pub(crate) method: &'a str,
    pub(crate) key: &'a str,
    /// Begins with its question mark, or is empty.
    pub(crate) query: &'a str,
    pub(crate) headers: Headers,
    pub(crate) body: &'a [u8],
}

impl<'a> Call<'a> {
    /// A request without headers or body.
    pub(crate) fn new(method: &'a str, key: &'a str, query: &'a str) -> Self {
        Self { method, key, query, headers: Vec::new(), body: &[] }
    }
}

impl Bucket {
    /// The object key of a blob.
    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.0.prefix)
    }

    /// Retries a request, a bounded number of times, until `read` accepts the response or fails permanently.
    pub(crate) fn ask<T>(&self, call: &Call, read: impl Fn(Answer) -> Result<T, Failure>) -> Result<T, Failure> {
        let Call { method, key, query, body, .. } = *call;
        let path = &format!("{}{query}", self.path(key)?);
        let headers: Vec<(&str, &str)> = call.headers.iter().map(|(name, value)| (&**name, &**value)).collect();
        let (mut attempts, mut timeouts) = (0, 0);
        loop {
            let sent = outbound_http::send(Request { grant: GRANT, method, path, headers: &headers, body });
            attempts += 1;
            timeouts += usize::from(matches!(sent, Err(HttpError::Timeout)));
            // Retrying does not help with a rejected certificate.
            let is_last = attempts == ATTEMPTS_MAX || timeouts == TIMEOUTS_MAX || matches!(sent, Err(HttpError::Tls));
            match sent.map_err(Failure::from).and_then(|response| read(Answer(response))) {
                Err(failure) if failure.is_transient() && !is_last => {}
                outcome => return outcome,
            }
        }
    }

    /// The path of an object, or of the bucket if the key is empty.
    fn path(&self, key: &str) -> Result<String, Failure> {
        let granted = granted_path(GRANT)?;
        let key = escaped(key, true);
        if self.0.virtual_host {
            return Ok(format!("{granted}/{key}"));
        }

        // A grant of the bucket includes the endpoint's path. Any other must be one of the whole server.
        let bucket = format!("/{}", self.0.bucket);
        let bucket = if granted.ends_with(&bucket) { granted } else { bucket };
        Ok(if key.is_empty() { bucket } else { format!("{bucket}/{key}") })
    }

    /// Sends a HEAD request for an object. `None` if the object does not exist.
    pub(crate) fn head(&self, key: &str) -> Result<Option<Answer>, Failure> {
        self.ask(&Call::new("HEAD", key, ""), unless_gone)
    }

    /// Deletes an object or an upload. `None` if it is gone already, as after an attempt whose response was lost.
    pub(crate) fn delete(&self, key: &str, query: &str) -> Result<Option<Answer>, Failure> {
        self.ask(&Call::new("DELETE", key, query), unless_gone)
    }

    pub(crate) fn abort(&self, key: &str, upload: &str) -> Result<(), Failure> {
        self.delete(key, &format!("?uploadId={}", escaped(upload, false))).map(drop)
    }

    /// The header with which the server detects a corrupt body, if checksums are enabled. Object Lock needs one. Not
    /// all servers take the newer `x-amz-checksum-` headers.
    pub(crate) fn checksum(&self, body: &[u8]) -> Headers {
        if !self.0.checksums {
            return Vec::new();
        }
        vec![("content-md5".into(), BASE64_STANDARD.encode(Md5::digest(body)))]
    }
}

/// The query that names a version of an object.
pub(crate) fn version_query(version: &str) -> String {
    format!("?versionId={}", escaped(version, false))
}

pub(crate) fn unless_gone(answer: Answer) -> Result<Option<Answer>, Failure> {
    // A 404 without a body may also mean that the bucket is missing. The next request reveals that.
    match answer.0.status == 404 && !answer.text().contains("NoSuchBucket") {
        true => Ok(None),
        false => answer.accepted().map(Some),
    }
}

/// Percent-encodes a string for a URL.
pub(crate) fn escaped(text: &str, is_path: bool) -> String {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    let digit = |bits: u8| char::from(DIGITS[usize::from(bits)]);
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => escaped.push(char::from(byte)),
            b'/' if is_path => escaped.push('/'),
            _ => escaped.extend(['%', digit(byte >> 4), digit(byte & 15)]),
        }
    }
    escaped
}
