//! Latency assertions on a machine that may stall.
//!
//! Only timing shows that a member blocks no client. But a busy machine also stalls, now and then for seconds. A faulty
//! member blocks clients every time. So an attempt in which a client had to wait is retried.

use std::time::Duration;

const ATTEMPTS: usize = 4;

/// Retries until no client waits longer than `most` in one attempt. An attempt returns its longest wait.
///
/// # Panics
/// Panics when somebody waited for longer in every attempt.
pub async fn holds_up_nobody(most: Duration, mut attempt: impl AsyncFnMut() -> Duration) {
    let mut waited = Vec::new();
    while waited.len() < ATTEMPTS {
        let longest = attempt().await;
        if longest <= most {
            return;
        }
        eprintln!("somebody waited for {longest:?}, and {most:?} is the most");
        waited.push(longest);
    }
    panic!("somebody waited for more than {most:?} every time: {waited:?}");
}
