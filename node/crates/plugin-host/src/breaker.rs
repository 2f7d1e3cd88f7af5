//! The circuit breaker: after consecutive failures a plugin is quarantined for a cooldown, and then one call probes it.
//!
//! Each trap costs a new instance, and each missed deadline costs the whole budget, so calling a broken plugin only slows the
//! member down. During the quarantine, every call fails at once, and the manifest's `on_failure` applies. Callers pass in the
//! time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Consecutive failures that open the breaker.
const FAILURES_MAX: u32 = 5;
/// How long the breaker stays open before a probe.
const REST: Duration = Duration::from_secs(5);
/// A plugin that has not been probed for this long is reported as healthy again. Some are called only once a minute.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(2);

/// The state of one plugin's circuit breaker on this member, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Closed: the plugin is called as usual. `failures` counts the consecutive failures so far.
    Asked { failures: u32 },
    /// Half-open: one call is probing the plugin.
    Tried,
    /// Open: the plugin is not called.
    Quarantined,
}

#[derive(Default)]
pub(super) struct Breaker {
    /// Consecutive failures. From `FAILURES_MAX` on the breaker is open.
    failures: AtomicU32,
    /// A lock, since both fields change together. Calls take it only after a failure.
    rest: Mutex<Rest>,
}

#[derive(Default)]
struct Rest {
    since: Option<Instant>,
    is_tried: bool,
}

impl Breaker {
    /// Whether a call is allowed. After `true` the caller must report the outcome. Reads the clock only if the breaker is open.
    #[inline]
    pub(super) fn permits(&self, now: impl FnOnce() -> Instant) -> bool {
        self.failures.load(Ordering::Relaxed) < FAILURES_MAX || self.begin_trial(now())
    }

    #[cold]
    fn begin_trial(&self, now: Instant) -> bool {
        let mut rest = self.rest.lock();
        match rest.since {
            Some(since) if rest.is_tried || now.saturating_duration_since(since) < REST => false,
            Some(_) => {
                rest.is_tried = true;
                true
            }
            // The breaker closed after the count was read.
            None => true,
        }
    }

    /// Records a success. Returns whether that closed the breaker.
    #[inline]
    pub(super) fn note_success(&self) -> bool {
        self.failures.load(Ordering::Relaxed) > 0 && self.close()
    }

    #[cold]
    fn close(&self) -> bool {
        let mut rest = self.rest.lock();
        // Reset under the lock. A concurrent failure could otherwise leave the breaker open with a count of 0, forever.
        self.failures.store(0, Ordering::Relaxed);
        std::mem::take(&mut *rest).since.is_some()
    }

    /// Withdraws a permitted call without an outcome. If it was the probe, a later call may probe.
    pub(super) fn put_off(&self) {
        self.rest.lock().is_tried = false;
    }

    /// Records a failure. Returns whether it opened the breaker.
    #[cold]
    pub(super) fn note_failure(&self, now: Instant) -> bool {
        let mut rest = self.rest.lock();
        let failures = self.failures.load(Ordering::Relaxed).saturating_add(1);
        if failures >= FAILURES_MAX {
            *rest = Rest { since: Some(now), is_tried: false };
        }
        self.failures.store(failures, Ordering::Relaxed);
        failures == FAILURES_MAX
    }

    pub(super) fn health(&self, now: Instant) -> Health {
        let failures = self.failures.load(Ordering::Relaxed);
        let rest = self.rest.lock();
        match rest.since {
            None => Health::Asked { failures },
            Some(_) if rest.is_tried => Health::Tried,
            // The cooldown is long over, but no call has probed the plugin.
            Some(since) if now.saturating_duration_since(since) >= FORGOTTEN_AFTER => Health::Asked { failures },
            Some(_) => Health::Quarantined,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_in_a_row_open_it_and_a_success_between_them_does_not() {
        let (breaker, now) = (Breaker::default(), crate::engine::now());
        for _ in 1..FAILURES_MAX {
            assert!(!breaker.note_failure(now));
        }
        breaker.note_success();
        assert_eq!(breaker.health(now), Health::Asked { failures: 0 });
        for _ in 1..FAILURES_MAX {
            assert!(breaker.permits(|| now));
            assert!(!breaker.note_failure(now));
        }
        assert!(breaker.note_failure(now));
        assert!(!breaker.permits(|| now));
        assert_eq!(breaker.health(now), Health::Quarantined);
    }

    #[test]
    fn after_a_rest_one_call_tries_it() {
        let (breaker, now) = (Breaker::default(), crate::engine::now());
        for _ in 0..FAILURES_MAX {
            breaker.note_failure(now);
        }
        assert!(breaker.permits(|| now + REST));
        assert_eq!(breaker.health(now), Health::Tried);
        assert!(!breaker.permits(|| now + REST));
        assert!(!breaker.note_failure(now + REST));
        assert!(!breaker.permits(|| now + REST + REST / 2));
        assert!(breaker.permits(|| now + 2 * REST));
        breaker.put_off();
        assert!(breaker.permits(|| now + 2 * REST), "the probe was withdrawn");
        breaker.note_success();
        assert!(breaker.permits(|| now + 2 * REST));
        assert_eq!(breaker.health(now), Health::Asked { failures: 0 });
    }
}
