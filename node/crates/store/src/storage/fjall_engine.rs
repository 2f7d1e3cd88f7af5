//! The storage engine of a real member: fjall 3.1, an LSM tree. Starts and owns the workarounds in the sibling modules.
//!
//! A failed write poisons fjall's database: every later commit fails, and the process must stop. fjall merges tables only after
//! a flush, so a flush is the way to trigger a merge. FIFO compaction, key-value separation and `clear()` are not used.

use std::fs::{self, File};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{CompressionType, Database, KeyspaceCreateOptions, PersistMode, Readable as _, Slice, Snapshot};
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::{FileLimits, disk_reserve};
use lsm_tree::{AbstractTree as _, AnyTree, Guard as _, Table};

use super::engine_thread::{self, EngineThread};
use super::error::{StorageError, engine_error};
use super::major_compaction::RewriteThrottle;
use super::memtables::Memtables;
use super::merging::{self, MergeThread};
use super::tables::{self, Tables};
use super::write_back::WriteBack;
use super::{
    BLOCK_CACHE_BYTES, FilterFactory, KeyBounds, Keyspace, Record, corruption, filters, flusher, foreign, has_entries,
};

/// The journal size at which fjall forces a flush. This is the least that it allows, since a start reads all journals.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// fjall's own threads. With two, it reserves the first for flushes, which then requeues each compaction in a busy loop. That
/// costs a tenth of a put's CPU. [`flusher`] and [`merging`] do most of the work.
const WORKER_THREADS: usize = 1;

/// fjall's directory layout. It numbers the keyspaces: its own, and then those of [`Keyspace::ALL`].
pub(super) const KEYSPACES_DIR: &str = "keyspaces";
pub(super) const KEYSPACE_DIRS: [&str; 4] = ["0", "1", "2", "3"];
pub(super) const TABLES_DIR: &str = "tables";

/// How long to wait for a gap between two commits, and the poll interval.
const GAP_TIMEOUT: Duration = Duration::from_secs(2);
const GAP_POLL: Duration = Duration::from_micros(50);

pub(super) struct FjallEngine {
    // The threads come first, since they must stop before the database is dropped.
    _flush_thread: EngineThread,
    pub(super) merging: MergeThread,
    pub(super) path: PathBuf,
    pub(super) database: Database,
    pub(super) kv: fjall::Keyspace,
    pub(super) rev: fjall::Keyspace,
    pub(super) sys: fjall::Keyspace,
    /// The numbers of commits begun and ended. They identify a commit that hangs.
    begun: AtomicU64,
    ended: AtomicU64,
    memtables: Arc<Memtables>,
    pub(super) tables: Tables,
    _write_back: WriteBack,
    /// Set when a read meets corruption.
    pub(super) saw_corruption: AtomicBool,
    pub(super) rewriting: Arc<RewriteThrottle>,
}

impl FjallEngine {
    pub(super) fn open(path: &Path, make_filter: FilterFactory) -> Result<Arc<Self>, StorageError> {
        if !has_entries(path).map_err(|source| StorageError::Io { path: path.to_owned(), source })? {
            Self::create(path, &make_filter)?;
        }
        foreign::refuse(path)?;
        tables::with_deferred_deletes(path, || {
            corruption::check_before_open(path)?;
            Self::start(path, make_filter, BLOCK_CACHE_BYTES)
        })
    }

    /// Creates the store under a temporary name, since fjall can't reopen a store that a crash left half created.
    fn create(path: &Path, make_filter: &FilterFactory) -> Result<(), StorageError> {
        let failed = |source| StorageError::Io { path: path.to_owned(), source };
        let temporary = path.with_extension("new");
        if has_entries(&temporary).map_err(failed)? {
            fs::remove_dir_all(&temporary).map_err(failed)?;
        }
        Self::start(&temporary, Arc::clone(make_filter), BLOCK_CACHE_BYTES)?.persist()?;
        fs::rename(&temporary, path).map_err(failed)?;
        path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()).map_err(failed)
    }

    /// Opens fjall's database without any check of its files, and starts the background threads.
    pub(super) fn start(path: &Path, make_filter: FilterFactory, cache_bytes: u64) -> Result<Arc<Self>, StorageError> {
        let failed = |source| StorageError::Open { path: path.to_owned(), source: Box::new(source) };
        let (_write_back, rewriting) = (WriteBack::start(path), Arc::<RewriteThrottle>::default());
        let filters = filters::by_keyspace(make_filter, _write_back.pacer(), Arc::clone(&rewriting));
        let database = Database::builder(path)
            .cache_size(cache_bytes)
            .max_cached_files(Some(FileLimits::of_this_process().tables))
            .max_journaling_size(JOURNAL_BYTES_MAX)
            .journal_compression(CompressionType::None)
            .manual_journal_persist(true)
            .worker_threads(WORKER_THREADS)
            .with_compaction_filter_factories(Arc::new(filters))
            .open()
            .map_err(failed)?;
        engine_thread::lower_worker_priority();
        // `rev` has no point lookups, so it needs no Bloom filter.
        let no_bloom = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(0.0));
        let unfiltered = || options().filter_policy(FilterPolicy::all(no_bloom));
        let kv =
            database.keyspace("kv", || options().compaction_strategy(merging::worker_strategy())).map_err(failed)?;
        let rev = database.keyspace("rev", unfiltered).map_err(failed)?;
        let sys = database.keyspace("sys", options).map_err(failed)?;
        let memtables = Arc::<Memtables>::default();
        let no_thread = |source| StorageError::Io { path: path.to_owned(), source };
        let merging = MergeThread::start(database.clone(), kv.clone()).map_err(no_thread)?;
        let flusher = flusher::start(flusher::Flusher {
            database: database.clone(),
            keyspaces: [&kv, &rev, &sys].map(fjall::Keyspace::clone),
            memtables: Arc::clone(&memtables),
            rewriting: Arc::clone(&rewriting),
            pacer: _write_back.pacer(),
            worker_merges: merging.worker_merges(),
        });
        Ok(Arc::new(Self {
            _flush_thread: flusher.map_err(no_thread)?,
            merging,
            path: path.to_owned(),
            database,
            kv,
            rev,
            sys,
            begun: AtomicU64::new(0),
            ended: AtomicU64::new(0),
            memtables,
            tables: Tables::default(),
            rewriting,
            _write_back,
            saw_corruption: AtomicBool::new(false),
        }))
    }

    /// Writes sorted records straight into tables, and syncs. See [`super::Storage::bulk_load`].
    pub(super) fn ingest(
        &self,
        next: &mut dyn FnMut() -> Result<Option<(Keyspace, Record)>, StorageError>,
    ) -> Result<(), StorageError> {
        const UNSORTED: StorageError = StorageError::CorruptRecord { what: "records are out of order" };
        let failed = || engine_error("records can't be ingested");
        let mut record = next()?;
        for keyspace in Keyspace::ALL {
            let mut ingestion = self.keyspace(keyspace).start_ingestion().map_err(failed())?;
            let mut last: Option<Bytes> = None;
            while let Some((_, (key, value))) = record.take_if(|(next, _)| *next == keyspace) {
                if last.as_ref().is_some_and(|last| *last >= key) {
                    return Err(UNSORTED);
                }
                ingestion.write(Slice::from(key.clone()), Slice::from(value)).map_err(failed())?;
                last = Some(key);
                record = next()?;
            }
            ingestion.finish().map_err(failed())?;
        }
        if record.is_some() { Err(UNSORTED) } else { self.persist() }
    }

    pub(super) fn batch(self: &Arc<Self>) -> FjallBatch {
        FjallBatch { engine: Arc::clone(self), batch: self.database.batch() }
    }

    pub(super) fn view(self: &Arc<Self>) -> FjallView {
        FjallView { engine: Arc::clone(self), snapshot: self.database.snapshot() }
    }

    /// Opens a view while no commit runs. fjall may show a part of a running commit, if it changes its tables at that moment.
    pub(super) fn view_between_commits(self: &Arc<Self>) -> FjallView {
        let waiting = Stopwatch::start();
        loop {
            let ended = self.ended.load(Ordering::Acquire);
            let is_idle = || self.begun.load(Ordering::Acquire) == ended;
            if is_idle() {
                let view = self.view();
                if is_idle() {
                    return view;
                }
            }
            if waiting.elapsed() > GAP_TIMEOUT {
                // The disk hangs, and so does the running commit. It changes nothing now.
                return self.view();
            }
            std::thread::sleep(GAP_POLL);
        }
    }

    pub(super) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.keyspace(keyspace).get(key).map_err(|error| self.read_error(error))?.map(Bytes::from))
    }

    pub(super) fn commit(&self, batch: fjall::OwnedWriteBatch) -> Result<(), StorageError> {
        self.merging.check()?;
        self.wait_for_rewrite();
        self.begun.fetch_add(1, Ordering::AcqRel);
        let result = batch.commit();
        self.memtables.track(self.trees());
        self.ended.fetch_add(1, Ordering::AcqRel);
        result.map_err(engine_error("a batch can't be written"))
    }

    pub(super) fn running_commit(&self) -> Option<u64> {
        let begun = self.begun.load(Ordering::Acquire);
        (self.ended.load(Ordering::Acquire) != begun).then_some(begun)
    }

    pub(super) fn persist(&self) -> Result<(), StorageError> {
        self.merging.check()?;
        self.database.persist(PersistMode::SyncAll).map_err(engine_error("the store can't be synced"))
    }

    pub(super) fn start_flush(&self) -> Result<(), StorageError> {
        // One more sealed memtable can stall writers. A keyspace that has many is about to be flushed anyway.
        for keyspace in self.keyspaces().into_iter().filter(|keyspace| flusher::may_seal(keyspace)) {
            self.seal(keyspace).map_err(engine_error("memtables can't be flushed"))?;
        }
        Ok(())
    }

    pub(super) fn drop_rev_tables(&self, below: &[u8]) -> Result<(), StorageError> {
        let dropped = self.rev.tree.drop_range::<&[u8], _>((Bound::Unbounded, Bound::Excluded(below)));
        dropped.map_err(fjall::Error::Storage).map_err(engine_error("old tables can't be dropped"))
    }

    pub(super) fn allocated_bytes(&self) -> u64 {
        // Tables first: records that are flushed meanwhile are then missed until the next call, and not counted twice.
        let tables: u64 = self.keyspaces().into_iter().map(fjall::Keyspace::disk_space).sum();
        tables + self.memtables.unflushed_bytes(self.trees())
    }

    pub(super) fn check_tables(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        let mut check = |table: &Table| corruption::check_table(&table.path, table.checksum().into_u128(), pause);
        self.trees().try_for_each(|tree| tables::read_each(tree, &mut check))
    }

    pub(super) fn free_memtables(&self) -> usize {
        // Writes are refused before the disk is full, and obsolete tables must not be the cause.
        let is_low_on_space = disk_reserve::available_bytes(&self.path) < disk_reserve::reserved_bytes();
        self.tables.poll(self.trees(), is_low_on_space);
        self.memtables.free()
    }

    /// Wraps the error of a read, and flags corruption.
    fn read_error(&self, error: fjall::Error) -> StorageError {
        let error = engine_error("a record can't be read")(error);
        if error.is_corruption() {
            self.saw_corruption.store(true, Ordering::Relaxed);
        }
        error
    }

    pub(super) fn keyspaces(&self) -> [&fjall::Keyspace; 3] {
        [&self.kv, &self.rev, &self.sys]
    }

    pub(super) fn trees(&self) -> impl Iterator<Item = &AnyTree> + Clone {
        self.keyspaces().into_iter().map(|keyspace| &keyspace.tree)
    }

    pub(super) fn keyspace(&self, keyspace: Keyspace) -> &fjall::Keyspace {
        self.keyspaces()[keyspace as usize]
    }
}

/// The options of all keyspaces. fjall persists them, so an existing store keeps its own.
fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .manual_journal_persist(true)
        .max_memtable_size(u64::MAX)
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        // Otherwise an LSM compaction keeps every block of a table in memory until the table is complete. Each index entry
        // holds its block's last key, which fjall does not copy.
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        // Otherwise a table's Bloom filter is one block of megabytes. Reads load it whole, and an LSM compaction builds its
        // last one under the lock that every write takes.
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
}

pub(super) struct FjallBatch {
    engine: Arc<FjallEngine>,
    batch: fjall::OwnedWriteBatch,
}

impl FjallBatch {
    pub(super) fn put(&mut self, keyspace: Keyspace, key: Bytes, value: Bytes) {
        self.batch.insert(self.engine.keyspace(keyspace), Slice::from(key), Slice::from(value));
    }

    pub(super) fn remove(&mut self, keyspace: Keyspace, key: Bytes) {
        self.batch.remove(self.engine.keyspace(keyspace), Slice::from(key));
    }

    pub(super) fn commit(self) -> Result<(), StorageError> {
        self.engine.commit(self.batch)
    }
}

pub(super) struct FjallView {
    engine: Arc<FjallEngine>,
    snapshot: Snapshot,
}

impl FjallView {
    pub(super) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value = self.snapshot.get(self.engine.keyspace(keyspace), key);
        Ok(value.map_err(|error| self.engine.read_error(error))?.map(Bytes::from))
    }

    pub(super) fn all(&self, keyspace: Keyspace) -> impl Iterator<Item = Result<Record, StorageError>> + Send + use<> {
        let (engine, tree) = (Arc::clone(&self.engine), &self.engine.keyspace(keyspace).tree);
        tree.range::<&[u8], _>(.., self.snapshot.seqno(), None).map(move |guard| {
            let (key, value) = guard.into_inner().map_err(|error| engine.read_error(fjall::Error::Storage(error)))?;
            Ok((Bytes::from(key), Bytes::from(value)))
        })
    }

    pub(super) fn scan(
        &self,
        keyspace: Keyspace,
        bounds: KeyBounds<'_>,
    ) -> impl DoubleEndedIterator<Item = Result<Record, StorageError>> + use<> {
        let engine = Arc::clone(&self.engine);
        self.snapshot.range::<&[u8], _>(self.engine.keyspace(keyspace), bounds).map(move |guard| {
            let (key, value) = guard.into_inner().map_err(|error| engine.read_error(error))?;
            Ok((Bytes::from(key), Bytes::from(value)))
        })
    }
}
