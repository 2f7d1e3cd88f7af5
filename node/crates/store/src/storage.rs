//! The store's rows on disk: spaces, batches, views. The only module that names fjall.
//!
//! Rows are bytes here; `mvcc::row` says what they mean, and hands in the rule by which a compaction of the engine
//! drops versions that nobody can read any more. A batch is atomic and not synced: the Raft log is what makes a write
//! durable, and [`Storage::persist`] is called from time to time so that little of the log has to be replayed.
//!
//! Traps of the engine that are minded here (fjall 3.1): a failed write poisons the database, after which every commit
//! fails and the process has to stop; tables are merged only after flushes, so a compaction is nudged by rotating;
//! FIFO compaction, key-value separation and `clear()` are not used.

mod closing;
mod damage;
mod filters;
mod flusher;
mod foreign;
mod helper;
mod journal;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod memtables;
mod merging;
mod rewriting;
mod shortening;
mod tables;
mod write_back;

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::files::{self, Shares};

use self::helper::Helper;
use self::memtables::Memtables;
use self::merging::Merging;
use self::rewriting::Rewriting;
use self::tables::Tables;
use self::write_back::WriteBack;
use bytes::Bytes;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{CompressionType, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable as _, Snapshot};
use lsm_tree::{AbstractTree as _, AnyTree, Guard as _, Table};

/// Memory for blocks read from disk. Each scan of a large store fills it. The system keeps them too, compressed.
pub(crate) const BLOCK_CACHE_BYTES: u64 = 32 << 20;
/// Journal on disk before the engine flushes what is in it. The least that it allows: a start reads all journals.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// The engine's own threads. One: of two, the engine keeps the first for flushes by having it pass each compaction on to itself,
/// over and over, which cost a put a tenth of its CPU. Most of the work is done by [`flusher`] and [`merging`].
const WORKER_THREADS: usize = 1;

/// Where the engine keeps its keyspaces, how it names the four (its own and the three below), and where each has its
/// tables.
const KEYSPACES_DIR: &str = "keyspaces";
const KEYSPACE_DIRS: [&str; 4] = ["0", "1", "2", "3"];
const TABLES_DIR: &str = "tables";

/// The longest key that a row can have. The engine panics over a longer one, be it only asked for.
const ROW_KEY_BYTES_MAX: usize = u16::MAX as usize;
/// How long to look for a gap between two commits, and the pause between two looks.
const GAP_PATIENCE: Duration = Duration::from_secs(2);
const GAP_PAUSE: Duration = Duration::from_micros(50);

/// The spaces of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Space {
    /// Versions of keys, in key order, newest first.
    Kv,
    /// Changes, in revision order.
    Rev,
    /// Everything else, under fixed names.
    Sys,
}

impl Space {
    pub const ALL: [Space; 3] = [Space::Kv, Space::Rev, Space::Sys];
}

/// Decides which versions a compaction of the engine may drop. Made anew for each compaction and shown the rows of one
/// run of tables in key order.
pub trait RowFilter: Send {
    /// Whether the row is to be dropped.
    fn drops(&mut self, key: &[u8], value: &[u8]) -> bool;
}

/// Makes a [`RowFilter`] for the space [`Space::Kv`].
// A seam, since the engine calls into the rules of `mvcc`, which stands above this module.
pub type MakeRowFilter = Arc<dyn Fn() -> Box<dyn RowFilter> + Send + Sync + std::panic::RefUnwindSafe>;

/// A failure of the store. Fatal for a write; a read may be tried again.
#[derive(Debug)]
pub enum StorageError {
    Open {
        path: PathBuf,
        source: Box<fjall::Error>,
    },
    Io {
        path: PathBuf,
        source: io::Error,
    },
    Engine {
        what: &'static str,
        source: Box<fjall::Error>,
    },
    /// Something in the store's directory that the engine did not put there, and that it would die of or take for its
    /// own.
    Foreign {
        path: PathBuf,
    },
    /// The tables can't be written anew beside the old ones.
    NoRoom {
        needed_bytes: u64,
        free_bytes: u64,
    },
    /// A file of the store that is not as it was written.
    Rotten {
        path: PathBuf,
        offset: u64,
        what: &'static str,
    },
    /// Rows in memory that do not reach the disk in all the time given.
    FlushHangs,
    /// A row that does not say what its place demands.
    Damaged {
        what: &'static str,
    },
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageError::Open { path, source } => match source.as_ref() {
                fjall::Error::Locked => write!(f, "{}: the store is open in another process", path.display()),
                fjall::Error::Io(error) | fjall::Error::Storage(lsm_tree::Error::Io(error)) => {
                    write!(f, "{}: the store can't be opened ({error})", path.display())
                }
                error => write!(f, "{}: the store is damaged ({error:?})", path.display()),
            },
            StorageError::Io { path, source } => write!(f, "{}: {source}", path.display()),
            StorageError::Foreign { path } => {
                write!(f, "{}: not a part of the store; move it to another place", path.display())
            }
            StorageError::Engine { what, source } => match source.as_ref() {
                fjall::Error::Io(error) | fjall::Error::Storage(lsm_tree::Error::Io(error)) => {
                    write!(f, "{what}: {error}")
                }
                error => write!(f, "{what}: {error:?}"),
            },
            StorageError::NoRoom { needed_bytes, free_bytes } => write!(
                f,
                "this takes up to {} MiB on the store's disk, and {} MiB are free; make room first",
                needed_bytes >> 20,
                free_bytes >> 20
            ),
            StorageError::Rotten { path, offset, what } => {
                write!(f, "{}: the store is damaged at offset {offset}: {what}", path.display())
            }
            StorageError::FlushHangs => write!(
                f,
                "rows in memory have not reached the disk for {} s; look at the disk, or restart this member",
                rewriting::FLUSH_WAIT_MAX.as_secs()
            ),
            StorageError::Damaged { what } => write!(f, "the store is damaged: {what}"),
        }
    }
}

impl std::error::Error for StorageError {}

impl StorageError {
    /// Whether the disk can't read what was written. It may pass.
    pub fn is_unreadable(&self) -> bool {
        match self {
            StorageError::Io { source, .. } => files::is_unreadable(source),
            StorageError::Open { source, .. } | StorageError::Engine { source, .. } => match source.as_ref() {
                fjall::Error::Io(error) | fjall::Error::Storage(lsm_tree::Error::Io(error)) => {
                    files::is_unreadable(error)
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Whether what is on disk is not what was written, so that trying again does not help.
    pub fn is_damage(&self) -> bool {
        match self {
            StorageError::Open { source, .. } | StorageError::Engine { source, .. } => match source.as_ref() {
                fjall::Error::Locked | fjall::Error::Poisoned | fjall::Error::KeyspaceDeleted => false,
                fjall::Error::Io(error) | fjall::Error::Storage(lsm_tree::Error::Io(error)) => {
                    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
                }
                _ => true,
            },
            StorageError::Rotten { .. } | StorageError::Damaged { .. } => true,
            StorageError::Io { .. }
            | StorageError::Foreign { .. }
            | StorageError::NoRoom { .. }
            | StorageError::FlushHangs => false,
        }
    }
}

/// Whether there is a directory with something in it.
pub fn has_entries(path: &Path) -> io::Result<bool> {
    match fs::read_dir(path) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The options of all spaces. The engine keeps those that a store was made with.
fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .manual_journal_persist(true)
        .max_memtable_size(u64::MAX)
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        // Otherwise a compaction keeps a block of rows in memory for each entry of a table's index, until the table
        // is whole. The entry has the block's last key, which the engine does not copy.
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        // Otherwise the filter of a table is one block of megabytes. Reads load it whole, and a compaction builds its last
        // one under the lock that every write passes.
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
}

fn engine(what: &'static str) -> impl FnOnce(fjall::Error) -> StorageError {
    move |source| StorageError::Engine { what, source: Box::new(source) }
}

/// The open store. Cheap to clone.
#[derive(Clone)]
pub struct Storage(Engine);

/// The keeper of the rows. A closed choice and not a trait: a release build has one, and no call through it.
#[derive(Clone)]
enum Engine {
    Fjall(Arc<Inner>),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::Memory),
}

struct Inner {
    // First, since they have to end before the engine does.
    _flusher: Helper,
    merging: Merging,
    path: PathBuf,
    database: Database,
    kv: Keyspace,
    rev: Keyspace,
    sys: Keyspace,
    /// Commits begun and ended, so that one that hangs can be named.
    begun: AtomicU64,
    ended: AtomicU64,
    memtables: Arc<Memtables>,
    tables: Tables,
    _write_back: WriteBack,
    /// Whether a read met damage since this was asked last.
    is_suspect: AtomicBool,
    rewriting: Arc<Rewriting>,
}

impl Storage {
    /// Opens the store in a directory of its own, or makes it.
    ///
    /// # Errors
    /// What hinders it, with the path and what to do.
    pub fn open(path: &Path, make_filter: MakeRowFilter) -> Result<Storage, StorageError> {
        if !has_entries(path).map_err(|source| StorageError::Io { path: path.to_owned(), source })? {
            Storage::make(path, &make_filter)?;
        }
        foreign::refuse(path)?;
        let inner = tables::free_later(path, || {
            damage::check_before_open(path)?;
            Storage::open_made(path, make_filter, BLOCK_CACHE_BYTES)
        })?;
        Ok(Storage(Engine::Fjall(inner)))
    }

    /// Makes a store in a directory of its own from rows that come in the order of [`Space::ALL`] and, within a space, of
    /// their keys. Durable when this returns; what a failure leaves behind is of no use.
    ///
    /// # Errors
    /// What the source or the disk reports, and `Damaged` when rows are out of order.
    pub fn fill(
        path: &Path,
        make_filter: MakeRowFilter,
        block_cache_bytes: u64,
        next: &mut dyn FnMut() -> Result<Option<(Space, Row)>, StorageError>,
    ) -> Result<Storage, StorageError> {
        let inner = Storage::open_made(path, make_filter, block_cache_bytes)?;
        let mut row = next()?;
        for space in Space::ALL {
            let mut ingestion = inner.space(space).start_ingestion().map_err(engine("rows can't be taken in"))?;
            let mut last: Option<Bytes> = None;
            while let Some((_, (key, value))) = row.take_if(|(of, _)| *of == space) {
                if last.as_ref().is_some_and(|last| *last >= key) {
                    return Err(StorageError::Damaged { what: "rows are out of order" });
                }
                ingestion
                    .write(fjall::Slice::from(key.clone()), fjall::Slice::from(value))
                    .map_err(engine("rows can't be taken in"))?;
                last = Some(key);
                row = next()?;
            }
            ingestion.finish().map_err(engine("rows can't be taken in"))?;
        }
        if row.is_some() {
            return Err(StorageError::Damaged { what: "rows are out of order" });
        }
        let storage = Storage(Engine::Fjall(inner));
        storage.persist()?;
        Ok(storage)
    }

    /// Makes the store under another name first: the engine does not open again what a crash left half made.
    fn make(path: &Path, make_filter: &MakeRowFilter) -> Result<(), StorageError> {
        let failed = |source| StorageError::Io { path: path.to_owned(), source };
        let half = path.with_extension("new");
        if has_entries(&half).map_err(failed)? {
            fs::remove_dir_all(&half).map_err(failed)?;
        }
        Storage(Engine::Fjall(Storage::open_made(&half, Arc::clone(make_filter), BLOCK_CACHE_BYTES)?)).persist()?;
        fs::rename(&half, path).map_err(failed)?;
        path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()).map_err(failed)
    }

    fn open_made(path: &Path, make_filter: MakeRowFilter, block_cache_bytes: u64) -> Result<Arc<Inner>, StorageError> {
        let failed = |source| StorageError::Open { path: path.to_owned(), source: Box::new(source) };
        let (_write_back, rewriting) = (WriteBack::start(path), Arc::<Rewriting>::default());
        let filters = filters::by_space(make_filter, _write_back.pace(), Arc::clone(&rewriting));
        let database = Database::builder(path)
            .cache_size(block_cache_bytes)
            .max_cached_files(Some(Shares::of_this_process().tables))
            .max_journaling_size(JOURNAL_BYTES_MAX)
            .journal_compression(CompressionType::None)
            .manual_journal_persist(true)
            .worker_threads(WORKER_THREADS)
            .with_compaction_filter_factories(Arc::new(filters))
            .open()
            .map_err(failed)?;
        helper::yield_to_requests();
        // Rows of `rev` are never looked up one by one.
        let unfiltered = || {
            options()
                .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(0.0))))
        };
        let kv = database.keyspace("kv", || options().compaction_strategy(merging::late())).map_err(failed)?;
        let rev = database.keyspace("rev", unfiltered).map_err(failed)?;
        let sys = database.keyspace("sys", options).map_err(failed)?;
        let (begun, ended) = (AtomicU64::new(0), AtomicU64::new(0));
        let (memtables, tables) = (Arc::<Memtables>::default(), Tables::default());
        let no_thread = |source| StorageError::Io { path: path.to_owned(), source };
        let merging = Merging::start(database.clone(), kv.clone()).map_err(no_thread)?;
        let flusher = flusher::start(flusher::Parts {
            database: database.clone(),
            spaces: [&kv, &rev, &sys].map(Keyspace::clone),
            memtables: Arc::clone(&memtables),
            rewriting: Arc::clone(&rewriting),
            pace: _write_back.pace(),
            worker_merges: merging.is_left_to_worker(),
        });
        let _flusher = flusher.map_err(no_thread)?;
        let path = path.to_owned();
        let is_suspect = AtomicBool::new(false);
        Ok(Arc::new(Inner {
            _flusher,
            merging,
            path,
            database,
            kv,
            rev,
            sys,
            begun,
            ended,
            memtables,
            tables,
            rewriting,
            _write_back,
            is_suspect,
        }))
    }

    /// The store of a simulated member.
    #[cfg(any(test, feature = "testing"))]
    pub fn in_memory(rows: &memory::Memory, make_filter: MakeRowFilter) -> Storage {
        rows.open(make_filter);
        Storage(Engine::Memory(rows.clone()))
    }

    pub fn batch(&self) -> Batch {
        match &self.0 {
            Engine::Fjall(inner) => Batch(Rows::Fjall(Arc::clone(inner), inner.database.batch())),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => Batch(Rows::Memory(memory.clone(), memory::Batch::default())),
        }
    }

    /// A view of all spaces as of the last commit. To be dropped soon: it keeps old tables alive.
    pub fn view(&self) -> View {
        match &self.0 {
            Engine::Fjall(inner) => View(Seen::Fjall(Arc::clone(inner), inner.database.snapshot())),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => View(Seen::Memory(memory.view())),
        }
    }

    /// The same, of whole commits. The engine may show a part of one that is being written, if it changes its tables at that
    /// moment. Waits for a gap between two commits.
    pub(crate) fn settled_view(&self) -> View {
        let inner = match &self.0 {
            Engine::Fjall(inner) => inner,
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => return self.view(),
        };
        let waiting = Stopwatch::start();
        loop {
            let ended = inner.ended.load(Ordering::Acquire);
            let is_quiet = || inner.begun.load(Ordering::Acquire) == ended;
            if is_quiet() {
                let view = self.view();
                if is_quiet() {
                    return view;
                }
            }
            if waiting.elapsed() > GAP_PATIENCE {
                // The disk hangs, and so does that commit: it changes nothing now.
                return self.view();
            }
            std::thread::sleep(GAP_PAUSE);
        }
    }

    /// The newest row under this key.
    pub fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if key.len() > ROW_KEY_BYTES_MAX {
            return Ok(None);
        }
        match &self.0 {
            Engine::Fjall(inner) => {
                let row = inner.space(space).get(key).map_err(|error| inner.unreadable(error))?;
                Ok(row.map(Bytes::from))
            }
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => Ok(memory.get(space, key)),
        }
    }

    /// Makes every commit so far durable.
    pub fn persist(&self) -> Result<(), StorageError> {
        match &self.0 {
            Engine::Fjall(inner) => {
                inner.merging.check()?;
                inner.database.persist(PersistMode::SyncAll).map_err(engine("the store can't be synced"))
            }
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => memory.persist(),
        }
    }

    /// Refuses work for which the disk has no room. The engine takes no write any more once one fails for want of it.
    pub fn check_room(&self, needed_bytes: u64) -> Result<(), StorageError> {
        match &self.0 {
            Engine::Fjall(inner) => inner.check_room(needed_bytes),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => Ok(()),
        }
    }

    /// Flushes what is in memory to tables, so that the engine looks for something to compact; all spaces, since a journal
    /// goes only when every one of its rows is in a table.
    pub(crate) fn nudge(&self) -> Result<(), StorageError> {
        match &self.0 {
            Engine::Fjall(inner) => inner.nudge(),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => memory.nudge(),
        }
    }

    /// Rewrites all tables without what is dropped in them, which leaves so many bytes of rows at most. Reads and writes go on
    /// meanwhile.
    pub fn rewrite(&self, left_bytes: u64) -> Result<(), StorageError> {
        match &self.0 {
            Engine::Fjall(inner) => inner.rewrite(left_bytes),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => memory.rewrite(),
        }
    }

    /// Drops the tables of `rev` all of whose rows lie in the range, as a whole; others stay as they are.
    pub(crate) fn drop_rev_tables(&self, below: &[u8]) -> Result<(), StorageError> {
        match &self.0 {
            Engine::Fjall(inner) => inner
                .rev
                .tree
                .drop_range::<&[u8], _>((Bound::Unbounded, Bound::Excluded(below)))
                .map_err(|error| engine("old tables can't be dropped")(fjall::Error::Storage(error))),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => memory.drop_rev_tables(below),
        }
    }

    /// Bytes that the spaces take: of tables on disk, and of rows in memory that will be in tables. The journal holds
    /// those rows a second time and many that are gone; it has bounds of its own, and nobody can make it smaller.
    pub fn allocated_bytes(&self) -> u64 {
        match &self.0 {
            Engine::Fjall(inner) => {
                // Tables first: rows that become one meanwhile are missed until the next look, not counted twice.
                let tables: u64 = inner.spaces().into_iter().map(Keyspace::disk_space).sum();
                tables + inner.memtables.unflushed_bytes(inner.trees())
            }
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(memory) => memory.allocated_bytes(),
        }
    }

    /// Reads all tables, and calls `pause` with the bytes read since the last call.
    ///
    /// # Errors
    /// `Rotten` when one is not as it was written.
    pub fn check_tables(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        match &self.0 {
            Engine::Fjall(inner) => {
                let mut check = |table: &Table| damage::check_table(&table.path, table.checksum().into_u128(), pause);
                inner.trees().try_for_each(|tree| tables::read_each(tree, &mut check))
            }
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => Ok(()),
        }
    }

    /// Whether a read met damage since this was asked last.
    pub fn take_suspicion(&self) -> bool {
        match &self.0 {
            Engine::Fjall(inner) => inner.is_suspect.swap(false, Ordering::Relaxed),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => false,
        }
    }

    /// The number of the commit under way, if there is one.
    pub fn commit_under_way(&self) -> Option<u64> {
        match &self.0 {
            Engine::Fjall(inner) => {
                let begun = inner.begun.load(Ordering::Acquire);
                (inner.ended.load(Ordering::Acquire) != begun).then_some(begun)
            }
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => None,
        }
    }

    /// Frees rows that were written to tables and tables that were written anew, and says how many memtables that were. From
    /// a thread that has time, ten times a second.
    pub fn free_memtables(&self) -> usize {
        match &self.0 {
            Engine::Fjall(inner) => {
                // Writes are refused before the disk is full, and tables that nobody needs must not bring that about.
                let is_short = files::room::left_bytes(&inner.path) < files::room::kept_bytes();
                inner.tables.look(inner.trees(), is_short);
                inner.memtables.free()
            }
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => 0,
        }
    }
}

impl Inner {
    fn nudge(&self) -> Result<(), StorageError> {
        // With many closed memtables the engine makes writers wait, and these are flushed anyway.
        for space in self.spaces().into_iter().filter(|space| flusher::may_close(space)) {
            self.close(space).map_err(engine("rows in memory can't be flushed"))?;
        }
        Ok(())
    }

    /// A read has failed.
    fn unreadable(&self, error: fjall::Error) -> StorageError {
        let error = engine("a row can't be read")(error);
        if error.is_damage() {
            self.is_suspect.store(true, Ordering::Relaxed);
        }
        error
    }

    fn commit(&self, rows: fjall::OwnedWriteBatch) -> Result<(), StorageError> {
        self.merging.check()?;
        self.wait_for_rewrite();
        self.begun.fetch_add(1, Ordering::AcqRel);
        let result = rows.commit();
        self.memtables.note(self.trees());
        self.ended.fetch_add(1, Ordering::AcqRel);
        result.map_err(engine("a batch can't be written"))
    }

    fn spaces(&self) -> [&Keyspace; 3] {
        [&self.kv, &self.rev, &self.sys]
    }

    fn trees(&self) -> impl Iterator<Item = &AnyTree> + Clone {
        self.spaces().into_iter().map(|space| &space.tree)
    }

    fn space(&self, space: Space) -> &Keyspace {
        match space {
            Space::Kv => &self.kv,
            Space::Rev => &self.rev,
            Space::Sys => &self.sys,
        }
    }
}

/// Rows to be written together or not at all.
pub struct Batch(Rows);

enum Rows {
    Fjall(Arc<Inner>, fjall::OwnedWriteBatch),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::Memory, memory::Batch),
}

impl Batch {
    pub fn put(&mut self, space: Space, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        match &mut self.0 {
            Rows::Fjall(inner, rows) => {
                rows.insert(inner.space(space), fjall::Slice::from(key.into()), fjall::Slice::from(value.into()));
            }
            #[cfg(any(test, feature = "testing"))]
            Rows::Memory(_, rows) => rows.put(space, key.into(), Some(value.into())),
        }
    }

    pub fn remove(&mut self, space: Space, key: impl Into<Bytes>) {
        match &mut self.0 {
            Rows::Fjall(inner, rows) => rows.remove(inner.space(space), fjall::Slice::from(key.into())),
            #[cfg(any(test, feature = "testing"))]
            Rows::Memory(_, rows) => rows.put(space, key.into(), None),
        }
    }

    /// Writes the rows. From a plain thread: the engine makes the writer wait when it can't keep up.
    ///
    /// # Errors
    /// Fatal: whether the rows are in the store is not known.
    pub fn commit(self) -> Result<(), StorageError> {
        match self.0 {
            Rows::Fjall(inner, rows) => inner.commit(rows),
            #[cfg(any(test, feature = "testing"))]
            Rows::Memory(memory, rows) => memory.commit(rows),
        }
    }
}

/// All spaces as of one commit.
pub struct View(Seen);

enum Seen {
    Fjall(Arc<Inner>, Snapshot),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::View),
}

/// One row: key and value.
pub type Row = (Bytes, Bytes);

/// The rows of a scan, by either engine.
enum Scan<I> {
    Fjall(I),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::Scan),
}

impl View {
    pub fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if key.len() > ROW_KEY_BYTES_MAX {
            return Ok(None);
        }
        match &self.0 {
            Seen::Fjall(inner, snapshot) => {
                let row = snapshot.get(inner.space(space), key).map_err(|error| inner.unreadable(error))?;
                Ok(row.map(Bytes::from))
            }
            #[cfg(any(test, feature = "testing"))]
            Seen::Memory(view) => Ok(view.get(space, key)),
        }
    }

    /// All rows of a space, in key order. They outlive the view, and hold on only to what is stored now: a view holds on to all
    /// that is written later, too.
    pub fn all(&self, space: Space) -> Box<dyn Iterator<Item = Result<Row, StorageError>> + Send> {
        match &self.0 {
            Seen::Fjall(inner, snapshot) => {
                let (read_from, tree) = (Arc::clone(inner), &inner.space(space).tree);
                Box::new(tree.range::<&[u8], _>(.., snapshot.seqno(), None).map(move |guard| {
                    let row = guard.into_inner().map_err(fjall::Error::Storage);
                    let (key, value) = row.map_err(|error| read_from.unreadable(error))?;
                    Ok((Bytes::from(key), Bytes::from(value)))
                }))
            }
            #[cfg(any(test, feature = "testing"))]
            Seen::Memory(view) => Box::new(view.scan(space, (Bound::Unbounded, Bound::Unbounded)).map(Ok)),
        }
    }

    /// The rows between the bounds, in key order. Bounds may be longer than any row's key.
    pub fn scan(
        &self,
        space: Space,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = Result<Row, StorageError>> + use<> {
        let bounds = cut(bounds);
        match &self.0 {
            Seen::Fjall(inner, snapshot) => {
                let read_from = Arc::clone(inner);
                Scan::Fjall(snapshot.range::<&[u8], _>(inner.space(space), bounds).map(move |guard| {
                    let (key, value) = guard.into_inner().map_err(|error| read_from.unreadable(error))?;
                    Ok((Bytes::from(key), Bytes::from(value)))
                }))
            }
            #[cfg(any(test, feature = "testing"))]
            Seen::Memory(view) => Scan::Memory(view.scan(space, bounds)),
        }
    }
}

/// The same rows, by bounds as long as a row's key at most: one that begins with a longer bound's first bytes and is no
/// longer than they are is below that bound.
fn cut<'a>((low, high): (Bound<&'a [u8]>, Bound<&'a [u8]>)) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let cut = |bound: Bound<&'a [u8]>| match bound {
        Bound::Included(key) | Bound::Excluded(key) => {
            key.get(..ROW_KEY_BYTES_MAX + 1).map(|key| &key[..key.len() - 1])
        }
        Bound::Unbounded => None,
    };
    (cut(low).map_or(low, Bound::Excluded), cut(high).map_or(high, Bound::Included))
}

impl<I: Iterator<Item = Result<Row, StorageError>>> Iterator for Scan<I> {
    type Item = Result<Row, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Scan::Fjall(rows) => rows.next(),
            #[cfg(any(test, feature = "testing"))]
            Scan::Memory(rows) => rows.next().map(Ok),
        }
    }
}

impl<I: DoubleEndedIterator<Item = Result<Row, StorageError>>> DoubleEndedIterator for Scan<I> {
    fn next_back(&mut self) -> Option<Self::Item> {
        match self {
            Scan::Fjall(rows) => rows.next_back(),
            #[cfg(any(test, feature = "testing"))]
            Scan::Memory(rows) => rows.next_back().map(Ok),
        }
    }
}

#[cfg(test)]
pub mod tests {
    use std::ops::RangeBounds;

    use super::*;
    use crate::mvcc::filter::Floor;

    /// Bytes that can't be compressed.
    pub struct Noise(pub u32);

    impl Noise {
        pub fn bytes(&mut self, count: usize) -> Bytes {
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
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let commit = |key: &'static str| {
            let mut batch = storage.batch();
            batch.put(Space::Kv, key, "1");
            batch.put(Space::Rev, key, "1");
            batch.commit().unwrap();
        };
        commit("a");
        assert_eq!(storage.free_memtables(), 0);
        storage.rewrite(u64::MAX).unwrap();
        commit("b");
        // The engine lets go of what it has flushed at its next turn.
        storage.rewrite(u64::MAX).unwrap();
        assert!(storage.free_memtables() >= 2);
        assert_eq!(storage.free_memtables(), 0);
        assert_eq!(storage.get(Space::Kv, b"a").unwrap().unwrap(), "1");
    }

    #[test]
    fn rows_are_counted_once_on_their_way_to_a_table() {
        const ROW_BYTES: usize = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let empty = storage.allocated_bytes();
        let mut noise = Noise(1);
        for key in ["a", "b", "c", "d"] {
            let mut batch = storage.batch();
            batch.put(Space::Rev, key, noise.bytes(ROW_BYTES));
            batch.commit().unwrap();
        }
        let grown = || (storage.allocated_bytes() - empty) / ROW_BYTES as u64;
        assert_eq!(grown(), 4);
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let tree = &inner.rev.tree;
        tree.rotate_memtable().unwrap();
        assert_eq!(grown(), 4, "closed");
        // The engine takes its own count down only after this.
        tree.flush(&tree.get_flush_lock(), 0).unwrap();
        assert_eq!(grown(), 4, "in a table");
    }

    #[test]
    fn rows_are_sought_by_bounds_longer_than_any_key() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let longest = vec![b'm'; ROW_KEY_BYTES_MAX];
        let keys = [b"a".to_vec(), longest.clone(), b"n".to_vec()];
        let mut batch = storage.batch();
        for key in &keys {
            batch.put(Space::Kv, key.clone(), "1");
        }
        batch.commit().unwrap();
        let view = storage.view();
        let below = [&longest[..], b"a"].concat();
        let above = [&longest[1..], b"n", b"a"].concat();
        let ends = [&below, &above, &longest, &keys[0], &keys[2]];
        let bounds = ends.map(|key| [Bound::Included(&key[..]), Bound::Excluded(&key[..])]).concat();
        for (low, high) in bounds.iter().flat_map(|low| bounds.iter().map(|high| (*low, *high))) {
            let found: Vec<Bytes> = view.scan(Space::Kv, (low, high)).map(|row| row.unwrap().0).collect();
            let within = |key: &&Vec<u8>| RangeBounds::<[u8]>::contains(&(low, high), &key[..]);
            assert_eq!(found, keys.iter().filter(within).collect::<Vec<_>>());
        }
        assert!(view.get(Space::Kv, &longest).unwrap().is_some());
        assert_eq!(view.get(Space::Kv, &below).unwrap(), None);
        assert_eq!(storage.get(Space::Kv, &below).unwrap(), None);
    }

    #[test]
    fn what_a_crash_left_half_made_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        let (half, whole) = (dir.path().join("store.new"), dir.path().join("store"));
        fs::create_dir_all(half.join("keyspaces")).unwrap();
        fs::write(half.join("0.jnl"), "").unwrap();
        let storage = Storage::open(&whole, Floor::new().filters()).unwrap();
        let mut batch = storage.batch();
        batch.put(Space::Sys, "a", "1");
        batch.commit().unwrap();
        storage.persist().unwrap();
        drop(storage);
        assert!(!half.exists());
        let storage = Storage::open(&whole, Floor::new().filters()).unwrap();
        assert_eq!(storage.get(Space::Sys, b"a").unwrap().unwrap(), "1");
    }

    #[test]
    fn what_does_not_belong_in_the_store_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        drop(Storage::open(&store, Floor::new().filters()).unwrap());
        for foreign in ["x.jnl", "7.jnl", "keyspaces/backup", "keyspaces/9", "keyspaces/1/tables/old"] {
            let path = store.join(foreign);
            fs::create_dir(&path).unwrap();
            let error = Storage::open(&store, Floor::new().filters()).err().unwrap().to_string();
            assert_eq!(error, format!("{}: not a part of the store; move it to another place", path.display()));
            fs::remove_dir(&path).unwrap();
        }
        fs::write(store.join("x.jnl"), "").unwrap();
        assert!(Storage::open(&store, Floor::new().filters()).is_err());
        fs::remove_file(store.join("x.jnl")).unwrap();
        // Plain files elsewhere do no harm.
        fs::write(store.join("notes"), "").unwrap();
        fs::write(store.join("keyspaces/notes"), "").unwrap();
        Storage::open(&store, Floor::new().filters()).unwrap();
    }
}
