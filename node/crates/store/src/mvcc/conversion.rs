//! Converts to and from etcd's snapshot: exports the history, and encodes the initial state of a restored store.

pub(super) mod sorted;

use std::collections::BinaryHeap;

use bytes::Bytes;
use kuorum_base::clock::throttle;
use kuorum_base::parallel::Threads;

use crate::mvcc::compaction::{COMPACTION_RECORD, CompactionState, RETAINED_RECORD};
use crate::mvcc::export::StoreExport;
use crate::mvcc::record::{self, BAD_VERSION, PutMetadata, StoredValue, ValueRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::writer::{COMPACTED_RECORD, STATE_RECORD, StoreState};
use crate::mvcc::{LastApplied, StorePart};
use crate::storage::values::Pointer;
use crate::storage::{Keyspace, StorageError};

/// The memory overhead of a key that [`StoreExport::visit_by_revision`] collects.
const WINDOW_KEY_BYTES: usize = 48;
/// The values that a thread checks in a row.
const CHECKED_VALUES: usize = 4_096;

/// The large values that [`StoreExport::visit_part`] has passed over.
pub struct UnreadValues(Vec<Pointer>);

#[derive(Clone, Copy, Debug)]
pub struct ExportedVersion<'a> {
    pub key: &'a [u8],
    pub id: ChangeId,
    /// `None` for a deletion.
    pub value: Option<ValueRecord<'a>>,
}

impl StoreExport {
    /// Visits the versions that a compaction to `compacted` keeps, whether or not it has physically removed the others.
    /// At or below that revision, it keeps each key's newest version, but a tombstone only exactly at the revision. The
    /// keys come in order, each with its newest version first.
    pub fn visit_versions<E: From<StorageError>>(
        &self,
        compacted: Revision,
        visit: &mut dyn FnMut(ExportedVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut key = Vec::new();
        self.visit_records(&StorePart::default(), compacted, &mut |record_key, _, record| {
            self.decode(record_key, record, &mut key, visit)
        })
    }

    /// Splits the store, for threads that share a scan.
    pub fn parts(&self) -> Vec<StorePart> {
        StorePart::all_of(&self.view)
    }

    /// Visits all stored versions of one part, without reading value files. A value in such a file is given as zeros,
    /// together with its CRC-32C.
    pub fn visit_part(
        &self,
        part: &StorePart,
        visit: &mut dyn FnMut(ExportedVersion<'_>, Option<u32>),
    ) -> Result<UnreadValues, StorageError> {
        let (mut key, mut zeros, mut unread) = (Vec::new(), Vec::new(), Vec::new());
        self.visit_records::<StorageError>(part, Revision(0), &mut |record_key, id, record| {
            record::unescape_into(record::split_kv_key(record_key).ok_or(BAD_VERSION)?.0, &mut key);
            if record::is_tombstone(&record) {
                visit(ExportedVersion { key: &key, id, value: None }, None);
                return Ok(());
            }
            let (PutMetadata { created, version, lease }, stored) =
                record::stored_version(&record).ok_or(BAD_VERSION)?;
            let (value, crc) = match stored {
                StoredValue::Inline(value) => (value, None),
                StoredValue::Apart(pointer) => {
                    unread.push(pointer);
                    (zeros_for(pointer, &mut zeros), Some(pointer.crc))
                }
            };
            visit(ExportedVersion { key: &key, id, value: Some(ValueRecord { created, version, lease, value }) }, crc);
            Ok(())
        })?;
        Ok(UnreadValues(unread))
    }

    /// Reads values in the order of their files, and verifies their checksums. `on_read` gets the bytes of each step.
    pub fn check_values(
        &self,
        unread: Vec<UnreadValues>,
        threads: Threads,
        on_read: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StorageError> {
        let mut pointers = Vec::from_iter(unread.into_iter().flat_map(|unread| unread.0));
        pointers.sort_unstable();
        let values = self.view.values();
        let check = |step: &&[Pointer]| {
            for pointer in *step {
                throttle::pause_if_due();
                values.check(*pointer)?;
            }
            on_read(step.iter().map(|pointer| u64::from(pointer.value_bytes)).sum());
            Ok(())
        };
        threads.map("restore-verify", &Vec::from_iter(pointers.chunks(CHECKED_VALUES)), check).map(drop)
    }

    /// Visits the versions that the export's own compaction keeps, in revision order and without a temporary file. Each
    /// scan of the store finds the next versions whose keys fit into memory, so a store with many keys takes many
    /// scans.
    pub fn visit_by_revision<E: From<StorageError>>(
        &self,
        visit: &mut dyn FnMut(ExportedVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let window_bytes_max = self.view.limits().export_window_bytes_max;
        let (mut next, mut key) = (Some(ChangeId::default()), Vec::new());
        while let Some(first) = next.take() {
            let (mut window, mut bytes) = (BinaryHeap::<(ChangeId, Box<[u8]>)>::new(), 0);
            self.visit_records::<StorageError>(&StorePart::default(), self.compacted, &mut |record_key, id, _| {
                if id >= first && next.is_none_or(|next| id < next) {
                    window.push((id, record_key.into()));
                    bytes += WINDOW_KEY_BYTES + record_key.len();
                }
                while bytes > window_bytes_max && window.len() > 1 {
                    let (last, record_key) = window.pop().expect("the window has keys");
                    (next, bytes) = (Some(last), bytes - WINDOW_KEY_BYTES - record_key.len());
                }
                Ok(())
            })?;
            for (_, record_key) in window.into_sorted_vec() {
                throttle::pause_if_due();
                let record = self.view.get(Keyspace::Kv, &record_key)?.ok_or(BAD_VERSION)?;
                self.decode(&record_key, record, &mut key, visit)?;
            }
        }
        Ok(())
    }

    /// Visits the records of the versions of [`StoreExport::visit_versions`], without reading value files.
    fn visit_records<E: From<StorageError>>(
        &self,
        part: &StorePart,
        compacted: Revision,
        visit: &mut RecordVisitor<'_, E>,
    ) -> Result<(), E> {
        // The current key, escaped. `is_decided` is true once its version at the compacted revision was seen.
        let (mut last_prefix, mut is_decided) = (Vec::new(), false);
        for found in part.scan(&self.view) {
            throttle::pause_if_due();
            let (record_key, record) = found?;
            let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_VERSION)?;
            if id.main > self.revision {
                continue;
            }
            if last_prefix != prefix {
                prefix.clone_into(&mut last_prefix);
                is_decided = false;
            }
            if id.main <= compacted {
                let was_decided = std::mem::replace(&mut is_decided, true);
                if was_decided || (record::is_tombstone(&record) && id.main < compacted) {
                    continue;
                }
            }
            visit(&record_key, id, record)?;
        }
        Ok(())
    }

    /// Passes the version in a record to `visit`. `key` is scratch space.
    fn decode<E: From<StorageError>>(
        &self,
        record_key: &[u8],
        record: Bytes,
        key: &mut Vec<u8>,
        visit: &mut dyn FnMut(ExportedVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (prefix, id) = record::split_kv_key(record_key).ok_or(BAD_VERSION)?;
        record::unescape_into(prefix, key);
        let record = self.view.inline(id.of(key), record)?;
        let is_deletion = record::is_tombstone(&record);
        let value = if is_deletion { None } else { Some(record::value_record(&record).ok_or(BAD_VERSION)?) };
        visit(ExportedVersion { key, id, value })
    }
}

/// Stands for a value that is not read.
fn zeros_for(pointer: Pointer, zeros: &mut Vec<u8>) -> &[u8] {
    zeros.resize(zeros.len().max(pointer.value_bytes as usize), 0);
    &zeros[..pointer.value_bytes as usize]
}

/// Receives the key, the change id and the value of a record of `kv`.
type RecordVisitor<'a, E> = dyn FnMut(&[u8], ChangeId, Bytes) -> Result<(), E> + 'a;

/// The initial state of a store that is built from etcd's data.
#[derive(Clone, Copy, Debug)]
pub struct InitialState {
    pub applied: LastApplied,
    pub revision: Revision,
    /// -1 before the first compaction.
    pub compacted: Revision,
    /// The revision of the last physical compaction. The store has no changes below it.
    pub removed: Revision,
    /// The size of all version records, in bytes.
    pub written_bytes: u64,
}

impl InitialState {
    /// Encodes the state as records of the `sys` keyspace.
    pub fn to_records(self) -> Vec<(&'static [u8], Vec<u8>)> {
        let Self { applied, revision, compacted, removed, written_bytes } = self;
        let mut records = vec![(STATE_RECORD, StoreState { applied, revision, written_bytes }.encode())];
        if compacted.0 > 0 {
            records.push((COMPACTED_RECORD, compacted.0.to_be_bytes().to_vec()));
        }
        if removed.0 > 0 {
            records.push((COMPACTION_RECORD, CompactionState { revision: removed, freed_bytes: 0 }.encode()));
            records.push((RETAINED_RECORD, removed.0.to_be_bytes().to_vec()));
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::store::tests::filled;

    /// Returns the keys and revisions of the visited versions. Deleted keys are in capitals.
    fn versions(export: StoreExport) -> Vec<String> {
        let mut versions = Vec::new();
        let compacted = export.compacted;
        let visited: Result<(), StorageError> = export.visit_versions(compacted, &mut |past| {
            let key = String::from_utf8(past.key.to_vec()).unwrap();
            let key = if past.value.is_none() { key.to_uppercase() } else { key };
            versions.push(format!("{key}@{}", past.id.main));
            Ok(())
        });
        visited.unwrap();
        versions
    }

    #[test]
    fn scans_find_every_version_in_revision_order() {
        let (_dir, store, mut writer) = filled(100);
        writer.compact(Revision(150)).unwrap();
        writer.commit(LastApplied::default()).unwrap();
        let (export, mut expected, mut found) = (store.export().unwrap(), Vec::new(), Vec::new());
        let add = |versions: &mut Vec<_>, version: ExportedVersion<'_>| {
            versions.push((version.id, format!("{version:?}")));
            Ok::<_, StorageError>(())
        };
        export.visit_versions(export.compacted, &mut |version| add(&mut expected, version)).unwrap();
        export.visit_by_revision(&mut |version| add(&mut found, version)).unwrap();
        expected.sort();
        assert_eq!((found.len(), &found), (151, &expected));
    }

    #[test]
    fn the_exported_history_is_the_same_before_and_after_physical_compaction() {
        let (_dir, store, mut writer) = filled(0);
        let put = |writer: &mut crate::mvcc::StoreWriter, keys: &str| {
            for key in keys.split(' ') {
                let mut txn = writer.txn();
                match key.strip_prefix('-') {
                    Some(key) => drop(txn.delete_range(key.as_bytes(), b"")),
                    None => drop(txn.put(key.to_owned().into(), "1".into(), 0)),
                }
                txn.finish();
            }
            writer.commit(LastApplied::default()).unwrap();
        };
        // These are the revisions 2 to 11.
        put(&mut writer, "a a b -b c -c a d -d a");
        let all = ["a@11", "a@8", "a@3", "a@2", "B@5", "b@4", "C@7", "c@6", "D@10", "d@9"];
        assert_eq!(versions(store.export().unwrap()), all);
        writer.compact(Revision(7)).unwrap();
        writer.commit(LastApplied::default()).unwrap();
        let left = ["a@11", "a@8", "a@3", "C@7", "D@10", "d@9"];
        assert_eq!(versions(store.export().unwrap()), left);
        store.compact_physically(Revision(7), &mut || {}).unwrap();
        store.defragment().unwrap();
        let export = store.export().unwrap();
        assert_eq!((export.revision, export.compacted), (Revision(11), Revision(7)));
        assert_eq!(versions(export), left);
    }
}
