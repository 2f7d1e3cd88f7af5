//! Rewriting all tables of the store, while it serves.
//!
//! The engine rewrites a whole tree at once. Until it is done, its only worker waits. Tables of new rows are not merged, and rows in
//! memory are flushed by [`super::flusher`] alone. When that can flush no more and memory fills up, commits wait.
//!
//! The tables are written beside the old ones, so the disk needs as much room again as the rows that are left take. Where it
//! has less, nothing is begun.

use std::time::Duration;

use bytes::Bytes;
use fjall::Keyspace;
use lsm_tree::AbstractTree as _;

use super::{Inner, StorageError, engine, tables};
use crate::files::room;

/// How long a flush may take, and how often it is looked at.
pub(super) const FLUSH_WAIT_MAX: Duration = Duration::from_secs(60);
const FLUSH_POLL: Duration = Duration::from_millis(10);
/// Room for rows that are written meanwhile, as one part in so many of what is rewritten.
const NEW_ROWS_DIVISOR: u64 = 8;
/// Rows that wait in memory for the end of a rewrite, beside the closed memtables. Tests have a smaller bound, to reach it soon.
const WAITING_BYTES_MAX: u64 = if cfg!(test) { 4 << 20 } else { 256 << 20 };

/// A key that no row of any space has.
const NO_ROW: &[u8] = &[0xff];

impl Inner {
    pub(super) fn check_room(&self, needed_bytes: u64) -> Result<(), StorageError> {
        // Where it can't be asked, or tells no sizes, it is tried.
        let disk = rustix::fs::statvfs(&self.path).ok().filter(|disk| disk.f_blocks > 0);
        let free_bytes = disk.map_or(u64::MAX, |disk| disk.f_bavail * disk.f_frsize);
        if free_bytes < needed_bytes { Err(StorageError::NoRoom { needed_bytes, free_bytes }) } else { Ok(()) }
    }

    pub(super) fn rewrite(&self, left_bytes: u64) -> Result<(), StorageError> {
        // Those that are replaced go in the end, one by one.
        let _held = self.tables.hold();
        let all_bytes: u64 = self.spaces().into_iter().map(Keyspace::disk_space).sum();
        // The rows of history are counted, and those that say when they came are not.
        let needed_bytes = left_bytes.saturating_add(self.rev.disk_space()).min(all_bytes);
        // Writes need some too, unless they have to be refused already.
        let kept_bytes = if self.check_room(room::kept_bytes()).is_ok() { room::kept_bytes() } else { 0 };
        self.check_room(needed_bytes + needed_bytes / NEW_ROWS_DIVISOR + kept_bytes)?;
        self.tables.look(self.trees(), tables::LOOKS);
        for space in self.spaces() {
            self.flush(space)?;
            let _rewriting = self.rewriting.lock();
            space.major_compact().map_err(engine("tables can't be rewritten"))?;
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
        self.tables.free(self.trees());
        Ok(())
    }

    /// Waits for the end of a rewrite if no more rows may pile up in memory meanwhile.
    pub(super) fn wait_for_rewrite(&self) {
        let waiting_bytes = || self.trees().map(|tree| tree.active_memtable().size()).sum::<u64>();
        if self.rewriting.is_locked() && waiting_bytes() > WAITING_BYTES_MAX {
            crate::warn!("writes wait for the end of the defragmentation; next time, choose an hour with fewer writes");
            drop(self.rewriting.lock());
        }
    }

    /// Writes the rows in memory to tables and waits for it.
    fn flush(&self, space: &Keyspace) -> Result<(), StorageError> {
        let is_closed = self.close(space).map_err(engine("rows in memory can't be flushed"))?;
        let mut looks = FLUSH_WAIT_MAX.as_millis() / FLUSH_POLL.as_millis();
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
    fn commits_wait_for_a_rewrite_only_when_memory_fills_up() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let commit = |bytes| {
            let mut batch = storage.batch();
            batch.put(Space::Kv, "k", vec![0; usize::try_from(bytes).unwrap()]);
            batch.commit().unwrap();
        };
        std::thread::scope(|threads| {
            let _rewriting = inner.rewriting.lock();
            commit(WAITING_BYTES_MAX);
            let next = threads.spawn(|| commit(1));
            // Time enough for a commit that does not wait.
            std::thread::sleep(Duration::from_millis(200));
            assert!(!next.is_finished() && storage.commit_under_way().is_none());
        });
    }
}
