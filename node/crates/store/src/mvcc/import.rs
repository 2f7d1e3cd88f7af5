//! Builds a store from sorted records: those of a Raft snapshot, or of a restore. Large values may come first.

use std::path::Path;

use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::startup::IndexSource;
use crate::mvcc::store::Store;
use crate::mvcc::{LastApplied, MvccOptions, StoreWriter, VersionIndexer, record, startup};
use crate::storage::values::{self, Layout, MovedAddresses, NOT_LOADED, Pointer};
use crate::storage::{BulkLoad, EngineOptions, Keyspace, Record, Storage, StorageError};

type NextRecord<'a> = &'a mut dyn FnMut() -> Result<Option<(Keyspace, Record)>, StorageError>;

/// A store that takes large values, and then its records. The directory is unusable until [`StoreImport::finish`] has
/// succeeded.
pub struct StoreImport {
    store: ImportedStore,
    pointers: PointerOrigin,
}

/// The store whose addresses the pointers in the records have.
enum PointerOrigin {
    Sender(MovedAddresses),
    Own,
}

/// A store that is durable, but has no key index yet.
pub struct ImportedStore {
    storage: Storage,
    floor: CompactionFloor,
    options: MvccOptions,
}

impl StoreImport {
    /// Begins a copy of another member's store.
    pub fn begin(path: &Path, options: MvccOptions) -> Result<Self, StorageError> {
        let store = ImportedStore::create(path, options)?;
        if store.options.has_value_files {
            store.storage.set_layout(Layout::Converted)?;
        }
        Ok(Self { store, pointers: PointerOrigin::Sender(MovedAddresses::default()) })
    }

    /// Begins a store that gets value files only if [`StoreImport::set_apart`] needs them.
    pub fn for_restore(path: &Path, options: MvccOptions) -> Result<Self, StorageError> {
        Ok(Self { store: ImportedStore::create(path, options)?, pointers: PointerOrigin::Own })
    }

    /// Verifies and writes the values of [`ValuesFirst::pack`](super::ValuesFirst::pack).
    pub fn add_packed(&mut self, packed: &[u8]) -> Result<(), StorageError> {
        match &mut self.pointers {
            PointerOrigin::Sender(moved) if self.store.options.has_value_files => {
                self.store.storage.load_packed(packed, moved)
            }
            PointerOrigin::Sender(_) | PointerOrigin::Own => {
                Err(StorageError::CorruptRecord { what: "values have arrived for a store without value files" })
            }
        }
    }

    /// Writes a value now, if it belongs into a value file. Returns the record that points to it. `head` is the part of
    /// the record before the value.
    pub fn set_apart(&mut self, head: &[u8], value: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        if !self.store.options.has_value_files || !values::is_large(value) {
            return Ok(None);
        }
        assert!(matches!(self.pointers, PointerOrigin::Own), "the sender's pointers would be mixed with own ones");
        if self.store.storage.layout() == Layout::Inline {
            self.store.storage.set_layout(Layout::Converted)?;
        }
        Ok(Some(self.store.storage.load_value(value)?.to_record(head)))
    }

    /// Writes the records, and this member's own one.
    pub fn finish(
        self,
        local_record: (&'static [u8], Vec<u8>),
        next: NextRecord<'_>,
    ) -> Result<ImportedStore, StorageError> {
        let Self { store, pointers } = self;
        let mut next = || match (next()?, &pointers) {
            (Some((Keyspace::Kv, (key, sent))), PointerOrigin::Sender(moved)) if values::has_pointer(&sent) => {
                let pointer = Pointer::of(&sent).filter(|_| record::stored_version(&sent).is_some());
                let pointer = pointer.and_then(|pointer| moved.get(pointer)).ok_or(NOT_LOADED)?;
                Ok(Some((Keyspace::Kv, (key, pointer.to_record(&Pointer::head_of(&sent)).into()))))
            }
            (other, _) => Ok(other),
        };
        let head_bytes = (store.storage.layout() != Layout::Inline).then_some(record::head_bytes as fn(&[u8]) -> usize);
        store.storage.load(BulkLoad { next: &mut next, head_bytes })?;
        let mut batch = store.storage.batch();
        batch.put(Keyspace::Sys, local_record.0, local_record.1);
        batch.commit()?;
        store.storage.persist()?;
        Ok(store)
    }
}

impl ImportedStore {
    fn create(path: &Path, options: MvccOptions) -> Result<Self, StorageError> {
        let floor = CompactionFloor::new();
        let engine = EngineOptions { limits: options.storage_limits, block_cache_bytes: options.block_cache_bytes };
        Ok(Self { storage: Storage::for_load(path, floor.filters(), engine)?, floor, options })
    }

    pub fn open(self) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
        startup::open(self.storage, self.floor, self.options)
    }

    /// Opens the store without a scan. `indexer` has seen all its records of `kv`.
    pub fn open_indexed(self, indexer: VersionIndexer) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
        startup::open_from(self.storage, self.floor, self.options, IndexSource::Import(indexer))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use super::*;
    use crate::mvcc::large_values::tests::{LIVE_BYTES, TestStore, files, open, read};
    use crate::storage::StorageLimits;

    /// Copies a store as a transfer does, while `tamper` sees each frame of values.
    fn transfer(from: &Store, tamper: &mut dyn FnMut(&mut Vec<u8>)) -> Result<tempfile::TempDir, StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let small = MvccOptions::small(dir.path().join("index"), 100);
        let options = MvccOptions { has_value_files: true, storage_limits: StorageLimits::SMALL, ..small };
        let mut import = StoreImport::begin(&dir.path().join("store"), options)?;
        let (mut export, mut packed) = (from.export()?.values_first::<StorageError>(&mut || Ok(()))?, Vec::new());
        while export.pack(&mut packed, 50_000)? > 0 {
            tamper(&mut packed);
            import.add_packed(&std::mem::take(&mut packed))?;
        }
        let mut records = export.into_records();
        import.finish((b"own", Vec::new()), &mut || records.next().transpose())?.open()?;
        Ok(dir)
    }

    fn file_bytes(dir: &Path) -> u64 {
        files(dir).iter().map(|(_, bytes)| bytes).sum()
    }

    #[test]
    fn live_values_travel_once_and_the_copy_takes_more() {
        let mut test = TestStore::new(true);
        test.put_value(1_000, vec![7; 100_000].into());
        test.put_value(1_001, "small".into());
        test.churn(100);
        let mut sent_bytes = 0;
        let dir = transfer(&test.store, &mut |packed| sent_bytes += packed.len() as u64).unwrap();
        assert!(test.file_bytes() > LIVE_BYTES * 11 / 10, "the source has garbage");
        for bytes in [sent_bytes, file_bytes(dir.path())] {
            assert!((LIVE_BYTES..LIVE_BYTES * 101 / 100).contains(&bytes), "{bytes}");
        }
        let (copy, mut writer) = open(dir.path()).unwrap();
        assert!(read(&copy).unwrap() == test.values && copy.hash(0).unwrap() == test.store.hash(0).unwrap());
        let mut txn = writer.txn();
        txn.put("new".into(), vec![8; 5_000].into(), 0);
        txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        test.values.insert("new".into(), vec![8; 5_000].into());
        copy.defragment().unwrap();
        assert!(read(&copy).unwrap() == test.values);
    }

    #[test]
    fn a_value_that_is_corrupt_at_the_sender_comes_from_a_peer_or_not_at_all() {
        let test = TestStore::new(true);
        test.store.persist().unwrap();
        let (path, _) = files(test.dir.path()).remove(0);
        let mut bytes = fs::read(&path).unwrap();
        bytes[10_000] ^= 1;
        fs::write(&path, bytes).unwrap();
        let refused = transfer(&test.store, &mut |_| ()).unwrap_err();
        assert!(matches!(refused, StorageError::CorruptValue(_)), "{refused}");
        let mut frames = 0;
        assert!(transfer(&test.store, &mut |_| frames += 1).is_err() && frames == 0, "a retry fails at once");
        let values = test.values.clone();
        test.store.0.storage.corruption().set_source(Some(Arc::new(move |all| {
            all.iter().map(|corrupt| values.get(&corrupt.key).cloned()).collect()
        })));
        let dir = transfer(&test.store, &mut |_| ()).unwrap();
        assert!(read(&open(dir.path()).unwrap().0).unwrap() == test.values);
    }

    #[test]
    fn the_receiver_refuses_values_that_are_changed_missing_or_repeated() {
        let mut test = TestStore::new(true);
        (0..20).for_each(|key| test.put_value(key, format!("{key} compresses. ").repeat(500).into()));
        type Fault = fn(&mut Vec<u8>);
        let faults: [(Fault, &str); 6] = [
            (|packed| packed[Pointer::BYTES + 3] ^= 1, "fails its checksum"),
            (|packed| *packed.last_mut().unwrap() ^= 1, "fails its checksum"),
            (|packed| packed[12] = 0xff, "fails its checksum"),
            (|packed| packed.truncate(packed.len() - 1), "truncated"),
            (|packed| packed.extend_from_within(..), "out of order"),
            (Vec::clear, "has not arrived"),
        ];
        let mut frames = 0;
        transfer(&test.store, &mut |_| frames += 1).unwrap();
        for ((fault, words), frame) in faults.into_iter().flat_map(|fault| [(fault, 1), (fault, frames)]) {
            let mut number = 0;
            let mut tamper = |packed: &mut Vec<u8>| {
                number += 1;
                if number == frame {
                    fault(packed);
                }
            };
            let refused = transfer(&test.store, &mut tamper).unwrap_err().to_string();
            assert!(refused.contains(words), "frame {frame}: {refused}");
        }
    }
}
