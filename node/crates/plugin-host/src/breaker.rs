//! The breaker: after a row of failures a plugin rests, and then one call tries it again.
//!
//! A plugin that traps costs a new instance each time, and one that runs into its deadline costs its whole budget. A
//! member that goes on asking it serves nobody. While the plugin rests, every question is answered as its manifest says
//! for failures. Callers hand in the time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Failures in a row that open the breaker.
const FAILURES_MAX: u32 = 5;
/// How long the plugin rests before a call tries it.
const REST: Duration = Duration::from_secs(5);
/// When a plugin that nobody has asked since then counts as healthy again. Some are asked once a minute.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(2);

/// The state of the breaker of one plugin on this member, the best one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The plugin is asked as usual. `failures` counts those in a row so far.
    Asked { failures: u32 },
    /// One call is trying it.
    Tried,
    /// The plugin rests and is not asked.
    Quarantined,
}

#[derive(Default)]
pub(super) struct Breaker {
    /// Failures in a row. From `FAILURES_MAX` on the breaker is open, and `rest` says since when.
    failures: AtomicU32,
    /// A lock, since both fields change together. No call takes it while nothing fails.
    rest: Mutex<Rest>,
}

#[derive(Default)]
struct Rest {
    since: Option<Instant>,
    is_tried: bool,
}

impl Breaker {
    /// Whether to ask now. After `true` the caller must report how the call went. The clock is read only if the breaker
    /// is open.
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
            // The breaker was closed between the two looks.
            None => true,
        }
    }

    /// Notes a success. Returns whether the breaker was open until now.
    #[inline]
    pub(super) fn note_success(&self) -> bool {
        self.failures.load(Ordering::Relaxed) > 0 && self.close()
    }

    #[cold]
    fn close(&self) -> bool {
        let mut rest = self.rest.lock();
        // Set under the lock. A failure in between would leave a rest that nobody ends, because the count would be 0.
        self.failures.store(0, Ordering::Relaxed);
        std::mem::take(&mut *rest).since.is_some()
    }

    /// Notes that a permitted call was not made. If it was the trial, a later call can be.
    pub(super) fn put_off(&self) {
        self.rest.lock().is_tried = false;
    }

    /// Notes a failure. Returns whether it opened the breaker.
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
            // It may be asked again, though nobody has.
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
        assert!(breaker.permits(|| now + 2 * REST), "the trial was not made");
        breaker.note_success();
        assert!(breaker.permits(|| now + 2 * REST));
        assert_eq!(breaker.health(now), Health::Asked { failures: 0 });
    }
}
