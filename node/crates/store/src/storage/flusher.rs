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
use kuorum_base::files::room;
use lsm_tree::merge::Merger;
use lsm_tree::{AbstractTree as _, AnyTree};

use super::closing;
use super::helper::Helper;
use super::memtables::Memtables;
use super::rewriting::Rewriting;
use super::write_back::Pace;

/// The poll interval, and the backoff after a failed flush.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
const FAILED_PAUSE: Duration = Duration::from_secs(1);
/// A memtable of this size is sealed. fjall's own limit, where a store has one, is 16 MiB.
const CLOSED_BYTES: u64 = 14 << 20;
/// The size at which the memtable of `sys` is sealed. Its records are small.
const STATE_CLOSED_BYTES: u64 = 6 << 20;
/// With this many sealed memtables, fjall stalls writers for at least 100 ms.
const CLOSED_TOO_MANY: usize = 4;
/// The index of the keyspace `sys`, which holds the applied index.
const STATE: usize = 2;
/// Up to this many L0 tables, each is made of one memtable. Later ones are made of several, which takes more memory.
pub(super) const FRESH_TABLES_FEW: usize = 6;
/// With this many L0 tables, LSM compaction is behind and is no longer paced. A major compaction leaves no more than these.
const FRESH_TABLES_MANY: usize = 22;
/// With this many L0 tables, new records stay in memory until the tables are merged. From 20 on, fjall delays each commit by
/// microseconds.
const FRESH_TABLES_MAX: usize = 26;
/// If writers already stall, flushes go on up to this many L0 tables. From 30 on, fjall blocks writers.
const FRESH_TABLES_LAST: usize = 28;

/// The state of the flush thread.
pub(super) struct Parts {
    pub(super) database: Database,
    /// The keyspaces, in the order that `memtables` uses.
    pub(super) spaces: [Keyspace; 3],
    pub(super) memtables: Arc<Memtables>,
    pub(super) rewriting: Arc<Rewriting>,
    pub(super) pace: Pace,
    /// True in a store whose settings let fjall's worker merge. Such a store may have fjall's memtable limit too.
    pub(super) worker_merges: bool,
}

/// Starts the thread.
pub(super) fn start(parts: Parts) -> std::io::Result<Helper> {
    Helper::start("flush", move |stopped| run(&parts, stopped))
}

fn run(parts: &Parts, stopped: &Receiver<()>) {
    let mut pause = LOOK_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        parts.pace.set_hurry(parts.spaces.iter().any(|space| space.tree.l0_run_count() > FRESH_TABLES_MANY));
        let outcome = (0..STATE).try_for_each(|number| parts.look(number)).and_then(|()| parts.look_at_state());
        if let Err(error) = &outcome
            && pause == LOOK_INTERVAL
        {
            error!("memtables can't be flushed to disk", error = error.to_string());
        }
        pause = if outcome.is_ok() { LOOK_INTERVAL } else { FAILED_PAUSE };
    }
}

/// Whether one more memtable can be sealed without a write stall.
pub(super) fn may_close(space: &Keyspace) -> bool {
    space.tree.sealed_memtable_count() < together(FRESH_TABLES_FEW, false)
}

/// How many memtables make one table, given the number of L0 tables.
fn together(fresh: usize, is_rewriting: bool) -> usize {
    match (fresh, is_rewriting) {
        (..FRESH_TABLES_FEW, _) => 1,
        // The worker may seal one more, to get rid of a journal.
        (_, false) => CLOSED_TOO_MANY - 2,
        (_, true) => CLOSED_TOO_MANY - 1,
    }
}

/// The bytes of new records that a tree can take during a major compaction.
pub(super) fn room_bytes(tree: &AnyTree) -> u64 {
    (tree.l0_run_count()..FRESH_TABLES_MANY).map(|fresh| together(fresh, true) as u64 * CLOSED_BYTES).sum()
}

/// Whether the memtable is full, and the disk has space for it. fjall takes no more writes once a flush has failed.
fn is_due(space: &Keyspace, full_bytes: u64) -> bool {
    let bytes = space.tree.active_memtable().size();
    bytes >= full_bytes && bytes < room::free_bytes(space.path())
}

impl Parts {
    fn look(&self, number: usize) -> fjall::Result<()> {
        let space = &self.spaces[number];
        let tree = &space.tree;
        let (closed, fresh) = (tree.sealed_memtable_count(), tree.l0_run_count());
        let is_rewriting = self.rewriting.is_under_way();
        let has_room = fresh < if closed < CLOSED_TOO_MANY { FRESH_TABLES_MAX } else { FRESH_TABLES_LAST };
        let (together, full_bytes) = match together(fresh, is_rewriting) {
            together if is_rewriting || self.worker_merges => (together, CLOSED_BYTES),
            // An idle worker would flush each sealed memtable at once. So a single one grows as large as several.
            together if has_room => (1, together as u64 * CLOSED_BYTES),
            _ => return Ok(()),
        };
        let closes = closed < together && is_due(space, full_bytes);
        let flushes = has_room && closed + usize::from(closes) >= together;
        // Locks before sealing, or the worker would flush the memtable. But sealing blocks while the worker's queue is full.
        let lock = (flushes && !self.worker_merges).then(|| tree.get_flush_lock());
        if closes {
            space.rotate_memtable()?;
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
    fn look_at_state(&self) -> fjall::Result<()> {
        let space = &self.spaces[STATE];
        let tree = &space.tree;
        let (closed, bytes) = (tree.sealed_memtable_count(), tree.active_memtable().size());
        if closed == 0 && is_due(space, STATE_CLOSED_BYTES) {
            closing::close_state(&self.database, space)?;
        } else if closed > 0 && bytes >= STATE_CLOSED_BYTES / 2 && tree.l0_run_count() < FRESH_TABLES_MANY {
            self.flush(STATE, &tree.get_flush_lock())?;
        }
        Ok(())
    }

    /// Writes a keyspace's sealed memtables to a table, paced to the disk. Returns false if some of them are not tracked.
    fn flush(&self, number: usize, _lock: &MutexGuard<'_, ()>) -> fjall::Result<bool> {
        let tree = &self.spaces[number].tree;
        let Some(closed) = self.memtables.closed(number, tree) else { return Ok(false) };
        if closed.is_empty() {
            return Ok(true);
        }
        // Syncs the journal first, as fjall does: it is shared by all keyspaces, and no table may hold records that it can lose.
        // The flush drops no record, since only fjall knows which ones no view reads.
        self.database.persist(PersistMode::SyncAll)?;
        let (mut pace, next) = (self.pace.clone(), tree.active_memtable());
        let rows = Merger::new(closed.iter().map(|memtable| memtable.iter().map(Ok)).collect()).inspect(|row| {
            // Stops pacing once the next memtable is full, since each wait would cost memory.
            if let (Ok(row), ..CLOSED_BYTES) = (row, next.size()) {
                pace.add(row.key.user_key.len() + row.value.len());
            }
        });
        if let Some((tables, _)) = tree.flush_to_tables(rows)? {
            let ids: Vec<_> = closed.iter().map(|memtable| memtable.id()).collect();
            tree.register_tables(&tables, None, None, &ids, 0)?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use crate::storage::tests::Noise;
    use crate::storage::{Engine, MakeRowFilter, RowFilter, Space, Storage};

    use super::*;

    /// A filter that blocks an LSM compaction.
    struct Waits(Arc<AtomicBool>);

    impl RowFilter for Waits {
        fn drops(&mut self, _: &[u8], _: &[u8]) -> bool {
            while self.0.load(Ordering::Acquire) {
                std::thread::sleep(Duration::from_millis(1));
            }
            false
        }
    }

    #[test]
    fn rows_are_flushed_after_a_compaction_that_took_long() {
        let (dir, is_busy) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(true)));
        let seen = Arc::clone(&is_busy);
        let make_filter: MakeRowFilter = Arc::new(move || Box::new(Waits(Arc::clone(&seen))));
        let storage = Storage::open(&dir.path().join("store"), make_filter).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let mut noise = Noise(1);
        let mut commit = |number: u32, bytes| {
            let mut batch = storage.batch();
            batch.put(Space::Kv, number.to_be_bytes().to_vec(), noise.bytes(bytes));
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
            if tree.sealed_memtable_count() == 0 && tree.active_memtable().size() < CLOSED_BYTES {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("{} memtables wait for the worker", tree.sealed_memtable_count());
    }

    #[test]
    fn closed_memtables_are_named_only_if_all_are_known() {
        let (dir, counter) = (tempfile::tempdir().unwrap(), lsm_tree::SequenceNumberCounter::default);
        let (tree, memtables) =
            (lsm_tree::Config::new(&dir, counter(), counter()).open().unwrap(), Memtables::default());
        let close = |is_noted| {
            tree.insert("k", "v", 0);
            if is_noted {
                memtables.note([&tree].into_iter());
            }
            tree.rotate_memtable().unwrap().id()
        };
        let closed = || Some(memtables.closed(0, &tree)?.iter().map(|memtable| memtable.id()).collect::<Vec<_>>());
        for is_noted in [true, false, true] {
            let ids = vec![close(is_noted), close(true)];
            assert_eq!(closed(), is_noted.then_some(ids));
            tree.flush(&tree.get_flush_lock(), 0).unwrap();
            assert_eq!(closed(), Some(Vec::new()));
        }
    }
}
