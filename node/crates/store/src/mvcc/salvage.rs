//! Copies what remains of a corrupt store into a new one. The corrupt store need not open, and stays as it is.
//!
//! A put whose value is lost keeps its place and its metadata, and gets a placeholder. So no older version becomes
//! current, and Raft entries can be replayed on the new store at their own revisions. The changes and the index
//! checkpoint say which versions a lost block had, and which keys it had deleted.

mod draft;
mod versions;

use std::path::Path;

use bytes::Bytes;

pub use self::draft::{DraftStore, LostVersion, PutSummary};
use crate::mvcc::compaction::{COMPACTION_RECORD, CompactionState, RETAINED_RECORD};
use crate::mvcc::record::{self, BAD_CHANGE, BAD_KV_KEY, ChangeRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::writer::{COMPACTED_RECORD, STATE_RECORD, StoreState};
use crate::mvcc::{LastApplied, LoadedCheckpoint, Store, StoreWriter};
use crate::storage::remains::{self, TreeRemains};
use crate::storage::values::{Pointer, ValueRemains};
use crate::storage::{FileCorruption, Keyspace, Record, StorageError};

/// The verified files of a store.
pub struct CorruptStore {
    kv: TreeRemains,
    rev: TreeRemains,
    sys: TreeRemains,
    values: ValueRemains,
    checkpoint: Option<LoadedCheckpoint>,
    recorded: Counters,
    earlier: Counters,
    /// The newest readable version, and the newest put.
    newest: Option<(ChangeId, Record)>,
    newest_put: Option<(ChangeId, Record)>,
    /// The revisions of the first and the last readable change.
    changed: Option<[Revision; 2]>,
    /// Whether `kv` or `rev` lacks the last change of the other, although `sys` has applied it.
    lacks_versions: bool,
    lacks_changes: bool,
}

/// The state from which a new store begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Base {
    /// No record at all.
    Empty,
    /// The flush before the oldest corrupt table of `sys`.
    Earlier,
    /// The newest readable state record.
    Recorded,
    /// The newest readable version. The entry that wrote it is not recorded.
    Newest,
}

/// The records of `sys` that describe the versions.
#[derive(Clone, Copy, Default)]
struct Counters {
    state: Option<StoreState>,
    compacted: Revision,
    /// The revision of the last physical compaction.
    removed: Revision,
    /// The first revision from which the store has kept all changes.
    retained: Revision,
}

/// Keys whose versions may be lost.
#[derive(Debug)]
pub struct UnreadableRange {
    /// The first and the last key, both inclusive. `None` stands for the beginning and the end of the store.
    pub first: Option<Vec<u8>>,
    pub last: Option<Vec<u8>>,
    pub corruption: FileCorruption,
}

/// The versions that may be missing without a placeholder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unnamed {
    Nothing,
    /// Versions that were current at the compacted revision, and are no longer.
    OldVersions,
    /// Any version. So a key may be missing or outdated, and a deleted one may be back.
    Keys,
}

impl CorruptStore {
    /// Reads all tables. Any file may be missing, and so may the directory.
    ///
    /// # Errors
    /// Failures that say nothing about the files, such as a missing permission.
    pub fn read(path: &Path, checkpoint: &Path) -> Result<Self, StorageError> {
        let applied = |(name, record): &Record| {
            StoreState::decode(record).filter(|_| name == STATE_RECORD).map(|state| state.applied.index.get())
        };
        let [kv, rev, sys] = remains::read_trees(path, applied)?;
        let recorded = Counters::read(sys.records())?;
        let earlier = sys.earlier_records().map(Counters::read).transpose()?.unwrap_or_default();
        let mut store = Self {
            kv,
            rev,
            sys,
            values: ValueRemains::read(path)?,
            checkpoint: None,
            recorded,
            earlier,
            newest: None,
            newest_put: None,
            changed: None,
            lacks_versions: false,
            lacks_changes: false,
        };
        store.survey()?;
        if store.has_lost_versions() {
            store.checkpoint = LoadedCheckpoint::read(checkpoint);
        }
        Ok(store)
    }

    /// Finds the newest records, and compares the ends of `kv` and `rev`.
    fn survey(&mut self) -> Result<(), StorageError> {
        let applied = self.recorded.state.map_or(Revision(i64::MAX), |state| state.revision);
        let (mut last_version, mut last_change, mut searched) = (Revision(0), Revision(0), Vec::new());
        for found in self.kv.records() {
            let found = found?;
            let (_, id) = record::split_kv_key(&found.0).ok_or(BAD_KV_KEY)?;
            last_version = if id.main <= applied { last_version.max(id.main) } else { last_version };
            searched.extend(Pointer::of(&found.1).filter(|pointer| self.values.needs_search(*pointer)));
            let is_newer = |known: &Option<(ChangeId, Record)>| known.as_ref().is_none_or(|(known, _)| *known < id);
            if is_newer(&self.newest_put) && !record::is_tombstone(&found.1) {
                self.newest_put = Some((id, found.clone()));
            }
            if is_newer(&self.newest) {
                self.newest = Some((id, found));
            }
        }
        self.values.search(searched);
        for found in self.rev.records() {
            let revision = record::parse_rev_key(&found?.0).ok_or(BAD_CHANGE)?.main;
            last_change = if revision <= applied { revision } else { last_change };
            self.changed = Some([self.changed.map_or(revision, |[first, _]| first), revision]);
        }
        // A compaction may have removed the last version, or the last change.
        let Counters { compacted, retained, .. } = self.recorded;
        self.lacks_versions = last_change > last_version.max(compacted);
        self.lacks_changes = last_version > last_change.max(retained);
        if self.recorded.state.is_some()
            && applied > last_version.max(last_change).max(compacted).max(Revision::INITIAL)
        {
            (self.lacks_versions, self.lacks_changes) = (true, true);
        }
        Ok(())
    }

    /// Whether versions may be missing from the tables.
    pub fn has_lost_versions(&self) -> bool {
        !self.kv.corruption.is_empty() || self.lacks_versions
    }

    /// Whether the tables of versions are intact, and older than the rest of the store.
    pub fn is_stale(&self) -> bool {
        self.kv.corruption.is_empty() && self.lacks_versions
    }

    /// Whether records of members, users, leases or plugins may be missing.
    pub fn has_lost_sys_records(&self) -> bool {
        !self.sys.corruption.is_empty() || self.recorded.state.is_none()
    }

    /// The corruption in all tables.
    pub fn corruption(&self) -> impl Iterator<Item = &FileCorruption> {
        [&self.kv, &self.rev, &self.sys].into_iter().flat_map(|tree| &tree.corruption)
    }

    pub fn unreadable_ranges(&self) -> Vec<UnreadableRange> {
        let key = |record_key: &Option<Bytes>| Some(record::unescape(record::split_kv_key(record_key.as_ref()?)?.0));
        let range = |gap: &FileCorruption| UnreadableRange {
            first: key(&gap.after),
            last: key(&gap.before),
            corruption: gap.clone(),
        };
        self.kv.corruption.iter().map(range).collect()
    }

    /// The newest readable record of `sys` with this name.
    pub fn sys_get(&self, name: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.sys.records().find(|record| !matches!(record, Ok((found, _)) if found[..] < *name));
        Ok(found.transpose()?.filter(|(found, _)| found == name).map(|(_, record)| record))
    }

    /// The last entry that a base has applied. `None` if that is not recorded.
    pub fn applied(&self, base: Base) -> Option<LastApplied> {
        match base {
            Base::Empty => Some(LastApplied::default()),
            Base::Earlier => self.earlier.state.map(|state| state.applied),
            Base::Recorded => self.recorded.state.map(|state| state.applied),
            Base::Newest => None,
        }
    }

    /// The key of the newest readable put, and its summary.
    pub fn newest_put(&self) -> Option<(Vec<u8>, PutSummary)> {
        let (id, (record_key, record)) = self.newest_put.as_ref()?;
        Some((record::unescape(record::split_kv_key(record_key)?.0), PutSummary::of(*id, record)?))
    }

    /// Whether a store that was brought forward from a base has arrived at all that is known here.
    pub fn is_reached_by(&self, store: &Store) -> Result<bool, StorageError> {
        let view = store.0.storage.view();
        for (id, (record_key, record)) in self.newest.iter().chain(&self.newest_put) {
            let size = |record: &[u8]| PutSummary::of(*id, record).map(|put| (put.metadata, put.value_bytes));
            if view.get(Keyspace::Kv, record_key)?.is_none_or(|found| size(&found) != size(record)) {
                // A compaction may have made it obsolete, and then it was not copied.
                if id.main >= self.recorded.removed {
                    return Ok(false);
                }
            }
        }
        Ok(store.revision() >= self.last_revision())
    }

    pub fn last_revision(&self) -> Revision {
        let known = [
            self.recorded.state.map(|state| state.revision),
            self.newest.as_ref().map(|(id, _)| id.main),
            // A crash may leave changes whose versions were never written.
            self.changed.map(|[_, last]| last).filter(|_| self.recorded.state.is_none()),
        ];
        known.into_iter().flatten().fold(Revision::INITIAL.max(self.recorded.compacted), Revision::max)
    }

    fn counters(&self, base: Base) -> Counters {
        let mut counters = match base {
            Base::Empty => return Counters::default(),
            Base::Earlier => self.earlier,
            Base::Recorded => self.recorded,
            Base::Newest => {
                let state = StoreState { revision: self.last_revision(), ..StoreState::EMPTY };
                Counters { state: Some(state), ..self.recorded }
            }
        };
        if self.has_lost_sys_records() {
            let first = self.changed.map_or(self.last_revision(), |[first, _]| first);
            counters.retained =
                if first > Revision::INITIAL.next() { counters.retained.max(first) } else { counters.retained };
        }
        counters
    }

    /// The index checkpoint, if the changes of this base continue it.
    fn checkpoint(&self, counters: &Counters) -> Option<&LoadedCheckpoint> {
        let revision = counters.state?.revision;
        self.checkpoint
            .as_ref()
            .filter(|loaded| loaded.revision <= revision && loaded.revision.next() >= counters.retained)
    }

    pub fn unnamed(&self, base: Base) -> Unnamed {
        let counters = self.counters(base);
        if base == Base::Empty || !self.has_lost_versions() {
            return Unnamed::Nothing;
        }
        if self.lacks_changes || !self.rev.corruption.is_empty() {
            return Unnamed::Keys;
        }
        match (counters.retained > Revision::INITIAL.next(), self.checkpoint(&counters)) {
            (false, _) => Unnamed::Nothing,
            (true, Some(_)) => Unnamed::OldVersions,
            (true, None) => Unnamed::Keys,
        }
    }

    fn changes(&self) -> impl Iterator<Item = Result<(ChangeId, ChangeRecord), StorageError>> {
        self.rev.records().map(|found| {
            let (record_key, record) = found?;
            record::parse_rev_key(&record_key).zip(ChangeRecord::decode(&record)).ok_or(BAD_CHANGE)
        })
    }
}

impl Counters {
    fn read(records: impl Iterator<Item = Result<Record, StorageError>>) -> Result<Self, StorageError> {
        let mut counters = Self::default();
        for found in records {
            let (name, record) = found?;
            let revision = || record.first_chunk().map_or(Revision(0), |bytes| Revision(i64::from_be_bytes(*bytes)));
            match &name[..] {
                STATE_RECORD => counters.state = StoreState::decode(&record),
                COMPACTED_RECORD => counters.compacted = revision(),
                RETAINED_RECORD => counters.retained = revision(),
                COMPACTION_RECORD => counters.removed = CompactionState::from_record(Some(record))?.revision,
                _ => {}
            }
        }
        Ok(counters)
    }
}

impl Store {
    /// Fails unless a batch of this size can be flushed. On a full disk, its commit would wait for ever.
    pub fn check_commit_space(&self, bytes: u64) -> Result<(), StorageError> {
        self.0.storage.check_commit_space(bytes)
    }
}

impl StoreWriter {
    /// Leaves out the revisions that lost Raft entries may have made.
    pub fn skip_revisions(&mut self, count: u64) {
        self.revision = Revision(self.revision.0.saturating_add_unsigned(count)).min(Revision::LAST_FOR_WRITES);
    }
}
