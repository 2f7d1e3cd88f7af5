//! The maintenance of value files: which values are live, their garbage collection, and the conversion of an older
//! store.
//!
//! A value is live unless its version is superseded at or below the floor. The engine knows nothing of that. So one
//! scan of `kv` marks the live pointers, and no count of garbage has to survive a crash. The same scan measures the
//! garbage in the tables.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;

use crate::mvcc::long_scan;
use crate::mvcc::record::{self, BAD_VERSION, StoredValue};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::Store;
use crate::mvcc::writer::{STATE_RECORD, StoreState};
use crate::storage::values::{self, Layout, Pointer, SupersededBytes, Tolerance};
use crate::storage::{CollectionStats, Keyspace, StorageError, UnscannedHistory};

/// How far this process has come with a conversion. After a restart it scans from the first key, and finds less to
/// move.
#[derive(Default)]
pub(super) struct ConversionCursor {
    /// The last record that was read.
    last: Option<Bytes>,
    /// Whether the disk was found to have space for all of it.
    has_space: bool,
    /// Whether the last step did not fit.
    waits_for_space: bool,
}

/// The state of the conversion after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Conversion {
    Scanning,
    /// The step has moved values.
    Moving,
    /// The step has rewritten the tables without them. That was the last one.
    Rewritten,
    Done,
}

impl Store {
    /// Frees the values of versions that physical compactions have made obsolete. At most half of any file is garbage
    /// then.
    pub fn collect_values(&self) -> Result<CollectionStats, StorageError> {
        let _alone = self.0.rewriting.lock();
        self.collect(Tolerance::Half)
    }

    /// Like [`Store::collect_values`], but leaves files whose live values are mostly superseded to a later collection.
    /// At most half of all files together is garbage then.
    pub fn collect_values_lazily(&self) -> Result<CollectionStats, StorageError> {
        let _alone = self.0.rewriting.lock();
        self.collect(Tolerance::HalfOfAll)
    }

    /// The caller holds the lock `rewriting`.
    pub(super) fn collect(&self, tolerance: Tolerance) -> Result<CollectionStats, StorageError> {
        let storage = &self.0.storage;
        // After a failure, the next compaction must try again.
        storage.set_unscanned_history(None);
        let sealed = storage.seal_values();
        // No record that is missing from the scan may come back after a crash.
        self.persist()?;
        let (mut census, state) = storage.begin_census(STATE_RECORD)?;
        let flushed = ChangeId::end_of(StoreState::or_empty(state).revision);
        let (mut superseded, mut last_prefix) = (SupersededBytes::default(), Vec::new());
        let live = self.live_values(&mut |key, record| {
            let Some((prefix, id)) = record::split_kv_key(key) else { return };
            if id <= flushed {
                census.add(Keyspace::Kv, key, record);
            }
            // The versions of a key come newest first.
            if prefix != last_prefix {
                prefix.clone_into(&mut last_prefix);
            } else if let Some(pointer) = Pointer::of(record) {
                superseded.add(&sealed, pointer);
            }
        })?;
        let changes = [ChangeId { main: Revision(self.0.floor.get()), sub: 0 }, flushed].map(record::rev_key);
        let changes = (Bound::Included(&changes[0][..]), Bound::Included(&changes[1][..]));
        for (keyspace, bounds) in [(Keyspace::Rev, changes), (Keyspace::Sys, (Bound::Unbounded, Bound::Unbounded))] {
            long_scan::visit(storage, keyspace, bounds, &mut |_, key, record| {
                census.add(keyspace, key, record);
                Ok(())
            })?;
        }
        storage.end_census(census);
        let collected = storage.collect_values(sealed, &live, &superseded, tolerance)?;
        storage.set_unscanned_history(Some(UnscannedHistory::default()));
        Ok(collected)
    }

    /// The history that the next [`Store::collect_values`] would find. `None` after a start with compacted history,
    /// and after a collection has failed.
    pub fn unscanned_history(&self) -> Option<UnscannedHistory> {
        self.0.storage.unscanned_history()
    }

    /// Chooses between value files with the same addresses, at a start.
    pub(super) fn settle_value_files(&self) -> Result<(), StorageError> {
        if !self.0.storage.has_overlaps() {
            return Ok(());
        }
        match self.live_values(&mut |_, _| ()).map(|live| self.0.storage.settle_overlaps(&live)) {
            Ok(Err(error)) if !error.is_unreadable() => return Err(error),
            // A corrupt table or a bad sector is for the scrub to find, and must not keep a member from starting.
            Err(error) | Ok(Err(error)) => warn!("overlapping value files are all kept", error = error.to_string()),
            Ok(Ok(())) => {}
        }
        Ok(())
    }

    /// The live pointers by address. They are sorted in memory, since a full disk is when a collection is needed most.
    /// Calls `visit` with each live record of `kv`.
    pub(super) fn live_values(&self, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<Vec<Pointer>, StorageError> {
        let (mut live, mut obsolete) = (Vec::new(), self.0.floor.filters()());
        let all = (Bound::Unbounded, Bound::Unbounded);
        long_scan::visit(&self.0.storage, Keyspace::Kv, all, &mut |_, key, record| {
            if !obsolete.should_drop(key) {
                live.extend(Pointer::of(record));
                visit(key, record);
            }
            Ok(())
        })?;
        live.sort_unstable();
        Ok(live)
    }

    /// Takes one step toward a store that has all large values in value files. Earlier releases can't read it after the
    /// first.
    ///
    /// # Errors
    /// `NoSpace` while the disk has no space for a second copy of the tables. New values go to value files all the
    /// same.
    pub fn convert_values(&self) -> Result<Conversion, StorageError> {
        let storage = &self.0.storage;
        match storage.layout() {
            Layout::Converted => return Ok(Conversion::Done),
            Layout::Inline => storage.set_layout(Layout::Apart)?,
            Layout::Apart | Layout::Converting => {}
        }
        // A physical compaction must not remove a record between its read and its commit, which would bring it back.
        let cursor = &mut *self.0.rewriting.lock();
        let step = self.convert_next(cursor);
        cursor.waits_for_space = matches!(step, Err(StorageError::NoSpace { .. }));
        step
    }

    /// Whether new large values go to value files. Builds below their feature level would misread the store.
    pub fn has_value_files(&self) -> bool {
        self.0.storage.layout() != Layout::Inline
    }

    /// Whether the store has all large values in value files.
    pub fn is_converted(&self) -> bool {
        self.0.storage.layout() == Layout::Converted
    }

    /// Whether the conversion waits for free disk space. Never blocks, and is false while the store is being rewritten.
    pub fn conversion_waits_for_space(&self) -> bool {
        self.0.rewriting.try_lock().is_some_and(|cursor| cursor.waits_for_space)
    }

    fn convert_next(&self, cursor: &mut ConversionCursor) -> Result<Conversion, StorageError> {
        let storage = &self.0.storage;
        let after = cursor.last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let (mut batch, mut moved_bytes, mut read_bytes, mut last) = (storage.batch(), 0, 0, None);
        let mut obsolete = self.0.floor.filters()();
        for found in storage.view().scan(Keyspace::Kv, (after, Bound::Unbounded)) {
            let (key, record) = found?;
            if !obsolete.should_drop(&key)
                && !record::is_tombstone(&record)
                && let (_, StoredValue::Inline(value)) = record::stored_version(&record).ok_or(BAD_VERSION)?
                && values::is_large(value)
            {
                batch.put_version(&key, &record[..record.len() - value.len()], &record.slice_ref(value));
                moved_bytes += value.len() as u64;
            }
            read_bytes += key.len() + record.len();
            if read_bytes >= self.mvcc_limits().conversion_step_bytes {
                last = Some(Bytes::copy_from_slice(&key));
                break;
            }
        }
        if moved_bytes > 0 {
            let needed_bytes = if cursor.has_space { moved_bytes } else { storage.version_table_bytes() };
            self.check_free_space(needed_bytes + disk_reserve::reserved_bytes())?;
            cursor.has_space = true;
            if storage.layout() == Layout::Apart {
                storage.set_layout(Layout::Converting)?;
            }
            batch.commit()?;
        }
        if last.is_some() {
            cursor.last = last;
            return Ok(if moved_bytes > 0 { Conversion::Moving } else { Conversion::Scanning });
        }
        let has_moved = storage.layout() == Layout::Converting;
        if has_moved {
            self.rewrite(Tolerance::Half)?;
        }
        storage.set_layout(Layout::Converted)?;
        Ok(if has_moved { Conversion::Rewritten } else { Conversion::Done })
    }
}

#[cfg(test)]
pub(super) mod tests;
