//! Why compactions wait, as far as the compaction job has found out on this member. `status` reports it.

use bytes::Bytes;
use kuorum_proto::kuorum::v1::ReplacedPolicy;
use kuorum_state::policy::clock_jump::{ClockJump, ClockReading};
use parking_lot::Mutex;

// Locks, since the compaction job writes and I/O workers read. Each is held for one copy or comparison.
#[derive(Default)]
pub(crate) struct CompactionWaits {
    review: Mutex<HoldReview>,
    clock: Mutex<Option<ClockJump>>,
}

/// The outcome of comparing the enforced plugin with the replaced policies that hold history.
#[derive(Default)]
pub(crate) struct HoldReview {
    /// The identity of the enforced revision.
    pub(crate) decider: Bytes,
    /// The policies that may keep more than that revision.
    pub(crate) needed: Vec<ReplacedPolicy>,
    /// The other policies. They stay needless after a further change, since the revision that keeps as much as they do
    /// then holds history itself.
    pub(crate) needless: Vec<ReplacedPolicy>,
}

impl CompactionWaits {
    pub(crate) fn set_review(&self, review: HoldReview) {
        *self.review.lock() = review;
    }

    /// Returns true if each of the holders was compared with the revision `decider`, or is known to be needless.
    pub(crate) fn is_reviewed(&self, holders: &[ReplacedPolicy], decider: &Bytes) -> bool {
        let review = self.review.lock();
        let is_needed = |holder| review.decider == *decider && review.needed.contains(holder);
        holders.iter().all(|holder| review.needless.contains(holder) || is_needed(holder))
    }

    pub(crate) fn is_needless(&self, holder: &ReplacedPolicy) -> bool {
        self.review.lock().needless.contains(holder)
    }

    /// Returns true if one of the holders was found to keep more than the revision `decider` may.
    pub(crate) fn is_needed(&self, holders: &[ReplacedPolicy], decider: &Bytes) -> bool {
        let review = self.review.lock();
        review.decider == *decider && holders.iter().any(|holder| review.needed.contains(holder))
    }

    pub(crate) fn set_clock(&self, clock: ClockJump) {
        *self.clock.lock() = Some(clock);
    }

    /// Returns true if a plugin that was called now could not compact, because the wall clock has jumped ahead. The
    /// job reads the clocks only at each call, which may be an hour ago.
    pub(crate) fn is_clock_distrusted(&self, reading: impl FnOnce() -> ClockReading, is_near_quota: bool) -> bool {
        let Some(mut clock) = *self.clock.lock() else { return false };
        // The reading must not be older than the job's last one.
        clock.observe(reading(), is_near_quota);
        clock.is_distrusted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_is_reported_at_once_and_only_until_the_clock_is_corrected() {
        let waits = CompactionWaits::default();
        let reading = |clock_ms| ClockReading { monotonic_ms: 0, clock_ms };
        let mut clock = ClockJump::new(reading(0));
        waits.set_clock(clock);
        assert!(waits.is_clock_distrusted(|| reading(7_200_000), false));

        clock.observe(reading(7_200_000), false);
        waits.set_clock(clock);
        assert!(!waits.is_clock_distrusted(|| reading(0), false));
    }
}
