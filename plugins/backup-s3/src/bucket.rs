//! Requests to the bucket. Each is retried after a transient failure. The host waits between the attempts.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kuorum_plugin_sdk::{
    Failure,
    host::outbound_http::{self, HttpError, Request},
};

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
        let path = &match (self.0.virtual_host, escaped(key, true)) {
            (true, key) => format!("/{key}{query}"),
            (false, key) if key.is_empty() => format!("/{}{query}", self.0.bucket),
            (false, key) => format!("/{}/{key}{query}", self.0.bucket),
        };
        let headers: Vec<(&str, &str)> = call.headers.iter().map(|(name, value)| (&**name, &**value)).collect();
        let (mut attempts, mut timeouts) = (0, 0);
        loop {
            let sent = outbound_http::send(Request { grant: GRANT, method, path, headers: &headers, body });
            attempts += 1;
            timeouts += usize::from(matches!(sent, Err(HttpError::Timeout)));
            // Retrying does not help with a rejected certificate.
            let is_last = attempts == ATTEMPTS_MAX || timeouts == TIMEOUTS_MAX || matches!(sent, Err(HttpError::Tls));
            match sent.map_err(Failure::from).and_then(|response| read(Answer(response))) {
                Err(Failure::Transient(_)) if !is_last => {}
                outcome => return outcome,
            }
        }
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

    /// The checksum header with which the server detects a corrupt body, if checksums are enabled.
    pub(crate) fn checksum(&self, body: &[u8]) -> Headers {
        let sum = self.0.checksums.then(|| BASE64_STANDARD.encode(crc32c::crc32c(body).to_be_bytes()));
        sum.map(|sum| ("x-amz-checksum-crc32c".into(), sum)).into_iter().collect()
    }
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
