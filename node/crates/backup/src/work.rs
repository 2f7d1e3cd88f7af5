//! Reports the progress of this member's backups to the other members, and remembers their reports.
//!
//! A member that waits for its turn leaves a backup to a member that makes progress with it, however long that takes.
//! Progress is a counter of steps, which grows while a backup runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use kuorum_base::copy::pace::Steps;
use kuorum_proto::kuorum::v1::BackupWork;
use parking_lot::Mutex;

use crate::decision::upload::{Kind, PeerWork};

#[derive(Default)]
pub(crate) struct Work {
    full: OwnWork,
    increment: OwnWork,
    /// True if a backup is due, and this member waits for its turn.
    is_waiting: AtomicBool,
    // A lock, since an I/O worker writes and the backup thread reads. It is held for map operations.
    reports: Mutex<PeerReports>,
}

#[derive(Default)]
struct OwnWork {
    steps: Steps,
    /// The number of [`RunningWork`] guards that are alive.
    running: Arc<AtomicU32>,
}

/// Shows a backup as running until it is dropped.
pub(crate) struct RunningWork {
    pub(crate) steps: Steps,
    running: Arc<AtomicU32>,
}

#[derive(Default)]
struct PeerReports {
    /// False while a member may run an older build, which reports no progress.
    do_all_report: bool,
    /// The running backups of the other members, by member id and kind.
    running: BTreeMap<(u64, Kind), LastStep>,
}

struct LastStep {
    steps: u64,
    /// When this count of steps was first reported.
    reported_ms: u64,
}

impl OwnWork {
    /// Returns the count of steps, or 0 if no backup is running.
    fn running_steps(&self) -> u64 {
        if self.running.load(Ordering::Relaxed) == 0 { 0 } else { self.steps.get() }
    }
}

impl PeerReports {
    /// Returns the time since any other member last made progress with a backup of this kind. `None` if none runs one.
    fn idle_ms(&self, kind: Kind, now_ms: u64) -> Option<u64> {
        let of_kind = self.running.iter().filter(|((_, running_kind), _)| *running_kind == kind);
        of_kind.map(|(_, last)| now_ms.saturating_sub(last.reported_ms)).min()
    }
}

impl Work {
    /// Shows a backup of this kind as running, until the returned guard is dropped.
    pub(crate) fn begin(&self, kind: Kind) -> RunningWork {
        let OwnWork { steps, running } = if kind == Kind::Full { &self.full } else { &self.increment };
        steps.add();
        running.fetch_add(1, Ordering::Relaxed);
        RunningWork { steps: steps.clone(), running: Arc::clone(running) }
    }

    /// Returns this member's progress, for the other members. 0 steps mean that no such backup is running.
    pub(crate) fn report(&self, member_id: u64, has_failed: bool) -> BackupWork {
        if has_failed {
            // A retry is not reported. Otherwise a member whose backups always fail late would keep the turn.
            return BackupWork { member_id, full_steps: 0, increment_steps: 0 };
        }
        BackupWork { member_id, full_steps: self.full.running_steps(), increment_steps: self.increment.running_steps() }
    }

    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Ordering::Relaxed);
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    /// Records the progress that other members report. A member that does not answer counts as making no progress.
    pub(crate) fn hear(&self, answers: &[BackupWork], do_all_report: bool, now_ms: u64) {
        let mut reports = self.reports.lock();
        reports.do_all_report = do_all_report;

        for answer in answers {
            for (kind, steps) in [(Kind::Full, answer.full_steps), (Kind::Increment, answer.increment_steps)] {
                let key = (answer.member_id, kind);
                if steps == 0 {
                    reports.running.remove(&key);
                } else if reports.running.get(&key).is_none_or(|last| last.steps != steps) {
                    reports.running.insert(key, LastStep { steps, reported_ms: now_ms });
                }
            }
        }
    }

    /// Returns how long ago the other members last made progress. Forgets the ids for which `is_member` is false.
    pub(crate) fn of_peers(&self, now_ms: u64, is_member: impl Fn(u64) -> bool) -> PeerWork {
        let mut reports = self.reports.lock();
        reports.running.retain(|(member, _), _| is_member(*member));

        PeerWork {
            do_all_report: reports.do_all_report,
            full_idle_ms: reports.idle_ms(Kind::Full, now_ms),
            increment_idle_ms: reports.idle_ms(Kind::Increment, now_ms),
        }
    }
}

impl Drop for RunningWork {
    fn drop(&mut self) {
        self.running.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_backup_that_takes_steps_counts_as_making_progress() {
        let (own, other) = (Work::default(), Work::default());
        let idle_ms = |now_ms, has_failed| {
            other.hear(&[own.report(7, has_failed)], true, now_ms);
            other.of_peers(now_ms, |_| true).full_idle_ms
        };
        assert_eq!(idle_ms(1, false), None);
        let full = own.begin(Kind::Full);
        assert_eq!([idle_ms(2, false), idle_ms(5, false)], [Some(0), Some(3)]);
        own.begin(Kind::Increment).steps.add();
        assert_eq!(idle_ms(6, false), Some(4));
        full.steps.add();
        assert_eq!([idle_ms(7, false), idle_ms(8, true), idle_ms(9, false)], [Some(0), None, Some(0)]);
        drop(full);
        assert_eq!(idle_ms(10, false), None);
    }
}
