//! The timeline: which revision was current at which time. Policies that keep history by its age need it.
//!
//! A revision has no timestamp. So the leader records both in a *mark*, at most once every [`MARK_INTERVAL_MS`] and
//! only while new revisions arrive. An idle cluster stays idle. Marks change only through the Raft log and are stored
//! in a `sys` record, so a new leader has them too. Their number is bounded. Past the bound, the least useful mark is
//! dropped:
//!
//! ```text
//!   oldest                                             newest
//!   |        |       |      |     |    |   |  | | | ||||||||||
//!                     the older, the further apart
//! ```
//!
//! Times are those of the leaders' clocks. If a leader's clock lags behind that of the leader before, marks after its
//! time are dropped. History is then kept for longer than asked for. If a leader's clock was behind the true time,
//! history is kept for that much shorter. Nothing can detect that.
//!
//! People who look for the point in time before a mistake need finer times. For them, each member adds local marks, see
//! `local`.

mod local;
mod point_in_time;

use std::sync::Arc;

use kuorum_proto::kuorum::v1::{Timeline as TimelineRecord, TimelineMark};
use kuorum_store::mvcc::revision::Revision;
use parking_lot::RwLock;
use prost::Message as _;

use self::local::LocalMarks;
pub use self::local::{Observation, Replication};
pub use self::point_in_time::{Present, ResolvedTime, RevisionTimes};

/// The key of the record in the store's `sys` keyspace. The record is missing while there is no mark.
pub(crate) const RECORD_KEY: &[u8] = b"timeline";
/// The number of marks that are kept, as the plugin interface promises. The record then has 16 KiB.
const MARKS_MAX: usize = 1_024;
/// The shortest time between two marks. Plugins are promised one a minute. Finer marks serve policies that keep only a
/// few minutes of history.
pub const MARK_INTERVAL_MS: u64 = 10_000;

/// The marks as of the last applied entry, which only apply changes, and this member's local marks. Cheap to clone.
// Locks, because jobs and handlers read while apply and the clock thread write. They are held for a copy or a lookup.
#[derive(Clone, Default)]
pub struct Timeline {
    replicated: Arc<RwLock<Marks>>,
    local: Arc<RwLock<LocalMarks>>,
}

impl Timeline {
    /// Adds a mark. Returns the new record if anything changed.
    pub(crate) fn add(&self, mark: TimelineMark, current: Revision, compacted: Revision) -> Option<Vec<u8>> {
        let mut marks = self.replicated.write();
        marks.add(mark, current, compacted).then(|| TimelineRecord { marks: marks.0.clone() }.encode_to_vec())
    }

    /// Adds a mark without making a record, for a timeline that is not stored.
    pub fn add_unstored(&self, mark: TimelineMark, current: Revision, compacted: Revision) {
        self.replicated.write().add(mark, current, compacted);
    }

    /// Loads the marks from their record. Returns false and changes nothing if the record is corrupt.
    pub(crate) fn recover(&self, record: &[u8]) -> bool {
        let Ok(record) = TimelineRecord::decode(record) else { return false };
        *self.replicated.write() = Marks(record.marks);
        // An installed snapshot brings revisions that were written a while ago.
        self.local.write().interrupt();
        true
    }

    /// Adds a local mark if the revision has advanced. Call it at every tick.
    pub fn observe(&self, now: Observation) {
        self.local.write().observe(now);
    }

    /// Calls `read` with both kinds of marks. It holds their locks, so it must be short.
    pub fn with_times<T>(&self, present: Present, read: impl FnOnce(&RevisionTimes<'_>) -> T) -> T {
        read(&RevisionTimes { replicated: &self.replicated.read().0, local: &self.local.read(), present })
    }

    /// All replicated marks, ascending in revision and time.
    pub fn marks(&self) -> Vec<TimelineMark> {
        self.replicated.read().0.clone()
    }

    fn newest(&self) -> Option<TimelineMark> {
        self.replicated.read().0.last().copied()
    }
}

/// Marks, ascending in revision and time.
#[derive(Default)]
struct Marks(Vec<TimelineMark>);

impl Marks {
    /// Adds a mark. Returns whether anything changed.
    fn add(&mut self, mark: TimelineMark, current: Revision, compacted: Revision) -> bool {
        let is_newer = self.0.last().is_none_or(|last| last.revision < mark.revision);
        if !is_newer || mark.revision > current.0 {
            return false;
        }
        // Later marks come from a clock that was ahead of this one.
        self.0.truncate(self.0.partition_point(|earlier| earlier.at_ms < mark.at_ms));
        self.0.push(mark);
        // Only the last mark at a compacted revision stays. It shows how old the remaining history is.
        let compacted_away = self.0.iter().take_while(|mark| mark.revision <= compacted.0).count();
        self.0.drain(..compacted_away.saturating_sub(1));
        while self.0.len() > MARKS_MAX {
            self.thin();
        }
        true
    }

    /// Removes the mark that leaves the smallest gap for its age, but neither the oldest nor the newest.
    fn thin(&mut self) {
        let newest_ms = self.0[self.0.len() - 1].at_ms;
        let mut least: Option<ThinningCandidate> = None;
        for (before, around) in self.0.windows(3).enumerate() {
            let gap = u128::from(around[2].at_ms - around[0].at_ms);
            let age = u128::from(newest_ms - around[1].at_ms);
            if least.as_ref().is_none_or(|least| gap * least.age < least.gap * age) {
                least = Some(ThinningCandidate { position: before + 1, gap, age });
            }
        }
        if let Some(least) = least {
            self.0.remove(least.position);
        }
    }
}

/// A mark that may be removed. Times are in milliseconds.
struct ThinningCandidate {
    position: usize,
    /// The time between its neighbours.
    gap: u128,
    age: u128,
}

/// The newest revision that is known to have existed at this time. `None` if no mark is that old.
pub fn revision_at(marks: &[TimelineMark], at_ms: u64) -> Option<Revision> {
    let mark = marks.iter().rev().find(|mark| mark.at_ms <= at_ms)?;
    Some(Revision(mark.revision))
}

/// Decides when the leader proposes a mark.
#[derive(Default)]
pub struct MarkScheduler {
    /// The earliest time of the next mark, by the monotonic clock.
    next_ms: u64,
}

impl MarkScheduler {
    /// The mark to propose now, if one is due. `unix_ms` is called only then.
    pub fn due(
        &mut self,
        timeline: &Timeline,
        current: Revision,
        now_ms: u64,
        unix_ms: impl FnOnce() -> u64,
    ) -> Option<TimelineMark> {
        let marked = timeline.newest().map_or(Revision::INITIAL.0, |mark| mark.revision);
        if now_ms < self.next_ms || current.0 <= marked {
            return None;
        }
        self.next_ms = now_ms + MARK_INTERVAL_MS;
        Some(TimelineMark { revision: current.0, at_ms: unix_ms() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: Revision = Revision(-1);
    const ANY: Revision = Revision(i64::MAX);

    fn mark(revision: i64, at_ms: u64) -> TimelineMark {
        TimelineMark { revision, at_ms }
    }

    fn marks(of: &[(i64, u64)]) -> Marks {
        Marks(of.iter().map(|(revision, at_ms)| mark(*revision, *at_ms)).collect())
    }

    #[track_caller]
    fn check(marks: &Marks, expected: &[(i64, u64)]) {
        let found: Vec<_> = marks.0.iter().map(|mark| (mark.revision, mark.at_ms)).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn marks_ascend_in_revision_and_time() {
        let mut kept = marks(&[(5, 100), (7, 200), (9, 300)]);
        assert!(!kept.add(mark(9, 400), ANY, NOTHING), "nothing was written since");
        assert!(!kept.add(mark(12, 400), Revision(11), NOTHING), "not there yet");
        assert!(kept.add(mark(11, 400), Revision(11), NOTHING));
        check(&kept, &[(5, 100), (7, 200), (9, 300), (11, 400)]);
        // A leader whose clock is behind.
        assert!(kept.add(mark(12, 200), ANY, NOTHING));
        check(&kept, &[(5, 100), (12, 200)]);
    }

    #[test]
    fn of_what_is_compacted_away_one_mark_is_kept() {
        let mut kept = marks(&[(5, 100), (7, 200), (9, 300)]);
        kept.add(mark(11, 400), ANY, Revision(8));
        check(&kept, &[(7, 200), (9, 300), (11, 400)]);
        kept.add(mark(12, 500), ANY, Revision(11));
        check(&kept, &[(11, 400), (12, 500)]);
    }

    #[test]
    fn the_older_marks_are_the_further_apart_they_come_to_stand() {
        let mut kept = Marks::default();
        let weeks = 4;
        let step_ms = 10_000;
        let last_ms = weeks * 7 * 24 * 3_600_000;
        // Thinning leaves few of the marks that are older than any question below, so those can begin sparse.
        let is_dense = |step: u64| last_ms - step * step_ms <= 8 * 24 * 3_600_000;
        for step in (1..=last_ms / step_ms).filter(|step| is_dense(*step) || step % 60 == 1) {
            kept.add(mark(i64::try_from(step).unwrap(), step * step_ms), ANY, NOTHING);
        }
        assert_eq!(kept.0.len(), MARKS_MAX);
        assert_eq!((kept.0[0].revision, kept.0[MARKS_MAX - 1].at_ms), (1, last_ms));
        // The history that is found is hardly longer than what was asked for.
        for minutes in [1, 5, 60, 24 * 60, 7 * 24 * 60] {
            let asked_ms = minutes * 60_000;
            let found = revision_at(&kept.0, last_ms - asked_ms).unwrap();
            let kept_ms = last_ms - u64::try_from(found.0).unwrap() * step_ms;
            assert!(kept_ms >= asked_ms && kept_ms <= asked_ms + asked_ms / 20 + step_ms, "{kept_ms} for {asked_ms}");
        }
    }

    #[test]
    fn a_revision_is_known_from_the_first_mark_on() {
        let kept = marks(&[(5, 100), (7, 200)]);
        let found = [99, 100, 199, 200, u64::MAX].map(|at_ms| revision_at(&kept.0, at_ms).map(|found| found.0));
        assert_eq!(found, [None, Some(5), Some(5), Some(7), Some(7)]);
    }

    #[test]
    fn an_idle_cluster_makes_no_marks() {
        let timeline = Timeline::default();
        let mut marker = MarkScheduler::default();
        let mut due = |current, now_ms| {
            let due = marker.due(&timeline, Revision(current), now_ms, || 1_000_000 + now_ms);
            if let Some(mark) = due {
                timeline.add(mark, ANY, NOTHING);
            }
            due.map(|mark| (mark.revision, mark.at_ms))
        };
        assert_eq!(due(1, 0), None, "nothing was ever written");
        assert_eq!(due(4, 500), Some((4, 1_000_500)));
        assert_eq!(due(9, 10_000), None, "soon enough");
        assert_eq!(due(9, 10_500), Some((9, 1_010_500)));
        assert_eq!(due(9, 60_000), None);
        assert_eq!(due(10, 60_100), Some((10, 1_060_100)));

        let record = timeline.add(mark(11, 2_000_000), ANY, NOTHING).unwrap();
        let recovered = Timeline::default();
        assert!(recovered.recover(&record) && !recovered.recover(&[0xff]));
        assert_eq!(recovered.marks(), timeline.marks());
    }
}
