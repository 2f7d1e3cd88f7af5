//! Closes the engine's memtables, and flushes them.
//!
//! The engine (fjall 3.1) has each commit ask its only worker to close a memtable that is large. A compaction keeps the worker busy
//! for seconds, and a thousand such requests fill its queue. When it closes the memtable then, it waits for ever for a place in that
//! queue, to ask itself for the flush (fjall#323). Rows would stay in memory from then on. So the engine is told that no memtable is
//! large, and the thread here closes them. Stores of earlier builds keep the engine's own bound, and hardly
//! ever reach it.
//!
//! It flushes them too. The worker may be busy, and it writes a table faster than the disk takes it, so that the log waits behind it.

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

/// How often the thread looks, and the pause after a flush that failed.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
const FAILED_PAUSE: Duration = Duration::from_secs(1);
/// A memtable that is so large is closed. The engine's own bound was 16 MiB.
const CLOSED_BYTES: u64 = 14 << 20;
/// The same for the state, whose rows are small.
const STATE_CLOSED_BYTES: u64 = 6 << 20;
/// With so many closed memtables the engine makes writers wait, for 100 ms at least.
const CLOSED_TOO_MANY: usize = 4;
/// The number of the space whose rows say which entries are in the store.
const STATE: usize = 2;
/// Up to so many tables of new rows, each is made of one memtable. Later ones are made of several, which takes more memory.
pub(super) const FRESH_TABLES_FEW: usize = 6;
/// With so many the engine is behind, and its compactions no longer wait for the disk. A rewrite leaves no more.
const FRESH_TABLES_MANY: usize = 22;
/// Tables of new rows. From 20 on the engine delays each commit by microseconds. What is written past that many stays in memory until
/// they are merged.
const FRESH_TABLES_MAX: usize = 26;
/// Up to here they are flushed all the same where writers wait for it already. From 30 on the engine stops them.
const FRESH_TABLES_LAST: usize = 28;

/// Everything the thread works with.
pub(super) struct Parts {
    pub(super) database: Database,
    /// In the order in which `memtables` knows them.
    pub(super) spaces: [Keyspace; 3],
    pub(super) memtables: Arc<Memtables>,
    pub(super) rewriting: Arc<Rewriting>,
    pub(super) pace: Pace,
    /// True in stores of earlier builds, which may have the engine's own bound too.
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
            error!("rows in memory can't be flushed", error = error.to_string());
        }
        pause = if outcome.is_ok() { LOOK_INTERVAL } else { FAILED_PAUSE };
    }
}

/// Whether one more memtable can be closed without making writers wait.
pub(super) fn may_close(space: &Keyspace) -> bool {
    space.tree.sealed_memtable_count() < together(FRESH_TABLES_FEW, false)
}

/// How many memtables make one table, where there are so many tables of new rows.
fn together(fresh: usize, is_rewriting: bool) -> usize {
    match (fresh, is_rewriting) {
        (..FRESH_TABLES_FEW, _) => 1,
        // The worker may close one more, to get rid of a journal.
        (_, false) => CLOSED_TOO_MANY - 2,
        (_, true) => CLOSED_TOO_MANY - 1,
    }
}

/// The bytes of rows that a tree can take during a rewrite.
pub(super) fn room_bytes(tree: &AnyTree) -> u64 {
    (tree.l0_run_count()..FRESH_TABLES_MANY).map(|fresh| together(fresh, true) as u64 * CLOSED_BYTES).sum()
}

/// Whether the memtable is full, and the disk has room for it. The engine takes no more writes once a flush has failed.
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
            // A worker that has time would flush each closed one at once. So one grows as large as several.
            together if has_room => (1, together as u64 * CLOSED_BYTES),
            _ => return Ok(()),
        };
        let closes = closed < together && is_due(space, full_bytes);
        let flushes = has_room && closed + usize::from(closes) >= together;
        // Taken first, or the worker would flush it. But closing waits for a worker whose queue is full.
        let lock = (flushes && !self.worker_merges).then(|| tree.get_flush_lock());
        if closes {
            space.rotate_memtable()?;
        }
        if flushes {
            let lock = lock.unwrap_or_else(|| tree.get_flush_lock());
            if !self.flush(number, &lock)? {
                // One that is closed between these two calls does no harm: rows later than the state are passed over.
                self.database.persist(PersistMode::SyncAll)?;
                tree.flush(&lock, 0)?;
            }
        }
        Ok(())
    }

    /// Closes the memtable with the state if it is large. It is left to the worker for a while, which drops the many old versions of a row.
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

    /// Writes the closed memtables of a space to a table, in step with the disk. Returns false if they are not known here.
    fn flush(&self, number: usize, _lock: &MutexGuard<'_, ()>) -> fjall::Result<bool> {
        let tree = &self.spaces[number].tree;
        let Some(closed) = self.memtables.closed(number, tree) else { return Ok(false) };
        if closed.is_empty() {
            return Ok(true);
        }
        // As the engine does it: no table may hold rows that a crash takes back from the journal, which has those of the other
        // spaces too. No row is dropped on the way, since the engine alone knows which ones nobody reads any more.
        self.database.persist(PersistMode::SyncAll)?;
        let (mut pace, next) = (self.pace.clone(), tree.active_memtable());
        let rows = Merger::new(closed.iter().map(|memtable| memtable.iter().map(Ok)).collect()).inspect(|row| {
            // Once the next memtable is full, each wait would cost memory.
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

    /// Keeps a compaction waiting.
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
