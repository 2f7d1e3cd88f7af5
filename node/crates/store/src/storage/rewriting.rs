//! Rewriting all tables of the store, while it serves.
//!
//! The engine rewrites a whole tree at once. Until it is done, its only worker waits. Tables of new rows are not merged, and rows in
//! memory are flushed by [`super::flusher`] alone, which can make only so many tables. So commits get that room step by step, as the
//! rewrite goes on. Clients that write more are slowed down evenly. They would else use it up early, and then wait for minutes.
//!
//! The tables are written beside the old ones, so the disk needs as much room again as the rows that are left take. Where it
//! has less, nothing is begun.

use std::thread::ThreadId;
use std::time::Duration;

use bytes::Bytes;
use fjall::Keyspace;
use kuorum_base::files::room;
use kuorum_base::warn;
use lsm_tree::{AbstractTree as _, AnyTree};
use parking_lot::{Condvar, Mutex};

use super::{Inner, StorageError, engine, flusher, tables};

/// How long a flush may take, and how often it is looked at.
pub(super) const FLUSH_WAIT_MAX: Duration = Duration::from_secs(60);
const FLUSH_POLL: Duration = Duration::from_millis(10);
/// Room for rows that are written meanwhile, as one part in so many of what is rewritten.
const NEW_ROWS_DIVISOR: u64 = 8;
/// Rows that wait in memory for the end of a rewrite, beside the closed memtables. Tests have a smaller bound, to reach it soon.
const WAITING_BYTES_MAX: u64 = if cfg!(test) { 4 << 20 } else { 256 << 20 };

/// Commits may write so much during a rewrite, however many tables of new rows there were before.
const ROOM_BYTES_MIN: u64 = 128 << 20;
/// One part in so many of their room is there from the start.
const HEAD_START_DIVISOR: u64 = 4;

/// A key that no row of any space has.
const NO_ROW: &[u8] = &[0xff];

/// The rewrite of a tree that is under way, if there is one.
// A lock, since commits wait for its progress; held for numbers only.
#[derive(Default)]
pub(super) struct Rewriting {
    plan: Mutex<Option<Plan>>,
    changed: Condvar,
}

struct Plan {
    /// The thread that rewrites. Compactions on others are no progress.
    thread: ThreadId,
    tree: AnyTree,
    /// The tree's rows and the bytes of its tables, and how many of each were seen.
    all: [u64; 2],
    seen: [u64; 2],
    /// The engine's count of bytes that its worker has not flushed, at the start, and by how many it may grow.
    start_bytes: u64,
    room_bytes: u64,
    has_warned: bool,
}

impl Plan {
    /// How high the engine's count may be now.
    fn allowed_bytes(&self) -> u64 {
        let first_bytes = self.room_bytes / HEAD_START_DIVISOR;
        // Half for rows and half for bytes, since small rows take time too, and large ones may lie together.
        let half_bytes = (self.room_bytes - first_bytes) / 2;
        let earned = |(seen, all): (u64, u64)| {
            let bytes = u128::from(half_bytes) * u128::from(seen) / u128::from(all.max(1));
            u64::try_from(bytes).unwrap_or(u64::MAX).min(half_bytes)
        };
        self.start_bytes + first_bytes + self.seen.into_iter().zip(self.all).map(earned).sum::<u64>()
    }
}

impl Rewriting {
    /// Notes that a compaction on this thread has seen more rows.
    pub(super) fn advance(&self, rows: u64, bytes: u64) {
        if let Some(plan) = self.plan.lock().as_mut().filter(|plan| plan.thread == std::thread::current().id()) {
            plan.seen = [plan.seen[0] + rows, plan.seen[1] + bytes];
            self.changed.notify_all();
        }
    }

    /// Notes that a compaction on this thread has seen all rows.
    pub(super) fn finish(&self) {
        let mut under_way = self.plan.lock();
        let Some(plan) = under_way.as_mut().filter(|plan| plan.thread == std::thread::current().id()) else { return };
        // No more progress comes that commits could wait for.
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

impl Inner {
    pub(super) fn check_room(&self, needed_bytes: u64) -> Result<(), StorageError> {
        let free_bytes = room::free_bytes(&self.path);
        if free_bytes < needed_bytes { Err(StorageError::NoRoom { needed_bytes, free_bytes }) } else { Ok(()) }
    }

    pub(super) fn rewrite(&self, left_bytes: u64) -> Result<(), StorageError> {
        let all_bytes: u64 = self.spaces().into_iter().map(Keyspace::disk_space).sum();
        // The rows of history are counted, and those that say when they came are not.
        let needed_bytes = left_bytes.saturating_add(self.rev.disk_space()).min(all_bytes);
        // Writes need some too, unless they have to be refused already.
        let kept_bytes = if self.check_room(room::kept_bytes()).is_ok() { room::kept_bytes() } else { 0 };
        self.check_room(needed_bytes + needed_bytes / NEW_ROWS_DIVISOR + kept_bytes)?;
        // The largest comes last, since the engine has much to merge after it.
        for space in [&self.sys, &self.rev, &self.kv] {
            self.flush(space)?;
            // First, since commits wait for progress from the plan on.
            let _held = (*space == self.kv).then(|| self.merging.hold());
            self.tables.look(self.trees(), false);
            self.rewriting.set(Some(self.plan(space)));
            let rewritten = space.major_compact();
            self.rewriting.set(None);
            rewritten.map_err(engine("tables can't be rewritten"))?;
        }
        // Another turn, so that the journal with the rewritten rows can go, and the tables they were in: the engine keeps
        // those until a flush finds nobody reading them. To remove what is not there makes one without changing a row.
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
        // Filters see neither the mark of a removal nor the row that it removes.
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

    /// Waits while commits are ahead of a rewrite, or no more rows may pile up in memory.
    pub(super) fn wait_for_rewrite(&self) {
        let waiting_bytes = || self.trees().map(|tree| tree.active_memtable().size()).sum::<u64>();
        let mut under_way = self.rewriting.plan.lock();
        while let Some(plan) = &mut *under_way
            && (self.database.write_buffer_size() > plan.allowed_bytes() || waiting_bytes() > WAITING_BYTES_MAX)
        {
            if !std::mem::replace(&mut plan.has_warned, true) {
                warn!("writes are slower until the defragmentation ends; next time, choose an hour with fewer writes");
            }
            // The engine's worker may still flush, and tells nobody.
            self.rewriting.changed.wait_for(&mut under_way, FLUSH_POLL);
        }
    }

    /// Writes the rows in memory to tables and waits for it.
    fn flush(&self, space: &Keyspace) -> Result<(), StorageError> {
        let mut looks = FLUSH_WAIT_MAX.as_millis() / FLUSH_POLL.as_millis();
        (0..looks).take_while(|_| !flusher::may_close(space)).for_each(|_| std::thread::sleep(FLUSH_POLL));
        let is_closed = self.close(space).map_err(engine("rows in memory can't be flushed"))?;
        while space.tree.sealed_memtable_count() > 0 {
            // The worker may have much to do before it comes to what was closed now. What was closed earlier is due.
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
                // As the engine's worker would.
                threads.spawn(|| inner.rewriting.advance(100, 100));
                // Time enough for a commit that does not wait.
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
