//! Converts between times and revisions, by the replicated marks and the local ones.
//!
//! Either kind of mark proves that its revision existed at its time. A time resolves to the newest revision with such a
//! proof, so never to a write that came later. That takes the leader's clock and this member's as true.

use kuorum_proto::kuorum::v1::TimelineMark;
use kuorum_store::mvcc::revision::Revision;

use super::local::{LocalMark, LocalMarks, PRECISION_MS};
use super::revision_at;

/// The revision after a read barrier, and a reading of the wall clock that was taken after it.
#[derive(Clone, Copy, Debug)]
pub struct Present {
    pub revision: Revision,
    pub unix_ms: u64,
}

/// The revision of a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResolvedTime {
    /// The newest revision that is known to have existed.
    pub revision: Option<Revision>,
    /// Later revisions up to this one may have existed too. `None` if the time is resolved to a fraction of a second.
    pub uncertain: Option<Revision>,
}

/// All marks of a member.
pub struct RevisionTimes<'a> {
    pub(super) replicated: &'a [TimelineMark],
    pub(super) local: &'a LocalMarks,
    pub(super) present: Present,
}

impl RevisionTimes<'_> {
    pub fn resolve(&self, at_ms: u64) -> ResolvedTime {
        if at_ms >= self.present.unix_ms {
            return ResolvedTime { revision: Some(self.present.revision), uncertain: None };
        }
        let seen = self.local.marks.partition_point(|mark| mark.at_ms <= at_ms);
        let local = seen.checked_sub(1).map(|last| self.local.marks[last].revision);
        let revision = local.max(revision_at(self.replicated, at_ms)).map(|found| found.min(self.present.revision));
        ResolvedTime { revision, uncertain: self.newest_possible(at_ms).filter(|newest| Some(*newest) > revision) }
    }

    /// The time of a revision, if a mark at or below it bounds that time. A restored history has no times.
    pub fn time_of(&self, revision: Revision) -> Option<u64> {
        let is_covered = self.local.marks.front().is_some_and(|oldest| oldest.revision <= revision)
            || self.replicated.first().is_some_and(|oldest| oldest.revision <= revision.0)
            || revision == self.present.revision;
        is_covered.then(|| self.first_time_from(revision))
    }

    /// The earliest time that resolves to this revision or a later one. The revision must not be in the future.
    pub fn first_time_from(&self, revision: Revision) -> u64 {
        let replicated = self.replicated.get(self.replicated.partition_point(|mark| mark.revision < revision.0));
        self.seen_ms(revision).min(replicated.map_or(u64::MAX, |mark| mark.at_ms))
    }

    /// When this member first saw the revision.
    fn seen_ms(&self, revision: Revision) -> u64 {
        let mark = self.local.marks.get(self.local.marks.partition_point(|mark| mark.revision < revision));
        mark.map_or(u64::MAX, |mark| mark.at_ms).min(self.present.unix_ms)
    }

    /// The newest revision that may have existed at this time. `None` if the local marks around it are prompt.
    fn newest_possible(&self, at_ms: u64) -> Option<Revision> {
        let (before, after) = self.replicated.split_at(self.replicated.partition_point(|mark| mark.at_ms <= at_ms));
        // A replicated mark has the leader's current revision, so it also bounds all earlier times.
        let bound = after.first().map_or(Revision(i64::MAX), |mark| Revision(mark.revision)).min(self.present.revision);
        // A member can lag without knowing it. It then sees the revisions of the replicated marks late.
        let was_seen_late =
            |mark: &TimelineMark| self.seen_ms(Revision(mark.revision)) > at_ms.max(mark.at_ms + PRECISION_MS);
        if before.last().into_iter().chain(after.first()).any(was_seen_late) {
            return Some(bound);
        }
        let marks = &self.local.marks;
        let Present { revision, unix_ms } = self.present;
        let unmarked = LocalMark { revision, at_ms: unix_ms, since_ms: self.local.current_ms };
        let unmarked = marks.back().is_none_or(|newest| newest.revision < revision).then_some(unmarked);
        let later = marks.range(marks.partition_point(|mark| mark.at_ms <= at_ms)..).copied().chain(unmarked);
        let late =
            later.take_while(|mark| mark.since_ms <= at_ms).filter(|mark| mark.at_ms > mark.since_ms + PRECISION_MS);
        late.map(|mark| mark.revision.min(bound)).max()
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::super::local::{Observation, Replication};
    use super::super::{MarkScheduler, Timeline};
    use super::*;

    const START_MS: u64 = 1_000_000;
    const NOTHING: Revision = Revision(-1);

    /// A member, and its times relative to [`START_MS`].
    #[derive(Default)]
    struct Member {
        timeline: Timeline,
        now_ms: u64,
        /// The wall clock's error.
        step_ms: i64,
    }

    impl Member {
        fn unix_ms(&self) -> u64 {
            (START_MS + self.now_ms).strict_add_signed(self.step_ms)
        }

        /// Ticks up to a time, and sees the revision at the last tick.
        fn run(&mut self, until_ms: u64, [before, last]: [i64; 2], replication: Replication) {
            while self.now_ms < until_ms {
                self.now_ms += 100;
                let revision = Revision(if self.now_ms < until_ms { before } else { last });
                let (unix_ms, monotonic_ms) = (self.unix_ms(), self.now_ms);
                self.timeline.observe(Observation { revision, compacted: NOTHING, unix_ms, monotonic_ms, replication });
            }
        }

        fn mark(&self, revision: i64, at_ms: u64) {
            self.timeline.add_unstored(TimelineMark { revision, at_ms: START_MS + at_ms }, Revision(revision), NOTHING);
        }

        fn read<T>(&self, current: i64, read: impl FnOnce(&RevisionTimes<'_>) -> T) -> T {
            self.timeline.with_times(Present { revision: Revision(current), unix_ms: self.unix_ms() + 50 }, read)
        }

        /// The revision and the uncertain one, with 0 for none.
        fn resolve(&self, current: i64, at_ms: u64) -> [i64; 2] {
            let found = self.read(current, |times| times.resolve(START_MS + at_ms));
            [found.revision, found.uncertain].map(|revision| revision.map_or(0, |revision| revision.0))
        }

        fn time_of(&self, current: i64, revision: i64) -> Option<u64> {
            self.read(current, |times| times.time_of(Revision(revision))).map(|at_ms| at_ms - START_MS)
        }
    }

    #[test]
    fn a_current_member_resolves_a_time_to_a_tick() {
        let mut member = Member::default();
        member.run(2_000, [1, 4], Replication::Leading);
        member.run(2_300, [4, 5], Replication::Leading);
        let found = [99, 100, 1_999, 2_000, 2_299, 2_349, 2_350, 9_999].map(|at_ms| member.resolve(6, at_ms));
        assert_eq!(found, [[0, 1], [1, 0], [1, 0], [4, 0], [4, 0], [5, 0], [6, 0], [6, 0]]);
        assert_eq!([1, 2, 5, 6].map(|revision| member.time_of(6, revision).unwrap()), [100, 2_000, 2_300, 2_350]);
    }

    #[test]
    fn times_before_a_restart_have_only_the_replicated_marks() {
        let mut member = Member { now_ms: 60_000, ..Member::default() };
        member.mark(10, 5_000);
        member.mark(20, 15_000);
        member.run(70_000, [20, 21], Replication::Leading);
        member.mark(21, 70_000);
        let found = [4_000, 9_000, 61_000, 69_999].map(|at_ms| member.resolve(21, at_ms));
        assert_eq!(found, [[0, 10], [10, 20], [20, 0], [20, 0]]);
        assert_eq!([9, 10, 11].map(|revision| member.time_of(21, revision)), [None, Some(5_000), Some(15_000)]);
    }

    #[test]
    fn a_member_that_was_cut_off_or_got_a_snapshot_is_uncertain() {
        let mut member = Member::default();
        member.run(2_000, [1, 4], Replication::Following);
        member.run(3_500, [4, 4], Replication::Following);
        member.run(6_000, [4, 4], Replication::Interrupted);
        member.run(6_300, [4, 9], Replication::Following);
        member.run(9_000, [9, 10], Replication::Following);
        let found = [1_900, 2_500, 6_200, 8_900].map(|at_ms| member.resolve(10, at_ms));
        assert_eq!(found, [[1, 0], [4, 9], [4, 9], [9, 0]]);
        member.run(20_000, [10, 10], Replication::Following);
        assert!(member.timeline.recover(&[]));
        assert_eq!(member.resolve(50, 15_000), [10, 50], "before the next tick");
        member.run(20_100, [10, 50], Replication::Following);
        assert_eq!(member.resolve(50, 15_000), [10, 50]);
    }

    #[test]
    fn a_lag_that_the_member_missed_shows_in_the_replicated_marks() {
        let mut member = Member::default();
        member.run(9_000, [3, 8], Replication::Following);
        member.mark(7, 5_000);
        assert_eq!([4_000, 6_000, 9_000].map(|at_ms| member.resolve(8, at_ms)), [[3, 7], [7, 8], [8, 0]]);
    }

    #[test]
    fn after_a_clock_step_a_time_holds_for_both_readings() {
        for (step_ms, expected) in [(-4_000, [[1, 2], [1, 2], [2, 0]]), (4_000, [[0, 1], [1, 2], [2, 0]])] {
            let mut member = Member::default();
            member.run(5_000, [1, 2], Replication::Leading);
            member.run(7_000, [2, 2], Replication::Leading);
            member.step_ms = step_ms;
            member.run(20_000, [2, 3], Replication::Leading);
            let times = if step_ms < 0 { [1_500, 3_000, 9_000] } else { [3_000, 6_000, 9_000] };
            assert_eq!(times.map(|at_ms| member.resolve(3, at_ms)), expected, "{step_ms}");
        }
    }

    #[test]
    fn a_time_never_resolves_to_a_later_write_and_a_gap_is_reported() {
        for seed in kuorum_base::seed::range(0..20) {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut member, mut scheduler, leader) =
                (Member::default(), MarkScheduler::default(), Timeline::default());
            // The cluster's revision at each tick, and the tick until which the member is cut off or down.
            let (mut revisions, mut seen, mut absent) = (vec![1], 1, 0..0);
            for tick in 1..1_500_u64 {
                let is_busy = (tick / 200 + seed) % 3 > 0;
                let current = revisions[revisions.len() - 1] + i64::from(is_busy && random.random_bool(0.4));
                revisions.push(current);
                if let Some(mark) = scheduler.due(&leader, Revision(current), tick * 100, || START_MS + tick * 100) {
                    leader.add_unstored(mark, Revision(current), NOTHING);
                }
                if tick > absent.end && tick < 1_200 && random.random_ratio(1, 150) {
                    absent = tick..tick + random.random_range(20..200);
                    if random.random_bool(0.3) {
                        member.timeline = Timeline::default();
                    }
                }
                if !absent.contains(&tick) {
                    seen = current;
                    leader.marks().iter().for_each(|mark| member.mark(mark.revision, mark.at_ms - START_MS));
                }
                // It takes an election timeout to notice.
                let is_noticed = absent.contains(&tick) && tick > absent.start + 15;
                let replication = if is_noticed { Replication::Interrupted } else { Replication::Following };
                member.run(tick * 100, [seen, seen], replication);
            }
            for (tick, existed) in (0..).zip(revisions) {
                let [revision, uncertain] = member.resolve(seen, tick * 100);
                assert!(revision <= existed, "seed {seed}, tick {tick}: {revision} is after {existed}");
                assert!(existed <= revision.max(uncertain), "seed {seed}, tick {tick}: {existed} is not reported");
                assert!(revision == 0 || member.time_of(seen, revision).unwrap() <= tick * 100, "seed {seed}");
            }
        }
    }
}
