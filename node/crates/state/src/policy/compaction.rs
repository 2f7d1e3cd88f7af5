//! The built-in auto-compaction schedule: etcd's two modes, computed from a time that the caller passes in.

use std::collections::VecDeque;

use kuorum_proto::kuorum::v1::TimelineMark;
use kuorum_store::mvcc::revision::Revision;

use super::timeline;

/// The interval of the revision mode (etcd: revInterval, five minutes).
const REVISION_INTERVAL_MS: u64 = 5 * 60 * 1_000;
/// The periodic mode compacts at most this often (etcd: checkCompactionInterval's bound of an hour).
const PERIODIC_INTERVAL_MS_MAX: u64 = 60 * 60 * 1_000;
/// Samples taken in one interval (etcd: retryDivisor).
const SAMPLES_PER_INTERVAL: u64 = 10;

/// etcd's --auto-compaction-mode and --auto-compaction-retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AutoCompactionMode {
    Off,
    /// Keep this much time of history.
    Periodic {
        retention_ms: u64,
    },
    /// Keep this many revisions.
    Revision {
        retention: i64,
    },
}

impl AutoCompactionMode {
    /// The oldest revision that the flags keep at a Unix time. `None` if they keep all.
    pub fn oldest_kept(self, current: Revision, marks: &[TimelineMark], clock_ms: u64) -> Option<Revision> {
        match self {
            Self::Off => None,
            Self::Periodic { retention_ms } => timeline::revision_at(marks, clock_ms.checked_sub(retention_ms)?),
            Self::Revision { retention } => (current.0 > retention).then(|| Revision(current.0 - retention)),
        }
    }
}

/// Decides when to compact. The caller may poll it at any rate.
pub struct CompactionSchedule {
    mode: AutoCompactionMode,
    /// The revision at the start of each past sample interval, oldest first. At most retention / sample interval + 1.
    samples: VecDeque<Revision>,
    next_ms: u64,
    last_compaction_ms: u64,
    last: Option<Revision>,
    /// The time of the compaction before the last.
    before_last_ms: u64,
}

impl CompactionSchedule {
    pub fn new(mode: AutoCompactionMode, now_ms: u64) -> Self {
        let next_ms = match mode {
            AutoCompactionMode::Off => u64::MAX,
            AutoCompactionMode::Periodic { .. } => now_ms,
            AutoCompactionMode::Revision { .. } => now_ms + REVISION_INTERVAL_MS,
        };
        Self { mode, samples: VecDeque::new(), next_ms, last_compaction_ms: now_ms, last: None, before_last_ms: now_ms }
    }

    /// The revision to compact to now, if any.
    pub fn due(&mut self, now_ms: u64, current: Revision) -> Option<Revision> {
        if now_ms < self.next_ms {
            return None;
        }
        let target = match self.mode {
            AutoCompactionMode::Off => None,
            AutoCompactionMode::Periodic { retention_ms } => self.periodic(now_ms, current, retention_ms),
            AutoCompactionMode::Revision { retention } => {
                self.next_ms = now_ms + REVISION_INTERVAL_MS;
                Some(Revision(current.0 - retention))
            }
        }?;
        if target.0 <= 0 || self.last == Some(target) {
            return None;
        }
        self.last = Some(target);
        self.before_last_ms = std::mem::replace(&mut self.last_compaction_ms, now_ms);
        Some(target)
    }

    /// The earliest time at which [`Self::due`] does anything.
    pub fn next_ms(&self) -> u64 {
        self.next_ms
    }

    /// Records that the last due compaction did not run, so that it can become due again.
    pub fn postpone(&mut self) {
        self.last = None;
        self.last_compaction_ms = self.before_last_ms;
    }

    fn periodic(&mut self, now_ms: u64, current: Revision, retention_ms: u64) -> Option<Revision> {
        let interval_ms = retention_ms.min(PERIODIC_INTERVAL_MS_MAX);
        let sample_ms = (interval_ms / SAMPLES_PER_INTERVAL).max(1);
        self.next_ms = now_ms + sample_ms;
        self.samples.push_back(current);
        let samples_max = retention_ms / sample_ms + 1;
        while self.samples.len() as u64 > samples_max {
            self.samples.pop_front();
        }
        // Until the window has filled once, there is nothing older than the retention.
        let filled = self.samples.len() as u64 == samples_max;
        let due = now_ms - self.last_compaction_ms >= interval_ms;
        if filled && due { self.samples.front().copied() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    #[test]
    fn periodic_mode_keeps_the_retention() {
        let mut schedule = CompactionSchedule::new(AutoCompactionMode::Periodic { retention_ms: 10 * MINUTE }, 0);
        let mut compacted = Vec::new();
        for minute in 0..=30 {
            let current = Revision(100 + i64::try_from(minute).unwrap());
            if let Some(target) = schedule.due(minute * MINUTE, current) {
                compacted.push((minute, target.0));
            }
        }
        assert_eq!(compacted, [(10, 100), (20, 110), (30, 120)]);
    }

    #[test]
    fn a_long_retention_compacts_hourly_once_it_has_filled() {
        let mut schedule = CompactionSchedule::new(AutoCompactionMode::Periodic { retention_ms: 180 * MINUTE }, 0);
        let mut compacted = Vec::new();
        for minute in 0..=301 {
            if let Some(target) = schedule.due(minute * MINUTE, Revision(i64::try_from(minute).unwrap() + 1)) {
                compacted.push((minute, target.0));
            }
        }
        assert_eq!(compacted, [(180, 1), (240, 61), (300, 121)]);
    }

    #[test]
    fn revision_mode_keeps_so_many_revisions_and_never_repeats_itself() {
        let mut schedule = CompactionSchedule::new(AutoCompactionMode::Revision { retention: 50 }, 0);
        assert_eq!(schedule.due(REVISION_INTERVAL_MS - 1, Revision(140)), None);
        assert_eq!(schedule.due(REVISION_INTERVAL_MS, Revision(140)), Some(Revision(90)));
        assert_eq!(schedule.due(2 * REVISION_INTERVAL_MS - 1, Revision(150)), None);
        assert_eq!(schedule.due(2 * REVISION_INTERVAL_MS, Revision(140)), None);
    }

    #[test]
    fn a_postponed_compaction_is_due_again() {
        let mut schedule = CompactionSchedule::new(AutoCompactionMode::Revision { retention: 50 }, 0);
        assert_eq!(schedule.due(REVISION_INTERVAL_MS, Revision(140)), Some(Revision(90)));
        schedule.postpone();
        assert_eq!(schedule.due(2 * REVISION_INTERVAL_MS - 1, Revision(140)), None);
        assert_eq!(schedule.due(2 * REVISION_INTERVAL_MS, Revision(140)), Some(Revision(90)));

        let mut schedule = CompactionSchedule::new(AutoCompactionMode::Periodic { retention_ms: 10 * MINUTE }, 0);
        let mut due = |minute| schedule.due(minute * MINUTE, Revision(100)).inspect(|_| schedule.postpone()).is_some();
        assert_eq!((0..=12).filter(|minute| due(*minute)).collect::<Vec<_>>(), [10, 11, 12]);
    }

    #[test]
    fn off_is_off() {
        assert_eq!(CompactionSchedule::new(AutoCompactionMode::Off, 0).due(u64::MAX - 1, Revision(1_000_000)), None);
    }
}
