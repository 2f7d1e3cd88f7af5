//! The limits on a plugin's compaction plan: the guard rails, which members are defragmented in which order, and when
//! to call the plugin again. This module only calculates. A background job calls the plugins and executes their plans.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum_proto::kuorum::v1::TimelineMark;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Term;

use super::held_back::{HeldBack, PlanPart};
use super::timeline;
use crate::cluster::MemberId;

/// The newest history, which no plugin may compact. A client that paginates, or whose watch lost its connection, has
/// this long to resume.
pub const HISTORY_MS_MIN: u64 = 60_000;
/// The shortest and the longest pause that a plugin may choose before its next call.
const NEXT_CALL_MS: RangeInclusive<u64> = 1_000..=3_600_000;
/// Throttling: the pause after a call is this multiple of its duration. So a plugin takes at most a tenth of a core.
const THROTTLE_FACTOR: u64 = 10;
/// The delay before a failed plugin is called again.
pub const RETRY_MS: u64 = 60_000;
/// A failing plugin holds off the built-in schedule this long, which covers a weekend, and up to this share of the
/// quota.
pub const FALLBACK_AFTER_HOURS: u64 = 72;
pub const FALLBACK_QUOTA_PERCENT: u64 = 80;
const MINUTE_MS: u64 = 60_000;
/// The window of the mean write rate.
const WRITE_WINDOW_MS: u64 = 60_000;
/// The window of the store's mean growth rate, and its minimum. The first second of a process says little about the
/// next hour.
const GROWTH_WINDOW_MS: u64 = 600_000;
const GROWTH_WINDOW_MS_MIN: u64 = 10_000;

/// Whether the built-in schedule is the fallback for an enforced plugin that has no plan. Cheap to clone.
///
/// Each new leader must establish this anew, because the schedule may keep less history than the plugin would, and
/// compaction is irreversible. So the value is the term in which the fallback began, or 0 for none.
#[derive(Clone, Default)]
pub struct ScheduleFallback(Arc<AtomicU64>);

impl ScheduleFallback {
    pub fn begin(&self, term: Term) {
        self.0.store(term.get(), Ordering::Release);
    }

    pub fn end(&self) {
        self.begin(Term::new(0));
    }

    pub fn is_active(&self, term: Term) -> bool {
        self.0.load(Ordering::Acquire) == term.get()
    }
}

/// Whether the built-in schedule takes over from a plugin that has failed for this long. It may keep less history than
/// the plugin would. A quota of 0 is none.
pub fn falls_back(failing_ms: u64, db_bytes: u64, quota_bytes: u64) -> bool {
    is_near_quota(db_bytes, quota_bytes) || failing_ms >= FALLBACK_AFTER_HOURS * 60 * MINUTE_MS
}

/// The party that has the say over the history, besides `--auto-compaction-retention`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryKeeper {
    Nobody,
    /// An enforced plugin.
    Plugin,
    /// An enforced plugin that has failed for so long that it [`falls_back`].
    FailedPlugin,
    /// A plugin that is no longer enforced. No operator has accepted the loss of what it has kept.
    FormerPlugin,
}

impl HistoryKeeper {
    /// Whether `--auto-compaction-retention` applies. A quota of 0 is none.
    pub fn lets_flags_compact(self, db_bytes: u64, quota_bytes: u64) -> bool {
        match self {
            Self::Nobody | Self::FailedPlugin => true,
            Self::Plugin | Self::FormerPlugin => is_near_quota(db_bytes, quota_bytes),
        }
    }
}

/// Whether keeping history in doubt could fill the store.
pub fn is_near_quota(db_bytes: u64, quota_bytes: u64) -> bool {
    quota_bytes > 0 && db_bytes >= quota_bytes / 100 * FALLBACK_QUOTA_PERCENT
}

#[derive(Clone, Copy, Debug)]
pub struct CompactionBounds {
    pub compacted: Revision,
    pub applied: Revision,
    /// The newest revision that is known to be older than [`HISTORY_MS_MIN`].
    pub aged_revision: Option<Revision>,
    /// See [`super::clock_jump`].
    pub is_clock_distrusted: bool,
    /// See [`super::history_hold::bound`].
    pub held_from: Option<Revision>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClampedCompaction {
    pub to: Option<Revision>,
    /// The guard rail that lowered the target, for logging.
    pub clamped_by: Option<&'static str>,
    pub held_back: Option<HeldBack>,
}

impl CompactionBounds {
    /// The bounds of a store with this timeline, at a wall-clock time.
    pub fn new(compacted: Revision, applied: Revision, marks: &[TimelineMark], clock_ms: u64) -> Self {
        let aged_revision = timeline::revision_at(marks, clock_ms.saturating_sub(HISTORY_MS_MIN));
        Self { compacted, applied, aged_revision, is_clock_distrusted: false, held_from: None }
    }

    /// Clamps the revision that a plugin requested to the guard rails.
    pub fn clamp(&self, requested: Option<Revision>) -> ClampedCompaction {
        let Some(requested) = requested.filter(|requested| *requested > self.compacted) else {
            return ClampedCompaction { to: None, clamped_by: None, held_back: None };
        };
        let aged = self.aged_revision.unwrap_or(Revision(0));
        let by_clock = if self.is_clock_distrusted { Revision(0) } else { Revision(i64::MAX) };
        let by_hold = self.held_from.unwrap_or(Revision(i64::MAX));
        let bounds = [
            (by_clock, "a jump of the clock", "the clock has jumped ahead, so the age of the history is in doubt"),
            (by_hold, "the hold after a change", "what the replaced policy would keep is held for an hour"),
            (self.applied, "the current revision", "that revision does not exist yet"),
            (aged, "the history of the last minute", "the history of the last minute is always kept"),
        ];
        let (bound, by, reason) = bounds.into_iter().min_by_key(|(bound, ..)| *bound).expect("there are bounds");
        let to = Some(requested.min(bound)).filter(|to| *to > self.compacted && to.0 > 0);
        let held_back = HeldBack { part: PlanPart::Compaction { requested, allowed: to }, reason };
        let is_clamped = bound < requested;
        ClampedCompaction { to, clamped_by: is_clamped.then_some(by), held_back: is_clamped.then_some(held_back) }
    }

    /// The compaction to store with a plugin's state. The plugin may not ask again, so a guard rail only delays it.
    pub fn pending(&self, requested: Option<Revision>) -> Option<Revision> {
        if self.is_clock_distrusted {
            return None;
        }
        let after_hold = Self { held_from: None, ..*self }.clamp(requested).to;
        let to = after_hold.unwrap_or(requested?.min(self.applied));
        (to > self.compacted && to.0 > 0).then_some(to)
    }
}

/// The delay before the next call, in milliseconds: the plugin's request, clamped to [`NEXT_CALL_MS`].
pub fn next_call_ms(requested_ms: u32) -> u64 {
    u64::from(requested_ms).clamp(*NEXT_CALL_MS.start(), *NEXT_CALL_MS.end())
}

/// The pause after a call that took `cpu_ms`, in milliseconds, and the guard rail that changed the plugin's request.
pub fn pause_ms(requested_ms: u32, cpu_ms: u64) -> (u64, Option<HeldBack>) {
    let bounded_ms = next_call_ms(requested_ms);
    let allowed_ms = bounded_ms.max(throttle_ms(cpu_ms));
    let reason = match allowed_ms > bounded_ms {
        true => "a plugin pauses for ten times its run time",
        false => "calls are between a second and an hour apart",
    };
    let held_back = HeldBack { part: PlanPart::NextCall { requested_ms, allowed_ms }, reason };
    (allowed_ms, (allowed_ms != u64::from(requested_ms)).then_some(held_back))
}

/// Shortens a pause of whole minutes, so that it ends as a minute of the wall clock begins. Otherwise the calls would
/// drift, and a plugin that waits for 02:00 would miss that minute on some days.
pub fn on_grid_ms(pause_ms: u64, clock_ms: u64) -> u64 {
    let late_ms = if pause_ms.is_multiple_of(MINUTE_MS) { clock_ms % MINUTE_MS } else { 0 };
    pause_ms.saturating_sub(late_ms).max(*NEXT_CALL_MS.start())
}

/// The throttling pause after `worked_ms` of work, in milliseconds. At most an hour.
pub fn throttle_ms(worked_ms: u64) -> u64 {
    worked_ms.saturating_mul(THROTTLE_FACTOR).min(*NEXT_CALL_MS.end())
}

/// The members to defragment, and those that are left out.
#[derive(PartialEq, Eq, Debug)]
pub struct DefragOrder {
    /// One is defragmented at a time, in this order.
    pub members: Vec<MemberId>,
    /// Members that the plan names and that are left out, each with the reason.
    pub skipped: Vec<(MemberId, &'static str)>,
}

/// Picks the members that a plan names, each once and the leader last. `check` returns the reason to leave one out.
pub fn defrag_order(
    requested: impl IntoIterator<Item = MemberId>,
    leader: MemberId,
    check: impl Fn(MemberId) -> Result<(), &'static str>,
) -> DefragOrder {
    let mut order = DefragOrder { members: Vec::new(), skipped: Vec::new() };
    for member in requested {
        match check(member) {
            _ if order.members.contains(&member) => {}
            Ok(()) => order.members.push(member),
            Err(reason) => order.skipped.push((member, reason)),
        }
    }
    // The sort is stable, so all others stay in the plan's order.
    order.members.sort_by_key(|member| *member == leader);
    order
}

/// The rate of change of a number, over a sliding window.
pub struct ChangeRate {
    /// The time over which the mean is taken.
    window_ms: u64,
    /// The minimum time over which a change is averaged.
    window_ms_min: u64,
    /// The samples in the window, oldest first.
    samples: VecDeque<RateSample>,
}

#[derive(Clone, Copy)]
struct RateSample {
    at_ms: u64,
    number: i64,
}

impl ChangeRate {
    /// The rate of revisions.
    pub fn of_writes() -> Self {
        Self { window_ms: WRITE_WINDOW_MS, window_ms_min: 1, samples: VecDeque::new() }
    }

    /// The growth rate of the bytes in use.
    pub fn of_growth() -> Self {
        Self { window_ms: GROWTH_WINDOW_MS, window_ms_min: GROWTH_WINDOW_MS_MIN, samples: VecDeque::new() }
    }

    /// Adds a sample. Returns the mean change per second.
    pub fn sample(&mut self, now_ms: u64, number: i64) -> i64 {
        self.samples.push_back(RateSample { at_ms: now_ms, number });
        // One sample that is as old as the window stays. The mean begins with it.
        while self.samples.get(1).is_some_and(|sample| sample.at_ms + self.window_ms <= now_ms) {
            self.samples.pop_front();
        }
        let RateSample { at_ms: since_ms, number: before } = self.samples[0];
        let took_ms = i64::try_from((now_ms - since_ms).max(self.window_ms_min)).unwrap_or(i64::MAX);
        (number - before).saturating_mul(1_000) / took_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: CompactionBounds = CompactionBounds {
        compacted: Revision(10),
        applied: Revision(100),
        aged_revision: Some(Revision(80)),
        is_clock_distrusted: false,
        held_from: None,
    };

    #[track_caller]
    fn check(bounds: CompactionBounds, requested: impl Into<Option<i64>>, to: impl Into<Option<i64>>, clamped: bool) {
        let result = bounds.clamp(requested.into().map(Revision));
        assert_eq!((result.to.map(|to| to.0), result.clamped_by.is_some()), (to.into(), clamped), "{result:?}");
        assert_eq!(result.held_back.is_some(), clamped);
    }

    #[test]
    fn a_plan_is_clamped_to_the_bounds() {
        check(BOUNDS, None, None, false);
        check(BOUNDS, 50, 50, false);
        check(BOUNDS, 80, 80, false);
        check(BOUNDS, 81, 80, true);
        check(BOUNDS, i64::MAX, 80, true);
        check(BOUNDS, 10, None, false);
        check(BOUNDS, -5, None, false);
        check(CompactionBounds { applied: Revision(70), ..BOUNDS }, 75, 70, true);
        check(CompactionBounds { aged_revision: None, ..BOUNDS }, 50, None, true);
        check(CompactionBounds { aged_revision: Some(Revision(10)), ..BOUNDS }, 50, None, true);
        check(CompactionBounds { is_clock_distrusted: true, ..BOUNDS }, 50, None, true);
        check(CompactionBounds { held_from: Some(Revision(30)), ..BOUNDS }, 50, 30, true);
        let fresh = CompactionBounds { compacted: Revision(-1), ..BOUNDS };
        check(fresh, 0, None, false);
        check(fresh, 1, 1, false);
    }

    #[test]
    fn a_guard_rail_delays_the_compaction_of_a_state_unless_the_clock_is_wrong() {
        let pending = |bounds: CompactionBounds| bounds.pending(Some(Revision(500))).map(|to| to.0);
        assert_eq!(pending(BOUNDS), Some(80));
        assert_eq!(pending(CompactionBounds { held_from: Some(Revision(30)), ..BOUNDS }), Some(80));
        assert_eq!(pending(CompactionBounds { aged_revision: None, ..BOUNDS }), Some(100));
        assert_eq!(pending(CompactionBounds { is_clock_distrusted: true, ..BOUNDS }), None);
    }

    #[test]
    fn the_delay_between_calls_is_bounded() {
        assert_eq!([0, 999, 5_000, u32::MAX].map(next_call_ms), [1_000, 1_000, 5_000, 3_600_000]);
        assert_eq!(pause_ms(5_000, 500), (5_000, None));
        let held_back = |requested_ms, cpu_ms| pause_ms(requested_ms, cpu_ms).1.unwrap().to_string();
        assert_eq!(
            held_back(1, 0),
            "the next call in 1 ms, which comes in 1000 ms: calls are between a second and an hour apart"
        );
        assert!(held_back(5_000, 501).ends_with("5010 ms: a plugin pauses for ten times its run time"));
        assert_eq!([0, 7_000, u64::MAX].map(throttle_ms), [0, 70_000, 3_600_000]);
    }

    #[test]
    fn members_are_defragmented_once_each_and_the_leader_last() {
        let check = |member: MemberId| if [1, 2, 4].contains(&member.0) { Ok(()) } else { Err("it does not answer") };
        let found = defrag_order([2, 9, 4, 3, 1, 4].map(MemberId), MemberId(2), check);
        assert_eq!(found.members, [4, 1, 2].map(MemberId));
        assert_eq!(found.skipped.iter().map(|skipped| skipped.0.0).collect::<Vec<_>>(), [9, 3]);
    }

    #[test]
    fn the_rate_covers_the_last_minute() {
        let mut rate = ChangeRate::of_writes();
        assert_eq!(rate.sample(0, 1_000), 0);
        assert_eq!(rate.sample(1_000, 1_050), 50);
        for second in 2..=60 {
            rate.sample(second * 1_000, 1_050);
        }
        assert_eq!(rate.sample(60_000, 1_600), 10);
        assert_eq!(rate.sample(61_000, 1_650), 10);
        assert_eq!(rate.sample(200_000, 1_650), 0);
        let mut growth = ChangeRate::of_growth();
        growth.sample(0, 1_000);
        assert_eq!(growth.sample(1_000, 21_000), 2_000, "a second is not enough to go by");
        assert_eq!(growth.sample(20_000, 0), -50);
    }

    #[test]
    fn late_calls_skip_no_minute() {
        let calls = std::iter::successors(Some(59_300), |at_ms| Some(at_ms + on_grid_ms(60_000, *at_ms) + 999));
        assert!(calls.zip(0..2_000).all(|(at_ms, minute)| at_ms / 60_000 == minute));
        assert_eq!(on_grid_ms(10_000, 59_300), 10_000);
    }

    #[test]
    fn the_flags_take_over_only_near_the_quota_or_after_three_days() {
        let days_ms = 3 * 86_400_000;
        assert!(!falls_back(days_ms - 1, 799, 1_000) && !falls_back(0, u64::MAX, 0));
        assert!(falls_back(0, 800, 1_000) && falls_back(days_ms, 0, 0));
    }

    #[test]
    fn a_plugin_keeps_its_history_from_the_flags_until_the_quota_is_near() {
        for keeper in [HistoryKeeper::Plugin, HistoryKeeper::FormerPlugin] {
            let compacts = |db_bytes, quota_bytes| keeper.lets_flags_compact(db_bytes, quota_bytes);
            assert_eq!([compacts(799, 1_000), compacts(800, 1_000), compacts(u64::MAX, 0)], [false, true, false]);
        }
    }
}
