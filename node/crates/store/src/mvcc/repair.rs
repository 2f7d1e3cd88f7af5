//! Finds corrupt values, and replaces them with good copies.
//!
//! A read that meets a corrupt value notes it and asks the [`ValueSource`], so it does not wait for a repair. A repair
//! writes the version's record again, with a pointer to a new copy. The corrupt bytes are garbage then, and are never
//! read again.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use kuorum_base::warn;

use crate::mvcc::long_scan;
use crate::mvcc::record::{self, BAD_KV_KEY, StoredValue};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::Store;
use crate::storage::values::{Layout, Pointer};
use crate::storage::{CorruptValue, Keyspace, StorageError, ValueSource};

/// The bytes of values that a repair holds in memory, and commits together.
const BATCH_BYTES: usize = 2 << 20;
/// The most values that a repair fetches concurrently. A lost file can have thousands.
const FETCHES_MAX: usize = 32;

impl Store {
    /// Sets where reads and repairs get good copies of corrupt values.
    pub fn set_value_source(&self, source: ValueSource) {
        self.0.storage.corruption().set_source(Some(source));
    }

    /// The value of one version, for another member. It never calls the source. `None` if this store lacks the version.
    pub fn stored_value(&self, key: &[u8], revision: i64, sub: u32) -> Result<Option<Bytes>, StorageError> {
        let id = ChangeId { main: Revision(revision), sub };
        if let Some(cached) = self.0.values.get(key, id) {
            return Ok(Some(cached));
        }
        let view = self.0.storage.view();
        let Some(record) = view.get(Keyspace::Kv, &record::kv_key(key, id))? else { return Ok(None) };
        match record::stored_version(&record) {
            Some((_, StoredValue::Inline(value))) => Ok(Some(Bytes::copy_from_slice(value))),
            Some((_, StoredValue::Apart(pointer))) if !self.is_obsolete(key, id)? => {
                view.values().own_value(id.of(key), pointer).map(Some)
            }
            Some((_, StoredValue::Apart(_))) | None => Ok(None),
        }
    }

    /// The known corrupt values that are neither repaired nor compacted.
    pub fn corrupt_values(&self) -> Vec<CorruptValue> {
        let (corruption, floor) = (self.0.storage.corruption(), self.0.floor.get());
        let mut known = corruption.list();
        known.retain(|(corrupt, live_at)| {
            // A value whose record can't be read counts as live.
            let is_live = *live_at == Some(floor) || !matches!(self.live_record(corrupt), Ok(None));
            match is_live {
                true => corruption.set_live_at(corrupt, floor),
                false => corruption.forget(corrupt),
            }
            is_live
        });
        known.into_iter().map(|(corrupt, _)| corrupt).collect()
    }

    /// Replaces the known corrupt values for which there is a good copy, and returns them. They are durable on return.
    /// It waits for a running compaction or defragmentation. A long repair calls `progress` after each full batch.
    pub fn repair_values(&self, progress: &mut dyn FnMut()) -> Result<Vec<CorruptValue>, StorageError> {
        if self.0.storage.has_unread_copy() {
            let _alone = self.0.rewriting.lock();
            self.0.storage.reload_unread_copies();
        }
        let (mut repaired, mut batch, mut batch_bytes) = (Vec::new(), Vec::new(), 0);
        for group in fetch_groups(self.corrupt_values()) {
            if batch_bytes >= BATCH_BYTES {
                self.replace_values(std::mem::take(&mut batch), &mut repaired)?;
                batch_bytes = 0;
                progress();
            }
            for (corrupt, value) in self.good_copies(group) {
                batch_bytes += value.len();
                batch.push((corrupt, value));
            }
        }
        self.replace_values(batch, &mut repaired)?;
        if !repaired.is_empty() {
            self.persist()?;
            // A file that has lost all its values must not count against the quota beside their copies.
            self.collect_or_warn();
        }
        Ok(repaired)
    }

    /// The values of which this store or the source has a good copy, each with that copy.
    fn good_copies(&self, values: Vec<CorruptValue>) -> Vec<(CorruptValue, Bytes)> {
        let mut copies = Vec::new();
        let mut missing = Vec::new();
        for corrupt in values {
            // The value cache may have it, and an I/O error may have passed.
            match self.stored_value(&corrupt.key, corrupt.revision, corrupt.sub) {
                Ok(Some(own)) if corrupt.matches(&own) => copies.push((corrupt, own)),
                Ok(_) | Err(_) => missing.push(corrupt),
            }
        }

        let fetched = self.0.storage.corruption().fetch_all(&missing);
        for (corrupt, copy) in missing.into_iter().zip(fetched) {
            if let Some(copy) = copy {
                copies.push((corrupt, copy));
            }
        }
        copies
    }

    fn replace_values(
        &self,
        copies: Vec<(CorruptValue, Bytes)>,
        repaired: &mut Vec<CorruptValue>,
    ) -> Result<(), StorageError> {
        if copies.is_empty() {
            return Ok(());
        }
        self.0.storage.check_commit_space(copies.iter().map(|(_, value)| value.len() as u64).sum())?;
        // A physical compaction must not remove a record between its read and its commit, which would bring it back.
        let _alone = self.0.rewriting.lock();
        let (mut batch, first) = (self.0.storage.batch(), repaired.len());
        for (corrupt, value) in copies {
            assert!(corrupt.matches(&value), "the copy differs: {corrupt}");
            if let Some(record) = self.live_record(&corrupt)? {
                let key = record::kv_key(&corrupt.key, ChangeId::of_corrupt(&corrupt));
                batch.put_version(&key, &Pointer::head_of(&record), &value);
                repaired.push(corrupt);
            }
        }
        batch.commit()?;
        repaired[first..].iter().for_each(|corrupt| self.0.storage.corruption().forget(corrupt));
        Ok(())
    }

    /// The record that points to a corrupt value. `None` once the version is repaired or obsolete.
    fn live_record(&self, corrupt: &CorruptValue) -> Result<Option<Bytes>, StorageError> {
        let id = ChangeId::of_corrupt(corrupt);
        let record = self.0.storage.get(Keyspace::Kv, &record::kv_key(&corrupt.key, id))?;
        let is_live = !self.is_obsolete(&corrupt.key, id)?;
        Ok(record.filter(|record| is_live && Pointer::of(record) == Some(corrupt.pointer)))
    }

    /// Whether a version is superseded at the floor, see [`super::filter`].
    fn is_obsolete(&self, key: &[u8], id: ChangeId) -> Result<bool, StorageError> {
        let floor = Revision(self.0.floor.get());
        if id.main >= floor {
            return Ok(false);
        }
        let (newest, own) = (record::kv_key(key, ChangeId::end_of(floor)), record::kv_key(key, id));
        let mut newer = self.0.storage.view().scan(Keyspace::Kv, (Bound::Included(&newest), Bound::Excluded(&own)));
        Ok(newer.next().transpose()?.is_some())
    }

    /// Verifies all tables and live values, and calls `pause` with the bytes read since the last call. Corrupt values
    /// are noted, see [`Store::corrupt_values`]. A value file that was deleted while it was open, or whose index is
    /// corrupt, is written anew.
    ///
    /// # Errors
    /// `CorruptFile` for a table that is corrupt or can't be read.
    pub fn scrub(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        self.0.storage.check_tables(pause)?;
        if self.0.storage.layout() == Layout::Inline {
            return Ok(());
        }
        self.replace_corrupt_files();
        let mut failed = BTreeSet::new();
        for pointer in self.live_values(&mut |_, _| ())? {
            // A view for each value, so that garbage collection can delete files meanwhile.
            let checked = self.0.storage.view().values().check(pointer);
            match checked {
                Ok(bytes) => pause(bytes),
                Err(error) if error.is_corruption() => drop(failed.insert(pointer)),
                Err(error) => return Err(error),
            }
        }
        if failed.is_empty() { Ok(()) } else { self.note_corruption(&failed) }
    }

    /// Repeats the part of a scrub that has failed with this error.
    pub fn scrub_again(&self, found: &StorageError, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        match found {
            StorageError::CorruptFile { path, offset, .. } => self.0.storage.check_table_again(path, *offset, pause),
            _ => self.scrub(pause),
        }
    }

    /// Writes anew the tables that another program has deleted. That works from the first call on, which opens them.
    ///
    /// # Errors
    /// `CorruptFile` for a table that is truncated or stays missing.
    pub fn rescue_deleted_tables(&self) -> Result<(), StorageError> {
        self.0.storage.rescue_deleted_tables()
    }

    /// Writes anew the value files that another program has deleted, which works only while they are open. Returns
    /// whether there were any.
    pub fn rescue_deleted_files(&self) -> bool {
        let has_deleted = self.0.storage.view().values().has_deleted_files();
        if has_deleted {
            warn!("another program has deleted a value file; what is still open of it is written again");
            self.replace_corrupt_files();
        }
        has_deleted
    }

    fn replace_corrupt_files(&self) {
        if !self.0.storage.view().values().are_files_intact() {
            self.collect_or_warn();
            // What is still only in a deleted file is lost at the next start, and so counts as corrupt.
            self.0.storage.view().values().close_corrupt_files();
        }
    }

    /// Finds the versions of these values, and notes those that still fail. A compaction may have freed the others.
    fn note_corruption(&self, failed: &BTreeSet<Pointer>) -> Result<(), StorageError> {
        let all = (Bound::Unbounded, Bound::Unbounded);
        long_scan::visit(&self.0.storage, Keyspace::Kv, all, &mut |view, record_key, record| {
            if let Some(pointer) = Pointer::of(record).filter(|pointer| failed.contains(pointer))
                && let Err(cause) = view.values().check(pointer)
            {
                let (prefix, id) = record::split_kv_key(record_key).ok_or(BAD_KV_KEY)?;
                self.0.storage.corruption().note(&CorruptValue::new(id.of(&record::unescape(prefix)), pointer, &cause));
            }
            Ok(())
        })
    }

    /// Like [`Store::scrub`], and a corrupt value is an error too.
    pub fn check_tables(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        self.scrub(pause)?;
        self.corrupt_values().into_iter().next().map_or(Ok(()), |first| Err(StorageError::CorruptValue(first.into())))
    }

    /// Whether a scrub is due: since the last call, a read or a merge has met new corruption, or a value file was
    /// truncated.
    pub fn take_corruption_flag(&self) -> bool {
        let storage = &self.0.storage;
        storage.take_corruption_flag() | storage.corruption().take_overflow() | storage.view().values().take_cut_files()
    }

    fn collect_or_warn(&self) {
        if let Err(error) = self.collect_values() {
            warn!("a corrupt value file stays until the next garbage collection", error = error.to_string());
        }
    }
}

/// Splits values into groups to fetch concurrently. A group ends at [`FETCHES_MAX`] values or at [`BATCH_BYTES`].
fn fetch_groups(values: Vec<CorruptValue>) -> Vec<Vec<CorruptValue>> {
    let mut groups = Vec::new();
    let mut group = Vec::new();
    let mut group_bytes = 0;
    for corrupt in values {
        group_bytes += corrupt.pointer.value_bytes as usize;
        group.push(corrupt);
        if group.len() == FETCHES_MAX || group_bytes >= BATCH_BYTES {
            groups.push(std::mem::take(&mut group));
            group_bytes = 0;
        }
    }
    if !group.is_empty() {
        groups.push(group);
    }
    groups
}

#[cfg(test)]
mod tests;
