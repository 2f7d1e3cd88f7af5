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
use kuorum_base::files::room;
use kuorum_base::warn;
use lsm_tree::{AbstractTree as _, AnyTree};
use parking_lot::{Condvar, Mutex};

use super::error::{StorageError, engine_error};
use super::fjall_engine::FjallEngine;
use super::{flusher, tables};

/// The timeout of a flush, and its poll interval.
pub(super) const FLUSH_WAIT_MAX: Duration = Duration::from_secs(60);
const FLUSH_POLL: Duration = Duration::from_millis(10);
/// The free space for concurrent writes is the rewritten size divided by this.
const NEW_ROWS_DIVISOR: u64 = 8;
/// The most bytes in active memtables during a rewrite. Smaller in tests, so that they reach it soon.
const WAITING_BYTES_MAX: u64 = if cfg!(test) { 4 << 20 } else { 256 << 20 };

/// The smallest write budget, however many L0 tables there are at the start.
const ROOM_BYTES_MIN: u64 = 128 << 20;
/// The write budget divided by this is available from the start.
const HEAD_START_DIVISOR: u64 = 4;

/// A key that no record in any keyspace has.
const NO_ROW: &[u8] = &[0xff];

/// The running rewrite of a tree, if there is one.
// A lock, since commits wait for its progress. It is held only to update counters.
#[derive(Default)]
pub(super) struct Rewriting {
    plan: Mutex<Option<Plan>>,
    changed: Condvar,
}

struct Plan {
    /// The thread that rewrites. LSM compactions on other threads do not count as progress.
    thread: ThreadId,
    tree: AnyTree,
    /// The tree's records and the bytes of its tables, and how many of each are processed.
    all: [u64; 2],
    seen: [u64; 2],
    /// fjall's write buffer size at the start, and by how many bytes it may grow.
    start_bytes: u64,
    room_bytes: u64,
    has_warned: bool,
}

impl Plan {
    /// The write buffer size that the progress so far allows.
    fn allowed_bytes(&self) -> u64 {
        let first_bytes = self.room_bytes / HEAD_START_DIVISOR;
        // Half is earned by records and half by bytes, since small records take time too, and large ones may cluster.
        let half_bytes = (self.room_bytes - first_bytes) / 2;
        let earned = |(seen, all): (u64, u64)| {
            let bytes = u128::from(half_bytes) * u128::from(seen) / u128::from(all.max(1));
            u64::try_from(bytes).unwrap_or(u64::MAX).min(half_bytes)
        };
        self.start_bytes + first_bytes + self.seen.into_iter().zip(self.all).map(earned).sum::<u64>()
    }
}

impl Rewriting {
    /// Reports the progress of the LSM compaction on this thread.
    pub(super) fn advance(&self, rows: u64, bytes: u64) {
        if let Some(plan) = self.plan.lock().as_mut().filter(|plan| plan.thread == std::thread::current().id()) {
            plan.seen = [plan.seen[0] + rows, plan.seen[1] + bytes];
            self.changed.notify_all();
        }
    }

    /// Reports that the LSM compaction on this thread has processed all records.
    pub(super) fn finish(&self) {
        let mut under_way = self.plan.lock();
        let Some(plan) = under_way.as_mut().filter(|plan| plan.thread == std::thread::current().id()) else { return };
        // There will be no more progress that commits could wait for.
        plan.room_bytes += ROOM_BYTES_MIN;
        let (tree, [rows, _]) = (plan.tree.clone(), plan.seen);
        drop(under_way);
        tables::read_new_ends(&tree, rows);
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.plan.lock().is_some()
    }

    fn set(&self, plan: Option<Plan>) {
        *self.plan.lock() = plan;
        self.changed.notify_all();
    }
}

impl FjallEngine {
    pub(super) fn check_room(&self, needed_bytes: u64) -> Result<(), StorageError> {
        let free_bytes = room::free_bytes(&self.path);
        if free_bytes < needed_bytes { Err(StorageError::NoRoom { needed_bytes, free_bytes }) } else { Ok(()) }
    }

    pub(super) fn rewrite(&self, live_bytes: u64) -> Result<(), StorageError> {
        let all_bytes: u64 = self.spaces().into_iter().map(Keyspace::disk_space).sum();
        // The caller counts the version records, but not the change records in `rev`.
        let needed_bytes = live_bytes.saturating_add(self.rev.disk_space()).min(all_bytes);
        // Leaves the reserve for writes free, unless the disk is already below it.
        let kept_bytes = if self.check_room(room::kept_bytes()).is_ok() { room::kept_bytes() } else { 0 };
        self.check_room(needed_bytes + needed_bytes / NEW_ROWS_DIVISOR + kept_bytes)?;
        // The largest keyspace comes last, since much is left to merge after it.
        for space in [&self.sys, &self.rev, &self.kv] {
            self.flush(space)?;
            // Pauses merging first, since commits wait for progress as soon as the plan is set.
            let _held = (*space == self.kv).then(|| self.merging.hold());
            self.tables.look(self.trees(), false);
            self.rewriting.set(Some(self.plan(space)));
            let rewritten = space.major_compact();
            self.rewriting.set(None);
            rewritten.map_err(engine_error("tables can't be rewritten"))?;
        }
        // fjall keeps the journal and the old tables until a flush finds that nobody reads them. Removing a key that does not
        // exist forces one more flush, without changing a record.
        let mut turn = self.database.batch();
        for space in self.spaces() {
            turn.remove(space, Bytes::from_static(NO_ROW));
        }
        self.commit(turn)?;
        for space in self.spaces() {
            self.flush(space)?;
        }
        self.tables.free(&self.trees());
        Ok(())
    }

    fn plan(&self, space: &Keyspace) -> Plan {
        // Filters see neither fjall's tombstones nor the records that they remove.
        let rows = (space.approximate_len() as u64).saturating_sub(2 * space.tree.tombstone_count());
        Plan {
            thread: std::thread::current().id(),
            tree: space.tree.clone(),
            all: [rows, space.disk_space()],
            seen: [0, 0],
            start_bytes: self.database.write_buffer_size(),
            room_bytes: self.trees().map(flusher::room_bytes).min().unwrap_or(0).max(ROOM_BYTES_MIN),
            has_warned: false,
        }
    }

    /// Blocks while commits have used up their write budget, or the active memtables are at their limit.
    pub(super) fn wait_for_rewrite(&self) {
        let waiting_bytes = || self.trees().map(|tree| tree.active_memtable().size()).sum::<u64>();
        let mut under_way = self.rewriting.plan.lock();
        while let Some(plan) = &mut *under_way
            && (self.database.write_buffer_size() > plan.allowed_bytes() || waiting_bytes() > WAITING_BYTES_MAX)
        {
            if !std::mem::replace(&mut plan.has_warned, true) {
                warn!("writes are slower until the defragmentation ends; next time, choose an hour with fewer writes");
            }
            // Polls, since fjall's worker may flush without a notification.
            self.rewriting.changed.wait_for(&mut under_way, FLUSH_POLL);
        }
    }

    /// Flushes a keyspace's memtables and waits for the end.
    fn flush(&self, space: &Keyspace) -> Result<(), StorageError> {
        let mut looks = FLUSH_WAIT_MAX.as_millis() / FLUSH_POLL.as_millis();
        (0..looks).take_while(|_| !flusher::may_close(space)).for_each(|_| std::thread::sleep(FLUSH_POLL));
        let is_closed = self.close(space).map_err(engine_error("memtables can't be flushed"))?;
        while space.tree.sealed_memtable_count() > 0 {
            // The worker may reach a memtable sealed just now only much later. So the timeout counts only for earlier ones.
            if !is_closed {
                looks = looks.checked_sub(1).ok_or(StorageError::FlushHangs)?;
            }
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::filter::Floor;
    use crate::storage::{Engine, Space, Storage};

    #[test]
    fn commits_wait_for_a_rewrite_only_when_they_are_ahead_of_it_or_memory_fills_up() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let commit = |bytes| {
            let mut batch = storage.batch();
            batch.put(Space::Kv, "k", vec![0; usize::try_from(bytes).unwrap()]);
            batch.commit().unwrap();
        };
        let waits_until = |release: &dyn Fn()| {
            std::thread::scope(|threads| {
                let next = threads.spawn(|| commit(1));
                // Progress on another thread, such as fjall's worker, does not count.
                threads.spawn(|| inner.rewriting.advance(100, 100));
                // Long enough for a commit that does not wait.
                std::thread::sleep(Duration::from_millis(200));
                assert!(!next.is_finished() && storage.commit_under_way().is_none());
                release();
            });
        };
        inner.rewriting.set(Some(Plan { all: [100, 100], room_bytes: 400_000, ..inner.plan(&inner.kv) }));
        commit(90_000);
        commit(30_000);
        waits_until(&|| inner.rewriting.advance(10, 10));
        commit(30_000);
        waits_until(&|| inner.rewriting.set(None));
        inner.rewriting.set(Some(inner.plan(&inner.kv)));
        commit(WAITING_BYTES_MAX);
        waits_until(&|| inner.rewriting.set(None));
    }
}
