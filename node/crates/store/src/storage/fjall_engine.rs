//! The storage engine of a real member: a write buffer, fjall's LSM trees, and value files.
//!
//! ```text
//!  commit --+--> large values --> value files <-- garbage collection
//!           |                          ^ pointers
//!           +--> write buffer --flush--> trees <-- merges
//! ```
//!
//! A flush that meets a full disk is retried, and so is any failed merge. After any other failure of a flush, every
//! commit fails and the process must stop.

use std::fs;
use std::ops::{Bound, Deref};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Sender, bounded};
use kuorum_base::error;
use kuorum_base::files::FileLimits;
use parking_lot::{Mutex, RwLock};

use super::backpressure::{Backlog, L0_RUNS_BLOCKED};
use super::batch::{LargeVersion, Writes};
use super::engine_thread::EngineThread;
use super::error::{StorageError, engine_error, io_error};
use super::filters::{self, Filters, RevFloor};
use super::flusher::{self, FlushRequest};
use super::garbage::GarbageCounters;
use super::merging::MergeState;
use super::space::SpaceState;
use super::tables::{self, Tables};
use super::trees::{KEYSPACES_DIR, TreeLimits, Trees, UNUSED_KEY};
use super::values::{self, Appender, KnownCorruption, Layout, Pointer, ValueDir, ValueDirOptions, ValueFiles};
use super::view::{FjallView, Sources};
use super::write_back::WriteBack;
use super::{
    BulkLoad, CacheSizes, EngineOptions, FilterFactory, Keyspace, StorageLimits, corruption, fixed_files, foreign,
    has_entries, journal, sync_dir,
};

/// Value files get the file descriptors of the store divided by this, and tables the rest.
const VALUE_FILES_DIVISOR: usize = 4;
/// How often a commit that must wait checks the backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(1);

/// The engine with its threads, which end when this is dropped.
pub(super) struct RunningEngine {
    _threads: [EngineThread; 2],
    engine: Arc<FjallEngine>,
}

pub(super) struct FjallEngine {
    pub(super) path: PathBuf,
    pub(super) limits: StorageLimits,
    pub(super) trees: Trees,
    pub(super) tables: Tables,
    pub(super) values: Arc<ValueDir>,
    // A lock, since any thread reads. It is held to copy or replace a pointer.
    sources: RwLock<Arc<Sources>>,
    // A lock, since the apply thread and the disk thread both commit. It is held for a commit, and to freeze the
    // buffer.
    pub(super) appender: Mutex<Appender>,
    flushes: Sender<FlushRequest>,
    /// Held while a flush adds tables.
    // A lock, since a census and a step of a rewrite need trees that no flush changes.
    pub(super) flushing: Mutex<()>,
    pub(super) merges: MergeState,
    pub(super) garbage: GarbageCounters,
    pub(super) filters: Filters,
    pub(super) space: SpaceState,
    rev_floor: RevFloor,
    pub(super) write_back: WriteBack,
    has_failed: AtomicBool,
    /// The numbers of commits begun and ended. They identify a commit that hangs.
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Deref for RunningEngine {
    type Target = Arc<FjallEngine>;

    fn deref(&self) -> &Self::Target {
        &self.engine
    }
}

impl RunningEngine {
    pub(super) fn open(path: &Path, make_filter: FilterFactory, limits: StorageLimits) -> Result<Self, StorageError> {
        let options = EngineOptions { limits, block_cache_bytes: CacheSizes::of_this_process().blocks_bytes };
        if !has_entries(path).map_err(io_error(path))? {
            Self::create(path, &make_filter, options)?;
        }
        foreign::refuse(path)?;
        tables::with_deferred_deletes(path, || {
            corruption::check_before_open(path)?;
            foreign::move_leftovers_aside(path)?;
            fixed_files::restore(path)?;
            let has_records = journal::check(path)?;
            Self::start(path, make_filter, options, has_records).map_err(|error| corruption::name_table(path, error))
        })
    }

    /// Creates the store under a temporary name, since fjall can't reopen a store that a crash left half created.
    fn create(path: &Path, make_filter: &FilterFactory, options: EngineOptions) -> Result<(), StorageError> {
        let temporary = path.with_extension("new");
        if has_entries(&temporary).map_err(io_error(path))? {
            fs::remove_dir_all(&temporary).map_err(io_error(path))?;
        }
        drop(Self::start(&temporary, Arc::clone(make_filter), options, false)?);
        fs::rename(&temporary, path).map_err(io_error(path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    /// Opens the store without any check of fjall's files. `has_records` says whether its journals have any.
    pub(super) fn start(
        path: &Path,
        make_filter: FilterFactory,
        EngineOptions { limits, block_cache_bytes }: EngineOptions,
        has_records: bool,
    ) -> Result<Self, StorageError> {
        let (write_back, rev_floor) = (WriteBack::start(path), RevFloor::default());
        let filters = filters::all(make_filter, &rev_floor);
        let hooks = filters::hooks(filters.clone(), write_back.pacer());
        let files_max = FileLimits::of_this_process().tables;
        let value_files_max = files_max / VALUE_FILES_DIVISOR;
        let tree_limits = TreeLimits {
            block_cache_bytes,
            unindexed_bytes_max: limits.unindexed_bytes_max.min(block_cache_bytes),
            index_bytes_max: CacheSizes::of_this_process().table_indexes_bytes,
            files_max: files_max - value_files_max,
        };
        let trees = Trees::open(path, hooks, tree_limits)
            .map_err(|source| StorageError::Open { path: path.to_owned(), source: Box::new(source) })?;
        // fjall does not sync the names of the keyspaces that it creates.
        sync_dir(&path.join(KEYSPACES_DIR))?;
        // An ingestion first flushes what fjall has recovered from its journals.
        for keyspace in flusher::ORDER.into_iter().filter(|_| has_records) {
            trees.ingest(keyspace, [Ok((Bytes::from_static(UNUSED_KEY), None))].into_iter())?;
        }
        journal::clear(path)?;
        let (values, value_files, appender) = ValueDir::open(
            path,
            trees.seqno(Keyspace::Kv),
            ValueDirOptions { limits, files_max: value_files_max },
            Arc::clone(&trees.saw_corruption),
        )?;
        let sources = trees.with_state(|trees| Sources { active: Arc::default(), frozen: None, trees, value_files });
        let (flushes, requests) = bounded(flusher::REQUESTS_MAX);
        let engine = Arc::new(FjallEngine {
            path: path.to_owned(),
            limits,
            trees,
            tables: Tables::default(),
            values,
            sources: RwLock::new(Arc::new(sources)),
            appender: Mutex::new(appender),
            flushes,
            flushing: Mutex::default(),
            merges: MergeState::new(),
            garbage: GarbageCounters::default(),
            filters,
            space: SpaceState::default(),
            rev_floor,
            write_back,
            has_failed: AtomicBool::new(false),
            begun: AtomicU64::new(0),
            ended: AtomicU64::new(0),
        });
        let (flusher, merger) = (Arc::clone(&engine), Arc::clone(&engine));
        let flush = EngineThread::start("flush", move |stopped| flusher.run_flushes(&requests, stopped));
        let merge = EngineThread::start("merge", move |stopped| merger.run_merges(stopped));
        Ok(Self { _threads: [flush.map_err(io_error(path))?, merge.map_err(io_error(path))?], engine })
    }

    /// Makes every commit so far durable.
    pub(super) fn persist(&self) -> Result<(), StorageError> {
        let (reply, flushed) = bounded(1);
        self.flushes.send(Some(reply)).ok();
        flushed.recv().expect("the flush thread runs until the engine is dropped")
    }
}

impl FjallEngine {
    /// Writes sorted records straight into tables and value files. See [`super::Storage::load`].
    pub(super) fn load(&self, source: BulkLoad<'_>) -> Result<(), StorageError> {
        const UNSORTED: StorageError = StorageError::CorruptRecord { what: "records are out of order" };
        let mut records = std::iter::from_fn(|| (source.next)().transpose()).peekable();
        for keyspace in Keyspace::ALL {
            let mut last: Option<Bytes> = None;
            let is_next = |next: &Result<_, _>| !matches!(next, Ok((next, _)) if *next != keyspace);
            let writes = std::iter::from_fn(|| records.next_if(is_next)).map(|next| {
                let (_, (key, value)) = next?;
                if last.replace(key.clone()).is_some_and(|last| last >= key) {
                    return Err(UNSORTED);
                }
                let value = if keyspace == Keyspace::Kv { self.load_version(value, source.head_bytes)? } else { value };
                Ok((key, Some(value)))
            });
            // Nobody opens the store before this function has returned, so its values may become durable last.
            self.trees.ingest(keyspace, writes)?;
            // Otherwise the first merge of L0 would rewrite the whole store.
            let _no_merge = self.merges.rewritten.lock();
            self.empty_l0(keyspace)?;
        }
        let unsynced = self.appender.lock().take_unsynced();
        unsynced.sync()?;
        unsynced.write_end(self.trees.seqno(Keyspace::Kv));
        self.publish_trees(|_| ());
        if records.next().is_some() { Err(UNSORTED) } else { Ok(()) }
    }

    fn load_version(&self, record: Bytes, head_bytes: Option<fn(&[u8]) -> usize>) -> Result<Bytes, StorageError> {
        if values::has_pointer(&record) {
            let is_loaded = Pointer::of(&record).is_some_and(|pointer| self.sources().value_files.has(pointer));
            return if is_loaded { Ok(record) } else { Err(values::NOT_LOADED) };
        }
        let Some((head, value)) = head_bytes.map(|head_bytes| record.split_at(head_bytes(&record))) else {
            return Ok(record);
        };
        Ok(if values::is_large(value) { self.load_value(value)?.to_record(head).into() } else { record })
    }

    pub(super) fn sources(&self) -> Arc<Sources> {
        Arc::clone(&self.sources.read())
    }

    pub(super) fn view(self: &Arc<Self>) -> FjallView {
        // The commit is read under the lock, since a later one may point into a value file that these sources lack.
        let sources = self.sources.read();
        FjallView { engine: Arc::clone(self), commit: sources.active.last_commit(), sources: Arc::clone(&sources) }
    }

    /// Changes what new views read.
    pub(super) fn publish(&self, change: impl FnOnce(&mut Sources)) {
        let mut current = self.sources.write();
        let mut sources = Sources::clone(&current);
        change(&mut sources);
        let old = std::mem::replace(&mut *current, Arc::new(sources));
        drop(current);
        drop(old);
    }

    /// Like [`FjallEngine::publish`], and includes the present tables.
    pub(super) fn publish_trees(&self, change: impl FnOnce(&mut Sources)) {
        self.trees.with_state(|trees| {
            self.publish(|sources| {
                sources.trees = trees;
                change(sources);
            });
        });
    }

    pub(super) fn add_value_file(&self, file: Arc<values::ValueFile>) {
        self.publish(|sources| sources.value_files = sources.value_files.replaced(&[], Some(file)));
    }

    /// Returns the pointers of the large values, or none if they stay in their records.
    pub(super) fn commit(&self, writes: Writes, large: &[LargeVersion]) -> Result<Vec<Pointer>, StorageError> {
        self.begun.fetch_add(1, Ordering::AcqRel);
        while self.backlog().is_full() && self.check().is_ok() {
            std::thread::sleep(BACKLOG_POLL);
        }
        let written = self.check().map(|()| self.write(writes, large));
        self.ended.fetch_add(1, Ordering::AcqRel);
        let (pointers, added_bytes) = written?;
        let backlog = self.backlog();
        if (backlog.full_bytes..backlog.full_bytes + added_bytes).contains(&backlog.buffer_bytes) {
            // If the queue is full, the thread is awake.
            self.flushes.try_send(None).ok();
        }
        std::thread::sleep(backlog.delay(added_bytes));
        Ok(pointers)
    }

    /// Also returns the weight that the buffer has gained.
    fn write(&self, mut writes: Writes, large: &[LargeVersion]) -> (Vec<Pointer>, u64) {
        let mut appender = self.appender.lock();
        let mut pointers = Vec::new();
        if !large.is_empty() && self.values.layout() != Layout::Inline {
            let values = large.iter().map(|version| &version.value[..]);
            self.write_back.wake();
            // A failure is logged. The buffer takes the values then, and a flush waits for disk space.
            pointers = appender.append(values, &mut |file| self.add_value_file(file)).unwrap_or_default();
        }
        if pointers.is_empty() {
            writes.push_inline(large);
        } else {
            assert_eq!(pointers.len(), large.len(), "a large value has no pointer");
            for (LargeVersion { key, head, .. }, pointer) in large.iter().zip(&pointers) {
                writes.push(Keyspace::Kv, key, Some([&pointer.to_record(head), &[]]));
            }
        }
        let value_bytes = pointers.iter().map(|pointer| u64::from(pointer.value_bytes)).sum();
        let active = Arc::clone(&self.sources.read().active);
        let before = active.weight_bytes();
        active.commit(writes, value_bytes);
        (pointers, active.weight_bytes() - before)
    }

    pub(super) fn backlog(&self) -> Backlog {
        let sources = self.sources.read();
        let l0_runs = sources.trees.l0_runs.saturating_sub(if self.merges.is_blocked() { L0_RUNS_BLOCKED } else { 0 });
        Backlog { buffer_bytes: sources.active.weight_bytes(), full_bytes: self.limits.full_buffer_bytes, l0_runs }
    }

    pub(super) fn running_commit(&self) -> Option<u64> {
        let begun = self.begun.load(Ordering::Acquire);
        (self.ended.load(Ordering::Acquire) != begun).then_some(begun)
    }

    /// Stops the store, and returns the error.
    pub(super) fn fail(&self, error: StorageError) -> StorageError {
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            error!("the store takes no more writes", error = error.to_string());
        }
        self.trees.saw_corruption.fetch_or(error.is_corruption(), Ordering::Relaxed);
        error
    }

    /// Fails once a flush or a merge has failed.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        match self.has_failed.load(Ordering::Relaxed) {
            true => Err(engine_error("an earlier flush or merge has failed")(fjall::Error::Poisoned)),
            false => Ok(()),
        }
    }

    pub(super) fn corruption(&self) -> &KnownCorruption {
        &self.values.corruption
    }

    pub(super) fn drop_changes(&self, below: &[u8]) -> Result<(), StorageError> {
        self.rev_floor.set(below);
        let before_bytes = self.trees.table_bytes(Keyspace::Rev);
        self.drop_tables(Keyspace::Rev, (Bound::Unbounded, Bound::Excluded(below)))?;
        self.garbage.count_freed(Keyspace::Rev, before_bytes.saturating_sub(self.trees.table_bytes(Keyspace::Rev)));
        Ok(())
    }

    pub(super) fn set_layout(&self, layout: Layout) -> Result<(), StorageError> {
        // Waits for the running commit, so that later views have all values that were written inline.
        let _commit = self.appender.lock();
        // Apply and the disk thread may both begin the value files.
        if layout == Layout::Apart && self.values.layout() != Layout::Inline {
            return Ok(());
        }
        self.values.set_layout(layout)
    }

    pub(super) fn allocated_bytes(&self) -> u64 {
        let Sources { active, frozen, trees, value_files } = &*self.sources();
        let buffered: u64 = [active].into_iter().chain(frozen).map(|buffer| buffer.record_bytes()).sum();
        match self.values.layout() {
            // The buffers and trees still have the values that were moved. Counting them twice could raise a NOSPACE
            // alarm.
            Layout::Converting => {
                let new_bytes = value_files.bytes().saturating_sub(self.values.copied_bytes.load(Ordering::Relaxed));
                // Merges drop the moved values from the trees.
                (buffered + trees.table_bytes + new_bytes).max(value_files.bytes())
            }
            Layout::Inline | Layout::Apart | Layout::Converted => buffered + trees.table_bytes + value_files.bytes(),
        }
    }

    /// Seals the value file that is being written, and returns all files. All their values are committed.
    pub(super) fn seal_values(&self) -> ValueFiles {
        let mut appender = self.appender.lock();
        appender.seal();
        self.sources().value_files.clone()
    }
}
