//! Sorts the history of an export by revision. The result needs neither the tables nor the write buffer.
//!
//! Large values are copied, or only their pointers are sorted. In that case the values are read afterwards, and so
//! mostly in the order in which they were written. Their files stay on disk until then.
//!
//! ```text
//! sort key     the key of the change in `rev`
//! sort value   length of the escaped key u32, that key, the record of `kv`
//! ```

use std::io;
use std::path::Path;

use super::{ExportedVersion, zeros_for};
use crate::external_sort::{ExternalSorter, SortedCursor, SortedRecords};
use crate::mvcc::StorePart;
use crate::mvcc::export::StoreExport;
use crate::mvcc::record::{self, BAD_KV_KEY, BAD_VERSION, PutMetadata, StoredValue, ValueRecord};
use crate::mvcc::store::Store;
use crate::storage::StorageError;
use crate::storage::values::{self, Pointer, ValueReader};

/// The records by which the OS reads ahead of a visit, where the values are scattered.
const PREFETCHED_RECORDS: usize = 64;

/// The versions of an export, in revision order.
pub struct SortedVersions {
    records: SortedRecords,
    values: ValueReader,
    /// Whether most large values lie in key order, as an earlier release's restore or Raft snapshot has left them.
    is_scattered: bool,
}

/// How a sort treats the values that are in value files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SortedAs {
    /// The result keeps no file of the store.
    Values,
    /// Faster, and needs less space. The result keeps the value files.
    Pointers,
}

/// How a visit gets the values that are in value files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LargeValues {
    Read,
    /// Zeros of the same length stand for them, so no value file is read.
    Zeroed,
}

impl Store {
    /// Estimates the disk space that [`StoreExport::sort_by_revision`] needs.
    pub fn sort_disk_bytes(&self, sorted_as: SortedAs) -> u64 {
        match sorted_as {
            SortedAs::Values => self.in_use_disk_bytes(),
            SortedAs::Pointers => self.in_use_disk_bytes().min(self.0.storage.version_table_bytes()),
        }
    }
}

impl StoreExport {
    /// Sorts the versions that the export's own compaction keeps, in a file in `dir` if they are many. Calls `check`
    /// before each one, and stops at its first error.
    pub fn sort_by_revision<E: From<StorageError> + From<io::Error>>(
        &self,
        dir: &Path,
        sorted_as: SortedAs,
        check: &mut dyn FnMut() -> Result<(), E>,
    ) -> Result<SortedVersions, E> {
        let mut sorter = ExternalSorter::new(dir);
        let (mut last, mut large, mut in_key_order) = (None, 0_u64, 0);
        self.visit_records::<E>(&StorePart::default(), self.compacted, &mut |record_key, id, record| {
            check()?;
            if let Some(pointer) = Pointer::of(&record) {
                large += 1;
                in_key_order += u64::from(last.replace(pointer).is_some_and(|last| pointer.follows(last)));
            }
            let (escaped, _) = record::split_kv_key(record_key).ok_or(BAD_KV_KEY)?;
            let length = u32::try_from(escaped.len()).map_err(|_| BAD_KV_KEY)?;
            let record = match sorted_as == SortedAs::Values && values::has_pointer(&record) {
                true => self.view.inline(id.of(&record::unescape(escaped)), record)?,
                false => record,
            };
            Ok(sorter.push(&record::rev_key(id), &[&length.to_le_bytes(), escaped, &record])?)
        })?;
        let values = match sorted_as {
            SortedAs::Values => ValueReader::without_files(),
            SortedAs::Pointers => self.view.values(),
        };
        Ok(SortedVersions { records: sorter.finish()?, values, is_scattered: in_key_order > large / 2 })
    }
}

impl SortedVersions {
    pub fn visit<E: From<StorageError> + From<io::Error>>(
        &self,
        large_values: LargeValues,
        visit: &mut dyn FnMut(ExportedVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut records, mut key, mut zeros) = (self.records.records()?, Vec::new(), Vec::new());
        let prefetches = self.is_scattered && large_values == LargeValues::Read;
        let (mut ahead, mut step) = (prefetches.then(|| self.records.records()).transpose()?, PREFETCHED_RECORDS);
        while let Some((change, sorted)) = records.next()? {
            if let Some(ahead) = &mut ahead {
                self.prefetch(ahead, std::mem::replace(&mut step, 1))?;
            }
            let id = record::parse_rev_key(change).ok_or(BAD_VERSION)?;
            let (escaped, record) = split(sorted).ok_or(BAD_VERSION)?;
            record::unescape_into(escaped, &mut key);
            if record::is_tombstone(record) {
                visit(ExportedVersion { key: &key, id, value: None })?;
                continue;
            }
            let (PutMetadata { created, version, lease }, stored) =
                record::stored_version(record).ok_or(BAD_VERSION)?;
            let read;
            let value = match (stored, large_values) {
                (StoredValue::Inline(value), _) => value,
                (StoredValue::Apart(pointer), LargeValues::Read) => {
                    read = self.values.value(id.of(&key), pointer)?;
                    &read[..]
                }
                (StoredValue::Apart(pointer), LargeValues::Zeroed) => zeros_for(pointer, &mut zeros),
            };
            visit(ExportedVersion { key: &key, id, value: Some(ValueRecord { created, version, lease, value }) })?;
        }
        Ok(())
    }

    fn prefetch(&self, ahead: &mut SortedCursor<'_>, records: usize) -> io::Result<()> {
        for _ in 0..records {
            let pointer = ahead.next()?.and_then(|(_, sorted)| Pointer::of(split(sorted)?.1));
            pointer.into_iter().for_each(|pointer| self.values.prefetch(pointer));
        }
        Ok(())
    }
}

/// Splits a sort value into the escaped key and the record.
fn split(sorted: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = sorted.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::large_values::tests::{KEYS, LIVE_BYTES, TestStore, VALUE_BYTES, files};
    use crate::mvcc::revision::ChangeId;

    type Outcome = Result<(), Box<dyn Error>>;

    fn sorted(export: &StoreExport, dir: &Path) -> SortedVersions {
        export.sort_by_revision::<Box<dyn Error>>(dir, SortedAs::Pointers, &mut || Ok(())).unwrap()
    }

    #[test]
    fn sorted_versions_outlast_their_export_and_a_garbage_collection() {
        let mut test = TestStore::new(true);
        test.churn(100);
        test.put_value(1, "small".into());
        let mut txn = test.writer.txn();
        txn.delete_range(b"2", b"");
        txn.put("zero\0".into(), "".into(), 7);
        txn.finish();
        test.writer.commit(LastApplied::default()).unwrap();
        let (export, mut expected, mut found) = (test.store.export().unwrap(), Vec::new(), Vec::new());
        let add = |versions: &mut Vec<(ChangeId, String)>, mut version: ExportedVersion<'_>| -> Outcome {
            let crc = version.value.as_mut().map(|record| crc32c::crc32c(std::mem::take(&mut record.value)));
            versions.push((version.id, format!("{version:?} {crc:?}")));
            Ok(())
        };
        export.visit_versions(export.compacted, &mut |version| add(&mut expected, version)).unwrap();
        expected.sort();
        let versions = sorted(&export, test.dir.path());
        drop(export);
        assert!(test.churn(400).freed_bytes > LIVE_BYTES);
        versions.visit(LargeValues::Read, &mut |version| add(&mut found, version)).unwrap();
        assert_eq!((found.len(), &found), (KEYS as usize + 3, &expected));
    }

    #[test]
    fn large_values_are_neither_sorted_nor_read_for_their_sizes() {
        let test = TestStore::new(true);
        test.store.persist().unwrap();
        assert!(test.store.sort_disk_bytes(SortedAs::Pointers) < LIVE_BYTES / 10);
        for (path, _) in files(test.dir.path()) {
            std::fs::write(path, "").unwrap();
        }
        let (versions, mut sizes) = (sorted(&test.store.export().unwrap(), test.dir.path()), Vec::new());
        let mut add = |version: ExportedVersion<'_>| -> Outcome {
            sizes.extend(version.value.map(|record| record.value.len()));
            Ok(())
        };
        versions.visit(LargeValues::Zeroed, &mut add).unwrap();
        let corrupt = versions.visit(LargeValues::Read, &mut add).unwrap_err();
        assert!(matches!(corrupt.downcast_ref(), Some(StorageError::CorruptValue(_))), "{corrupt}");
        assert_eq!(sizes, [VALUE_BYTES; KEYS as usize]);
    }
}
