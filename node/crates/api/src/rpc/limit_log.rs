//! Counts the requests that a limit refuses, and names the limit in the log, at a bounded rate.

use std::net::SocketAddr;
use std::time::Duration;

use kuorum_base::{metrics, warn};
use kuorum_state::limit::Limit;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How often each limit is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

// A lock, since all I/O workers refuse requests. Held for a few comparisons.
static TALLIES: Mutex<[Tally; Limit::ALL.len()]> =
    Mutex::new([const { Tally { logged_at: None, refused: 0 } }; Limit::ALL.len()]);

struct Tally {
    logged_at: Option<Instant>,
    /// The refusals since then.
    refused: u64,
}

impl Tally {
    /// Counts a refusal. If a line is due, returns the number of refusals that it stands for.
    fn add(&mut self, now: Instant) -> Option<u64> {
        self.refused += 1;
        if self.logged_at.is_some_and(|logged_at| now - logged_at < LOG_INTERVAL) {
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.refused))
    }
}

/// `request` is the name of a method, or says what else was refused.
pub(super) fn report(limit: Limit, request: &str, client: SocketAddr) {
    metrics::get().limit_refusals(limit.name()).increment(1);
    let Some(refused) = TALLIES.lock()[limit as usize].add(Instant::now()) else { return };
    warn!(
        "a limit has refused a request",
        limit = limit.name(),
        reason = limit.meaning(),
        request = request,
        "remote-addr" = client,
        "refused-since-last-line" = refused
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_stands_for_all_refusals_since_the_last() {
        let (mut tally, now) = (Tally { logged_at: None, refused: 0 }, Instant::now());
        let lines = [0, 1, 9, 10, 11].map(|seconds| tally.add(now + Duration::from_secs(seconds)));
        assert_eq!(lines, [Some(1), None, None, Some(3), None]);
    }

    #[test]
    fn the_manual_explains_each_limit() {
        let manual = include_str!("../../../../docs/quota-and-limits.md");
        for limit in Limit::ALL {
            assert!(manual.contains(&format!("| `{}` |", limit.name())), "{limit:?}");
        }
    }
}
