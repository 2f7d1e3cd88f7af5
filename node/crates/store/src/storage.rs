//! The storage interface: keyspaces of records, atomic batches and views. Only this module and its children name fjall.
//!
//! Records are opaque bytes here. `mvcc::record` encodes them, and `mvcc::filter` says which versions an LSM compaction may drop.
//! A batch is not synced, since the WAL makes a write durable. Periodic calls of [`Storage::persist`] keep WAL replay short.
//!
//! The types here dispatch to one of two engines: `fjall_engine`, or the simulation's `memory`. They wrap enums and not trait
//! objects. A release build has only fjall's variant, so the dispatch costs nothing. The other modules but `error` serve fjall.

mod corruption;
mod engine_thread;
mod error;
mod filters;
mod fjall_engine;
mod flusher;
mod foreign;
mod journal;
mod journal_trim;
mod major_compaction;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod memtables;
mod merging;
mod sealing;
mod tables;
mod write_back;

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use bytes::Bytes;

pub use self::error::StorageError;
use self::fjall_engine::{FjallBatch, FjallEngine, FjallView};

/// The size of the block cache. Each scan of a large store fills it. The page cache holds the blocks too, compressed.
pub(crate) const BLOCK_CACHE_BYTES: u64 = 32 << 20;
/// The longest record key. fjall panics on a longer one, even in a lookup.
const RECORD_KEY_BYTES_MAX: usize = u16::MAX as usize;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keyspace {
    /// Versions of keys, in key order, newest first.
    Kv,
    /// Changes, in revision order.
    Rev,
    /// Everything else, under fixed names.
    Sys,
}

impl Keyspace {
    pub const ALL: [Self; 3] = [Self::Kv, Self::Rev, Self::Sys];
}

/// One record: key and value.
pub type Record = (Bytes, Bytes);
type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Decides which records an LSM compaction drops. Each compaction gets a new filter, which sees its records in key order.
pub trait RecordFilter: Send {
    fn should_drop(&mut self, key: &[u8], value: &[u8]) -> bool;
}

/// Makes a [`RecordFilter`] for [`Keyspace::Kv`]. It is a callback, since the rule belongs to `mvcc`, the layer above.
pub type FilterFactory = Arc<dyn Fn() -> Box<dyn RecordFilter> + Send + Sync + std::panic::RefUnwindSafe>;

#[derive(Clone)]
enum Engine {
    Fjall(Arc<FjallEngine>),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryEngine),
}

enum EngineBatch {
    Fjall(FjallBatch),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryBatch),
}

enum EngineView {
    Fjall(FjallView),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryView),
}

enum EngineScan<I> {
    Fjall(I),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryScan),
}

/// Evaluates `$call` on either variant of one of the enums above. With `$from => $to`, wraps the result in that variant of `$to`.
macro_rules! dispatch {
    ($from:ident $(=> $to:ident)?, $value:expr, |$inner:ident| $call:expr) => {
        match $value {
            $from::Fjall($inner) => $($to::Fjall)? ($call),
            #[cfg(any(test, feature = "testing"))]
            $from::Memory($inner) => $($to::Memory)? ($call),
        }
    };
}

/// Whether the directory exists and is not empty.
pub fn has_entries(path: &Path) -> io::Result<bool> {
    match fs::read_dir(path) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The open store. Cheap to clone.
#[derive(Clone)]
pub struct Storage(Engine);

impl Storage {
    /// Opens or creates the store in a directory of its own.
    pub fn open(path: &Path, make_filter: FilterFactory) -> Result<Self, StorageError> {
        Ok(Self(Engine::Fjall(FjallEngine::open(path, make_filter)?)))
    }

    /// Creates a store from records that are sorted by [`Keyspace::ALL`] and then by key. Durable on return.
    /// Returns `CorruptRecord` for unsorted records. After any error, the directory is unusable.
    pub(crate) fn bulk_load(
        path: &Path,
        make_filter: FilterFactory,
        block_cache_bytes: u64,
        next: &mut dyn FnMut() -> Result<Option<(Keyspace, Record)>, StorageError>,
    ) -> Result<Self, StorageError> {
        let engine = FjallEngine::start(path, make_filter, block_cache_bytes)?;
        engine.ingest(next)?;
        Ok(Self(Engine::Fjall(engine)))
    }

    pub fn batch(&self) -> WriteBatch {
        WriteBatch(dispatch!(Engine => EngineBatch, &self.0, |engine| engine.batch()))
    }

    /// A view of all keyspaces as of the last commit. Drop it soon, since it keeps old tables alive.
    pub(crate) fn view(&self) -> StorageView {
        StorageView(dispatch!(Engine => EngineView, &self.0, |engine| engine.view()))
    }

    /// Like [`Storage::view`], but never shows a part of a running commit. Waits for a gap between two commits.
    pub(crate) fn view_between_commits(&self) -> StorageView {
        self.fjall().map_or_else(|| self.view(), |engine| StorageView(EngineView::Fjall(engine.view_between_commits())))
    }

    /// The newest value under this key.
    pub(crate) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if key.len() > RECORD_KEY_BYTES_MAX {
            return Ok(None);
        }
        dispatch!(Engine, &self.0, |engine| engine.get(keyspace, key))
    }

    /// Makes every commit so far durable.
    pub fn persist(&self) -> Result<(), StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.persist())
    }

    /// Triggers LSM compactions by a flush. Flushes all keyspaces, since any unflushed record keeps its journal alive.
    pub(crate) fn start_flush(&self) -> Result<(), StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.start_flush())
    }

    /// Runs a major compaction, which leaves at most `live_bytes` of records. Reads and writes go on meanwhile.
    pub(crate) fn rewrite(&self, live_bytes: u64) -> Result<(), StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.rewrite(live_bytes))
    }

    /// Drops the tables of `rev` that lie wholly below this key. Other tables are unchanged.
    pub(crate) fn drop_rev_tables(&self, below: &[u8]) -> Result<(), StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.drop_rev_tables(below))
    }

    /// The bytes of all tables and memtables. The journal does not count: it has its own limit, and users can't shrink it.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        dispatch!(Engine, &self.0, |engine| engine.allocated_bytes())
    }

    /// Fails if the disk has less free space than this. fjall takes no more writes once one has met a full disk.
    pub(crate) fn check_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        self.fjall().map_or(Ok(()), |engine| engine.check_free_space(needed_bytes))
    }

    /// Verifies all tables, and calls `pause` with the bytes read since the last call. Returns `CorruptFile` for a corrupt table.
    pub(crate) fn check_tables(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        self.fjall().map_or(Ok(()), |engine| engine.check_tables(pause))
    }

    /// Whether a read met corruption since the last call.
    pub(crate) fn take_corruption_flag(&self) -> bool {
        self.fjall().is_some_and(|engine| engine.saw_corruption.swap(false, Ordering::Relaxed))
    }

    /// The number of the running commit, if there is one.
    pub(crate) fn running_commit(&self) -> Option<u64> {
        self.fjall()?.running_commit()
    }

    /// Frees flushed memtables and replaced tables. Returns the number of memtables. Called ten times a second.
    pub(crate) fn free_memtables(&self) -> usize {
        self.fjall().map_or(0, |engine| engine.free_memtables())
    }

    /// The engine for operations that concern only a real disk. `None` in the simulation.
    fn fjall(&self) -> Option<&Arc<FjallEngine>> {
        match &self.0 {
            Engine::Fjall(engine) => Some(engine),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => None,
        }
    }
}

/// Records that are written atomically.
pub struct WriteBatch(EngineBatch);

impl WriteBatch {
    pub fn put(&mut self, keyspace: Keyspace, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        dispatch!(EngineBatch, &mut self.0, |batch| batch.put(keyspace, key.into(), value.into()));
    }

    pub fn remove(&mut self, keyspace: Keyspace, key: impl Into<Bytes>) {
        dispatch!(EngineBatch, &mut self.0, |batch| batch.remove(keyspace, key.into()));
    }

    /// Writes the records. Blocks when the engine can't keep up, so async code must not call it.
    /// An error is fatal: it is unknown whether the records are in the store.
    pub fn commit(self) -> Result<(), StorageError> {
        dispatch!(EngineBatch, self.0, |batch| batch.commit())
    }
}

/// All keyspaces as of one commit.
pub struct StorageView(EngineView);

impl StorageView {
    pub(crate) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if key.len() > RECORD_KEY_BYTES_MAX {
            return Ok(None);
        }
        dispatch!(EngineView, &self.0, |view| view.get(keyspace, key))
    }

    /// All records of a keyspace, in key order. The iterator outlives the view. Unlike the view, it pins no later writes.
    pub(crate) fn all(&self, keyspace: Keyspace) -> Box<dyn Iterator<Item = Result<Record, StorageError>> + Send> {
        dispatch!(EngineView, &self.0, |view| Box::new(view.all(keyspace)))
    }

    /// The records between the bounds, in key order. Bounds may be longer than any record key.
    pub(crate) fn scan(
        &self,
        keyspace: Keyspace,
        bounds: KeyBounds<'_>,
    ) -> impl DoubleEndedIterator<Item = Result<Record, StorageError>> + use<> {
        dispatch!(EngineView => EngineScan, &self.0, |view| view.scan(keyspace, shorten_bounds(bounds)))
    }
}

/// Equivalent bounds of at most [`RECORD_KEY_BYTES_MAX`]. A key that equals the shortened bound sorts below the long one.
fn shorten_bounds<'a>((low, high): KeyBounds<'a>) -> KeyBounds<'a> {
    let shorten = |bound: Bound<&'a [u8]>| match bound {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > RECORD_KEY_BYTES_MAX => {
            Some(&key[..RECORD_KEY_BYTES_MAX])
        }
        _ => None,
    };
    (shorten(low).map_or(low, Bound::Excluded), shorten(high).map_or(high, Bound::Included))
}

impl<I: Iterator<Item = Result<Record, StorageError>>> Iterator for EngineScan<I> {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        dispatch!(EngineScan, self, |scan| scan.next())
    }
}

impl<I: DoubleEndedIterator<Item = Result<Record, StorageError>>> DoubleEndedIterator for EngineScan<I> {
    fn next_back(&mut self) -> Option<Self::Item> {
        dispatch!(EngineScan, self, |scan| scan.next_back())
    }
}

#[cfg(test)]
pub mod tests {
    use std::ops::RangeBounds;

    use lsm_tree::AbstractTree as _;

    use super::*;
    use crate::mvcc::filter::CompactionFloor;

    /// Bytes that can't be compressed.
    pub struct Noise(pub u32);

    impl Noise {
        pub(crate) fn bytes(&mut self, count: usize) -> Bytes {
            let next = || {
                self.0 = self.0.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                self.0.to_be_bytes()[0]
            };
            std::iter::repeat_with(next).take(count).collect()
        }
    }

    #[test]
    fn a_flushed_memtable_is_freed_when_asked_and_not_before() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
        let commit = |key: &'static str| {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, key, "1");
            batch.put(Keyspace::Rev, key, "1");
            batch.commit().unwrap();
        };
        commit("a");
        assert_eq!(storage.free_memtables(), 0);
        storage.rewrite(u64::MAX).unwrap();
        commit("b");
        // fjall drops a flushed memtable at its next flush.
        storage.rewrite(u64::MAX).unwrap();
        assert!(storage.free_memtables() >= 2);
        assert_eq!(storage.free_memtables(), 0);
        assert_eq!(storage.get(Keyspace::Kv, b"a").unwrap().unwrap(), "1");
    }

    #[test]
    fn records_are_counted_once_during_a_flush() {
        const RECORD_BYTES: usize = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
        let empty = storage.allocated_bytes();
        let mut noise = Noise(1);
        for key in ["a", "b", "c", "d"] {
            let mut batch = storage.batch();
            batch.put(Keyspace::Rev, key, noise.bytes(RECORD_BYTES));
            batch.commit().unwrap();
        }
        let grown = || (storage.allocated_bytes() - empty) / RECORD_BYTES as u64;
        assert_eq!(grown(), 4);
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let tree = &inner.rev.tree;
        tree.rotate_memtable().unwrap();
        assert_eq!(grown(), 4, "sealed");
        // fjall lowers its own count only after this call.
        tree.flush(&tree.get_flush_lock(), 0).unwrap();
        assert_eq!(grown(), 4, "in a table");
    }

    #[test]
    fn scans_accept_bounds_longer_than_any_key() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
        let longest = vec![b'm'; RECORD_KEY_BYTES_MAX];
        let keys = [b"a".to_vec(), longest.clone(), b"n".to_vec()];
        let mut batch = storage.batch();
        for key in &keys {
            batch.put(Keyspace::Kv, key.clone(), "1");
        }
        batch.commit().unwrap();
        let view = storage.view();
        let below = [&longest[..], b"a"].concat();
        let above = [&longest[1..], b"n", b"a"].concat();
        let ends = [&below, &above, &longest, &keys[0], &keys[2]];
        let bounds = ends.map(|key| [Bound::Included(&key[..]), Bound::Excluded(&key[..])]).concat();
        for (low, high) in bounds.iter().flat_map(|low| bounds.iter().map(|high| (*low, *high))) {
            let found: Vec<Bytes> = view.scan(Keyspace::Kv, (low, high)).map(|record| record.unwrap().0).collect();
            let within = |key: &&Vec<u8>| RangeBounds::<[u8]>::contains(&(low, high), &key[..]);
            assert_eq!(found, keys.iter().filter(within).collect::<Vec<_>>());
        }
        assert!(view.get(Keyspace::Kv, &longest).unwrap().is_some());
        assert_eq!(view.get(Keyspace::Kv, &below).unwrap(), None);
        assert_eq!(storage.get(Keyspace::Kv, &below).unwrap(), None);
    }

    #[test]
    fn a_half_created_store_is_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let (temporary, whole) = (dir.path().join("store.new"), dir.path().join("store"));
        fs::create_dir_all(temporary.join("keyspaces")).unwrap();
        fs::write(temporary.join("0.jnl"), "").unwrap();
        let storage = Storage::open(&whole, CompactionFloor::new().filters()).unwrap();
        let mut batch = storage.batch();
        batch.put(Keyspace::Sys, "a", "1");
        batch.commit().unwrap();
        storage.persist().unwrap();
        drop(storage);
        assert!(!temporary.exists());
        let storage = Storage::open(&whole, CompactionFloor::new().filters()).unwrap();
        assert_eq!(storage.get(Keyspace::Sys, b"a").unwrap().unwrap(), "1");
    }

    #[test]
    fn foreign_entries_are_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        drop(Storage::open(&store, CompactionFloor::new().filters()).unwrap());
        for foreign in ["x.jnl", "7.jnl", "keyspaces/backup", "keyspaces/9", "keyspaces/1/tables/old"] {
            let path = store.join(foreign);
            fs::create_dir(&path).unwrap();
            let error = Storage::open(&store, CompactionFloor::new().filters()).err().unwrap().to_string();
            assert_eq!(error, format!("{}: not a part of the store; move it elsewhere", path.display()));
            fs::remove_dir(&path).unwrap();
        }
        fs::write(store.join("x.jnl"), "").unwrap();
        assert!(Storage::open(&store, CompactionFloor::new().filters()).is_err());
        fs::remove_file(store.join("x.jnl")).unwrap();
        // Plain files elsewhere do no harm.
        fs::write(store.join("notes"), "").unwrap();
        fs::write(store.join("keyspaces/notes"), "").unwrap();
        Storage::open(&store, CompactionFloor::new().filters()).unwrap();
    }
}
