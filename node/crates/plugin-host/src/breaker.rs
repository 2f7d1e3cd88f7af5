//! The circuit breaker: after consecutive failures a plugin is quarantined for a cooldown, and then one call probes it.
//!
//! Each trap costs a new instance, and each missed deadline costs the whole budget, so calling a broken plugin only
//! slows the member down. During the quarantine, every call fails at once, and the manifest's `on_failure` applies.
//! Callers pass in the time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Consecutive failures that open the breaker.
const FAILURES_MAX: u32 = 5;
/// How long the breaker stays open before a probe.
const COOLDOWN: Duration = Duration::from_secs(5);
/// A plugin that has not been probed for this long is reported as healthy again. Some are called only once a minute.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(2);

/// The state of one plugin's circuit breaker on this member, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BreakerState {
    /// Closed: the plugin is called as usual. `failures` counts the consecutive failures so far.
    Closed { failures: u32 },
    /// Half-open: one call is probing the plugin.
    HalfOpen,
    /// Open: the plugin is not called.
    Open,
}

#[derive(Default)]
pub(super) struct CircuitBreaker {
    /// Consecutive failures. From `FAILURES_MAX` on the breaker is open.
    failures: AtomicU32,
    /// A lock, since both fields change together. Calls take it only after a failure.
    cooldown: Mutex<Cooldown>,
}

#[derive(Default)]
struct Cooldown {
    since: Option<Instant>,
    is_probing: bool,
}

impl CircuitBreaker {
    /// Returns whether a call is allowed. After `true` the caller must report the outcome. Reads the clock only if the
    /// breaker is open.
    #[inline]
    pub(super) fn permits(&self, now: impl FnOnce() -> Instant) -> bool {
        self.failures.load(Ordering::Relaxed) < FAILURES_MAX || self.begin_probe(now())
    }

    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.failures.load(Ordering::Relaxed) >= FAILURES_MAX
    }

    /// Returns whether the next failure would open the breaker.
    #[inline]
    pub(super) fn is_about_to_open(&self) -> bool {
        self.failures.load(Ordering::Relaxed) == FAILURES_MAX - 1
    }

    /// Records a failure unless that would open the breaker. Returns whether it did.
    pub(super) fn record_failure_unless_last(&self) -> bool {
        let count = |failures: u32| (failures < FAILURES_MAX - 1).then(|| failures + 1);
        self.failures.try_update(Ordering::Relaxed, Ordering::Relaxed, count).is_ok()
    }

    #[cold]
    fn begin_probe(&self, now: Instant) -> bool {
        let mut cooldown = self.cooldown.lock();
        match cooldown.since {
            Some(since) if cooldown.is_probing || now.saturating_duration_since(since) < COOLDOWN => false,
            Some(_) => {
                cooldown.is_probing = true;
                true
            }
            // The breaker closed after the count was read.
            None => true,
        }
    }

    /// Records a success. Returns whether that closed the breaker.
    #[inline]
    pub(super) fn record_success(&self) -> bool {
        self.failures.load(Ordering::Relaxed) > 0 && self.close()
    }

    #[cold]
    fn close(&self) -> bool {
        let mut cooldown = self.cooldown.lock();
        // Reset under the lock. A concurrent failure could otherwise leave the breaker open with a count of 0, forever.
        self.failures.store(0, Ordering::Relaxed);
        std::mem::take(&mut *cooldown).since.is_some()
    }

    /// Withdraws a permitted call without an outcome. If it was the probe, a later call may probe.
    pub(super) fn withdraw(&self) {
        self.cooldown.lock().is_probing = false;
    }

    /// Records a failure. Returns whether it opened the breaker.
    #[cold]
    pub(super) fn record_failure(&self, now: Instant) -> bool {
        let mut cooldown = self.cooldown.lock();
        let failures = self.failures.load(Ordering::Relaxed).saturating_add(1);
        if failures >= FAILURES_MAX {
            *cooldown = Cooldown { since: Some(now), is_probing: false };
        }
        self.failures.store(failures, Ordering::Relaxed);
        failures == FAILURES_MAX
    }

    pub(super) fn state(&self, now: Instant) -> BreakerState {
        let failures = self.failures.load(Ordering::Relaxed);
        let cooldown = self.cooldown.lock();
        match cooldown.since {
            None => BreakerState::Closed { failures },
            Some(_) if cooldown.is_probing => BreakerState::HalfOpen,
            // The cooldown is long over, but no call has probed the plugin.
            Some(since) if now.saturating_duration_since(since) >= FORGOTTEN_AFTER => BreakerState::Closed { failures },
            Some(_) => BreakerState::Open,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_in_a_row_open_it_and_a_success_between_them_does_not() {
        let (breaker, now) = (CircuitBreaker::default(), crate::engine::now());
        for _ in 1..FAILURES_MAX {
            assert!(!breaker.record_failure(now));
        }
        breaker.record_success();
        assert_eq!(breaker.state(now), BreakerState::Closed { failures: 0 });
        for _ in 1..FAILURES_MAX {
            assert!(breaker.permits(|| now));
            assert!(!breaker.record_failure(now));
        }
        assert!(breaker.record_failure(now));
        assert!(!breaker.permits(|| now));
        assert_eq!(breaker.state(now), BreakerState::Open);
    }

    #[test]
    fn after_the_cooldown_one_call_probes() {
        let (breaker, now) = (CircuitBreaker::default(), crate::engine::now());
        for _ in 0..FAILURES_MAX {
            breaker.record_failure(now);
        }
        assert!(breaker.permits(|| now + COOLDOWN));
        assert_eq!(breaker.state(now), BreakerState::HalfOpen);
        assert!(!breaker.permits(|| now + COOLDOWN));
        assert!(!breaker.record_failure(now + COOLDOWN));
        assert!(!breaker.permits(|| now + COOLDOWN + COOLDOWN / 2));
        assert!(breaker.permits(|| now + 2 * COOLDOWN));
        breaker.withdraw();
        assert!(breaker.permits(|| now + 2 * COOLDOWN), "the probe was withdrawn");
        breaker.record_success();
        assert!(breaker.permits(|| now + 2 * COOLDOWN));
        assert_eq!(breaker.state(now), BreakerState::Closed { failures: 0 });
    }
}
