//! Builds the key index from the records of `kv`, when there is no checkpoint.

use kuorum_base::parallel::Threads;

use crate::mvcc::key_index::{KeyIndex, KeyIndexBuilder, KeyState};
use crate::mvcc::record::{self, BAD_KV_KEY, BAD_VERSION, PutMetadata};
use crate::mvcc::revision::Revision;
use crate::mvcc::store_part::StorePart;
use crate::storage::{StorageError, StorageView};

const UNSORTED: StorageError = StorageError::CorruptRecord { what: "versions are out of key order" };

/// Takes records of `kv` in their order, and indexes the keys that exist at a revision.
pub struct VersionIndexer {
    pub(super) revision: Revision,
    builder: KeyIndexBuilder,
    /// The last key, escaped, whose version at the revision was seen.
    decided: Vec<u8>,
    /// Scratch space.
    key: Vec<u8>,
}

impl VersionIndexer {
    pub fn new(revision: Revision) -> Self {
        Self { revision, builder: KeyIndexBuilder::new(), decided: Vec::new(), key: Vec::new() }
    }

    pub fn push(&mut self, record_key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let (prefix, id) = record::split_kv_key(record_key).ok_or(BAD_KV_KEY)?;
        if id.main > self.revision || self.decided == prefix {
            return Ok(());
        }
        prefix.clone_into(&mut self.decided);
        if record::is_tombstone(value) {
            return Ok(());
        }
        let (PutMetadata { created, version, lease }, _) = record::stored_version(value).ok_or(BAD_VERSION)?;
        let record_bytes = u32::try_from(record_key.len() + record::inline_bytes(value)).unwrap_or(u32::MAX);
        record::unescape_into(prefix, &mut self.key);
        let state = KeyState { modified: id, created, version, lease, record_bytes };
        self.builder.push(&self.key, state).map_err(|_| UNSORTED)
    }

    pub(super) fn finish(self) -> KeyIndex {
        self.builder.finish()
    }
}

/// Scans all of `kv`, on all cores.
pub(super) fn scan_index(view: &StorageView, revision: Revision) -> Result<KeyIndex, StorageError> {
    let scan = |part: &StorePart| -> Result<KeyIndexBuilder, StorageError> {
        let mut indexer = VersionIndexer::new(revision);
        for found in part.scan(view) {
            let (record_key, value) = found?;
            indexer.push(&record_key, &value)?;
        }
        Ok(indexer.builder)
    };
    let mut whole = KeyIndexBuilder::new();
    for builder in Threads::of_cores().map("index-scan", &StorePart::all_of(view), scan)? {
        whole.append(builder).map_err(|_| UNSORTED)?;
    }
    Ok(whole.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::store::tests::filled;
    use crate::storage::Keyspace;

    #[test]
    fn a_scan_in_parts_finds_the_same_keys_as_the_writer() {
        let (_dir, store, mut writer) = filled(0);
        let key = |number: u32| [b"k\0", &number.to_be_bytes()[..]].concat();
        // Each table begins with a key that has versions in the one before.
        for table in 0..3 {
            let mut txn = writer.txn();
            for number in table * 300..table * 300 + 400 {
                txn.put(key(number).into(), "v".into(), 0);
            }
            txn.finish();
            let mut txn = writer.txn();
            txn.delete_range(&key(table * 300), b"");
            txn.finish();
            writer.commit(LastApplied::default()).unwrap();
            store.persist().unwrap();
        }
        let view = store.0.storage.view();
        let splits = [300, 301, 600].map(|number| record::kv_prefix(&key(number)));
        for parts in [StorePart::all_of(&view), StorePart::between(splits.to_vec())] {
            let records = parts.iter().flat_map(|part| part.scan(&view)).map(Result::unwrap);
            assert!(records.eq(view.all(Keyspace::Kv).map(Result::unwrap)));
        }
        let (scanned, published) = (scan_index(&view, store.revision()).unwrap(), store.0.published.read());
        for number in 0..1_001 {
            assert_eq!(scanned.get(&key(number)), published.index.get(&key(number)), "{number}");
        }
        assert!(scanned.get(&key(300)).is_none() && scanned.get(&key(999)).is_some());
    }
}
