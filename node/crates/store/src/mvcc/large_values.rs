//! The conversion of an older store to value files, and the choice between overlapping files at a start.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;

use crate::mvcc::record::{self, BAD_VERSION, StoredValue};
use crate::mvcc::store::Store;
use crate::storage::values::{self, Layout};
use crate::storage::{Keyspace, StorageError, Tolerance};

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

    /// Takes one step toward a store that has all large values in value files. Earlier releases can't read it after the
    /// first.
    ///
    /// # Errors
    /// `NoSpace` while the disk has no space for a second copy of the tables. New values go to value files all the
    /// same.
    pub fn convert_values(&self) -> Result<Conversion, StorageError> {
        let storage = &self.0.storage;
        if storage.layout() == Layout::Converted {
            return Ok(Conversion::Done);
        }
        self.begin_value_files()?;
        // A physical compaction must not remove a record between its read and its commit, which would bring it back.
        let cursor = &mut *self.0.rewriting.lock();
        let step = self.convert_next(cursor);
        cursor.waits_for_space = matches!(step, Err(StorageError::NoSpace { .. }));
        step
    }

    /// Lets new large values go to value files, if they don't yet. Earlier releases can't read the store afterwards.
    pub fn begin_value_files(&self) -> Result<(), StorageError> {
        if self.has_value_files() { Ok(()) } else { self.0.storage.set_layout(Layout::Apart) }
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
            storage.commit_moved_values(batch, moved_bytes)?;
        }
        if last.is_some() {
            cursor.last = last;
            return Ok(if moved_bytes > 0 { Conversion::Moving } else { Conversion::Scanning });
        }
        let has_moved = storage.layout() == Layout::Converting;
        if has_moved {
            self.rewrite(Tolerance::HALF)?;
        }
        storage.set_layout(Layout::Converted)?;
        Ok(if has_moved { Conversion::Rewritten } else { Conversion::Done })
    }
}

#[cfg(test)]
pub(super) mod tests;
