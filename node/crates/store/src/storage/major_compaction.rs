//! Major compaction: rewrites all tables while the store serves, for a defragmentation.
//!
//! fjall rewrites a whole tree at once, and its only worker waits meanwhile. L0 tables are not merged. Only [`super::flusher`]
//! flushes, and it can add only a limited number of tables. That capacity is a write budget, which commits earn as the rewrite
//! progresses. So heavy writers are throttled evenly. Otherwise they would use it up early, and then stall for minutes.
//!
//! The new tables are written next to the old ones. The rewrite is refused unless the disk has free space for all live records.

use std::thread::ThreadId;
use std::time::Duration;

use bytes::Bytes;
use fjall::Keyspace;
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;
use lsm_tree::{AbstractTree as _, AnyTree};
use parking_lot::{Condvar, Mutex};

use super::error::{StorageError, engine_error};
use super::fjall_engine::FjallEngine;
use super::{flusher, tables};

/// The timeout of a flush, and its poll interval.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_POLL: Duration = Duration::from_millis(10);
/// The free space for concurrent writes is the rewritten size divided by this.
const NEW_RECORDS_DIVISOR: u64 = 8;
/// The most bytes in active memtables during a rewrite. Smaller in tests, so that they reach it soon.
const ACTIVE_BYTES_MAX: u64 = if cfg!(test) { 4 << 20 } else { 256 << 20 };

/// The smallest write budget, however many L0 tables there are at the start.
const BUDGET_BYTES_MIN: u64 = 128 << 20;
/// The write budget divided by this is available from the start.
const HEAD_START_DIVISOR: u64 = 4;

/// A key that no record in any keyspace has.
const UNUSED_KEY: &[u8] = &[0xff];

/// The running rewrite of a tree, if there is one.
// A lock, since commits wait for its progress. It is held only to update counters.
#[derive(Default)]
pub(super) struct RewriteThrottle {
    progress: Mutex<Option<RewriteProgress>>,
    changed: Condvar,
}

struct RewriteProgress {
    /// The thread that rewrites. LSM compactions on other threads do not count as progress.
    thread: ThreadId,
    tree: AnyTree,
    /// The tree's records and the bytes of its tables, and how many of each are processed.
    total: [u64; 2],
    processed: [u64; 2],
    /// fjall's write buffer size at the start, and by how many bytes it may grow.
    start_bytes: u64,
    budget_bytes: u64,
    has_warned: bool,
}

impl RewriteProgress {
    /// The write buffer size that the progress so far allows.
    fn allowed_bytes(&self) -> u64 {
        let first_bytes = self.budget_bytes / HEAD_START_DIVISOR;
        // Half is earned by records and half by bytes, since small records take time too, and large ones may cluster.
        let half_bytes = (self.budget_bytes - first_bytes) / 2;
        let earned = |(processed, total): (u64, u64)| {
            let bytes = u128::from(half_bytes) * u128::from(processed) / u128::from(total.max(1));
            u64::try_from(bytes).unwrap_or(u64::MAX).min(half_bytes)
        };
        self.start_bytes + first_bytes + self.processed.into_iter().zip(self.total).map(earned).sum::<u64>()
    }
}

impl RewriteThrottle {
    /// Reports the progress of the LSM compaction on this thread.
    pub(super) fn advance(&self, records: u64, bytes: u64) {
        if let Some(progress) =
            self.progress.lock().as_mut().filter(|progress| progress.thread == std::thread::current().id())
        {
            progress.processed = [progress.processed[0] + records, progress.processed[1] + bytes];
            self.changed.notify_all();
        }
    }

    /// Reports that the LSM compaction on this thread has processed all records.
    pub(super) fn finish(&self) {
        let mut running = self.progress.lock();
        let Some(progress) = running.as_mut().filter(|progress| progress.thread == std::thread::current().id()) else {
            return;
        };
        // There will be no more progress that commits could wait for.
        progress.budget_bytes += BUDGET_BYTES_MIN;
        let (tree, [records, _]) = (progress.tree.clone(), progress.processed);
        drop(running);
        tables::prefetch_trailers(&tree, records);
    }

    pub(super) fn is_running(&self) -> bool {
        self.progress.lock().is_some()
    }

    fn set(&self, progress: Option<RewriteProgress>) {
        *self.progress.lock() = progress;
        self.changed.notify_all();
    }
}

impl FjallEngine {
    pub(super) fn check_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        let free_bytes = disk_reserve::free_bytes(&self.path);
        if free_bytes < needed_bytes { Err(StorageError::NoSpace { needed_bytes, free_bytes }) } else { Ok(()) }
    }

    pub(super) fn rewrite(&self, live_bytes: u64) -> Result<(), StorageError> {
        let all_bytes: u64 = self.keyspaces().into_iter().map(Keyspace::disk_space).sum();
        // The caller counts the version records, but not the change records in `rev`.
        let needed_bytes = live_bytes.saturating_add(self.rev.disk_space()).min(all_bytes);
        // Leaves the reserve for writes free, unless the disk is already below it.
        let is_above_reserve = self.check_free_space(disk_reserve::reserved_bytes()).is_ok();
        let reserve_bytes = if is_above_reserve { disk_reserve::reserved_bytes() } else { 0 };
        self.check_free_space(needed_bytes + needed_bytes / NEW_RECORDS_DIVISOR + reserve_bytes)?;
        // The largest keyspace comes last, since much is left to merge after it.
        for keyspace in [&self.sys, &self.rev, &self.kv] {
            self.flush(keyspace)?;
            // Pauses merging first, since commits wait for progress as soon as the rewrite is registered.
            let _paused = (*keyspace == self.kv).then(|| self.merging.pause_merges());
            self.tables.poll(self.trees(), false);
            self.rewriting.set(Some(self.progress(keyspace)));
            let rewritten = keyspace.major_compact();
            self.rewriting.set(None);
            rewritten.map_err(engine_error("tables can't be rewritten"))?;
        }
        // fjall keeps the journal and the old tables until a flush finds that nobody reads them. Removing a key that does not
        // exist forces one more flush, without changing a record.
        let mut no_op = self.database.batch();
        for keyspace in self.keyspaces() {
            no_op.remove(keyspace, Bytes::from_static(UNUSED_KEY));
        }
        self.commit(no_op)?;
        for keyspace in self.keyspaces() {
            self.flush(keyspace)?;
        }
        self.tables.free(&self.trees());
        Ok(())
    }

    fn progress(&self, keyspace: &Keyspace) -> RewriteProgress {
        // Filters see neither fjall's tombstones nor the records that they remove.
        let records = (keyspace.approximate_len() as u64).saturating_sub(2 * keyspace.tree.tombstone_count());
        RewriteProgress {
            thread: std::thread::current().id(),
            tree: keyspace.tree.clone(),
            total: [records, keyspace.disk_space()],
            processed: [0, 0],
            start_bytes: self.database.write_buffer_size(),
            budget_bytes: self.trees().map(flusher::write_budget_bytes).min().unwrap_or(0).max(BUDGET_BYTES_MIN),
            has_warned: false,
        }
    }

    /// Blocks while commits have used up their write budget, or the active memtables are at their limit.
    pub(super) fn wait_for_rewrite(&self) {
        let active_bytes = || self.trees().map(|tree| tree.active_memtable().size()).sum::<u64>();
        let mut running = self.rewriting.progress.lock();
        while let Some(progress) = &mut *running
            && (self.database.write_buffer_size() > progress.allowed_bytes() || active_bytes() > ACTIVE_BYTES_MAX)
        {
            if !std::mem::replace(&mut progress.has_warned, true) {
                warn!("writes are slower until the defragmentation ends; next time, choose an hour with fewer writes");
            }
            // Polls, since fjall's worker may flush without a notification.
            self.rewriting.changed.wait_for(&mut running, FLUSH_POLL);
        }
    }

    /// Flushes a keyspace's memtables and waits for the end.
    fn flush(&self, keyspace: &Keyspace) -> Result<(), StorageError> {
        let mut polls = FLUSH_TIMEOUT.as_millis() / FLUSH_POLL.as_millis();
        (0..polls).take_while(|_| !flusher::may_seal(keyspace)).for_each(|_| std::thread::sleep(FLUSH_POLL));
        let is_sealed = self.seal(keyspace).map_err(engine_error("memtables can't be flushed"))?;
        while keyspace.tree.sealed_memtable_count() > 0 {
            // The worker may reach a memtable sealed just now only much later. So the timeout counts only for earlier ones.
            if !is_sealed {
                polls = polls.checked_sub(1).ok_or(StorageError::FlushTimeout)?;
            }
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::storage::{Engine, Keyspace, Storage};

    #[test]
    fn commits_wait_for_a_rewrite_only_when_they_are_ahead_of_it_or_memory_fills_up() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let commit = |bytes| {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, "k", vec![0; usize::try_from(bytes).unwrap()]);
            batch.commit().unwrap();
        };
        let waits_until = |release: &dyn Fn()| {
            std::thread::scope(|threads| {
                let next = threads.spawn(|| commit(1));
                // Progress on another thread, such as fjall's worker, does not count.
                threads.spawn(|| inner.rewriting.advance(100, 100));
                // Long enough for a commit that does not wait.
                std::thread::sleep(Duration::from_millis(200));
                assert!(!next.is_finished() && storage.running_commit().is_none());
                release();
            });
        };
        inner.rewriting.set(Some(RewriteProgress {
            total: [100, 100],
            budget_bytes: 400_000,
            ..inner.progress(&inner.kv)
        }));
        commit(90_000);
        commit(30_000);
        waits_until(&|| inner.rewriting.advance(10, 10));
        commit(30_000);
        waits_until(&|| inner.rewriting.set(None));
        inner.rewriting.set(Some(inner.progress(&inner.kv)));
        commit(ACTIVE_BYTES_MAX);
        waits_until(&|| inner.rewriting.set(None));
    }
}
