//! Opening the store, and the dump of the key index that makes it quick.
//!
//! The dump is a shortcut: the index as of some revision, or a little newer in places, since it is written in pieces
//! while writes go on. A start loads it and goes through the changes after that revision in their order; each sets its key
//! to what it says, so the pieces that were newer come out the same. Without a dump, or with one that is damaged or so old
//! that some of the changes after it are gone, the index is built from one scan of all versions.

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

/// Room on the disk that a dump leaves, if writes do not need more.
const DUMP_ROOM_BYTES: u64 = 64 << 20;

/// The dump file and the revision it covers.
pub(super) struct Dump {
    path: PathBuf,
    revision: AtomicI64,
    /// Changes since then. Each revision from before this start counts as one.
    pub(super) changes: AtomicU64,
}

impl Dump {
    /// The changes after this revision must be kept: a start needs them.
    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }
}

/// The key index as a dump has it.
pub struct DumpedIndex {
    revision: Revision,
    index: KeyIndex,
}

impl DumpedIndex {
    /// Reads a dump. A damaged one is as good as none.
    pub fn read(path: &Path) -> Option<DumpedIndex> {
        match KeyIndex::load(&mut BufReader::new(File::open(path).ok()?)) {
            Ok((DumpHeader { revision, .. }, index)) => Some(DumpedIndex { revision, index }),
            Err(error) => {
                warn!(
                    "the key index is built anew from the store; nothing is lost, but this start takes longer",
                    path = path.to_owned(),
                    error = error.to_string()
                );
                None
            }
        }
    }
}

/// Opens the store over its rows. The floor is the one that the storage's filters were made with.
pub fn open(
    storage: Storage,
    floor: Floor,
    options: MvccOptions,
) -> Result<(Store, Writer, AppliedMark), StorageError> {
    let dumped = DumpedIndex::read(&options.index_dump);
    open_with(storage, floor, options, dumped)
}

/// Does the same with a dump that is read already.
pub fn open_with(
    storage: Storage,
    floor: Floor,
    options: MvccOptions,
    dumped: Option<DumpedIndex>,
) -> Result<(Store, Writer, AppliedMark), StorageError> {
    let view = storage.view();
    let state = match view.get(Space::Sys, STATE_ROW)? {
        Some(row) => State::decode(&row).ok_or(StorageError::Damaged { what: "the state row" })?,
        None => State::EMPTY,
    };
    let revision_row = |name, what| match view.get(Space::Sys, name)? {
        Some(row) => {
            let bytes = row.as_ref().try_into().map_err(|_| StorageError::Damaged { what })?;
            Ok(Some(Revision(i64::from_be_bytes(bytes))))
        }
        None => Ok::<_, StorageError>(None),
    };
    let compacted = revision_row(COMPACTED_ROW, "the compacted revision's row")?.unwrap_or(Revision(-1));
    if compacted > state.revision {
        return Err(StorageError::Damaged { what: "the compacted revision is later than the store's own" });
    }
    let kept = revision_row(KEPT_ROW, "the row of the changes kept")?.unwrap_or(Revision(0));
    let done = match view.get(Space::Sys, DONE_ROW)? {
        Some(row) => Done::decode(&row).ok_or(StorageError::Damaged { what: "the compaction's row" })?,
        None => Done::NONE,
    };
    let (index, dumped) = load_index(&view, dumped, &options.index_dump, state.revision, kept)?;
    drop(view);
    // What was carried out stays so; a compaction not carried out yet raises the floor when it is.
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
        // One begun by an earlier process may be half done.
        pins: Pins::new(compacted),
    }));
    let writer = Writer::new(store.clone(), state, compacted);
    Ok((store, writer, state.applied))
}

/// The key index, and the revision its dump covers; revision 0 when there is no usable dump.
///
/// Changes after the newest dump are all there: compaction drops those that it covers and no others. An older dump that
/// came back from a crash or a copy is told by `kept`, the first revision from which on all changes are there.
///
/// Rows later than `revision` are passed over: the engine may flush rows of a commit whose state row a crash then takes
/// back, and the log writes the same rows again.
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
    // Useless now, it must not seem useful once the revision has caught up with it.
    fs::remove_file(path).ok();
    Ok((scan_index(view, revision)?, Revision(0)))
}

fn scan_index(view: &View, revision: Revision) -> Result<KeyIndex, StorageError> {
    let mut builder = KeyIndexBuilder::new();
    let mut decided: Vec<u8> = Vec::new();
    for found in view.scan(Space::Kv, (Bound::Unbounded, Bound::Unbounded)) {
        let (row_key, value) = found?;
        let (prefix, id) =
            row::split_kv_key(&row_key).ok_or(StorageError::Damaged { what: "a version's row key can't be read" })?;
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
        Some(Version::Tombstone) | None => Err(StorageError::Damaged { what: "a version's row can't be read" }),
    }
}

impl Store {
    /// The revision that the dump of the key index has. 0 where there is none.
    pub fn dumped(&self) -> Revision {
        self.0.dump.revision()
    }

    /// About how many changes a start would go through after it has read the dump.
    pub fn undumped_changes(&self) -> u64 {
        self.0.dump.changes.load(Ordering::Relaxed)
    }

    /// Dumps the key index beside the store, while writes go on. One thread at a time.
    pub fn dump_index(&self) -> Result<(), StorageError> {
        let path = &self.0.dump.path;
        let failed = |source| StorageError::Io { path: path.clone(), source };
        let temporary = path.with_extension("tmp");
        let (changes, revision) = (self.undumped_changes(), self.revision());
        // About as large as the last one, and the engine must never find the disk full.
        let room_bytes = DUMP_ROOM_BYTES.max(room::kept_bytes());
        self.check_room(fs::metadata(path).map_or(0, |last| last.len()) + room_bytes)?;
        self.write_dump(&temporary, revision).map_err(|error| {
            // Room is short, as it seems.
            fs::remove_file(&temporary).ok();
            failed(error)
        })?;
        // A dump must never know of a change that a crash takes back from the store.
        self.persist()?;
        let old = File::options().write(true).open(path);
        fs::rename(&temporary, path).map_err(failed)?;
        if let Ok(old) = old {
            removal::let_go(Arc::new(old));
        }
        // Changes that this dump covers may be dropped from now on, so an older one must not come back.
        path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()).map_err(failed)?;
        self.0.dump.revision.store(revision.0, Ordering::Release);
        self.0.dump.changes.fetch_sub(changes, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the index block by block: a block is put together under the index lock, in less than a millisecond, and
    /// written without it.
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

    /// Writes a new version of the key "k" as the engine would keep it without the state row beside it.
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
