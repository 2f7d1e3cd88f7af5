//! Opens the store, and writes the index checkpoint that makes opening fast.
//!
//! The checkpoint is fuzzy: it is written in blocks while writes go on, so parts of it are newer than its revision.
//! Startup loads it and replays the changes after that revision in order. Each change overwrites its key's state, so
//! the newer parts come out the same. If the checkpoint is missing, corrupt, or older than the retained changes, a full
//! scan builds the index.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use kuorum_base::files::unsynced::UnsyncedBytes;
use kuorum_base::files::{disk_reserve, removal};
use kuorum_base::warn;
use parking_lot::RwLock;
use xxhash_rust::xxh3::Xxh3;

use crate::mvcc::compaction::{COMPACTION_RECORD, CompactionState, RETAINED_RECORD};
use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::indexer::{VersionIndexer, scan_index};
use crate::mvcc::key_index::{CheckpointHeader, CheckpointWriter, KeyIndex};
use crate::mvcc::ledger::ValueLedger;
use crate::mvcc::limits::UsageCache;
use crate::mvcc::page_counts::PageCounts;
use crate::mvcc::pin::RevisionPins;
use crate::mvcc::record::{self, BAD_CHANGE, BAD_KV_KEY, ChangeRecord};
use crate::mvcc::replay::replay;
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::{PublishedState, Store, StoreInner};
use crate::mvcc::value_cache::ValueCache;
use crate::mvcc::writer::{COMPACTED_RECORD, STATE_RECORD, StoreState, StoreWriter};
use crate::mvcc::{LastApplied, MvccOptions};
use crate::storage::StorageError::CorruptRecord;
use crate::storage::{Keyspace, Storage, StorageError, StorageView};

/// The disk space that a checkpoint leaves free, unless the reserve for writes is larger.
const CHECKPOINT_RESERVE_BYTES: u64 = 64 << 20;

/// The records that one batch removes at startup.
const REMOVED_RECORDS_MAX: usize = 1_024;

/// The bytes of one read for a seal.
const SEAL_READ_BYTES: usize = 256 << 10;

/// The checkpoint's file and the revision that it covers.
pub(super) struct IndexCheckpoint {
    path: PathBuf,
    revision: AtomicI64,
    /// Changes since that revision. Each revision from before this process started counts as one.
    pub(super) changes: AtomicU64,
}

impl IndexCheckpoint {
    /// The changes after this revision must be kept, since startup replays them.
    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }
}

/// The key index as loaded from a checkpoint.
pub struct LoadedCheckpoint {
    pub(super) revision: Revision,
    pub(super) index: KeyIndex,
}

impl LoadedCheckpoint {
    /// Reads a checkpoint. Returns `None` if it is missing or corrupt.
    pub fn read(path: &Path) -> Option<Self> {
        match KeyIndex::load(&mut BufReader::new(File::open(path).ok()?)) {
            Ok((CheckpointHeader { revision, .. }, index)) => Some(Self { revision, index }),
            Err(error) => {
                warn_of_scan(path, error.to_string());
                None
            }
        }
    }
}

fn warn_of_scan(path: &Path, error: String) {
    warn!(
        "the key index is rebuilt from the store; nothing is lost, but this start takes longer",
        path = path.to_owned(),
        error = error
    );
}

/// Opens the MVCC store on `storage`. `floor` must be the one that made the storage's filters.
pub fn open(
    storage: Storage,
    floor: CompactionFloor,
    options: MvccOptions,
) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
    let loaded = LoadedCheckpoint::read(&options.checkpoint_path);
    open_with(storage, floor, options, loaded)
}

/// Like [`open`], with a checkpoint that is already loaded.
pub fn open_with(
    storage: Storage,
    floor: CompactionFloor,
    options: MvccOptions,
    loaded: Option<LoadedCheckpoint>,
) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
    let loaded = loaded.filter(|_| storage.may_have_checkpoint());
    open_from(storage, floor, options, IndexSource::Checkpoint(loaded))
}

/// The origin of the key index of a store that is being opened.
pub(super) enum IndexSource {
    /// A checkpoint, or else a scan.
    Checkpoint(Option<LoadedCheckpoint>),
    /// An indexer that has seen all records of a new store.
    Import(VersionIndexer),
}

pub(super) fn open_from(
    storage: Storage,
    floor: CompactionFloor,
    options: MvccOptions,
    source: IndexSource,
) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
    let opened = load(storage.clone(), floor, options, source).map_err(|error| storage.name_table(error))?;
    opened.0.settle_value_files()?;
    Ok(opened)
}

fn load(
    storage: Storage,
    floor: CompactionFloor,
    options: MvccOptions,
    source: IndexSource,
) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
    let view = storage.view();
    let (state, compacted) = read_state(&view)?;
    if compacted > state.revision {
        return Err(CorruptRecord { what: "the compacted revision is later than the store's own" });
    }
    let retained_from = read_retained(&view)?;
    let compaction = CompactionState::from_record(view.get(Keyspace::Sys, COMPACTION_RECORD)?)?;
    // A corrupt table is for the scrub to find, and must not keep a member from starting.
    if let Ok(Some(_)) = stale_keyspace(&view) {
        return Err(CorruptRecord {
            what: "a directory in store/keyspaces is older than the others, as in a mixed copy",
        });
    }
    let (index, checkpointed) = match source {
        IndexSource::Checkpoint(loaded) => match take_first_index(&storage).filter(|_| loaded.is_none()) {
            Some(index) => (index, Revision(0)),
            None => load_index(&view, loaded, &options.checkpoint_path, state.revision, retained_from)?,
        },
        IndexSource::Import(indexer) => {
            assert_eq!(indexer.revision, state.revision, "an import was indexed at another revision");
            (indexer.finish(), Revision(0))
        }
    };
    if checkpointed == Revision(0) {
        storage.mark_no_checkpoint();
    }
    remove_uncommitted(&storage, &view, state.revision)?;
    drop(view);
    // Only a finished physical compaction raises the floor. A pending one raises it when it finishes.
    floor.raise(compaction.revision.0);
    if compacted < Revision(0) {
        storage.set_unscanned_history(Some(Default::default()));
    }
    let changes = AtomicU64::new(state.revision.0.abs_diff(checkpointed.0));
    let checkpoint =
        IndexCheckpoint { path: options.checkpoint_path.clone(), revision: AtomicI64::new(checkpointed.0), changes };
    let (limits, usage_cache) = (Arc::default(), UsageCache::default());
    let store = Store(Arc::new(StoreInner {
        storage,
        published: RwLock::new(PublishedState { index, revision: state.revision, limits, usage_cache }),
        compacted: AtomicI64::new(compacted.0),
        compaction_begun: AtomicI64::new(compacted.0),
        values: ValueCache::new(options.value_cache_bytes),
        ledger: ValueLedger::for_memory(kuorum_base::machine::memory_bytes()),
        page_counts: PageCounts::new(),
        floor,
        kept_deletes: parking_lot::Mutex::default(),
        written_bytes: AtomicU64::new(state.written_bytes),
        rewriting: parking_lot::Mutex::default(),
        checkpointing: parking_lot::Mutex::new(()),
        freed_bytes: AtomicU64::new(compaction.freed_bytes),
        options,
        checkpoint,
        compaction_hashes: RwLock::new(Vec::new()),
        // A compaction that an earlier process began may be half done.
        pins: RevisionPins::new(compacted),
    }));
    let writer = StoreWriter::new(store.clone(), state, compacted);
    Ok((store, writer, state.applied))
}

/// Removes the records above the store's revision, which a crash has left. WAL replay usually writes the same ones
/// again. But if the WAL has lost those entries too, other changes get their revisions.
fn remove_uncommitted(storage: &Storage, view: &StorageView, revision: Revision) -> Result<(), StorageError> {
    let after = record::rev_key(ChangeId::end_of(revision));
    // The changes go last, since they name the versions.
    for keyspace in [Keyspace::Kv, Keyspace::Rev] {
        let mut changes = view.scan(Keyspace::Rev, (Bound::Excluded(&after), Bound::Unbounded)).peekable();
        while changes.peek().is_some() {
            let mut batch = storage.batch();
            for found in changes.by_ref().take(REMOVED_RECORDS_MAX) {
                let (key, value) = found?;
                let (id, change) = record::parse_rev_key(&key).zip(ChangeRecord::decode(&value)).ok_or(BAD_CHANGE)?;
                batch.remove(
                    keyspace,
                    if keyspace == Keyspace::Kv { record::kv_key(&change.key, id) } else { key.into() },
                );
            }
            batch.commit()?;
        }
        match storage.persist() {
            // A member must start on a full disk. The next flush has these removals, or the records of the replay.
            Err(StorageError::NoSpace { .. }) => {}
            persisted => persisted?,
        }
    }
    Ok(())
}

/// Reads the state record and the compacted revision.
pub(super) fn read_state(view: &StorageView) -> Result<(StoreState, Revision), StorageError> {
    let state = match view.get(Keyspace::Sys, STATE_RECORD)? {
        Some(record) => StoreState::decode(&record).ok_or(CorruptRecord { what: "the state record" })?,
        None => StoreState::EMPTY,
    };
    Ok((state, read_revision(view, COMPACTED_RECORD, "the compacted revision's record")?.unwrap_or(Revision(-1))))
}

/// Finds that `kv` or `rev` lacks the last committed change, which the other has. No crash leaves that, since `sys` is
/// flushed last. For an intact store this takes two lookups.
pub(super) fn stale_keyspace(view: &StorageView) -> Result<Option<Keyspace>, StorageError> {
    let (StoreState { revision, .. }, compacted) = read_state(view)?;
    let mut checked = compacted.max(read_retained(view)?).max(Revision(1));
    if checked >= revision {
        return Ok(None);
    }
    let [after, last] = [checked, revision].map(|revision| record::rev_key(ChangeId::end_of(revision)));
    if let Some((key, value)) =
        view.scan_back(Keyspace::Rev, (Bound::Excluded(&after), Bound::Included(&last))).next().transpose()?
    {
        let (id, change) = record::parse_rev_key(&key).zip(ChangeRecord::decode(&value)).ok_or(BAD_CHANGE)?;
        let version = record::kv_key(&change.key, id);
        if view.scan(Keyspace::Kv, (Bound::Included(&version), Bound::Included(&version))).next().transpose()?.is_none()
        {
            return Ok(Some(Keyspace::Kv));
        }
        checked = id.main;
    }
    if checked == revision {
        return Ok(None);
    }
    // A restore may have raised the revision without a change, so only a version is proof.
    for found in view.scan(Keyspace::Kv, (Bound::Unbounded, Bound::Unbounded)) {
        let main = record::split_kv_key(&found?.0).ok_or(BAD_KV_KEY)?.1.main;
        if checked < main && main <= revision {
            return Ok(Some(Keyspace::Rev));
        }
    }
    Ok(None)
}

/// The first revision from which `rev` has all changes.
pub(super) fn read_retained(view: &StorageView) -> Result<Revision, StorageError> {
    read_revision(view, RETAINED_RECORD, "the record of retained changes").map(Option::unwrap_or_default)
}

fn read_revision(view: &StorageView, name: &[u8], what: &'static str) -> Result<Option<Revision>, StorageError> {
    let Some(record) = view.get(Keyspace::Sys, name)? else { return Ok(None) };
    let bytes = record.as_ref().try_into().map_err(|_| CorruptRecord { what })?;
    Ok(Some(Revision(i64::from_be_bytes(bytes))))
}

/// Reads and removes the index that a restore has left. `None` if there is none, if it is another store's, or if the
/// store has changed since.
fn take_first_index(storage: &Storage) -> Option<KeyIndex> {
    let (path, seal_path) = (storage.first_index_path()?, storage.first_index_seal_path()?);
    let is_sealed = || seal(storage, &path).is_some_and(|seal| fs::read(seal_path).is_ok_and(|found| found == seal));
    let mut loaded = LoadedCheckpoint::read(&path);
    if loaded.take_if(|_| !is_sealed()).is_some() {
        warn_of_scan(&path, "the index is of another store, or of an earlier state of this one".to_owned());
    }
    // A file that stays is harmless, since its seal is checked.
    fs::remove_file(path).ok();
    Some(loaded?.index)
}

/// Hashes an index file with the store's state record, which has the revision and the applied entry. The store keeps
/// the result outside `sys`, whose records are compared between members.
fn seal(storage: &Storage, index_path: &Path) -> Option<[u8; 16]> {
    let mut hasher = Xxh3::new();
    hasher.update(&storage.get(Keyspace::Sys, STATE_RECORD).ok()??);
    let mut file = BufReader::with_capacity(SEAL_READ_BYTES, File::open(index_path).ok()?);
    while !file.fill_buf().ok()?.is_empty() {
        hasher.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Some(hasher.digest128().to_be_bytes())
}

/// Returns the key index and the revision of its checkpoint, which is 0 when no checkpoint is usable.
///
/// Compaction drops only changes that the newest checkpoint covers. A crash or a copy may bring back an older
/// checkpoint. `retained_from`, the first revision from which all changes are retained, detects that.
///
/// Records above `revision` are skipped, see [`remove_uncommitted`].
fn load_index(
    view: &StorageView,
    loaded: Option<LoadedCheckpoint>,
    path: &Path,
    revision: Revision,
    retained_from: Revision,
) -> Result<(KeyIndex, Revision), StorageError> {
    if let Some(LoadedCheckpoint { revision: checkpointed, mut index }) = loaded
        && checkpointed <= revision
        && checkpointed.next() >= retained_from
        && replay(view, checkpointed, revision, &mut index)?
    {
        return Ok((index, checkpointed));
    }
    // Removes the unusable file, so that it can't look valid once the revision has caught up with it.
    fs::remove_file(path).ok();
    Ok((scan_index(view, revision)?, Revision(0)))
}

impl Store {
    /// The revision of the index checkpoint. 0 when there is none.
    pub fn checkpointed(&self) -> Revision {
        self.0.checkpoint.revision()
    }

    /// Estimates how many changes a start would replay after it has loaded the checkpoint.
    pub fn changes_since_checkpoint(&self) -> u64 {
        self.0.checkpoint.changes.load(Ordering::Relaxed)
    }

    /// Writes an index checkpoint while writes go on.
    pub fn checkpoint_index(&self) -> Result<(), StorageError> {
        let _alone = self.0.checkpointing.lock();
        let path = &self.0.checkpoint.path;
        let failed = |source| StorageError::Io { path: path.clone(), source };
        let temporary = path.with_extension("tmp");
        let (changes, revision) = (self.changes_since_checkpoint(), self.revision());
        // The file will be about as large as the last one, and the engine must never find the disk full.
        let reserve_bytes = CHECKPOINT_RESERVE_BYTES.max(disk_reserve::reserved_bytes());
        self.check_free_space(fs::metadata(path).map_or(0, |last| last.len()) + reserve_bytes)?;
        self.write_checkpoint(&temporary, revision).map_err(|error| {
            // The disk is probably full.
            fs::remove_file(&temporary).ok();
            failed(error)
        })?;
        // A checkpoint must never contain a change that the store can lose in a crash.
        self.persist()?;
        let old = File::options().write(true).open(path);
        fs::rename(&temporary, path).map_err(failed)?;
        if let Ok(old) = old {
            removal::free_in_background(Arc::new(old));
        }
        self.0.storage.mark_checkpoint();
        // Changes that this checkpoint covers may be dropped from now on, so an older one must not come back.
        path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()).map_err(failed)?;
        self.0.checkpoint.revision.store(revision.0, Ordering::Release);
        self.0.checkpoint.changes.fetch_sub(changes, Ordering::Relaxed);
        Ok(())
    }

    /// Saves the next start its scan, without a checkpoint beside the store. Call it after the last write is durable.
    /// If the disk has no space for the file, that start only takes longer.
    pub fn leave_index(&self) {
        let storage = &self.0.storage;
        let Some((path, seal_path)) = storage.first_index_path().zip(storage.first_index_seal_path()) else { return };
        let write_seal = || seal(storage, &path).is_some_and(|seal| fs::write(seal_path, seal).is_ok());
        let has_room = || self.check_free_space(CHECKPOINT_RESERVE_BYTES.max(disk_reserve::reserved_bytes())).is_ok();
        if !(has_room() && self.write_checkpoint(&path, self.revision()).is_ok() && has_room() && write_seal()) {
            fs::remove_file(path).ok();
        }
    }

    /// Writes the index block by block. Filling a block holds the index lock for under a millisecond. Writing it holds
    /// no lock.
    fn write_checkpoint(&self, path: &Path, revision: Revision) -> io::Result<()> {
        let file = File::create(path)?;
        let mut checkpoint = CheckpointWriter::new(BufWriter::new(&file))?;
        let mut unsynced = UnsyncedBytes::default();
        while checkpoint.fill_block(&self.0.published.read().index) {
            unsynced.add(checkpoint.write_block()?, &file)?;
        }
        checkpoint.finish(&CheckpointHeader { revision, compacted: self.compacted() })?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::key_index::KeyIndexBuilder;
    use crate::mvcc::record::{PutMetadata, VersionRecord};

    /// Writes a new version of the key "k" without the state record, as a crash may leave it.
    fn put_change(storage: &Storage, main: i64, version: i64) {
        let id = ChangeId { main: Revision(main), sub: 0 };
        let key = Bytes::from_static(b"k");
        let value = VersionRecord::Value { created: Revision(8), version, lease: 0, value: Bytes::new() };
        let put = Some(PutMetadata { created: Revision(8), version, lease: 0 });
        let change = ChangeRecord { tombstone: false, record_bytes: 0, superseded_bytes: 0, put, key: key.clone() };
        let mut batch = storage.batch();
        batch.put(Keyspace::Kv, record::kv_key(&key, id), value.encode());
        batch.put(Keyspace::Rev, record::rev_key(id), change.encode());
        batch.commit().unwrap();
    }

    #[test]
    fn records_newer_than_the_state_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open_small(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
        put_change(&storage, 8, 1);
        put_change(&storage, 9, 2);
        let view = storage.view();
        let mut replayed = KeyIndexBuilder::new().finish();
        assert!(replay(&view, Revision(1), Revision(8), &mut replayed).unwrap());
        for index in [scan_index(&view, Revision(8)).unwrap(), replayed] {
            assert_eq!(index.get(b"k").unwrap().modified.main, Revision(8));
        }
        assert_eq!(scan_index(&view, Revision(9)).unwrap().get(b"k").unwrap().modified.main, Revision(9));
    }

    #[test]
    fn records_of_a_lost_commit_do_not_join_a_later_revision() {
        let (dir, store, writer) = crate::mvcc::store::tests::filled(1);
        put_change(&store.0.storage, writer.revision().next().0, 1);
        drop((store, writer));
        let floor = CompactionFloor::new();
        let storage = Storage::open_small(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) = open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap();
        let mut txn = writer.txn();
        txn.put("other".into(), Bytes::new(), 0);
        let revision = txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        assert_eq!(store.get_at(b"k", revision).unwrap(), None);
    }

    #[test]
    fn a_left_index_serves_one_start_of_the_unchanged_store() {
        let (dir, store, mut writer) = crate::mvcc::store::tests::filled(3);
        let (storage, path) = (store.0.storage.clone(), dir.path().join("store/first-index"));
        store.leave_index();
        let index = take_first_index(&storage).unwrap();
        assert!(index.get(b"00002").is_some() && index.get(b"00002") == store.0.published.read().index.get(b"00002"));
        assert!(!path.exists());
        // An earlier release ignores the file, and writes.
        store.leave_index();
        let mut txn = writer.txn();
        txn.put("later".into(), Bytes::new(), 0);
        txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        let options = MvccOptions::small(dir.path().join("index"), 100);
        let (again, ..) = open(storage, CompactionFloor::new(), options).unwrap();
        assert_eq!((again.key_count(), again.checkpointed(), path.exists()), (4, Revision(0), false));
    }

    #[test]
    fn the_left_index_of_another_store_is_ignored() {
        // The stores have the same revision and size.
        let restored = |lease, applied| {
            let (dir, store, mut writer) = crate::mvcc::store::tests::filled(0);
            let mut txn = writer.txn();
            txn.put("k".into(), Bytes::new(), lease);
            txn.finish();
            let index = kuorum_base::position::Index::new(applied);
            writer.commit(LastApplied { index, ..LastApplied::default() }).unwrap();
            store.leave_index();
            (dir, store)
        };
        // A file that is copied by hand, and those that stay when the archive of a started member is unpacked over
        // them.
        for (names, applied) in [(&["first-index"][..], 1), (&["first-index", "no-checkpoint"], 2)] {
            let ((other, _other_store), (dir, store)) = (restored(7, 1), restored(8, applied));
            for name in names {
                fs::copy(other.path().join("store").join(name), dir.path().join("store").join(name)).unwrap();
            }
            let options = MvccOptions::small(dir.path().join("index"), 100);
            let (again, ..) = open(store.0.storage.clone(), CompactionFloor::new(), options).unwrap();
            assert_eq!(again.0.published.read().index.get(b"k").unwrap().lease, 8, "{names:?}");
        }
    }

    #[test]
    fn a_compaction_left_over_by_a_crash_keeps_no_hash() {
        let dir = tempfile::tempdir().unwrap();
        let reopened = || {
            let floor = CompactionFloor::new();
            let storage = Storage::open_small(&dir.path().join("store"), floor.filters()).unwrap();
            open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap()
        };
        let compact = |store: &Store, writer: &mut StoreWriter, to| {
            writer.compact(Revision(to)).unwrap();
            writer.commit(LastApplied::default()).unwrap();
            store.persist().unwrap();
        };
        let (store, mut writer, _) = reopened();
        for _ in 0..5 {
            let mut txn = writer.txn();
            txn.put(Bytes::from_static(b"k"), Bytes::new(), 0);
            txn.finish();
        }
        compact(&store, &mut writer, 3);
        drop((store, writer));

        let (store, mut writer, _) = reopened();
        store.compact_physically(Revision(3), &mut || {}).unwrap();
        assert!(store.0.compaction_hashes.read().is_empty());
        compact(&store, &mut writer, 5);
        store.compact_physically(Revision(5), &mut || {}).unwrap();
        assert_eq!(store.0.compaction_hashes.read().len(), 1);
    }

    #[test]
    fn a_checkpoint_older_than_the_retained_changes_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open_small(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
        let path = dir.path().join("index");
        let checkpoint = |revision| {
            let header = CheckpointHeader { revision: Revision(revision), compacted: Revision(0) };
            KeyIndexBuilder::new().finish().write_checkpoint(&mut File::create(&path).unwrap(), &header).unwrap();
        };
        for (checkpointed, used) in [(4, Revision(4)), (3, Revision(0))] {
            checkpoint(checkpointed);
            let (_, found) =
                load_index(&storage.view(), LoadedCheckpoint::read(&path), &path, Revision(9), Revision(5)).unwrap();
            assert_eq!((found, path.exists()), (used, used.0 != 0));
        }
    }

    #[test]
    fn each_change_of_a_revision_counts_until_it_is_checkpointed() {
        let (_dir, store, mut writer) = crate::mvcc::store::tests::filled(1);
        store.checkpoint_index().unwrap();
        let mut txn = writer.txn();
        for key in ["a", "b", "c"] {
            txn.put(key.into(), Bytes::new(), 0);
        }
        txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        assert_eq!(store.changes_since_checkpoint(), 3);
        store.checkpoint_index().unwrap();
        assert_eq!(store.changes_since_checkpoint(), 0);
    }
}
