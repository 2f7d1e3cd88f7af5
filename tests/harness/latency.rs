//! Bounds on latencies, which only `make latency-test` checks.
//!
//! Only timing shows that a member blocks no client. But a busy machine also stalls, now and then for seconds. So the
//! gate runs each scenario once for its other assertions, and only prints the latency. `make latency-test` runs the
//! same tests one at a time on an idle machine. A test that calls [`check`] belongs in the runner's group `latency`.

use std::time::Duration;

use crate::random::count;

/// The variable that turns the checks on. It has the percentage of its bound that each latency may reach.
const PERCENT_VARIABLE: &str = "KUORUM_LATENCY_PERCENT";

/// Prints a latency. Asserts its bound if the environment asks for that.
#[track_caller]
pub fn check(what: &str, latency: Duration, bound: Duration) {
    eprintln!("{what} took {latency:.1?}; the bound is {bound:.1?}");
    if std::env::var_os(PERCENT_VARIABLE).is_some() {
        let allowed = bound * count(PERCENT_VARIABLE, 100_u32) / 100;
        assert!(latency <= allowed, "{what} took {latency:.1?}, but at most {allowed:.1?} is allowed");
    }
}
