//! Tells the other members that a backup makes progress, and remembers what they tell.
//!
//! A member that waits for its turn leaves a backup to one that makes progress with it, however long that takes.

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
    /// Whether a backup is due, and this member waits for its turn.
    is_waiting: AtomicBool,
    // A lock, since an I/O worker writes and the backup thread reads. It is held for map operations.
    heard: Mutex<Heard>,
}

#[derive(Default)]
struct OwnWork {
    steps: Steps,
    /// The guards that are alive.
    running: Arc<AtomicU32>,
}

/// Shows a backup as running until it is dropped.
pub(crate) struct RunningWork {
    pub(crate) steps: Steps,
    running: Arc<AtomicU32>,
}

#[derive(Default)]
struct Heard {
    do_all_tell: bool,
    /// The running backups of the others, by member id and kind.
    running: BTreeMap<(u64, Kind), LastStep>,
}

struct LastStep {
    steps: u64,
    heard_ms: u64,
}

impl Work {
    pub(crate) fn begin(&self, kind: Kind) -> RunningWork {
        let OwnWork { steps, running } = if kind == Kind::Full { &self.full } else { &self.increment };
        steps.add();
        running.fetch_add(1, Ordering::Relaxed);
        RunningWork { steps: steps.clone(), running: Arc::clone(running) }
    }

    /// An attempt after a failure is not told. Otherwise a member whose backups always fail late would keep the turn.
    pub(crate) fn report(&self, member_id: u64, has_failed: bool) -> BackupWork {
        let [full_steps, increment_steps] = [&self.full, &self.increment]
            .map(|own| if has_failed || own.running.load(Ordering::Relaxed) == 0 { 0 } else { own.steps.get() });
        BackupWork { member_id, full_steps, increment_steps }
    }

    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Ordering::Relaxed);
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    /// Takes the answers of other members. One that does not answer is no longer heard to make progress.
    pub(crate) fn hear(&self, answers: &[BackupWork], do_all_tell: bool, now_ms: u64) {
        let mut heard = self.heard.lock();
        heard.do_all_tell = do_all_tell;
        for answer in answers {
            for (kind, steps) in [(Kind::Full, answer.full_steps), (Kind::Increment, answer.increment_steps)] {
                let key = (answer.member_id, kind);
                if steps == 0 {
                    heard.running.remove(&key);
                } else if heard.running.get(&key).is_none_or(|last| last.steps != steps) {
                    heard.running.insert(key, LastStep { steps, heard_ms: now_ms });
                }
            }
        }
    }

    /// `is_member` tells the ids that are still in the cluster.
    pub(crate) fn of_peers(&self, now_ms: u64, is_member: impl Fn(u64) -> bool) -> PeerWork {
        let mut heard = self.heard.lock();
        heard.running.retain(|(member, _), _| is_member(*member));
        let idle_ms = |wanted: Kind| {
            let of_kind = heard.running.iter().filter(|((_, kind), _)| *kind == wanted);
            of_kind.map(|(_, last)| now_ms.saturating_sub(last.heard_ms)).min()
        };
        PeerWork {
            do_all_tell: heard.do_all_tell,
            full_idle_ms: idle_ms(Kind::Full),
            increment_idle_ms: idle_ms(Kind::Increment),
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
    fn only_a_running_backup_that_takes_steps_is_heard_to_make_progress() {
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
