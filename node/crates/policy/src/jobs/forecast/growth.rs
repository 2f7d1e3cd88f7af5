//! A model of a store whose history grows at the measured write rate. This module only calculates.
//!
//! Each revision adds as much history as today's revisions have on average. The live keys keep their size, since no
//! compaction policy can change that. The store's net growth would not do as the rate: under a policy that compacts,
//! it is about zero.

use kuorum_proto::kuorum::v1::TimelineMark;
use kuorum_state::policy::plan::on_grid_ms;
use kuorum_state::policy::timeline::MARK_INTERVAL_MS;

use super::{DAY_MS, HOUR_MS, MINUTE_MS};

/// How far the model looks ahead.
const HORIZON_MS: u64 = 30 * DAY_MS;
/// Enough for the horizon in the longest steps, and for hundreds of rounds of a store that fills sooner.
const CALLS_MAX: usize = 2_000;
/// Less history says nothing about the load. A load that fills etcd's default quota in a week writes about as much in
/// the one minute that is always kept.
const HISTORY_BYTES_MIN: u64 = 200 << 10;
/// Far from the limit, calls are skipped up to a multiple of one of these. So a policy still sees the full hours.
const SKIPS_MS: [u64; 4] = [30 * MINUTE_MS, 5 * MINUTE_MS, MINUTE_MS, 10_000];
/// A skip takes at most the time to the limit, divided by this.
const SKIP_DIVISOR: u64 = 4;
/// The gap between two generated marks is their age, divided by this. A retention is that much too long at most.
const MARK_AGE_DIVISOR: u64 = 32;

/// A store as it is now.
#[derive(Clone, Copy)]
pub(super) struct MeasuredStore<'a> {
    pub(super) now_ms: u64,
    pub(super) revision: i64,
    pub(super) compacted: i64,
    pub(super) in_use_bytes: u64,
    /// The part of `in_use_bytes` that a compaction can free.
    pub(super) history_bytes: u64,
    /// The mean of the last minute.
    pub(super) writes_per_s: u32,
    pub(super) marks: &'a [TimelineMark],
}

/// What a policy does in one call, after the guard rails.
pub(super) struct PolicyStep {
    pub(super) compact_to: Option<i64>,
    pub(super) pause_ms: u64,
}

pub(super) struct HistoryGrowth<'a> {
    store: MeasuredStore<'a>,
    /// The number of revisions that `history_bytes` belongs to. Not 0.
    history_revisions: u64,
    /// Not 0.
    writes_per_hour: u64,
}

impl<'a> HistoryGrowth<'a> {
    /// Returns `None` if the store is idle, or has too little history to measure.
    pub(super) fn of(store: MeasuredStore<'a>) -> Option<Self> {
        let history_revisions = revisions_between(store.compacted.max(1), store.revision);
        let writes_per_hour = (u64::from(store.writes_per_s) * 3_600).max(writes_of_last_hour(&store));
        let is_measured = store.history_bytes >= HISTORY_BYTES_MIN && history_revisions > 0 && writes_per_hour > 0;
        is_measured.then_some(Self { store, history_revisions, writes_per_hour })
    }

    /// Returns the Unix time at which the data in use reaches `limit_bytes`. `None` if it stays below that, or if the
    /// live keys alone are at fault.
    ///
    /// `policy` gets the time of a call, and the compacted revision. It returns `None` to end the run without a result.
    pub(super) fn overflow_ms(
        &self,
        limit_bytes: u64,
        mut policy: impl FnMut(u64, i64) -> Option<PolicyStep>,
    ) -> Option<u64> {
        let room_bytes = limit_bytes.checked_sub(self.live_bytes())?;
        let room_revisions = scaled(room_bytes, self.history_revisions, self.store.history_bytes);
        let (mut now_ms, mut compacted) = (self.store.now_ms, self.store.compacted);
        for _ in 0..CALLS_MAX {
            let step = policy(now_ms, compacted)?;
            compacted = step.compact_to.map_or(compacted, |to| to.max(compacted));

            let full_ms = self.time_of(compacted.max(1).saturating_add_unsigned(room_revisions)).max(now_ms);
            if full_ms - self.store.now_ms > HORIZON_MS {
                return None;
            }
            let next_call_ms = now_ms + on_grid_ms(step.pause_ms, now_ms);
            if full_ms <= next_call_ms {
                return Some(full_ms);
            }

            let skip_ms = SKIPS_MS.into_iter().find(|skip_ms| *skip_ms <= (full_ms - now_ms) / SKIP_DIVISOR);
            now_ms = next_call_ms.max((now_ms + 1).next_multiple_of(skip_ms.unwrap_or(1)));
        }
        None
    }

    pub(super) fn writes_per_s(&self) -> u32 {
        u32::try_from(self.writes_per_hour / 3_600).unwrap_or(u32::MAX)
    }

    pub(super) fn bytes_per_s(&self) -> u64 {
        self.bytes_of(self.writes_per_hour) / 3_600
    }

    pub(super) fn revision_at(&self, at_ms: u64) -> i64 {
        let written = scaled(at_ms - self.store.now_ms, self.writes_per_hour, HOUR_MS);
        self.store.revision.saturating_add_unsigned(written)
    }

    pub(super) fn in_use_bytes(&self, at_ms: u64, compacted: i64) -> u64 {
        let revisions = revisions_between(compacted.max(1), self.revision_at(at_ms));
        self.live_bytes().saturating_add(self.bytes_of(revisions))
    }

    /// Returns the timeline that a member would have at this time.
    pub(super) fn marks(&self, at_ms: u64, compacted: i64) -> Vec<TimelineMark> {
        let next_age = |age_ms: &u64| Some(age_ms + (age_ms / MARK_AGE_DIVISOR).max(MARK_INTERVAL_MS));
        let ages = std::iter::successors(Some(0), next_age).take_while(|age_ms| *age_ms < at_ms - self.store.now_ms);
        let mut times = Vec::from_iter(ages.map(|age_ms| at_ms - age_ms));
        times.push(self.store.now_ms);

        let mut marks = self.store.marks.to_vec();
        marks.extend(times.into_iter().rev().map(|at_ms| TimelineMark { revision: self.revision_at(at_ms), at_ms }));
        marks.dedup_by_key(|mark| mark.revision);
        // Only the last mark at a compacted revision stays.
        let compacted_away = marks.iter().take_while(|mark| mark.revision <= compacted).count();
        marks.split_off(compacted_away.saturating_sub(1))
    }

    fn live_bytes(&self) -> u64 {
        self.store.in_use_bytes.saturating_sub(self.store.history_bytes)
    }

    fn bytes_of(&self, revisions: u64) -> u64 {
        scaled(revisions, self.store.history_bytes, self.history_revisions)
    }

    /// Returns the time at which the store reaches a revision, and the present time for a past revision.
    fn time_of(&self, revision: i64) -> u64 {
        let ahead_ms = scaled(revisions_between(self.store.revision, revision), HOUR_MS, self.writes_per_hour);
        self.store.now_ms.saturating_add(ahead_ms)
    }
}

/// Returns the write rate of the last hour, or of as much of it as the timeline has. It covers the loads that a mean in
/// whole writes a second misses: a slow one, and one that comes in bursts.
fn writes_of_last_hour(store: &MeasuredStore<'_>) -> u64 {
    let hour_ago_ms = store.now_ms.saturating_sub(HOUR_MS);
    let Some(since) = store.marks.iter().rfind(|mark| mark.at_ms <= hour_ago_ms).or(store.marks.first()) else {
        return 0;
    };
    let span_ms = store.now_ms.saturating_sub(since.at_ms).max(MARK_INTERVAL_MS);
    scaled(revisions_between(since.revision, store.revision), HOUR_MS, span_ms)
}

fn revisions_between(from: i64, to: i64) -> u64 {
    u64::try_from(to.saturating_sub(from)).unwrap_or(0)
}

fn scaled(amount: u64, factor: u64, divisor: u64) -> u64 {
    u64::try_from(u128::from(amount) * u128::from(factor) / u128::from(divisor)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use kuorum_state::policy::timeline::revision_at;

    use super::*;

    const NOW_MS: u64 = 100 * DAY_MS;
    const MB: u64 = 1_000_000;
    /// Five minutes of history, at ten writes and 10 KB a second.
    const STORE: MeasuredStore<'static> = MeasuredStore {
        now_ms: NOW_MS,
        revision: 13_000,
        compacted: 10_000,
        in_use_bytes: 13 * MB,
        history_bytes: 3 * MB,
        writes_per_s: 10,
        marks: &[
            TimelineMark { revision: 10_000, at_ms: NOW_MS - 5 * MINUTE_MS },
            TimelineMark { revision: 12_400, at_ms: NOW_MS - MINUTE_MS },
        ],
    };

    /// Returns the seconds until the limit, for a policy that keeps this much history whenever `is_due` holds.
    fn check(limit_bytes: u64, keep_ms: u64, pause_ms: u64, is_due: fn(u64) -> bool) -> Option<u64> {
        let growth = HistoryGrowth::of(STORE).unwrap();
        let full_ms = growth.overflow_ms(limit_bytes, |now_ms, compacted| {
            let oldest = revision_at(&growth.marks(now_ms, compacted), now_ms - keep_ms).filter(|_| is_due(now_ms));
            Some(PolicyStep { compact_to: oldest.map(|oldest| oldest.0), pause_ms })
        });
        full_ms.map(|full_ms| (full_ms - NOW_MS) / 1_000)
    }

    #[test]
    fn a_retention_that_does_not_fit_reaches_the_limit_at_the_write_rate() {
        assert_eq!(check(14 * MB, 7 * DAY_MS, HOUR_MS, |_| true), Some(100));
        assert_eq!(check(2_013 * MB, 7 * DAY_MS, HOUR_MS, |_| true), Some(200_000));
        assert_eq!(check(12 * MB, 7 * DAY_MS, HOUR_MS, |_| true), Some(0));
    }

    #[test]
    fn a_retention_that_fits_never_does() {
        assert_eq!(check(2_013 * MB, 2 * DAY_MS, HOUR_MS, |_| true), None);
        assert_eq!(check(12 * MB, MINUTE_MS, 10_000, |_| true), None);
    }

    #[test]
    fn the_pauses_of_a_policy_count() {
        assert_eq!(check(14 * MB, MINUTE_MS, HOUR_MS, |_| true), Some(340));
        let at_two: fn(u64) -> bool = |now_ms| now_ms % DAY_MS / MINUTE_MS == 120;
        assert_eq!(check(1_000 * MB, MINUTE_MS, MINUTE_MS, at_two), None);
        assert!(check(800 * MB, MINUTE_MS, MINUTE_MS, at_two).is_some());
    }

    #[test]
    fn live_keys_above_the_limit_are_not_the_fault_of_a_policy() {
        assert_eq!(check(9 * MB, 7 * DAY_MS, HOUR_MS, |_| true), None);
    }

    #[test]
    fn the_rate_is_that_of_the_last_minute_or_of_the_last_hour() {
        let rate = |store| HistoryGrowth::of(store).map(|growth| growth.bytes_per_s());
        assert_eq!(rate(MeasuredStore { writes_per_s: 50, ..STORE }), Some(50_000));
        assert_eq!(rate(MeasuredStore { writes_per_s: 0, ..STORE }), Some(10_000));
        assert_eq!(rate(MeasuredStore { history_bytes: 10_000, ..STORE }), None);

        let marks = &[TimelineMark { revision: 13_000, at_ms: NOW_MS - 2 * HOUR_MS }];
        assert_eq!(rate(MeasuredStore { writes_per_s: 0, marks, ..STORE }), None);
    }
}
