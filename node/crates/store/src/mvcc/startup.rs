//! Opens the store, and writes the index checkpoint that makes opening fast.
//!
//! The checkpoint is fuzzy: it is written in blocks while writes go on, so parts of it are newer than its revision. Startup loads
//! it and replays the changes after that revision in order. Each change overwrites its key's state, so the newer parts come out
//! the same. If the checkpoint is missing, corrupt, or older than the retained changes, a full scan builds the index.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use bytes::Bytes;
use kuorum_base::files::unsynced::Unsynced;
use kuorum_base::files::{removal, room};
use kuorum_base::warn;
use parking_lot::RwLock;

use crate::mvcc::compaction::{DONE_ROW, Done, KEPT_ROW};
use crate::mvcc::filter::Floor;
use crate::mvcc::key_index::{DumpHeader, DumpWriter, KeyIndex, KeyIndexBuilder, KeyState};
use crate::mvcc::limits::Counted;
use crate::mvcc::pin::Pins;
use crate::mvcc::replay::replay;
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::row::{self, Version};
use crate::mvcc::store::{Inner, Published, Store, WHOLE};
use crate::mvcc::value_cache::ValueCache;
use crate::mvcc::writer::{COMPACTED_ROW, STATE_ROW, State, Writer};
use crate::mvcc::{AppliedMark, MvccOptions};
use crate::storage::{Space, Storage, StorageError, View};

/// The disk space that a checkpoint leaves free, unless the reserve for writes is larger.
const DUMP_ROOM_BYTES: u64 = 64 << 20;

/// The checkpoint's file and the revision that it covers.
pub(super) struct Dump {
    path: PathBuf,
    revision: AtomicI64,
    /// Changes since that revision. Each revision from before this process started counts as one.
    pub(super) changes: AtomicU64,
}

impl Dump {
    /// The changes after this revision must be kept, since startup replays them.
    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }
}

/// The key index as loaded from a checkpoint.
pub struct DumpedIndex {
    revision: Revision,
    index: KeyIndex,
}

impl DumpedIndex {
    /// Reads a checkpoint. Returns `None` if it is missing or corrupt.
    pub fn read(path: &Path) -> Option<DumpedIndex> {
        match KeyIndex::load(&mut BufReader::new(File::open(path).ok()?)) {
            Ok((DumpHeader { revision, .. }, index)) => Some(DumpedIndex { revision, index }),
            Err(error) => {
                warn!(
                    "the key index is rebuilt from the store; nothing is lost, but this start takes longer",
                    path = path.to_owned(),
                    error = error.to_string()
                );
                None
            }
        }
    }
}

/// Opens the MVCC store on `storage`. `floor` must be the one that made the storage's filters.
pub fn open(
    storage: Storage,
    floor: Floor,
    options: MvccOptions,
) -> Result<(Store, Writer, AppliedMark), StorageError> {
    let dumped = DumpedIndex::read(&options.index_dump);
    open_with(storage, floor, options, dumped)
}

/// Like [`open`], with a checkpoint that is already loaded.
pub fn open_with(
    storage: Storage,
    floor: Floor,
    options: MvccOptions,
    dumped: Option<DumpedIndex>,
) -> Result<(Store, Writer, AppliedMark), StorageError> {
    let view = storage.view();
    let state = match view.get(Space::Sys, STATE_ROW)? {
        Some(row) => State::decode(&row).ok_or(StorageError::Damaged { what: "the state record" })?,
        None => State::EMPTY,
    };
    let revision_row = |name, what| match view.get(Space::Sys, name)? {
        Some(row) => {
            let bytes = row.as_ref().try_into().map_err(|_| StorageError::Damaged { what })?;
            Ok(Some(Revision(i64::from_be_bytes(bytes))))
        }
        None => Ok::<_, StorageError>(None),
    };
    let compacted = revision_row(COMPACTED_ROW, "the compacted revision's record")?.unwrap_or(Revision(-1));
    if compacted > state.revision {
        return Err(StorageError::Damaged { what: "the compacted revision is later than the store's own" });
    }
    let kept = revision_row(KEPT_ROW, "the record of retained changes")?.unwrap_or(Revision(0));
    let done = match view.get(Space::Sys, DONE_ROW)? {
        Some(row) => Done::decode(&row).ok_or(StorageError::Damaged { what: "the compaction record" })?,
        None => Done::NONE,
    };
    let (index, dumped) = load_index(&view, dumped, &options.index_dump, state.revision, kept)?;
    drop(view);
    // Only a finished physical compaction raises the floor. A pending one raises it when it finishes.
    floor.raise(done.revision.0);
    let changes = AtomicU64::new(state.revision.0.abs_diff(dumped.0));
    let dump = Dump { path: options.index_dump.clone(), revision: AtomicI64::new(dumped.0), changes };
    let store = Store(Arc::new(Inner {
        storage,
        published: RwLock::new(Published {
            index,
            revision: state.revision,
            limits: Arc::default(),
            counted: Counted::default(),
        }),
        compacted: AtomicI64::new(compacted.0),
        compacted_at_start: compacted,
        values: ValueCache::new(options.value_cache_bytes),
        floor,
        written_bytes: AtomicU64::new(state.written_bytes),
        taken: AtomicU64::new(WHOLE),
        lasting_bytes: AtomicU64::new(0),
        is_compacting: AtomicBool::new(false),
        freed_bytes: AtomicU64::new(done.freed_bytes),
        options,
        dump,
        compaction_hashes: RwLock::new(Vec::new()),
        // A compaction that an earlier process began may be half done.
        pins: Pins::new(compacted),
    }));
    let writer = Writer::new(store.clone(), state, compacted);
    Ok((store, writer, state.applied))
}

/// Returns the key index and the revision of its checkpoint, which is 0 when no checkpoint is usable.
///
/// Compaction drops only changes that the newest checkpoint covers. A crash or a copy may bring back an older checkpoint. `kept`,
/// the first revision from which all changes are retained, detects that.
///
/// Records above `revision` are skipped. The engine may flush records of a commit whose state record a crash then loses. Replay
/// of the WAL writes the same records again.
fn load_index(
    view: &View,
    dumped: Option<DumpedIndex>,
    path: &Path,
    revision: Revision,
    kept: Revision,
) -> Result<(KeyIndex, Revision), StorageError> {
    if let Some(DumpedIndex { revision: dumped, mut index }) = dumped
        && dumped <= revision
        && dumped.next() >= kept
        && replay(view, dumped, revision, &mut index)?
    {
        return Ok((index, dumped));
    }
    // Removes the unusable file, so that it can't look valid once the revision has caught up with it.
    fs::remove_file(path).ok();
    Ok((scan_index(view, revision)?, Revision(0)))
}

fn scan_index(view: &View, revision: Revision) -> Result<KeyIndex, StorageError> {
    let mut builder = KeyIndexBuilder::new();
    let mut decided: Vec<u8> = Vec::new();
    for found in view.scan(Space::Kv, (Bound::Unbounded, Bound::Unbounded)) {
        let (row_key, value) = found?;
        let (prefix, id) =
            row::split_kv_key(&row_key).ok_or(StorageError::Damaged { what: "a version's record key is malformed" })?;
        if id.main > revision || decided == prefix {
            continue;
        }
        decided.clear();
        decided.extend_from_slice(prefix);
        if !row::is_tombstone(&value) {
            let state = state_of(id, row_key.len(), &value)?;
            builder
                .push(&row::unescape(prefix), state)
                .map_err(|_| StorageError::Damaged { what: "versions are out of key order" })?;
        }
    }
    Ok(builder.finish())
}

fn state_of(id: ChangeId, key_bytes: usize, row: &Bytes) -> Result<KeyState, StorageError> {
    match Version::decode(row) {
        Some(Version::Value { created, version, lease, .. }) => {
            let row_bytes = u32::try_from(key_bytes + row.len()).unwrap_or(u32::MAX);
            Ok(KeyState { modified: id, created, version, lease, row_bytes })
        }
        Some(Version::Tombstone) | None => Err(StorageError::Damaged { what: "a version record is malformed" }),
    }
}

impl Store {
    /// The revision of the index checkpoint. 0 when there is none.
    pub fn dumped(&self) -> Revision {
        self.0.dump.revision()
    }

    /// Estimates how many changes a start would replay after it has loaded the checkpoint.
    pub fn undumped_changes(&self) -> u64 {
        self.0.dump.changes.load(Ordering::Relaxed)
    }

    /// Writes an index checkpoint while writes go on. Only one thread may call this at a time.
    pub fn dump_index(&self) -> Result<(), StorageError> {
        let path = &self.0.dump.path;
        let failed = |source| StorageError::Io { path: path.clone(), source };
        let temporary = path.with_extension("tmp");
        let (changes, revision) = (self.undumped_changes(), self.revision());
        // The file will be about as large as the last one, and the engine must never find the disk full.
        let room_bytes = DUMP_ROOM_BYTES.max(room::kept_bytes());
        self.check_room(fs::metadata(path).map_or(0, |last| last.len()) + room_bytes)?;
        self.write_dump(&temporary, revision).map_err(|error| {
            // The disk is probably full.
            fs::remove_file(&temporary).ok();
            failed(error)
        })?;
        // A checkpoint must never contain a change that the store can lose in a crash.
        self.persist()?;
        let old = File::options().write(true).open(path);
        fs::rename(&temporary, path).map_err(failed)?;
        if let Ok(old) = old {
            removal::let_go(Arc::new(old));
        }
        // Changes that this checkpoint covers may be dropped from now on, so an older one must not come back.
        path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()).map_err(failed)?;
        self.0.dump.revision.store(revision.0, Ordering::Release);
        self.0.dump.changes.fetch_sub(changes, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the index block by block. Filling a block holds the index lock for under a millisecond. Writing it holds no lock.
    fn write_dump(&self, path: &Path, revision: Revision) -> io::Result<()> {
        let file = File::create(path)?;
        let mut dump = DumpWriter::new(BufWriter::new(&file))?;
        let mut unsynced = Unsynced::default();
        while dump.fill_block(&self.0.published.read().index) {
            unsynced.add(dump.write_block()?, &file)?;
        }
        dump.finish(&DumpHeader { revision, compacted: self.compacted() })?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::row::{PutFacts, RevRow};

    /// Writes a new version of the key "k" without the state record, as a crash may leave it.
    fn put_change(storage: &Storage, main: i64, version: i64) {
        let id = ChangeId { main: Revision(main), sub: 0 };
        let key = Bytes::from_static(b"k");
        let value = Version::Value { created: Revision(8), version, lease: 0, value: Bytes::new() };
        let put = Some(PutFacts { created: Revision(8), version, lease: 0 });
        let change = RevRow { tombstone: false, row_bytes: 0, superseded_bytes: 0, put, key: key.clone() };
        let mut batch = storage.batch();
        batch.put(Space::Kv, row::kv_key(&key, id).to_vec(), value.encode());
        batch.put(Space::Rev, row::rev_key(id).to_vec(), change.encode());
        batch.commit().unwrap();
    }

    #[test]
    fn rows_later_than_the_state_are_passed_over() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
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
    fn a_compaction_left_over_by_a_crash_keeps_no_hash() {
        let dir = tempfile::tempdir().unwrap();
        let reopened = || {
            let floor = Floor::new();
            let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
            open(storage, floor, MvccOptions::new(dir.path().join("index"), 100)).unwrap()
        };
        let compact = |store: &Store, writer: &mut Writer, to| {
            writer.compact(Revision(to)).unwrap();
            writer.commit(AppliedMark::default()).unwrap();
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
    fn a_dump_older_than_the_changes_kept_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let path = dir.path().join("index");
        let dump = |revision| {
            let header = DumpHeader { revision: Revision(revision), compacted: Revision(0) };
            KeyIndexBuilder::new().finish().dump(&mut File::create(&path).unwrap(), &header).unwrap();
        };
        for (dumped, used) in [(4, Revision(4)), (3, Revision(0))] {
            dump(dumped);
            let (_, found) =
                load_index(&storage.view(), DumpedIndex::read(&path), &path, Revision(9), Revision(5)).unwrap();
            assert_eq!((found, path.exists()), (used, used.0 != 0));
        }
    }

    #[test]
    fn each_change_of_a_revision_counts_until_it_is_dumped() {
        let (_dir, store, mut writer) = crate::mvcc::store::tests::filled(1);
        store.dump_index().unwrap();
        let mut txn = writer.txn();
        for key in ["a", "b", "c"] {
            txn.put(key.into(), Bytes::new(), 0);
        }
        txn.finish();
        writer.commit(AppliedMark::default()).unwrap();
        assert_eq!(store.undumped_changes(), 3);
        store.dump_index().unwrap();
        assert_eq!(store.undumped_changes(), 0);
    }
}
