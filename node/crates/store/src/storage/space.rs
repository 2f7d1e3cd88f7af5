//! The free space on the store's disk. No flush, merge or copy begins unless its output fits.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_base::files::disk_reserve;
use parking_lot::RwLock;

use super::fjall_engine::FjallEngine;
use super::{Keyspace, StorageError, tables};

/// Indexes and Bloom filters take at most the size of the records divided by this, unless keys are very long.
const INDEX_DIVISOR: u64 = 8;
/// How long work that frees space waits for views to end and for replaced files to go, and how often it checks.
const RELEASE_POLL: Duration = Duration::from_millis(20);
const RELEASE_POLLS_MAX: u32 = 50;

#[derive(Default)]
pub(super) struct SpaceState {
    /// Shared by those who write tables of a tree.
    // A lock, since the files of a failed merge look like those of a running flush.
    writers: [RwLock<()>; 3],
    /// Whether files were replaced, whose space may not be free yet.
    is_freeing: AtomicBool,
    /// In tests, the size of a disk that holds only this store. 0 for the real disk.
    pub(super) test_disk_bytes: AtomicU64,
}

impl FjallEngine {
    /// The disk space for tables with this many bytes of records. Their indexes and Bloom filters come on top.
    pub(super) fn table_space(&self, record_bytes: u64) -> u64 {
        record_bytes + record_bytes / INDEX_DIVISOR + self.limits.spare_bytes
    }

    /// Runs an ingestion, a merge or a drop. If it fails, its files are deleted and the tree is as before. The store
    /// stops only if that is in doubt, since the new manifest may count after a crash.
    pub(super) fn change_tree<T>(
        &self,
        keyspace: Keyspace,
        needed_bytes: u64,
        change: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.check()?;
        let (writers, tree) = (&self.space.writers[keyspace as usize], self.trees.tree(keyspace));
        let (writing, first_id) = (writers.read(), tables::next_id(tree));
        let changed = change();
        drop(writing);
        changed.map_err(|error| {
            let _alone = writers.write();
            if !tables::is_manifest_current(tree) {
                return self.fail(error);
            }
            self.tables.poll(self.trees.all(), false);
            self.tables.delete_unfinished(tree, first_id);
            error.or_no_space(&self.path, needed_bytes)
        })
    }

    /// The free bytes, including the reserve for writes.
    pub(super) fn free_bytes(&self) -> u64 {
        match self.space.test_disk_bytes.load(Ordering::Relaxed) {
            #[cfg(test)]
            disk_bytes @ 1.. => disk_bytes.saturating_sub(super::tests::used_bytes(&self.path)),
            _ => disk_reserve::free_bytes(&self.path),
        }
    }

    pub(super) fn check_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        let free_bytes = self.free_bytes();
        if free_bytes < needed_bytes { Err(StorageError::NoSpace { needed_bytes, free_bytes }) } else { Ok(()) }
    }

    /// The disk space for a flush of the write buffer.
    pub(super) fn flush_space(&self) -> u64 {
        self.sources().active.record_bytes() + self.limits.spare_bytes
    }

    /// Notes that files were replaced.
    pub(super) fn expect_free_space(&self) {
        self.space.is_freeing.store(true, Ordering::Relaxed);
        // One thread deletes the files, and the other may have them open.
        self.merges.wake();
        self.write_back.wake();
    }

    /// Like [`FjallEngine::check_free_space`]. If files were replaced since a wait last timed out, waits briefly for
    /// their space.
    pub(super) fn await_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        let fits = || self.free_bytes() >= needed_bytes;
        if !fits() && self.space.is_freeing.swap(false, Ordering::Relaxed) && self.await_release(fits) {
            // More files may still be open.
            self.expect_free_space();
        }
        self.check_free_space(needed_bytes)
    }

    /// Deletes unused files until a condition holds, for a second at most. Returns whether it holds.
    pub(super) fn await_release(&self, is_released: impl Fn() -> bool) -> bool {
        for _ in (0..RELEASE_POLLS_MAX).take_while(|_| !is_released()) {
            // A failure stops the store, which the caller learns at its next step.
            self.delete_unused().ok();
            std::thread::sleep(RELEASE_POLL);
        }
        is_released()
    }
}
