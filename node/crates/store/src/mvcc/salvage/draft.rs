//! The new store of a salvage, while its placeholders can still be replaced.

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;

use super::versions::{self, FoundVersion, Versions};
use super::{Base, CorruptStore};
use crate::mvcc::compaction::RETAINED_RECORD;
use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::record::{self, BAD_KV_KEY, BAD_VERSION, PutMetadata, StoredValue};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::writer::{STATE_RECORD, StoreState};
use crate::mvcc::{MvccOptions, Store, StoreWriter, startup};
use crate::storage::values::{Pointer, ValueRead};
use crate::storage::{BulkLoad, CorruptValue, EngineOptions, Keyspace, Record, Storage, StorageError};

/// A store with the versions and the `sys` records of a base, and without changes.
pub struct DraftStore {
    storage: Storage,
    floor: CompactionFloor,
    options: MvccOptions,
    pub revision: Revision,
    /// 0 before the first compaction.
    pub compacted: Revision,
    /// The puts that have a placeholder, in key order, each key's newest first.
    pub lost: Vec<LostVersion>,
    /// Whether the disk has failed the read of a value, which may succeed later.
    pub has_read_errors: bool,
}

pub struct LostVersion {
    pub key: Vec<u8>,
    pub put: PutSummary,
    /// The remains of a value from a value file.
    pub corrupt: Option<Box<CorruptValue>>,
}

/// A put without its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PutSummary {
    pub id: ChangeId,
    pub value_bytes: usize,
    /// The CRC-32C of the value, if it is known.
    pub crc: Option<u32>,
    pub(super) metadata: PutMetadata,
}

impl PutSummary {
    /// Summarizes a record of `kv`. `None` for a tombstone.
    pub(super) fn of(id: ChangeId, record: &[u8]) -> Option<Self> {
        let (metadata, value) = record::stored_version(record)?;
        let (value_bytes, crc) = match value {
            StoredValue::Inline(value) => (value.len(), crc32c::crc32c(value)),
            StoredValue::Apart(pointer) => (pointer.value_bytes as usize, pointer.crc),
        };
        Some(Self { id, value_bytes, crc: Some(crc), metadata })
    }

    /// Whether this put has created its key.
    pub fn is_first(&self) -> bool {
        self.metadata.version == 1
    }
}

/// Gives each version its value or a placeholder.
struct ValueLoader<'a> {
    store: &'a CorruptStore,
    placeholder: &'a [u8],
    lost: Vec<LostVersion>,
    has_read_errors: bool,
}

impl CorruptStore {
    /// Copies a base to `path`. A lost value is replaced by `placeholder`, and zeros up to its length.
    pub fn draft(
        &self,
        base: Base,
        path: &Path,
        options: MvccOptions,
        placeholder: &[u8],
    ) -> Result<DraftStore, StorageError> {
        let (counters, dir) = (self.counters(base), options.sort_dir().to_owned());
        let known = versions::sort_known(self, base, &dir)?;
        let mut versions = Versions::new(self, base, &known, &dir)?;
        let mut sys: Box<dyn Iterator<Item = Result<Record, StorageError>>> = match base {
            Base::Empty => Box::new(std::iter::empty()),
            Base::Earlier => Box::new(self.sys.earlier_records().into_iter().flatten()),
            Base::Recorded | Base::Newest => Box::new(self.sys.records()),
        };
        let mut loader = ValueLoader { store: self, placeholder, lost: Vec::new(), has_read_errors: false };
        let mut next = || match versions.next()? {
            Some((record_key, version)) => {
                loader.record(&record_key, version).map(|record| Some((Keyspace::Kv, (record_key, record))))
            }
            None => Ok(sys.next().transpose()?.map(|record| (Keyspace::Sys, record))),
        };
        let floor = CompactionFloor::new();
        let engine = EngineOptions { limits: options.storage_limits, block_cache_bytes: options.block_cache_bytes };
        let storage = Storage::for_load(path, floor.filters(), engine)?;
        storage.load(BulkLoad { next: &mut next, head_bytes: None })?;
        let (state, mut batch) = (counters.state.unwrap_or(StoreState::EMPTY), storage.batch());
        batch.put(Keyspace::Sys, STATE_RECORD, state.encode());
        batch.put(Keyspace::Sys, RETAINED_RECORD, state.revision.next().0.to_be_bytes());
        batch.commit()?;
        let ValueLoader { lost, has_read_errors, .. } = loader;
        let (revision, compacted) = (state.revision, counters.compacted);
        Ok(DraftStore { storage, floor, options, revision, compacted, lost, has_read_errors })
    }
}

impl ValueLoader<'_> {
    fn record(&mut self, record_key: &[u8], version: FoundVersion) -> Result<Bytes, StorageError> {
        let (prefix, id) = record::split_kv_key(record_key).ok_or(BAD_KV_KEY)?;
        let lost = match version {
            FoundVersion::Lost { metadata, record_bytes } => {
                let head_bytes = record_key.len() + record::encode_head(Some(metadata)).len();
                let value_bytes = (record_bytes as usize).saturating_sub(head_bytes);
                let put = PutSummary { id, value_bytes, crc: None, metadata };
                LostVersion { key: record::unescape(prefix), put, corrupt: None }
            }
            FoundVersion::Stored(record) => {
                let Some(pointer) = Pointer::of(&record) else { return Ok(record) };
                let key = record::unescape(prefix);
                let corrupt = match self.store.values.value(id.of(&key), pointer)? {
                    ValueRead::Intact(value) => return Ok([Pointer::head_of(&record), value].concat().into()),
                    ValueRead::Corrupt(corrupt) => corrupt,
                    ValueRead::Unreadable(corrupt) => {
                        self.has_read_errors = true;
                        corrupt
                    }
                };
                LostVersion { key, put: PutSummary::of(id, &record).ok_or(BAD_VERSION)?, corrupt: Some(corrupt.into()) }
            }
        };
        let zeros = vec![0; lost.put.value_bytes.saturating_sub(self.placeholder.len())];
        let record = [&record::encode_head(Some(lost.put.metadata))[..], self.placeholder, &zeros].concat();
        self.lost.push(lost);
        Ok(record.into())
    }
}

impl DraftStore {
    /// The puts of a key, newest first. A placeholder counts as the value.
    pub fn puts(&self, key: &[u8]) -> Result<Vec<PutSummary>, StorageError> {
        let first = record::kv_prefix(key);
        let (end, mut puts) = (record::after_versions(first.clone()), Vec::new());
        for found in self.storage.view().scan(Keyspace::Kv, (Bound::Included(&first), Bound::Excluded(&end))) {
            let (record_key, record) = found?;
            puts.extend(PutSummary::of(record::split_kv_key(&record_key).ok_or(BAD_KV_KEY)?.1, &record));
        }
        Ok(puts)
    }

    /// Gives a lost version its value back.
    pub fn fill(&self, lost: &LostVersion, value: &[u8]) -> Result<(), StorageError> {
        assert_eq!(value.len(), lost.put.value_bytes, "the value of revision {} has another length", lost.put.id.main);
        self.storage.check_commit_space(value.len() as u64)?;
        let mut batch = self.storage.batch();
        let record = [&record::encode_head(Some(lost.put.metadata))[..], value].concat();
        batch.put(Keyspace::Kv, record::kv_key(&lost.key, lost.put.id), record);
        batch.commit()
    }

    pub fn open(self) -> Result<(Store, StoreWriter), StorageError> {
        startup::open(self.storage, self.floor, self.options).map(|(store, writer, _)| (store, writer))
    }
}
