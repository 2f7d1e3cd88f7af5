//! Merges the tables of the space `kv`, on a thread of its own.
//!
//! The engine (fjall 3.1) gives its worker one merge to do for each flush, in one queue with all else. Under many writes a merge takes
//! longer than a memtable needs to fill, so that queue grows without end. Only the worker can begin a new journal, and it came to that
//! minutes late. A start then had to read gigabytes. So the worker is told to merge so late that it never does, and this thread does it
//! in time. The engine keeps that rule with a store. In stores of earlier builds the worker still merges, and there is no such thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use fjall::compaction::Leveled;
use fjall::{Database, Keyspace};
use kuorum_base::error;
use kuorum_base::files::room;
use lsm_tree::AbstractTree as _;
use lsm_tree::compaction::CompactionStrategy as _;
use parking_lot::{Mutex, MutexGuard};

use super::helper::Helper;
use super::{StorageError, engine, flusher};

/// How often the thread looks for new tables.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Tables of new rows at which the worker would merge them. This thread does it at four, and the engine allows 30.
const WORKER_FRESH_TABLES: u8 = u8::MAX;
/// With less room on the disk no merge begins, also before the member knows how much it keeps free.
const ROOM_BYTES_MIN: u64 = 16 << 20;
/// Merges before a rewrite, to get rid of tables of new rows.
const MERGES_BEFORE_MAX: usize = 8;

const FAILED: &str = "tables can't be merged";

/// The thread, which ends when this is dropped.
pub(super) struct Merging {
    thread: Option<Helper>,
    shared: Arc<Shared>,
}

struct Shared {
    database: Database,
    space: Keyspace,
    /// Held during a merge. A lock, since a rewrite has to know when it can begin.
    turn: Mutex<()>,
    has_failed: AtomicBool,
}

/// The rule by which the engine's worker merges.
pub(super) fn late() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_l0_threshold(WORKER_FRESH_TABLES))
}

impl Merging {
    /// # Errors
    /// When the system gives no thread.
    pub(super) fn start(database: Database, space: Keyspace) -> std::io::Result<Merging> {
        let is_needed = space.config.compaction_strategy.get_config() == late().get_config();
        let shared = Arc::new(Shared { database, space, turn: Mutex::new(()), has_failed: AtomicBool::new(false) });
        let own = Arc::clone(&shared);
        let thread = is_needed.then(|| Helper::start("merge", move |stopped| own.run(stopped))).transpose()?;
        Ok(Merging { thread, shared })
    }

    /// Whether the engine's worker merges.
    pub(super) fn is_left_to_worker(&self) -> bool {
        self.thread.is_none()
    }

    /// Keeps the thread from merging, from a moment on at which there are few tables of new rows.
    pub(super) fn hold(&self) -> MutexGuard<'_, ()> {
        let turn = self.shared.turn.lock();
        let are_many =
            || !self.is_left_to_worker() && self.shared.space.tree.l0_run_count() > flusher::FRESH_TABLES_FEW;
        (0..MERGES_BEFORE_MAX).take_while(|_| are_many()).for_each(|_| self.shared.merge());
        turn
    }

    /// Fails once a merge has failed, as the engine does for those of its worker. Only a start removes what that has left on the disk.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        if self.shared.has_failed.load(Ordering::Relaxed) {
            Err(engine(FAILED)(fjall::Error::Poisoned))
        } else {
            Ok(())
        }
    }
}

impl Shared {
    fn run(&self, stopped: &Receiver<()>) {
        let (mut seen, mut pause) = (None, LOOK_INTERVAL);
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            // A merge makes a new version of the list of tables too, so this goes on until nothing is left to do.
            let version = self.space.tree.current_version().id();
            pause = LOOK_INTERVAL;
            if seen != Some(version) && self.has_room() {
                seen = Some(version);
                let turn = self.turn.lock();
                self.merge();
                MutexGuard::unlock_fair(turn);
                pause = Duration::ZERO;
            }
        }
    }

    /// False on a disk that somebody else has filled. Writes are refused well before that.
    fn has_room(&self) -> bool {
        room::free_bytes(self.space.path()) > ROOM_BYTES_MIN.max(room::kept_bytes() / 2).min(self.space.disk_space())
    }

    /// Does the merge that is most needed, if any is.
    fn merge(&self) {
        let unread = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        if !self.has_failed.load(Ordering::Relaxed)
            && let Err(error) = self.space.tree.compact(Arc::new(Leveled::default()), unread)
        {
            error!("the store takes no more writes", error = engine(FAILED)(error.into()).to_string());
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::mvcc::filter::Floor;
    use crate::storage::{Engine, Space, Storage};

    #[test]
    fn tables_are_merged_without_the_worker_and_a_failure_stops_the_store() {
        for is_damaged in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
            let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
            let tree = &inner.kv.tree;
            for number in 0..5 {
                tree.insert("k", vec![number], inner.database.supervisor.seqno.next());
                tree.flush_active_memtable(0).unwrap();
                for table in tree.current_version().iter_tables().filter(|_| is_damaged && number == 1) {
                    std::fs::File::options().write(true).open(&*table.path).unwrap().write_all_at(b"rot", 0).unwrap();
                }
            }
            let is_over = || tree.table_count() <= 2 || storage.persist().is_err();
            (0..600).take_while(|_| !is_over()).for_each(|_| std::thread::sleep(LOOK_INTERVAL));
            assert!(is_over());
            let mut batch = storage.batch();
            batch.put(Space::Kv, "k", "v");
            assert_eq!(batch.commit().is_err(), is_damaged);
        }
    }
}
