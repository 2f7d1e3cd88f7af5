//! The limits on a plugin's compaction plan: the guard rails, which members are defragmented in which order, and when
//! to call the plugin again. This module only calculates. A background job calls the plugins and executes their plans.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Term;

use crate::cluster::MemberId;

/// The newest history, which no plugin may compact. A client that paginates, or whose watch lost its connection, has this long
/// to resume.
pub const HISTORY_MS_MIN: u64 = 60_000;
/// The shortest and the longest pause that a plugin may choose before its next call.
const NEXT_CALL_MS: RangeInclusive<u64> = 1_000..=3_600_000;
/// Throttling: the pause after a call is this multiple of its duration. So a plugin takes at most a tenth of a core.
const REST_PER_WORK: u64 = 10;
/// The delay before a failed plugin is called again.
pub const RETRY_MS: u64 = 60_000;
/// The window of the mean write rate.
const WRITES_MS: u64 = 60_000;
/// The window of the store's mean growth rate, and its minimum. The first second of a process says little about the next hour.
const GROWTH_MS: u64 = 600_000;
const GROWTH_MS_MIN: u64 = 10_000;

/// Whether the built-in schedule is the fallback for an enforced plugin that has no plan. Cheap to clone.
///
/// Each new leader must establish this anew, because the schedule may keep less history than the plugin would, and compaction
/// is irreversible. So the value is the term in which the fallback began, or 0 for none.
#[derive(Clone, Default)]
pub struct StandIn(Arc<AtomicU64>);

impl StandIn {
    pub fn begin(&self, term: Term) {
        self.0.store(term.get(), Ordering::Release);
    }

    pub fn end(&self) {
        self.begin(Term::new(0));
    }

    pub fn stands_in(&self, term: Term) -> bool {
        self.0.load(Ordering::Acquire) == term.get()
    }
}

/// The bounds of a compaction.
#[derive(Clone, Copy, Debug)]
pub struct Rails {
    pub compacted: Revision,
    pub applied: Revision,
    /// The newest revision that is known to be older than [`HISTORY_MS_MIN`].
    pub old: Option<Revision>,
    /// The lowest revision that a running backup needs.
    pub backup_floor: Option<Revision>,
}

/// A planned compaction after clamping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Within {
    pub to: Option<Revision>,
    /// The guard rail that lowered the target, for logging.
    pub clamped_by: Option<&'static str>,
}

impl Rails {
    /// Clamps the revision that a plugin requested to the guard rails.
    pub fn hold(&self, asked: Option<Revision>) -> Within {
        let Some(asked) = asked.filter(|asked| *asked > self.compacted) else {
            return Within { to: None, clamped_by: None };
        };
        let rails = [
            (self.applied, "the current revision"),
            (self.old.unwrap_or(Revision(0)), "the history of the last minute"),
            (self.backup_floor.map_or(asked, |floor| Revision(floor.0 - 1)), "a backup that is under way"),
        ];
        let (bound, by) = rails.into_iter().min_by_key(|(bound, _)| *bound).unwrap_or((asked, ""));
        let to = asked.min(bound);
        let clamped_by = (to < asked).then_some(by);
        Within { to: (to > self.compacted && to.0 > 0).then_some(to), clamped_by }
    }
}

/// The delay before the next call, in milliseconds: the plugin's request, clamped to [`NEXT_CALL_MS`].
pub fn next_call_ms(asked_ms: u32) -> u64 {
    u64::from(asked_ms).clamp(*NEXT_CALL_MS.start(), *NEXT_CALL_MS.end())
}

/// The throttling pause after `worked_ms` of work, in milliseconds. At most an hour.
pub fn rest_ms(worked_ms: u64) -> u64 {
    worked_ms.saturating_mul(REST_PER_WORK).min(*NEXT_CALL_MS.end())
}

/// The members to defragment, and those that are left out.
#[derive(PartialEq, Eq, Debug)]
pub struct Round {
    /// One is defragmented at a time, in this order.
    pub members: Vec<MemberId>,
    /// Members that the plan names and that are left out, each with the reason.
    pub skipped: Vec<(MemberId, &'static str)>,
}

/// Picks the members that a plan names, each once and the leader last. `check` returns the reason to leave one out.
pub fn round(
    asked: impl IntoIterator<Item = MemberId>,
    leader: MemberId,
    check: impl Fn(MemberId) -> Result<(), &'static str>,
) -> Round {
    let mut round = Round { members: Vec::new(), skipped: Vec::new() };
    for member in asked {
        match check(member) {
            _ if round.members.contains(&member) => {}
            Ok(()) => round.members.push(member),
            Err(reason) => round.skipped.push((member, reason)),
        }
    }
    // The sort is stable, so all others stay in the plan's order.
    round.members.sort_by_key(|member| *member == leader);
    round
}

/// The rate of change of a number, over a sliding window.
pub struct Pace {
    /// The time over which the mean is taken.
    window_ms: u64,
    /// The minimum time over which a change is averaged.
    window_ms_min: u64,
    /// The time in milliseconds and the value of each sample in the window, oldest first.
    samples: VecDeque<(u64, i64)>,
}

impl Pace {
    /// The rate of revisions.
    pub fn of_writes() -> Pace {
        Pace { window_ms: WRITES_MS, window_ms_min: 1, samples: VecDeque::new() }
    }

    /// The growth rate of the bytes in use.
    pub fn of_growth() -> Pace {
        Pace { window_ms: GROWTH_MS, window_ms_min: GROWTH_MS_MIN, samples: VecDeque::new() }
    }

    /// Adds a sample. Returns the mean change per second.
    pub fn look(&mut self, now_ms: u64, number: i64) -> i64 {
        self.samples.push_back((now_ms, number));
        // One sample that is as old as the window stays. The mean begins with it.
        while self.samples.get(1).is_some_and(|(at_ms, _)| at_ms + self.window_ms <= now_ms) {
            self.samples.pop_front();
        }
        let (since_ms, before) = self.samples[0];
        let took_ms = i64::try_from((now_ms - since_ms).max(self.window_ms_min)).unwrap_or(i64::MAX);
        (number - before).saturating_mul(1_000) / took_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAILS: Rails =
        Rails { compacted: Revision(10), applied: Revision(100), old: Some(Revision(80)), backup_floor: None };

    #[track_caller]
    fn check(rails: Rails, asked: impl Into<Option<i64>>, to: impl Into<Option<i64>>, clamped: bool) {
        let within = rails.hold(asked.into().map(Revision));
        assert_eq!((within.to.map(|to| to.0), within.clamped_by.is_some()), (to.into(), clamped), "{within:?}");
    }

    #[test]
    fn a_plan_is_held_within_the_rails() {
        check(RAILS, None, None, false);
        check(RAILS, 50, 50, false);
        check(RAILS, 80, 80, false);
        check(RAILS, 81, 80, true);
        check(RAILS, i64::MAX, 80, true);
        check(RAILS, 10, None, false);
        check(RAILS, -5, None, false);
        check(Rails { applied: Revision(70), ..RAILS }, 75, 70, true);
        check(Rails { old: None, ..RAILS }, 50, None, true);
        check(Rails { old: Some(Revision(10)), ..RAILS }, 50, None, true);
        check(Rails { backup_floor: Some(Revision(40)), ..RAILS }, 50, 39, true);
        check(Rails { backup_floor: Some(Revision(11)), ..RAILS }, 50, None, true);
        let fresh = Rails { compacted: Revision(-1), ..RAILS };
        check(fresh, 0, None, false);
        check(fresh, 1, 1, false);
    }

    #[test]
    fn a_plugin_is_asked_again_neither_at_once_nor_never() {
        assert_eq!([0, 999, 5_000, u32::MAX].map(next_call_ms), [1_000, 1_000, 5_000, 3_600_000]);
        assert_eq!([0, 7_000, u64::MAX].map(rest_ms), [0, 70_000, 3_600_000]);
    }

    #[test]
    fn members_are_defragmented_once_each_and_the_leader_last() {
        let check = |member: MemberId| if [1, 2, 4].contains(&member.0) { Ok(()) } else { Err("it does not answer") };
        let found = round([2, 9, 4, 3, 1, 4].map(MemberId), MemberId(2), check);
        assert_eq!(found.members, [4, 1, 2].map(MemberId));
        assert_eq!(found.skipped.iter().map(|skipped| skipped.0.0).collect::<Vec<_>>(), [9, 3]);
    }

    #[test]
    fn the_pace_is_that_of_the_last_minute() {
        let mut pace = Pace::of_writes();
        assert_eq!(pace.look(0, 1_000), 0);
        assert_eq!(pace.look(1_000, 1_050), 50);
        for second in 2..=60 {
            pace.look(second * 1_000, 1_050);
        }
        assert_eq!(pace.look(60_000, 1_600), 10);
        assert_eq!(pace.look(61_000, 1_650), 10);
        assert_eq!(pace.look(200_000, 1_650), 0);
        let mut growth = Pace::of_growth();
        growth.look(0, 1_000);
        assert_eq!(growth.look(1_000, 21_000), 2_000, "a second is not enough to go by");
        assert_eq!(growth.look(20_000, 0), -50);
    }
}
