//! Merges the readable versions of a corrupt store with those that it is known to have had.

use std::iter::Peekable;
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;

use super::{Base, CorruptStore, Unnamed};
use crate::external_sort::{ExternalSorter, SortedRecords};
use crate::mvcc::LoadedCheckpoint;
use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::key_index::KeyState;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::record::{self, BAD_CHANGE, BAD_KV_KEY, ChangeRecord, PutMetadata};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::storage::{Record, RecordFilter, StorageError};

type Records<'a> = Box<dyn Iterator<Item = Result<Record, StorageError>> + 'a>;

pub(super) enum FoundVersion {
    /// A record of `kv`, which may have a pointer.
    Stored(Bytes),
    /// A put whose record is lost.
    Lost { metadata: PutMetadata, record_bytes: u32 },
}

/// The versions of a base, in the order of their record keys.
pub(super) struct Versions<'a> {
    stored: Peekable<Records<'a>>,
    /// Change records, under the record keys of their versions.
    known: Peekable<Records<'a>>,
    revision: Revision,
    obsolete: Box<dyn RecordFilter>,
    /// The checkpoint, if it and the changes name all keys that exist.
    checkpoint: Option<&'a LoadedCheckpoint>,
    /// The escaped key of the last version, and whether a lost record had removed that key.
    prefix: Vec<u8>,
    is_removed: bool,
}

/// Sorts all changes, and the current versions of the checkpoint, by the record keys of their versions.
pub(super) fn sort_known(store: &CorruptStore, base: Base, dir: &Path) -> Result<SortedRecords, StorageError> {
    let failed = |source| StorageError::Io { path: dir.to_owned(), source };
    let (mut sorter, counters) = (ExternalSorter::new(dir), store.counters(base));
    if !store.has_lost_versions() {
        return sorter.finish().map_err(failed);
    }
    // The sorter takes no key twice, so the last byte distinguishes the two sources.
    let mut push = |id, change: &ChangeRecord, source: u8| {
        sorter.push(&[&record::kv_key(&change.key, id)[..], &[source]].concat(), &[&change.encode()])
    };
    for found in store.changes() {
        let (id, change) = found?;
        // A change below that revision may have outlived the one that deleted its key.
        if id.main >= counters.retained {
            push(id, &change, 1).map_err(failed)?;
        }
    }
    let mut pushed = Ok(());
    if let Some(checkpoint) = store.checkpoint(&counters) {
        checkpoint.index.visit(KeyRange::From(b""), |key, state| {
            let KeyState { modified, created, version, lease, record_bytes } = *state;
            let (put, key) = (Some(PutMetadata { created, version, lease }), Bytes::copy_from_slice(key));
            pushed = push(modified, &ChangeRecord { tombstone: false, record_bytes, superseded_bytes: 0, put, key }, 0);
            if pushed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    }
    pushed.and_then(|()| sorter.finish()).map_err(failed)
}

impl<'a> Versions<'a> {
    /// `known` comes from [`sort_known`] with the same base and directory.
    pub(super) fn new(
        store: &'a CorruptStore,
        base: Base,
        known: &'a SortedRecords,
        dir: &'a Path,
    ) -> Result<Self, StorageError> {
        let failed = |source| StorageError::Io { path: dir.to_owned(), source };
        let (counters, floor, mut cursor) =
            (store.counters(base), CompactionFloor::new(), known.records().map_err(failed)?);
        floor.raise(counters.removed.0);
        let known: Records<'a> = Box::new(std::iter::from_fn(move || {
            let copied = |(key, change): (&[u8], &[u8])| {
                (Bytes::copy_from_slice(&key[..key.len() - 1]), Bytes::copy_from_slice(change))
            };
            cursor.next().map(|found| found.map(copied)).map_err(failed).transpose()
        }));
        let stored: Records<'a> = Box::new(store.kv.records());
        Ok(Self {
            stored: stored.peekable(),
            known: known.peekable(),
            revision: counters.state.map_or(Revision(0), |state| state.revision),
            obsolete: floor.filters()(),
            checkpoint: store.checkpoint(&counters).filter(|_| store.unnamed(base) != Unnamed::Keys),
            prefix: Vec::new(),
            is_removed: false,
        })
    }

    /// The next version that is neither obsolete nor above the base's revision, with its record key.
    pub(super) fn next(&mut self) -> Result<Option<(Bytes, FoundVersion)>, StorageError> {
        while let Some((record_key, version)) = self.next_of_any()? {
            let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_KV_KEY)?;
            if id.main > self.revision || self.obsolete.should_drop(&record_key) {
                continue;
            }
            if self.prefix != prefix {
                prefix.clone_into(&mut self.prefix);
                let is_put = !matches!(&version, FoundVersion::Stored(record) if record::is_tombstone(record));
                self.is_removed = is_put && self.was_deleted(prefix, id);
            }
            if !self.is_removed {
                return Ok(Some((record_key, version)));
            }
        }
        Ok(None)
    }

    /// Whether the newest version of a key is one whose tombstone a compaction has removed.
    fn was_deleted(&self, prefix: &[u8], id: ChangeId) -> bool {
        self.checkpoint.is_some_and(|checkpoint| {
            id.main <= checkpoint.revision && checkpoint.index.get(&record::unescape(prefix)).is_none()
        })
    }

    fn next_of_any(&mut self) -> Result<Option<(Bytes, FoundVersion)>, StorageError> {
        let is_stored_first = match (self.stored.peek(), self.known.peek()) {
            (Some(Ok((stored, _))), Some(Ok((known, _)))) => stored <= known,
            (Some(Err(_)), _) | (_, None) => true,
            (Some(Ok(_)) | None, Some(_)) => false,
        };
        let next = if is_stored_first { self.stored.next() } else { self.known.next() };
        let Some((record_key, record)) = next.transpose()? else { return Ok(None) };
        while self.known.next_if(|known| matches!(known, Ok((key, _)) if *key == record_key)).is_some() {}
        if is_stored_first {
            return Ok(Some((record_key, FoundVersion::Stored(record))));
        }
        let (change, (_, id)) =
            ChangeRecord::decode(&record).zip(record::split_kv_key(&record_key)).ok_or(BAD_CHANGE)?;
        let metadata = change.put.unwrap_or(PutMetadata { created: id.main, version: 1, lease: 0 });
        let version = match change.tombstone {
            true => FoundVersion::Stored(record::encode_head(None).into()),
            false => FoundVersion::Lost { metadata, record_bytes: change.record_bytes },
        };
        Ok(Some((record_key, version)))
    }
}
