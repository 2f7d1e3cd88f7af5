//! Backoff between the requests in one call of a plugin.
//!
//! Only the plugin knows which requests are safe to retry, and it has no clock. So the host waits before a request that
//! repeats the last one, or that follows a response of a busy server. The wait doubles each time.

use std::hash::{Hash as _, Hasher as _};
use std::time::Duration;

use kuorum_base::{backoff, clock};
use xxhash_rust::xxh3::Xxh3;

use crate::client::header;
use crate::messages::{Request, Response};

const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The first pause after a 429 or 5xx. S3 takes some seconds to recover from SlowDown.
const FIRST_BUSY_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);

/// Computes the pause before each request of one plugin call.
#[derive(Default)]
pub struct RequestPacer {
    /// The hash of the last request.
    last: Option<u64>,
    /// The minimum pause that the last response calls for, if the server was busy.
    busy: Option<Duration>,
    /// Consecutive pauses.
    pauses: u32,
    is_retry: bool,
    has_retried: bool,
}

impl RequestPacer {
    /// Records a request, and returns how long to wait before sending it.
    pub fn before(&mut self, request: &Request) -> Duration {
        let Request { grant, method, path, headers, body } = request;
        let mut hasher = Xxh3::new();
        (grant, method, path, headers, body).hash(&mut hasher);
        let hash = Some(hasher.finish());
        self.is_retry = std::mem::replace(&mut self.last, hash) == hash;
        self.has_retried |= self.is_retry;
        let (first, least) = match (self.busy.take(), self.is_retry) {
            (Some(least), _) => (FIRST_BUSY_PAUSE, least),
            (None, true) => (FIRST_PAUSE, Duration::ZERO),
            (None, false) => {
                self.pauses = 0;
                return Duration::ZERO;
            }
        };
        let pause = backoff::doubled(first, self.pauses, PAUSE_MAX);
        self.pauses += 1;
        // Up to an eighth of jitter keeps clusters that share a server from retrying in step.
        let jitter = pause * u32::from(clock::unix_ms().to_le_bytes()[0]) / (8 * 256);
        (pause + jitter).max(least)
    }

    /// Records a response. That of a busy server delays the next request.
    pub fn after(&mut self, response: &Response) {
        let seconds = header(&response.headers, "retry-after").and_then(|seconds| seconds.parse().ok());
        let least = Duration::from_secs(seconds.unwrap_or(0)).min(RETRY_AFTER_MAX);
        self.busy = matches!(response.status, 429 | 500 | 502..=599).then_some(least);
    }

    /// Returns whether the last request was the same as the one before it.
    pub fn is_retry(&self) -> bool {
        self.is_retry
    }

    /// Returns whether any request of this call was a retry.
    pub fn has_retried(&self) -> bool {
        self.has_retried
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes requests, each with the status and the `Retry-After` of its response, and the pause before it without
    /// jitter.
    fn check(steps: &[(&str, u16, &str, u64)]) {
        let mut backoff = RequestPacer::default();
        for (at, (body, status, retry_after, ms)) in steps.iter().copied().enumerate() {
            let text = String::new;
            let request = Request { grant: text(), method: text(), path: text(), headers: vec![], body: body.into() };
            let pause = backoff.before(&request);
            let least = Duration::from_millis(ms);
            assert!((least..=least * 9 / 8).contains(&pause), "step {at}: {pause:?}");
            let headers = vec![("retry-after".to_owned(), retry_after.to_owned())];
            backoff.after(&Response { status, headers, body: Vec::new() });
        }
    }

    #[test]
    fn pauses_double_up_to_their_bound_and_end_with_a_new_request() {
        check(&[("a", 200, "", 0), ("a", 200, "", 250), ("a", 200, "", 500), ("b", 200, "", 0), ("b", 200, "", 250)]);
        check(&[
            ("a", 503, "", 0),
            ("a", 500, "", 1000),
            ("b", 429, "", 2000),
            ("b", 503, "", 4000),
            ("b", 200, "", 4000),
        ]);
        check(&[("a", 503, "3", 0), ("a", 429, "86400", 3000), ("a", 501, "", 10_000), ("b", 200, "", 0)]);
    }
}
