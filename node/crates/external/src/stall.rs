//! When a small request counts as lost, as after a NAT gateway has forgotten its connection.
//!
//! Its first attempts end after some seconds of silence. The last attempt has the whole timeout, so a slow server or
//! link still works. The limit grows with the time that responses take, so they soon get each request only once.

use std::time::Duration;

use parking_lot::Mutex;
use ureq::http;

/// Amazon advises repeating a small request after two seconds, and again after four.
const SILENCE_MIN: Duration = Duration::from_secs(3);
const SMALL_BYTES_MAX: u32 = 1 << 20;
/// A body may still be in the socket's buffer when the silence begins. This allows for 1 Mbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(8);
const IDEMPOTENT_METHODS: [&str; 6] = ["GET", "HEAD", "OPTIONS", "PROPFIND", "PUT", "DELETE"];

/// The slowest recent response of one server. A lock, since requests run on several threads.
#[derive(Default)]
pub(crate) struct StallLimits(Mutex<Duration>);

impl StallLimits {
    /// Returns the silence that ends each early attempt. Empty if the request is sent only once.
    pub(crate) fn of(&self, head: &http::Request<()>, body_bytes: usize, timeout: Duration) -> Vec<Duration> {
        let Some(body_bytes) = repeatable_bytes(head, body_bytes) else { return Vec::new() };
        let first = (SILENCE_MIN + TIME_PER_BYTE * body_bytes).max(*self.0.lock() * 2);
        [first, first * 2].into_iter().filter(|silence| *silence <= timeout / 4).collect()
    }

    /// Records how long a response took.
    pub(crate) fn record(&self, head: &http::Request<()>, body_bytes: usize, elapsed: Duration) {
        if repeatable_bytes(head, body_bytes).is_some() {
            let mut slowest = self.0.lock();
            *slowest = elapsed.max(*slowest * 7 / 8);
        }
    }
}

/// Returns the size of the body, if the request is small and may be repeated.
fn repeatable_bytes(head: &http::Request<()>, body_bytes: usize) -> Option<u32> {
    if !IDEMPOTENT_METHODS.contains(&head.method().as_str()) {
        return None;
    }
    u32::try_from(body_bytes).ok().filter(|bytes| *bytes <= SMALL_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(method: &str) -> http::Request<()> {
        http::Request::builder().method(method).body(()).unwrap()
    }

    fn seconds(limits: &StallLimits, head: &http::Request<()>, body_bytes: usize) -> Vec<u64> {
        limits.of(head, body_bytes, Duration::from_secs(60)).iter().map(Duration::as_secs).collect()
    }

    #[test]
    fn only_a_small_idempotent_request_is_repeated() {
        for (method, bytes, expected) in [
            ("GET", 0, &[3, 6][..]),
            ("PUT", 1_000, &[3, 6]),
            ("PUT", 1 << 20, &[11]),
            ("PUT", 2 << 20, &[]),
            ("POST", 0, &[]),
        ] {
            assert_eq!(seconds(&StallLimits::default(), &head(method), bytes), expected, "{method} {bytes}");
        }
    }

    #[test]
    fn a_slow_server_gets_more_time_until_it_is_fast_again() {
        let (limits, get) = (StallLimits::default(), head("GET"));
        for (elapsed, count, expected) in [(5, 1, &[10][..]), (20, 1, &[]), (0, 20, &[3, 6])] {
            for _ in 0..count {
                limits.record(&get, 0, Duration::from_secs(elapsed));
            }
            assert_eq!(seconds(&limits, &get, 0), expected);
        }
    }
}
