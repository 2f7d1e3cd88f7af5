//! Converts to and from etcd's snapshot: exports the history, and encodes the initial state of a restored store.

use kuorum_base::clock::throttle;

use crate::mvcc::LastApplied;
use crate::mvcc::compaction::{COMPACTION_RECORD, CompactionState};
use crate::mvcc::export::StoreExport;
use crate::mvcc::record::{self, BAD_VERSION, ValueRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::writer::{COMPACTED_RECORD, STATE_RECORD, StoreState};
use crate::storage::StorageError;

#[derive(Clone, Copy, Debug)]
pub struct ExportedVersion<'a> {
    pub key: &'a [u8],
    pub id: ChangeId,
    /// `None` for a deletion.
    pub value: Option<ValueRecord<'a>>,
}

impl StoreExport {
    /// Visits the versions that a compaction to `compacted` keeps, whether or not it has physically removed the others. At or
    /// below that revision, it keeps each key's newest version, but a tombstone only exactly at the revision. The keys come in
    /// order, each with its newest version first.
    pub fn visit_versions<E: From<StorageError>>(
        self,
        compacted: Revision,
        visit: &mut dyn FnMut(ExportedVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        // The current key, escaped and plain. `is_decided` is true once its version at the compacted revision was seen.
        let (mut last_prefix, mut key, mut is_decided) = (Vec::new(), Vec::new(), false);
        let revision = self.revision;
        let (versions, values) = self.into_versions();
        for found in versions {
            throttle::pause_if_due();
            let (record_key, record) = found?;
            let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_VERSION)?;
            if id.main > revision {
                continue;
            }
            if last_prefix != prefix {
                prefix.clone_into(&mut last_prefix);
                record::unescape_into(prefix, &mut key);
                is_decided = false;
            }
            let is_deletion = record::is_tombstone(&record);
            if id.main <= compacted {
                let was_decided = std::mem::replace(&mut is_decided, true);
                if was_decided || (is_deletion && id.main < compacted) {
                    continue;
                }
            }
            let record = values.inline(id.of(&key), record)?;
            let value = if is_deletion { None } else { Some(record::value_record(&record).ok_or(BAD_VERSION)?) };
            visit(ExportedVersion { key: &key, id, value })?;
        }
        Ok(())
    }
}

/// The initial state of a store that is built from etcd's data.
#[derive(Clone, Copy, Debug)]
pub struct InitialState {
    pub applied: LastApplied,
    pub revision: Revision,
    /// -1 before the first compaction.
    pub compacted: Revision,
    /// The revision of the last physical compaction.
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
