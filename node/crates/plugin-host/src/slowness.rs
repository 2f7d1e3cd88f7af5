//! Detects admission plugins that are too slow for an I/O worker.
//!
//! The default limits allow a call a tenth of a second. That is too long for an I/O worker, where all its connections
//! wait. So a plugin that is repeatedly slow is called in a thread pool, until it has been fast for a while.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A call or a start that takes longer counts as slow. The default fuel lasts about as long.
const FAST_MAX: Duration = Duration::from_millis(10);
/// Fast calls that offset one slow call. A busy machine can make any call slow, so a single one changes nothing.
const SLOW_COST: u32 = 1_000;
/// At this debt the plugin counts as slow.
const DEBT_MAX: u32 = 3 * SLOW_COST;
/// The maximum debt. It bounds the number of fast calls before the plugin returns to the I/O workers.
const DEBT_CAP: u32 = 10 * SLOW_COST;

/// The debt of a plugin for its slow calls.
#[derive(Default)]
pub(super) struct Slowness(AtomicU32);

impl Slowness {
    #[inline]
    pub(super) fn is_slow(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= DEBT_MAX
    }

    /// Records how long a call took.
    #[inline]
    pub(super) fn record(&self, took: Duration) {
        let debt = self.0.load(Ordering::Relaxed);
        if took > FAST_MAX {
            self.0.store((debt + SLOW_COST).min(DEBT_CAP), Ordering::Relaxed);
        } else if debt > 0 {
            // If two threads do this at once, one change may be lost, which does not matter.
            self.0.store(debt - 1, Ordering::Relaxed);
        }
    }

    /// Records that the plugin could not start within an I/O worker's budget.
    pub(super) fn record_slow_start(&self) {
        self.0.store(DEBT_CAP, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_calls_in_a_row_make_a_plugin_slow_until_it_has_been_quick_for_long() {
        let (slowness, slow, fast) = (Slowness::default(), 2 * FAST_MAX, FAST_MAX / 2);
        for _ in 0..5 {
            slowness.record(slow);
            assert!(!slowness.is_slow(), "one may be the machine's fault");
            (0..SLOW_COST).for_each(|_| slowness.record(fast));
        }
        (0..3).for_each(|_| slowness.record(slow));
        assert!(slowness.is_slow());
        slowness.record(fast);
        assert!(!slowness.is_slow());
        slowness.record_slow_start();
        (0..DEBT_CAP - DEBT_MAX).for_each(|_| slowness.record(fast));
        assert!(slowness.is_slow());
        slowness.record(fast);
        assert!(!slowness.is_slow());
    }
}
