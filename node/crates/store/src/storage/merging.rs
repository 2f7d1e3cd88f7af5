//! The thread that merges the tables of the keyspace `kv` (leveled LSM compaction).
//!
//! fjall 3.1 queues one merge for each flush, in the worker's only queue. Under heavy writes a merge takes longer than a memtable
//! needs to fill, so that queue grows without bound. Only the worker can rotate the journal. It would do so minutes late, and a
//! start would read gigabytes. So the worker gets an L0 threshold that it never reaches, and this thread merges instead.
//! fjall persists the threshold. In a store created with the default one, the worker merges and this thread does not run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use fjall::compaction::Leveled;
use fjall::{Database, Keyspace};
use kuorum_base::error;
use kuorum_base::files::disk_reserve;
use lsm_tree::AbstractTree as _;
use lsm_tree::compaction::CompactionStrategy as _;
use parking_lot::{Mutex, MutexGuard};

use super::engine_thread::EngineThread;
use super::error::{StorageError, engine_error};
use super::flusher;

/// How often the thread checks for new tables.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The L0 tables at which the worker would merge. This thread merges at four, and fjall allows 30.
const WORKER_L0_THRESHOLD: u8 = u8::MAX;
/// No merge begins with less free disk space, even before the member knows its reserve.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// The most merges before a major compaction, to reduce the L0 tables.
const MERGES_BEFORE_MAX: usize = 8;

const FAILED: &str = "tables can't be merged";

/// The thread, which ends when this is dropped.
pub(super) struct MergeThread {
    thread: Option<EngineThread>,
    shared: Arc<MergeState>,
}

struct MergeState {
    database: Database,
    keyspace: Keyspace,
    /// Held during a merge, so that a major compaction can wait for its end.
    merge_lock: Mutex<()>,
    has_failed: AtomicBool,
}

/// The compaction strategy that keeps fjall's worker from merging.
pub(super) fn worker_strategy() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_l0_threshold(WORKER_L0_THRESHOLD))
}

impl MergeThread {
    pub(super) fn start(database: Database, keyspace: Keyspace) -> std::io::Result<Self> {
        let is_needed = keyspace.config.compaction_strategy.get_config() == worker_strategy().get_config();
        let shared =
            Arc::new(MergeState { database, keyspace, merge_lock: Mutex::new(()), has_failed: AtomicBool::new(false) });
        let state = Arc::clone(&shared);
        let thread = is_needed.then(|| EngineThread::start("merge", move |stopped| state.run(stopped))).transpose()?;
        Ok(Self { thread, shared })
    }

    pub(super) fn worker_merges(&self) -> bool {
        self.thread.is_none()
    }

    /// Merges until there are few L0 tables, and then pauses the thread until the guard is dropped.
    pub(super) fn pause_merges(&self) -> MutexGuard<'_, ()> {
        let merge_lock = self.shared.merge_lock.lock();
        let are_many = || !self.worker_merges() && self.shared.keyspace.tree.l0_run_count() > flusher::L0_TABLES_FEW;
        (0..MERGES_BEFORE_MAX).take_while(|_| are_many()).for_each(|_| self.shared.merge());
        merge_lock
    }

    /// Fails once a merge has failed, as fjall does for its worker's merges. Only a restart removes the leftover files.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        let has_failed = self.shared.has_failed.load(Ordering::Relaxed);
        if has_failed { Err(engine_error(FAILED)(fjall::Error::Poisoned)) } else { Ok(()) }
    }
}

impl MergeState {
    fn run(&self, stopped: &Receiver<()>) {
        let (mut merged_version, mut pause) = (None, POLL_INTERVAL);
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            // A merge also makes a new manifest version, so this repeats until nothing is left to merge.
            let version = self.keyspace.tree.current_version().id();
            pause = POLL_INTERVAL;
            if merged_version != Some(version) && self.has_free_space() {
                merged_version = Some(version);
                let merge_lock = self.merge_lock.lock();
                self.merge();
                MutexGuard::unlock_fair(merge_lock);
                pause = Duration::ZERO;
            }
        }
    }

    /// False on a disk that another process has filled. Client writes are refused well before that.
    fn has_free_space(&self) -> bool {
        disk_reserve::free_bytes(self.keyspace.path())
            > FREE_BYTES_MIN.max(disk_reserve::reserved_bytes() / 2).min(self.keyspace.disk_space())
    }

    /// Runs the most urgent merge, if there is one.
    fn merge(&self) {
        let gc_seqno = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        if !self.has_failed.load(Ordering::Relaxed)
            && let Err(error) = self.keyspace.tree.compact(Arc::new(Leveled::default()), gc_seqno)
        {
            error!("the store takes no more writes", error = engine_error(FAILED)(error.into()).to_string());
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::storage::{Engine, Keyspace, Storage};

    #[test]
    fn tables_are_merged_without_the_worker_and_a_failure_stops_the_store() {
        for is_corrupt in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let storage = Storage::open(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
            let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
            let tree = &inner.kv.tree;
            for number in 0..5 {
                tree.insert("k", vec![number], inner.database.supervisor.seqno.next());
                tree.flush_active_memtable(0).unwrap();
                for table in tree.current_version().iter_tables().filter(|_| is_corrupt && number == 1) {
                    std::fs::File::options().write(true).open(&*table.path).unwrap().write_all_at(b"rot", 0).unwrap();
                }
            }
            let is_over = || tree.table_count() <= 2 || storage.persist().is_err();
            (0..600).take_while(|_| !is_over()).for_each(|_| std::thread::sleep(POLL_INTERVAL));
            assert!(is_over());
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, "k", "v");
            assert_eq!(batch.commit().is_err(), is_corrupt);
        }
    }
}
