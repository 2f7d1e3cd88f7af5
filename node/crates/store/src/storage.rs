//! The storage interface: keyspaces of records, atomic batches and views. Only this module and its children name fjall.
//!
//! Records are opaque bytes here. `mvcc::record` encodes them, and `mvcc::filter` says which versions an LSM compaction
//! may drop. A commit is not durable, since the WAL makes a write durable. A crash takes the store back to its last
//! flush.
//!
//! The types here dispatch to one of two engines: `fjall_engine`, or the simulation's `memory`. They wrap enums and not
//! trait objects. A release build has only fjall's variant, so the dispatch costs nothing.

mod backpressure;
mod batch;
mod buffer;
mod cache_sizes;
mod corruption;
mod engine_thread;
mod error;
mod filters;
mod fixed_files;
mod fjall_engine;
mod flusher;
mod foreign;
mod garbage;
mod journal;
mod limits;
mod lookup;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod merging;
pub(crate) mod remains;
mod rewriting;
mod space;
mod table_contents;
mod table_rescue;
mod tables;
#[cfg(test)]
pub mod tests;
mod tiers;
mod tree_scan;
mod trees;
pub(crate) mod values;
mod view;
mod write_back;

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use bytes::Bytes;

pub use self::batch::WriteBatch;
use self::batch::{LargeVersion, Writes};
pub(crate) use self::cache_sizes::CacheSizes;
pub use self::corruption::is_open;
pub use self::error::{FileFault, StorageError};
use self::fjall_engine::RunningEngine;
pub(crate) use self::garbage::{Census, ObsoleteRecords, TableSize};
pub use self::garbage::{Garbage, UnscannedHistory};
pub use self::limits::StorageLimits;
pub use self::remains::FileCorruption;
#[cfg(feature = "fuzz")]
pub use self::values::fuzz;
pub use self::values::{
    CollectionStats, CorruptValue, LARGE_BYTES, MEDIUM_BYTES, Tolerance, ValueSource, ValueThreshold,
    differs_in_checksum, is_large,
};
use self::values::{
    KnownCorruption, Layout, MovedAddresses, Pointer, SupersededBytes, ValueFiles, ValueReader, ValueSpan, VersionName,
};
use self::view::{FjallView, MergedScan};

/// The longest record key. fjall panics on a longer one, even in a lookup.
const RECORD_KEY_BYTES_MAX: usize = u16::MAX as usize;
/// The marker file of a store without an index checkpoint. An archive brings it along, so a checkpoint beside it is
/// another store's. After a restore it holds the seal of `first-index`.
const NO_CHECKPOINT: &str = "no-checkpoint";
/// The key index that a restore leaves for the first start. It lies in the store, so it moves with it. Earlier releases
/// ignore it.
const FIRST_INDEX: &str = "first-index";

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

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanOrder {
    Forward,
    /// Forward, and past the block cache.
    ForwardOnce,
    Backward,
}

/// The records of a new store.
pub(crate) struct BulkLoad<'a> {
    /// Yields them sorted by [`Keyspace::ALL`] and then by key. A pointer must be to a value that is loaded.
    pub(crate) next: &'a mut dyn FnMut() -> Result<Option<(Keyspace, Record)>, StorageError>,
    /// Finds where the value begins in a record of `kv`. With `None`, the store has no value files.
    pub(crate) head_bytes: Option<fn(&[u8]) -> usize>,
}

/// Decides which records an LSM compaction drops. Each compaction gets a new filter, which sees its records in key
/// order.
pub trait RecordFilter: Send {
    fn should_drop(&mut self, key: &[u8]) -> bool;
}

/// Makes a [`RecordFilter`] for [`Keyspace::Kv`]. It is a callback, since the rule belongs to `mvcc`, the layer above.
pub type FilterFactory = Arc<dyn Fn() -> Box<dyn RecordFilter> + Send + Sync + std::panic::RefUnwindSafe>;

#[derive(Clone)]
enum Engine {
    Fjall(Arc<RunningEngine>),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryEngine),
}

enum EngineView {
    Fjall(FjallView),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryView),
}

enum EngineScan {
    Fjall(MergedScan),
    #[cfg(any(test, feature = "testing"))]
    Memory(memory::MemoryScan),
}

/// Evaluates `$call` on either variant of one of the enums above. With `$from => $to`, wraps the result in that variant
/// of `$to`.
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

fn sync_dir(path: &Path) -> Result<(), StorageError> {
    fs::File::open(path).and_then(|dir| dir.sync_all()).map_err(error::io_error(path))
}

#[derive(Clone, Copy)]
pub(crate) struct EngineOptions {
    pub(crate) limits: StorageLimits,
    pub(crate) block_cache_bytes: u64,
}

/// The open store. Cheap to clone.
#[derive(Clone)]
pub struct Storage(Engine);

impl Storage {
    /// Opens or creates the store in a directory of its own, with the shipped limits.
    pub fn open(path: &Path, make_filter: FilterFactory) -> Result<Self, StorageError> {
        Self::open_with(path, make_filter, StorageLimits::SHIPPED)
    }

    /// Like [`Storage::open`], with [`StorageLimits::SMALL`].
    #[cfg(test)]
    pub(crate) fn open_small(path: &Path, make_filter: FilterFactory) -> Result<Self, StorageError> {
        Self::open_with(path, make_filter, StorageLimits::SMALL)
    }

    pub(crate) fn open_with(
        path: &Path,
        make_filter: FilterFactory,
        limits: StorageLimits,
    ) -> Result<Self, StorageError> {
        Ok(Self(Engine::Fjall(Arc::new(RunningEngine::open(path, make_filter, limits)?))))
    }

    /// Creates a store for [`Storage::load`]. Until that has returned, the directory is unusable.
    pub(crate) fn for_load(
        path: &Path,
        make_filter: FilterFactory,
        options: EngineOptions,
    ) -> Result<Self, StorageError> {
        Ok(Self(Engine::Fjall(Arc::new(RunningEngine::start(path, make_filter, options, false)?))))
    }

    /// Adds a value ahead of the records. The layout must have value files.
    pub(crate) fn load_value(&self, value: &[u8]) -> Result<Pointer, StorageError> {
        self.loading().load_value(value)
    }

    /// The same for values of [`ValueReader::pack`].
    pub(crate) fn load_packed(&self, packed: &[u8], moved: &mut MovedAddresses) -> Result<(), StorageError> {
        self.loading().load_packed(packed, moved)
    }

    /// Writes all records. The store is durable on return. Returns `CorruptRecord` for unsorted records.
    pub(crate) fn load(&self, source: BulkLoad<'_>) -> Result<(), StorageError> {
        self.loading().load(source)
    }

    fn loading(&self) -> &RunningEngine {
        self.fjall().expect("only a store on disk is loaded")
    }

    pub fn batch(&self) -> WriteBatch {
        WriteBatch::new(self.clone())
    }

    fn commit(&self, writes: Writes, large: &[LargeVersion]) -> Result<Vec<Pointer>, StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.commit(writes, large))
    }

    /// A view of all keyspaces as of the last commit. Drop it soon, since it keeps replaced tables and value files
    /// alive.
    pub(crate) fn view(&self) -> StorageView {
        StorageView(dispatch!(Engine => EngineView, &self.0, |engine| engine.view()))
    }

    /// The newest value under this key.
    pub(crate) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.view().get(keyspace, key)
    }

    /// A record of `sys` as of the last flush. A crash keeps it, and all that was committed with it.
    pub(crate) fn get_durable(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.fjall().map_or(Ok(None), |engine| engine.trees.get(Keyspace::Sys, key, &engine.sources().trees))
    }

    /// A record of `sys` as of the last flush that has begun. All later commits become durable together.
    pub(crate) fn get_before_active_buffer(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(engine) = self.fjall() else { return Ok(None) };
        FjallView { commit: 0, ..engine.view() }.get(Keyspace::Sys, key)
    }

    /// Makes every commit so far durable. After `NoSpace` the store goes on. Any other error is fatal.
    pub fn persist(&self) -> Result<(), StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.persist())
    }

    /// The most memory that the write buffer has.
    pub(crate) fn buffer_bytes(&self) -> u64 {
        self.fjall().map_or(0, |engine| engine.backlog().buffer_bytes)
    }

    /// Whether merges are behind. Each further flush then slows commits down.
    pub(crate) fn is_merging_behind(&self) -> bool {
        self.fjall().is_some_and(|engine| engine.backlog().l0_runs >= backpressure::L0_RUNS_MANY)
    }

    /// Rewrites all tables without their obsolete records. Reads and writes go on. A census before it measures the
    /// space that it needs.
    pub(crate) fn rewrite(&self) -> Result<(), StorageError> {
        self.persist()?;
        dispatch!(Engine, &self.0, |engine| engine.rewrite())
    }

    /// Begins to measure the garbage in the tables. Also returns this record of `sys` as the tables have it.
    pub(crate) fn begin_census(&self, key: &[u8]) -> Result<(Census, Option<Bytes>), StorageError> {
        self.fjall().map_or(Ok((Census::default(), None)), |engine| engine.begin_census(key))
    }

    /// Takes a census that has got all live records of those tables.
    pub(crate) fn end_census(&self, census: Census) {
        if let Some(engine) = self.fjall() {
            engine.end_census(census);
        }
    }

    /// See [`fjall_engine::FjallEngine::can_rewrite_without_census`].
    pub(crate) fn can_rewrite_without_census(&self) -> bool {
        self.fjall().is_some_and(|engine| engine.can_rewrite_without_census())
    }

    /// Counts what a compaction has made obsolete, until the next census. `plain_bytes` were in use before it.
    pub(crate) fn estimate_garbage(&self, obsolete: ObsoleteRecords, plain_bytes: u64) {
        if let Some(engine) = self.fjall() {
            engine.estimate_garbage(obsolete, plain_bytes);
        }
    }

    pub(crate) fn garbage(&self) -> Garbage {
        let nothing = Garbage { unscanned: Some(UnscannedHistory::default()), ..Garbage::default() };
        self.fjall().map_or(nothing, |engine| engine.garbage())
    }

    pub(crate) fn set_unscanned_history(&self, unscanned: Option<UnscannedHistory>) {
        if let Some(engine) = self.fjall() {
            *engine.garbage.unscanned.lock() = unscanned;
        }
    }

    /// Counts a record as garbage, without a census. A failed read only leaves that to the next one.
    pub(crate) fn count_removed(&self, keyspace: Keyspace, key: &[u8]) {
        if let (Some(engine), Ok(Some(value))) = (self.fjall(), self.get(keyspace, key)) {
            engine.garbage.count_removed(keyspace, &value);
        }
    }

    /// The part of [`Storage::allocated_bytes`] that a defragmentation would free, as of the last census and
    /// collection.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        self.fjall().map_or(0, |engine| engine.garbage_bytes())
    }

    /// Declares the records of `rev` below this key obsolete. Whole tables of them go at once, and the others in later
    /// merges.
    pub(crate) fn drop_changes(&self, below: &[u8]) -> Result<(), StorageError> {
        dispatch!(Engine, &self.0, |engine| engine.drop_changes(below))
    }

    pub(crate) fn layout(&self) -> Layout {
        self.fjall().map_or(Layout::Converted, |engine| engine.values.layout())
    }

    /// Moves on to a later layout. Durable on return.
    pub(crate) fn set_layout(&self, layout: Layout) -> Result<(), StorageError> {
        self.fjall().map_or(Ok(()), |engine| engine.set_layout(layout))
    }

    /// Commits a batch that moves values of this size from the trees to value files. The size of the store stays.
    pub(crate) fn commit_moved_values(&self, batch: WriteBatch, value_bytes: u64) -> Result<(), StorageError> {
        let Some(engine) = self.fjall() else { return batch.commit() };
        // Before the commit, or a measurement in between would count the values twice.
        engine.values.copied_bytes.fetch_add(value_bytes, Ordering::Relaxed);
        let mut stored_bytes = 0;
        let committed = batch.commit_with(|_, span| stored_bytes += u64::from(span.bytes));
        // The values may have been compressed.
        engine.values.copied_bytes.fetch_add(stored_bytes, Ordering::Relaxed);
        engine.values.copied_bytes.fetch_sub(value_bytes, Ordering::Relaxed);
        committed
    }

    /// The size from which new values go to value files, if the layout has them.
    pub(crate) fn value_threshold_bytes(&self) -> usize {
        self.fjall().map_or(LARGE_BYTES, |engine| engine.values.threshold_bytes.load(Ordering::Relaxed))
    }

    pub(crate) fn set_value_threshold(&self, threshold: ValueThreshold) {
        let bytes = match threshold {
            ValueThreshold::Large => LARGE_BYTES,
            ValueThreshold::Medium => MEDIUM_BYTES,
        };
        if let Some(engine) = self.fjall() {
            engine.values.threshold_bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// Begins a garbage collection. Views from now on have all records that point into the returned files.
    pub(crate) fn seal_values(&self) -> ValueFiles {
        self.fjall().map(|engine| engine.seal_values()).unwrap_or_default()
    }

    /// Takes the result of a scan. `live` has the pointers of all live versions, by address.
    pub(crate) fn mark_values(&self, sealed: &ValueFiles, live: &[Pointer]) {
        if let Some(engine) = self.fjall() {
            engine.mark_values(sealed, live);
        }
    }

    /// Takes values that a durable compaction has made obsolete.
    pub(crate) fn mark_dead(&self, dead: &[ValueSpan]) {
        if let Some(engine) = self.fjall() {
            engine.mark_dead(dead);
        }
    }

    /// Whether a scan has found a file for each live value.
    pub(crate) fn has_all_values(&self) -> bool {
        self.fjall().is_none_or(|engine| engine.values.has_all_values.load(Ordering::Relaxed))
    }

    /// Frees the space of the values in `sealed` that are marked as dead.
    pub(crate) fn collect_values(
        &self,
        sealed: ValueFiles,
        superseded: &SupersededBytes,
        tolerance: Tolerance,
    ) -> Result<CollectionStats, StorageError> {
        let Some(engine) = self.fjall() else { return Ok(CollectionStats::default()) };
        let collected = engine.collect_values(sealed, superseded, tolerance)?;
        engine.garbage.count_collection();
        Ok(collected)
    }

    /// The bytes of all tables, value files and buffered records.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        dispatch!(Engine, &self.0, |engine| engine.allocated_bytes())
    }

    /// The bytes of the tables of `kv`.
    pub(crate) fn version_table_bytes(&self) -> u64 {
        self.fjall().map_or(0, |engine| engine.trees.table_bytes(Keyspace::Kv))
    }

    /// The free space of the disk, including the reserve for writes.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.fjall().map_or(u64::MAX, |engine| engine.free_bytes())
    }

    /// Fails if the disk has less free space than this.
    pub(crate) fn check_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        self.fjall().map_or(Ok(()), |engine| engine.check_free_space(needed_bytes))
    }

    /// Fails unless the write buffer can still be flushed after a commit of this size. So that commit never blocks
    /// another one. May wait a second for the space of replaced files.
    pub(crate) fn check_commit_space(&self, bytes: u64) -> Result<(), StorageError> {
        let Some(engine) = self.fjall() else { return Ok(()) };
        engine.await_free_space(engine.flush_space() + bytes)?;
        // The write buffer may have grown during the wait.
        engine.check_free_space(engine.flush_space() + bytes)
    }

    /// Verifies all tables, and calls `pause` with the bytes read since the last call. Returns `CorruptFile` for a
    /// corrupt table.
    pub(crate) fn check_tables(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        self.fjall().map_or(Ok(()), |engine| engine.trees.all().try_for_each(|tree| tables::check(tree, pause)))
    }

    /// Verifies the table at `path` again, which has failed at `offset`. One that is no longer in use passes.
    pub(crate) fn check_table_again(
        &self,
        path: &Path,
        offset: u64,
        pause: &mut dyn FnMut(usize),
    ) -> Result<(), StorageError> {
        let Some(engine) = self.fjall() else { return Ok(()) };
        if path.starts_with(corruption::meta_keyspace(&engine.path)) {
            return corruption::check_meta_keyspace(&engine.path);
        }
        engine.trees.all().try_for_each(|tree| tables::check_again(tree, path, offset, pause))
    }

    /// See [`table_rescue::rescue_deleted`]. A lost file of fjall's own keyspace is only reported.
    pub(crate) fn rescue_deleted_tables(&self) -> Result<(), StorageError> {
        let Some(engine) = self.fjall() else { return Ok(()) };
        let outcomes: Vec<_> = engine.trees.all().map(table_rescue::rescue_deleted).collect();
        let meta = corruption::check_meta_keyspace(&engine.path).err().filter(StorageError::is_corruption);
        outcomes.into_iter().chain(meta.map(Err)).collect()
    }

    /// See [`corruption::name_table`].
    pub(crate) fn name_table(&self, error: StorageError) -> StorageError {
        match self.fjall() {
            Some(engine) => corruption::name_table(&engine.path, error),
            None => error,
        }
    }

    /// Whether the start has found value files with the same addresses. [`Storage::settle_overlaps`] must then follow
    /// it.
    pub(crate) fn has_overlaps(&self) -> bool {
        self.fjall().is_some_and(|engine| engine.values.has_overlaps)
    }

    /// Keeps those of the overlapping value files that have these values. They must come by address.
    pub(crate) fn settle_overlaps(&self, live: &[Pointer]) -> Result<(), StorageError> {
        self.fjall().map_or(Ok(()), |engine| engine.settle_overlaps(live))
    }

    /// Whether the start could not use the index of a value file.
    pub(crate) fn has_unread_copy(&self) -> bool {
        self.fjall().is_some_and(|engine| engine.sources().value_files.has_unread_copy())
    }

    /// Reads those indexes again. No garbage collection may run.
    pub(crate) fn reload_unread_copies(&self) {
        if let Some(engine) = self.fjall() {
            engine.reload_unread_copies();
        }
    }

    /// The file of [`crate::mvcc::Store::leave_index`]. `None` for a store in memory.
    pub(crate) fn first_index_path(&self) -> Option<std::path::PathBuf> {
        Some(self.fjall()?.path.join(FIRST_INDEX))
    }

    /// The file with the seal of that index. Writing it marks the store as one without a checkpoint.
    pub(crate) fn first_index_seal_path(&self) -> Option<std::path::PathBuf> {
        Some(self.fjall()?.path.join(NO_CHECKPOINT))
    }

    /// Whether an index checkpoint can be this store's.
    pub(crate) fn may_have_checkpoint(&self) -> bool {
        self.fjall().is_none_or(|engine| !engine.path.join(NO_CHECKPOINT).exists())
    }

    /// Best effort, since a member must start on a full disk.
    pub(crate) fn mark_no_checkpoint(&self) {
        if let Some(engine) = self.fjall().filter(|_| self.may_have_checkpoint()) {
            fs::File::create(engine.path.join(NO_CHECKPOINT)).ok();
        }
    }

    /// After a failure, the next start only takes longer.
    pub(crate) fn mark_checkpoint(&self) {
        if let Some(engine) = self.fjall().filter(|_| !self.may_have_checkpoint()) {
            fs::remove_file(engine.path.join(NO_CHECKPOINT)).ok();
        }
    }

    pub(crate) fn corruption(&self) -> &KnownCorruption {
        dispatch!(Engine, &self.0, |engine| engine.corruption())
    }

    /// Whether a read met corruption since the last call.
    pub(crate) fn take_corruption_flag(&self) -> bool {
        self.fjall().is_some_and(|engine| engine.trees.saw_corruption.swap(false, Ordering::Relaxed))
    }

    /// The number of the running commit, if there is one.
    pub(crate) fn running_commit(&self) -> Option<u64> {
        self.fjall()?.running_commit()
    }

    /// Makes the disk so small that this many bytes are free.
    #[cfg(test)]
    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        let engine = self.fjall().expect("only a real store has a disk");
        engine.space.test_disk_bytes.store(tests::used_bytes(&engine.path) + bytes, Ordering::Relaxed);
    }

    /// The engine for operations that concern only a real disk. `None` in the simulation.
    fn fjall(&self) -> Option<&RunningEngine> {
        match &self.0 {
            Engine::Fjall(engine) => Some(engine),
            #[cfg(any(test, feature = "testing"))]
            Engine::Memory(_) => None,
        }
    }
}

/// All keyspaces as of one commit. A record of `kv` may have a pointer in place of its value, see
/// [`StorageView::inline`].
pub struct StorageView(EngineView);

/// Records in key order, or in the reverse. It outlives its view, and keeps alive only the tables that it reads.
pub(crate) struct RecordScan(EngineScan);

pub(crate) enum ScanStep {
    Record(Record),
    /// The key of a removed record. Its LSM tombstone stays until a merge into the last level.
    Removed(Bytes),
}

impl StorageView {
    pub(crate) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if key.len() > RECORD_KEY_BYTES_MAX {
            return Ok(None);
        }
        dispatch!(EngineView, &self.0, |view| view.get(keyspace, key))
    }

    /// All records of a keyspace.
    pub(crate) fn all(&self, keyspace: Keyspace) -> RecordScan {
        self.scan_once(keyspace, (Bound::Unbounded, Bound::Unbounded))
    }

    /// Like [`StorageView::scan`], for a scan of much of the store. It leaves the block cache alone.
    pub(crate) fn scan_once(&self, keyspace: Keyspace, bounds: KeyBounds<'_>) -> RecordScan {
        self.scan_in(ScanOrder::ForwardOnce, keyspace, bounds)
    }

    /// The records between the bounds, in key order. Bounds may be longer than any record key.
    pub(crate) fn scan(&self, keyspace: Keyspace, bounds: KeyBounds<'_>) -> RecordScan {
        self.scan_in(ScanOrder::Forward, keyspace, bounds)
    }

    /// Like [`StorageView::scan`], from the last record to the first.
    pub(crate) fn scan_back(&self, keyspace: Keyspace, bounds: KeyBounds<'_>) -> RecordScan {
        self.scan_in(ScanOrder::Backward, keyspace, bounds)
    }

    fn scan_in(&self, order: ScanOrder, keyspace: Keyspace, bounds: KeyBounds<'_>) -> RecordScan {
        RecordScan(
            dispatch!(EngineView => EngineScan, &self.0, |view| view.scan(keyspace, shorten_bounds(bounds), order)),
        )
    }

    /// See [`ValueReader::inline`].
    pub(crate) fn inline(&self, name: VersionName<'_>, record: Bytes) -> Result<Bytes, StorageError> {
        if values::has_pointer(&record) { self.values().inline(name, record) } else { Ok(record) }
    }

    /// The first record key of each table that the engine has now, in no order.
    pub(crate) fn first_keys_of_tables(&self, keyspace: Keyspace) -> Vec<Bytes> {
        match &self.0 {
            EngineView::Fjall(view) => {
                view.engine.trees.table_ranges(keyspace).into_iter().map(|(first, _)| first).collect()
            }
            #[cfg(any(test, feature = "testing"))]
            EngineView::Memory(_) => Vec::new(),
        }
    }

    /// The LSM tombstones in the tables of `kv`. A scan may have to pass them all.
    pub(crate) fn removal_count(&self) -> u64 {
        match &self.0 {
            EngineView::Fjall(view) => view.sources.trees.removal_count,
            #[cfg(any(test, feature = "testing"))]
            EngineView::Memory(_) => 0,
        }
    }

    pub(crate) fn limits(&self) -> &StorageLimits {
        match &self.0 {
            EngineView::Fjall(view) => &view.engine.limits,
            #[cfg(any(test, feature = "testing"))]
            EngineView::Memory(_) => &StorageLimits::SHIPPED,
        }
    }

    pub(crate) fn values(&self) -> ValueReader {
        match &self.0 {
            EngineView::Fjall(view) => view.values(),
            #[cfg(any(test, feature = "testing"))]
            EngineView::Memory(_) => ValueReader::without_files(),
        }
    }
}

/// Equivalent bounds of at most [`RECORD_KEY_BYTES_MAX`]. A key that equals the shortened bound sorts below the long
/// one.
fn shorten_bounds<'a>((low, high): KeyBounds<'a>) -> KeyBounds<'a> {
    let shorten = |bound: Bound<&'a [u8]>| match bound {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > RECORD_KEY_BYTES_MAX => {
            Some(&key[..RECORD_KEY_BYTES_MAX])
        }
        _ => None,
    };
    (shorten(low).map_or(low, Bound::Excluded), shorten(high).map_or(high, Bound::Included))
}

impl RecordScan {
    /// Like `next`, in a bounded time. `next` passes any number of removed records.
    pub(crate) fn step(&mut self) -> Option<Result<ScanStep, StorageError>> {
        Some(match &mut self.0 {
            EngineScan::Fjall(scan) => scan.next()?.map(|(key, value)| match value {
                Some(value) => ScanStep::Record((key, value)),
                None => ScanStep::Removed(key),
            }),
            #[cfg(any(test, feature = "testing"))]
            EngineScan::Memory(scan) => scan.next()?.map(ScanStep::Record),
        })
    }
}

impl Iterator for RecordScan {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.step()? {
                Ok(ScanStep::Removed(_)) => {}
                Ok(ScanStep::Record(record)) => return Some(Ok(record)),
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
