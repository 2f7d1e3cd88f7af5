//! The thread that seals fjall's memtables and flushes them.
//!
//! In fjall 3.1, each commit asks the only worker to seal a large memtable. An LSM compaction keeps the worker busy for seconds,
//! and a thousand such requests fill its queue. When the worker then seals the memtable, it deadlocks on its own full queue while
//! it requests the flush (fjall#323). No record would be flushed again. So fjall gets an unlimited memtable size, and this thread
//! seals them. fjall persists that setting: a store created with its default limit keeps it, but hardly ever reaches it.
//!
//! This thread also flushes. The worker may be busy, and it writes a table faster than the disk takes it, which delays WAL syncs.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use fjall::{Database, Keyspace, PersistMode};
use kuorum_base::error;
use kuorum_base::files::disk_reserve;
use lsm_tree::merge::Merger;
use lsm_tree::{AbstractTree as _, AnyTree};

use super::engine_thread::EngineThread;
use super::major_compaction::RewriteThrottle;
use super::memtables::Memtables;
use super::sealing;
use super::write_back::WritePacer;

/// The poll interval, and the backoff after a failed flush.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);
/// A memtable of this size is sealed. fjall's own limit, where a store has one, is 16 MiB.
const SEAL_BYTES: u64 = 14 << 20;
/// The size at which the memtable of `sys` is sealed. Its records are small.
const SYS_SEAL_BYTES: u64 = 6 << 20;
/// With this many sealed memtables, fjall stalls writers for at least 100 ms.
const SEALED_STALL: usize = 4;
/// The index of the keyspace `sys`, which holds the applied index.
const SYS: usize = 2;
/// Up to this many L0 tables, each is made of one memtable. Later ones are made of several, which takes more memory.
pub(super) const L0_TABLES_FEW: usize = 6;
/// With this many L0 tables, LSM compaction is behind and is no longer paced. A major compaction leaves no more than these.
const L0_TABLES_MANY: usize = 22;
/// With this many L0 tables, new records stay in memory until the tables are merged. From 20 on, fjall delays each commit by
/// microseconds.
const L0_TABLES_MAX: usize = 26;
/// If writers already stall, flushes go on up to this many L0 tables. From 30 on, fjall blocks writers.
const L0_TABLES_HARD_MAX: usize = 28;

pub(super) struct Flusher {
    pub(super) database: Database,
    /// The keyspaces, in the order that `memtables` uses.
    pub(super) keyspaces: [Keyspace; 3],
    pub(super) memtables: Arc<Memtables>,
    pub(super) rewriting: Arc<RewriteThrottle>,
    pub(super) pacer: WritePacer,
    /// True in a store whose settings let fjall's worker merge. Such a store may have fjall's memtable limit too.
    pub(super) worker_merges: bool,
}

pub(super) fn start(flusher: Flusher) -> std::io::Result<EngineThread> {
    EngineThread::start("flush", move |stopped| run(&flusher, stopped))
}

fn run(flusher: &Flusher, stopped: &Receiver<()>) {
    let mut pause = POLL_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let is_behind = flusher.keyspaces.iter().any(|keyspace| keyspace.tree.l0_run_count() > L0_TABLES_MANY);
        flusher.pacer.set_unpaced(is_behind);
        let outcome = (0..SYS).try_for_each(|number| flusher.poll(number)).and_then(|()| flusher.poll_sys());
        if let Err(error) = &outcome
            && pause == POLL_INTERVAL
        {
            error!("memtables can't be flushed to disk", error = error.to_string());
        }
        pause = if outcome.is_ok() { POLL_INTERVAL } else { FAILURE_BACKOFF };
    }
}

/// Whether one more memtable can be sealed without a write stall.
pub(super) fn may_seal(keyspace: &Keyspace) -> bool {
    keyspace.tree.sealed_memtable_count() < per_table(L0_TABLES_FEW, false)
}

/// How many memtables make one table, given the number of L0 tables.
fn per_table(l0_tables: usize, is_rewriting: bool) -> usize {
    match (l0_tables, is_rewriting) {
        (..L0_TABLES_FEW, _) => 1,
        // The worker may seal one more, to get rid of a journal.
        (_, false) => SEALED_STALL - 2,
        (_, true) => SEALED_STALL - 1,
    }
}

/// The bytes of new records that a tree can take during a major compaction.
pub(super) fn write_budget_bytes(tree: &AnyTree) -> u64 {
    (tree.l0_run_count()..L0_TABLES_MANY).map(|l0_tables| per_table(l0_tables, true) as u64 * SEAL_BYTES).sum()
}

/// Whether the memtable is full, and the disk has space for it. fjall takes no more writes once a flush has failed.
fn is_due(keyspace: &Keyspace, full_bytes: u64) -> bool {
    let bytes = keyspace.tree.active_memtable().size();
    bytes >= full_bytes && bytes < disk_reserve::free_bytes(keyspace.path())
}

impl Flusher {
    fn poll(&self, number: usize) -> fjall::Result<()> {
        let keyspace = &self.keyspaces[number];
        let tree = &keyspace.tree;
        let (sealed, l0_tables) = (tree.sealed_memtable_count(), tree.l0_run_count());
        let is_rewriting = self.rewriting.is_running();
        let has_capacity = l0_tables < if sealed < SEALED_STALL { L0_TABLES_MAX } else { L0_TABLES_HARD_MAX };
        let (per_table, full_bytes) = match per_table(l0_tables, is_rewriting) {
            per_table if is_rewriting || self.worker_merges => (per_table, SEAL_BYTES),
            // An idle worker would flush each sealed memtable at once. So a single one grows as large as several.
            per_table if has_capacity => (1, per_table as u64 * SEAL_BYTES),
            _ => return Ok(()),
        };
        let seals = sealed < per_table && is_due(keyspace, full_bytes);
        let flushes = has_capacity && sealed + usize::from(seals) >= per_table;
        // Locks before sealing, or the worker would flush the memtable. But sealing blocks while the worker's queue is full.
        let lock = (flushes && !self.worker_merges).then(|| tree.get_flush_lock());
        if seals {
            keyspace.rotate_memtable()?;
        }
        if flushes {
            let lock = lock.unwrap_or_else(|| tree.get_flush_lock());
            if !self.flush(number, &lock)? {
                // A memtable sealed between these two calls does no harm: records newer than the state record are skipped.
                self.database.persist(PersistMode::SyncAll)?;
                tree.flush(&lock, 0)?;
            }
        }
        Ok(())
    }

    /// Seals the memtable of `sys` if it is large. The worker gets time to flush it, since it drops a record's many old versions.
    fn poll_sys(&self) -> fjall::Result<()> {
        let keyspace = &self.keyspaces[SYS];
        let tree = &keyspace.tree;
        let (sealed, bytes) = (tree.sealed_memtable_count(), tree.active_memtable().size());
        if sealed == 0 && is_due(keyspace, SYS_SEAL_BYTES) {
            sealing::seal_sys(&self.database, keyspace)?;
        } else if sealed > 0 && bytes >= SYS_SEAL_BYTES / 2 && tree.l0_run_count() < L0_TABLES_MANY {
            self.flush(SYS, &tree.get_flush_lock())?;
        }
        Ok(())
    }

    /// Writes a keyspace's sealed memtables to a table, paced to the disk. Returns false if some of them are not tracked.
    fn flush(&self, number: usize, _lock: &MutexGuard<'_, ()>) -> fjall::Result<bool> {
        let tree = &self.keyspaces[number].tree;
        let Some(sealed) = self.memtables.sealed(number, tree) else { return Ok(false) };
        if sealed.is_empty() {
            return Ok(true);
        }
        // Syncs the journal first, as fjall does: it is shared by all keyspaces, and no table may hold records that it can lose.
        // The flush drops no record, since only fjall knows which ones no view reads.
        self.database.persist(PersistMode::SyncAll)?;
        let (mut pacer, next) = (self.pacer.clone(), tree.active_memtable());
        let records = Merger::new(sealed.iter().map(|memtable| memtable.iter().map(Ok)).collect()).inspect(|record| {
            // Stops pacing once the next memtable is full, since each wait would cost memory.
            if let (Ok(record), ..SEAL_BYTES) = (record, next.size()) {
                pacer.add(record.key.user_key.len() + record.value.len());
            }
        });
        if let Some((tables, _)) = tree.flush_to_tables(records)? {
            let ids: Vec<_> = sealed.iter().map(|memtable| memtable.id()).collect();
            tree.register_tables(&tables, None, None, &ids, 0)?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use crate::storage::tests::Noise;
    use crate::storage::{Engine, FilterFactory, Keyspace, RecordFilter, Storage};

    use super::*;

    /// A filter that blocks an LSM compaction.
    struct BlockingFilter(Arc<AtomicBool>);

    impl RecordFilter for BlockingFilter {
        fn should_drop(&mut self, _: &[u8], _: &[u8]) -> bool {
            while self.0.load(Ordering::Acquire) {
                std::thread::sleep(Duration::from_millis(1));
            }
            false
        }
    }

    #[test]
    fn memtables_are_flushed_after_a_slow_compaction() {
        let (dir, is_busy) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(true)));
        let seen = Arc::clone(&is_busy);
        let make_filter: FilterFactory = Arc::new(move || Box::new(BlockingFilter(Arc::clone(&seen))));
        let storage = Storage::open(&dir.path().join("store"), make_filter).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let mut noise = Noise(1);
        let mut commit = |number: u32, bytes| {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, number.to_be_bytes().to_vec(), noise.bytes(bytes));
            batch.commit().unwrap();
        };
        let tree = &inner.kv.tree;
        for number in 0..8 {
            commit(number, 100);
            tree.rotate_memtable().unwrap();
            tree.flush(&tree.get_flush_lock(), 0).unwrap();
        }
        // The worker flushes this one.
        commit(8, 100);
        inner.kv.rotate_memtable().unwrap();
        for number in 10..3_000 {
            commit(number, 16 << 10);
        }
        is_busy.store(false, Ordering::Release);
        for _ in 0..3_000 {
            if tree.sealed_memtable_count() == 0 && tree.active_memtable().size() < SEAL_BYTES {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("{} memtables wait for the worker", tree.sealed_memtable_count());
    }

    #[test]
    fn sealed_memtables_are_listed_only_if_all_are_tracked() {
        let (dir, counter) = (tempfile::tempdir().unwrap(), lsm_tree::SequenceNumberCounter::default);
        let (tree, memtables) =
            (lsm_tree::Config::new(&dir, counter(), counter()).open().unwrap(), Memtables::default());
        let seal = |is_tracked| {
            tree.insert("k", "v", 0);
            if is_tracked {
                memtables.track([&tree].into_iter());
            }
            tree.rotate_memtable().unwrap().id()
        };
        let sealed = || Some(memtables.sealed(0, &tree)?.iter().map(|memtable| memtable.id()).collect::<Vec<_>>());
        for is_tracked in [true, false, true] {
            let ids = vec![seal(is_tracked), seal(true)];
            assert_eq!(sealed(), is_tracked.then_some(ids));
            tree.flush(&tree.get_flush_lock(), 0).unwrap();
            assert_eq!(sealed(), Some(Vec::new()));
        }
    }
}
