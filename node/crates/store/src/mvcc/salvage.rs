//! Copies what is intact in a damaged store into a new one.
//!
//! A put whose value is lost keeps its place and its metadata, and gets a stand-in value from the caller. So no older version
//! becomes current, and Raft entries can be replayed on the new store at their own revisions.
//!
//! A scan ends at a corrupt block of a table. A backward scan finds where it can go on. The versions in between are looked up one
//! by one, since other tables may have them. The changes and the index checkpoint say which versions exist there.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::Path;

use bytes::Bytes;

use crate::mvcc::compaction::{COMPACTION_RECORD, CompactionState, RETAINED_RECORD};
use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::record::{self, BAD_CHANGE, BAD_KV_KEY, BAD_VERSION, ChangeRecord, PutMetadata};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::writer::StoreState;
use crate::mvcc::{LastApplied, LoadedCheckpoint, MvccOptions, Store, StoreWriter, import, startup};
use crate::storage::{DamagedValue, Keyspace, Record, RecordFilter, RecordScan, Storage, StorageError, StorageView};

/// A store that is opened without reading its versions.
pub struct DamagedStore {
    view: StorageView,
    state: StoreState,
    /// The revision of the last physical compaction.
    removed: Revision,
    /// The first revision from which the store has all changes.
    retained: Revision,
    /// The index checkpoint, if the changes continue it.
    index: Option<KeyIndex>,
    _storage: Storage,
}

/// Makes the stand-in for a value of this length. A value from a value file comes with its checksum.
pub type StandIn<'a> = &'a dyn Fn(usize, Option<&DamagedValue>) -> Bytes;

/// Keys that a scan could not read.
#[derive(Debug)]
pub struct UnreadableRange {
    /// The first and the last key, both inclusive. `None` stands for the beginning and the end of the store.
    pub first: Option<Vec<u8>>,
    pub last: Option<Vec<u8>>,
    pub cause: String,
    /// The versions that may be missing in the range without a stand-in.
    pub unnamed: Unnamed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unnamed {
    Nothing,
    /// Versions that were current at the compacted revision, and are no longer.
    OldVersions,
    Keys,
}

/// A version that the store is known to have had: the metadata of a put, and the size of its record. `None` is a tombstone.
type KnownVersion = Option<(PutMetadata, u32)>;

struct IntactVersions<'a> {
    store: &'a DamagedStore,
    stand_in: StandIn<'a>,
    obsolete: Box<dyn RecordFilter>,
    /// The versions of an unreadable range, by record key. They come before the rest of the scan.
    known: BTreeMap<Vec<u8>, KnownVersion>,
    scan: Option<RecordScan>,
    /// The record key after which the scan goes on.
    passed: Vec<u8>,
    ranges: Vec<UnreadableRange>,
}

impl DamagedStore {
    /// Opens a store, which changes its files as any start does.
    pub fn open(path: &Path, checkpoint: &Path) -> Result<Self, StorageError> {
        let storage = Storage::open(path, CompactionFloor::new().filters())?;
        let view = storage.view();
        let (state, _) = startup::read_state(&view)?;
        let removed = CompactionState::from_record(view.get(Keyspace::Sys, COMPACTION_RECORD)?)?.revision;
        let retained = startup::read_retained(&view)?;
        let is_continued =
            |loaded: &LoadedCheckpoint| loaded.revision <= state.revision && loaded.revision.next() >= retained;
        let index = LoadedCheckpoint::read(checkpoint).filter(is_continued).map(|loaded| loaded.index);
        Ok(Self { view, state, removed, retained, index, _storage: storage })
    }

    /// Whether the tables of versions are older than the rest of the store.
    pub fn is_stale(&self) -> bool {
        matches!(startup::stale_keyspace(&self.view), Ok(Some(Keyspace::Kv)))
    }

    pub fn applied(&self) -> LastApplied {
        self.state.applied
    }

    /// Builds a store with the same versions and `sys` records, but without changes.
    ///
    /// # Errors
    /// Those of the new store's disk, and corruption in `sys`.
    pub fn copy_intact(
        self,
        (path, options): (&Path, MvccOptions),
        stand_in: StandIn<'_>,
    ) -> Result<(Store, StoreWriter, Vec<UnreadableRange>), StorageError> {
        let floor = CompactionFloor::new();
        floor.raise(self.removed.0);
        let mut versions = IntactVersions {
            store: &self,
            stand_in,
            obsolete: floor.filters()(),
            known: BTreeMap::new(),
            scan: Some(self.view.all(Keyspace::Kv)),
            passed: Vec::new(),
            ranges: Vec::new(),
        };
        let mut sys = self.view.all(Keyspace::Sys);
        let mut next = || match versions.next()? {
            Some(record) => Ok(Some((Keyspace::Kv, record))),
            None => Ok(sys.next().transpose()?.map(|record| (Keyspace::Sys, record))),
        };
        let retained = self.state.revision.next().0.to_be_bytes().to_vec();
        let (store, writer, _) = import(path, (RETAINED_RECORD, retained), options, &mut next)?;
        Ok((store, writer, versions.ranges))
    }

    /// The lowest record key after an unreadable block that follows `passed`. `None` if there is none.
    fn readable_again(&self, passed: &[u8]) -> Option<Bytes> {
        // The ranges of ever shorter prefixes, until one reaches past the block.
        (0..=passed.len()).rev().filter(|length| passed[..*length].last() != Some(&u8::MAX)).find_map(|length| {
            let mut end = passed[..length].to_vec();
            end.last_mut().into_iter().for_each(|last| *last += 1);
            let end = if length == 0 { Bound::Unbounded } else { Bound::Excluded(&end[..]) };
            let mut lowest = None;
            for found in self.view.scan_back(Keyspace::Kv, (after(passed), end)) {
                let Ok((record_key, _)) = found else { return lowest };
                lowest = Some(record_key);
            }
            lowest.filter(|_| length == 0)
        })
    }

    /// The versions whose record keys satisfy `is_wanted`: the current ones of the checkpoint, and all later ones.
    fn known_versions(
        &self,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<BTreeMap<Vec<u8>, KnownVersion>, StorageError> {
        let mut known = BTreeMap::new();
        let mut add = |key: &[u8], id, version: KnownVersion| {
            known.extend(Some((record::kv_key(key, id), version)).filter(|(record_key, _)| is_wanted(record_key)));
        };
        let first = record::rev_key(ChangeId { main: self.retained, sub: 0 });
        for found in self.view.scan(Keyspace::Rev, (Bound::Included(&first), Bound::Unbounded)) {
            let (record_key, value) = found?;
            let (id, change) =
                record::parse_rev_key(&record_key).zip(ChangeRecord::decode(&value)).ok_or(BAD_CHANGE)?;
            let metadata = change.put.unwrap_or(PutMetadata { created: id.main, version: 1, lease: 0 });
            add(&change.key, id, (!change.tombstone).then_some((metadata, change.record_bytes)));
        }
        if let Some(index) = &self.index {
            index.visit(KeyRange::From(b""), |key, state| {
                let KeyState { modified, created, version, lease, record_bytes } = *state;
                add(key, modified, Some((PutMetadata { created, version, lease }, record_bytes)));
                ControlFlow::Continue(())
            });
        }
        Ok(known)
    }
}

impl IntactVersions<'_> {
    fn next(&mut self) -> Result<Option<Record>, StorageError> {
        while let Some((record_key, record)) = self.next_stored()? {
            let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_KV_KEY)?;
            if id.main > self.store.state.revision || self.obsolete.should_drop(&record_key) {
                continue;
            }
            let record = match self.store.view.inline(id.of(&record::unescape(prefix)), record.clone()) {
                Err(StorageError::DamagedValue(damaged)) => {
                    let (metadata, _) = record::stored_version(&record).ok_or(BAD_VERSION)?;
                    let head = record::encode_head(Some(metadata));
                    let value = (self.stand_in)(record::inline_bytes(&record) - head.len(), Some(&damaged));
                    [&head[..], &value].concat().into()
                }
                read => read?,
            };
            return Ok(Some((record_key, record)));
        }
        Ok(None)
    }

    /// The next record of `kv`, which may have a pointer.
    fn next_stored(&mut self) -> Result<Option<Record>, StorageError> {
        loop {
            while let Some((record_key, known)) = self.known.pop_first() {
                let record = match self.store.view.get(Keyspace::Kv, &record_key) {
                    Ok(Some(record)) => record,
                    // A compaction has removed it.
                    Ok(None) => continue,
                    Err(error) if error.is_corruption() => self.remade(&record_key, known),
                    Err(error) => return Err(error),
                };
                return Ok(Some((record_key.into(), record)));
            }
            match self.scan.as_mut().and_then(Iterator::next) {
                None => return Ok(None),
                Some(Ok((record_key, record))) => {
                    record_key[..].clone_into(&mut self.passed);
                    return Ok(Some((record_key, record)));
                }
                Some(Err(error)) if error.is_corruption() => self.skip_range(&error)?,
                Some(Err(error)) => return Err(error),
            }
        }
    }

    /// The record of a version whose own is unreadable. A tombstone loses nothing.
    fn remade(&self, record_key: &[u8], known: KnownVersion) -> Bytes {
        let head = record::encode_head(known.map(|(metadata, _)| metadata));
        let value_bytes =
            known.map(|(_, record_bytes)| (record_bytes as usize).saturating_sub(record_key.len() + head.len()));
        let value = value_bytes.map(|bytes| (self.stand_in)(bytes, None)).unwrap_or_default();
        [&head[..], &value].concat().into()
    }

    /// Moves the scan past an unreadable block, and queues the versions before that place.
    fn skip_range(&mut self, cause: &StorageError) -> Result<(), StorageError> {
        let (store, start) = (self.store, std::mem::take(&mut self.passed));
        let readable = store.readable_again(&start);
        let prefix = readable.as_ref().map(|record_key| record::split_kv_key(record_key).ok_or(BAD_KV_KEY));
        let prefix = prefix.transpose()?.map(|(prefix, _)| prefix);
        // The newer versions of that key may be in the block, so the scan goes on with the next key.
        let end = prefix.map(|prefix| record::after_versions(prefix.to_vec()));
        let is_within =
            |record_key: &[u8]| record_key > &start[..] && end.as_ref().is_none_or(|end| record_key < &end[..]);
        let unnamed = match store.known_versions(&is_within) {
            Ok(known) => {
                self.known = known;
                match (store.retained > Revision::INITIAL, &store.index) {
                    (false, _) => Unnamed::Nothing,
                    (true, Some(_)) => Unnamed::OldVersions,
                    (true, None) => Unnamed::Keys,
                }
            }
            // Without all changes, any version there may be outdated.
            Err(error) if error.is_corruption() => Unnamed::Keys,
            Err(error) => return Err(error),
        };
        let passed_prefix = record::split_kv_key(&start).map(|(prefix, _)| record::unescape(prefix));
        let first = passed_prefix.or_else(|| self.ranges.last()?.last.clone());
        self.ranges.push(UnreadableRange {
            first,
            last: prefix.map(record::unescape),
            cause: cause.to_string(),
            unnamed,
        });
        self.scan = end.as_ref().map(|end| store.view.scan(Keyspace::Kv, (after(end), Bound::Unbounded)));
        self.passed = end.unwrap_or_default();
        Ok(())
    }
}

/// The bound after a record key. The empty one comes before all.
fn after(record_key: &[u8]) -> Bound<&[u8]> {
    if record_key.is_empty() { Bound::Unbounded } else { Bound::Excluded(record_key) }
}
