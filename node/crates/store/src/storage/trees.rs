//! fjall's three LSM trees. They get records only by ingestion, so their journal and their memtables stay empty.
//!
//! This module, [`super::tables`], [`super::tree_scan`], [`super::lookup`] and [`super::remains`] use the following
//! hidden items of fjall and lsm-tree, and no other uses any. The versions of both crates are pinned for that reason.
//!
//! | item | reason |
//! |---|---|
//! | `worker_threads_unchecked(0)` | fjall's worker merges by the settings that a store was created with, and even on a full disk. |
//! | `Keyspace::tree` | The only way to merge without the worker, to drop whole tables, and to read at a sequence number. |
//! | `Database::visible_seqno` | One sequence number serves all views between two flushes. fjall's snapshots would hold old tables until the next ingestion. |
//! | `get_version_history_lock` | Frees replaced tables in an idle store. fjall does that only in its next merge. |
//! | `PullDown`, `MoveDown` | A rewrite level by level, during which L0 is still merged. fjall's major compaction excludes all other merges. |
//! | `current_version`, `Table` | The tables, to scrub them, to delete them outside fjall's lock, and to replace some of them. |
//! | `CompactionStrategy::choose` | The tables that a merge would read, and so the space that it needs. |
//! | `Config::descriptor_table` | The open file of a table that another program has deleted. |
//! | `Merger`, `next_table_id` | The keys of several tables, and the files that a failed merge has left. |
//! | `Table::range`, `MvccStream` | Scans that report removals. |
//! | `Header`, `Block`, `DataBlock` | The intact blocks of a table that does not open. |
//! | `Table::regions`, `IndexBlock`, `FilterBlock` | Gets and long scans that read past the block cache. |

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::compaction::filter::Factory;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{CompressionType, Database, KeyspaceCreateOptions, Slice};
use lsm_tree::compaction::{Choice, CompactionStrategy, MoveDown, PullDown};
use lsm_tree::merge::Merger;
use lsm_tree::{AbstractTree as _, AnyTree, Config, SequenceNumberCounter, Table};
use parking_lot::Mutex;

use super::error::{StorageError, engine_error};
use super::lookup::{IndexBudget, IndexedTree};
use super::tree_scan::{ScanErrors, TreeRuns, TreeScan};
use super::{KeyBounds, Keyspace, ScanOrder, tables};

/// fjall's directory layout. It numbers the keyspaces: its own, and then those of [`Keyspace::ALL`].
pub(super) const KEYSPACES_DIR: &str = "keyspaces";
pub(super) const KEYSPACE_DIRS: [&str; 4] = ["0", "1", "2", "3"];
pub(super) const TABLES_DIR: &str = "tables";
/// The last level of a tree. Tombstones end there.
pub(super) const LAST_LEVEL: u8 = 6;
/// A key above those of all records.
pub(super) const UNUSED_KEY: &[u8] = &[0xff];
/// The size of the first level below L0, from which on a further level is added. This is fjall's default.
pub(super) const LEVEL_BYTES: u64 = 256 << 20;
/// The L0 tables at which the worker of an earlier release would merge `kv`. Those releases merge in a thread of their
/// own.
const WORKER_L0_THRESHOLD: u8 = u8::MAX;

/// Gives the filter for the merges of a keyspace, by its name.
pub(super) type FilterHooks = Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync>;

#[derive(Clone, Copy)]
pub(super) struct TreeLimits {
    pub(super) block_cache_bytes: u64,
    /// Once the tables of `kv` are larger, gets use an [`IndexedTree`].
    pub(super) unindexed_bytes_max: u64,
    /// The memory for its indexes.
    pub(super) index_bytes_max: u64,
    /// Tables that may be open at a time.
    pub(super) files_max: usize,
}

pub(super) struct Trees {
    database: Database,
    keyspaces: [fjall::Keyspace; 3],
    /// The states that views may still hold, oldest first.
    // A lock, since flushes and merges both add states.
    states: Mutex<Vec<Weak<TreeState>>>,
    unindexed_bytes_max: u64,
    index_budget: Arc<IndexBudget>,
    /// Set when a read meets corruption.
    pub(super) saw_corruption: Arc<AtomicBool>,
}

/// The trees at one time. Their tables stay readable while this exists.
pub(super) struct TreeState {
    seqno: u64,
    runs: [TreeRuns; 3],
    /// The removals in the tables of `kv`.
    pub(super) removal_count: u64,
    /// The tables of `kv`, if they are too large for the block cache.
    versions: Option<IndexedTree>,
    pub(super) table_bytes: u64,
    /// The most runs in the L0 of any tree.
    pub(super) l0_runs: usize,
}

/// The task of a merge. Levels between the two of a pair must be empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Merge {
    /// The most urgent step of leveled compaction. L0 is due with this many tables.
    Leveled { l0_tables: u8 },
    /// Rewrites all tables of two levels into the second.
    Join(u8, u8),
    /// Moves a level of one run into one that it does not overlap. From L0 only while no flush runs.
    Move(u8, u8),
}

/// Some tables of a tree.
pub(super) struct TableSet(Vec<Table>);

impl Trees {
    /// Opens or creates fjall's database, without any check of its files.
    pub(super) fn open(path: &Path, hooks: FilterHooks, limits: TreeLimits) -> fjall::Result<Self> {
        let database = Database::builder(path)
            .cache_size(limits.block_cache_bytes)
            .max_cached_files(Some(limits.files_max))
            .worker_threads_unchecked(0)
            .with_compaction_filter_factories(hooks)
            .open()?;
        // `rev` has no point lookups, so it needs no Bloom filter.
        let no_bloom = FilterPolicy::all(FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(0.0)));
        let unmerged = Arc::new(Leveled::default().with_l0_threshold(WORKER_L0_THRESHOLD));
        let keyspaces = [
            database.keyspace("kv", || options().compaction_strategy(unmerged))?,
            database.keyspace("rev", || options().filter_policy(no_bloom))?,
            database.keyspace("sys", options)?,
        ];
        Ok(Self {
            database,
            keyspaces,
            states: Mutex::default(),
            unindexed_bytes_max: limits.unindexed_bytes_max,
            index_budget: IndexBudget::new(limits.index_bytes_max),
            saw_corruption: Arc::default(),
        })
    }

    /// Passes the present state to `publish`. Concurrent calls publish their states in order.
    pub(super) fn with_state<T>(&self, publish: impl FnOnce(Arc<TreeState>) -> T) -> T {
        let mut states = self.states.lock();
        let seqno = self.database.visible_seqno();
        let table_bytes = self.all().map(AnyTree::disk_space).sum();
        let l0_runs = self.all().map(AnyTree::l0_run_count).max().unwrap_or(0);
        // These tables may be newer than `seqno`. They then have records of the frozen buffer, or lack obsolete ones.
        let runs = Keyspace::ALL.map(|keyspace| TreeRuns::of(self.tree(keyspace)));
        let removal_count = runs[Keyspace::Kv as usize].removal_count();
        let versions = (self.table_bytes(Keyspace::Kv) > self.unindexed_bytes_max).then(|| {
            let earlier = states.iter().rev().find_map(Weak::upgrade);
            let earlier = earlier.as_ref().and_then(|earlier| earlier.versions.as_ref());
            IndexedTree::new(self.tree(Keyspace::Kv), earlier, &self.index_budget)
        });
        let state = Arc::new(TreeState { seqno, runs, removal_count, versions, table_bytes, l0_runs });
        states.push(Arc::downgrade(&state));
        publish(state)
    }

    /// The sequence number of the oldest state that is still in use.
    fn oldest_seqno(&self) -> u64 {
        let mut states = self.states.lock();
        states.retain(|state| state.strong_count() > 0);
        states.iter().find_map(Weak::upgrade).map_or(0, |state| state.seqno)
    }

    pub(super) fn get(&self, keyspace: Keyspace, key: &[u8], state: &TreeState) -> Result<Option<Bytes>, StorageError> {
        let found = match &state.versions {
            Some(versions) if keyspace == Keyspace::Kv => versions.get(self.tree(keyspace), key),
            Some(_) | None => self.tree(keyspace).get(key, state.seqno).map(|found| found.map(Bytes::from)),
        };
        found.map_err(|error| read_error(error, &self.saw_corruption, self.if_small(keyspace)))
    }

    pub(super) fn scan(
        &self,
        keyspace: Keyspace,
        bounds: KeyBounds<'_>,
        order: ScanOrder,
        state: &TreeState,
    ) -> TreeScan {
        let errors = ScanErrors {
            saw_corruption: Arc::clone(&self.saw_corruption),
            small_tree: self.if_small(keyspace).cloned(),
        };
        state.runs[keyspace as usize].scan(self.tree(keyspace), bounds, order, errors)
    }

    /// The tree, if a failed read can afford to verify all its tables. A start fails on those of `sys` before any scrub
    /// names them.
    fn if_small(&self, keyspace: Keyspace) -> Option<&AnyTree> {
        (keyspace == Keyspace::Sys).then(|| self.tree(keyspace))
    }

    /// Adds sorted records and removals as one run of L0. They are durable on return, and a crash keeps all or none.
    pub(super) fn ingest(
        &self,
        keyspace: Keyspace,
        writes: impl Iterator<Item = Result<(Bytes, Option<Bytes>), StorageError>>,
    ) -> Result<(), StorageError> {
        let failed = || engine_error("a table can't be written");
        let mut writes = writes.peekable();
        if writes.peek().is_none() {
            return Ok(());
        }
        let mut ingestion = self.keyspaces[keyspace as usize].start_ingestion().map_err(failed())?;
        for write in writes {
            match write? {
                (key, Some(value)) => ingestion.write(Slice::from(key), Slice::from(value)),
                (key, None) => ingestion.write_tombstone(Slice::from(key)),
            }
            .map_err(failed())?;
        }
        ingestion.finish().map_err(failed())
    }

    /// Runs one merge. Returns the bytes by which the tables have shrunk, or `None` if the tree has not changed
    /// meanwhile.
    pub(super) fn merge(&self, keyspace: Keyspace, merge: Merge) -> Result<Option<u64>, StorageError> {
        let (tree, failed) = (self.tree(keyspace), engine_error("tables can't be merged"));
        if let Merge::Join(from, into) | Merge::Move(from, into) = merge {
            // Newer records would end up below older ones, and removals would be forgotten too early.
            let skipped = (from + 1..into).find(|level| self.table_count(keyspace, *level) > 0);
            assert!(from < into && skipped.is_none(), "{merge:?} of {keyspace:?} passes level {skipped:?}");
        }
        let before = tree.current_version();
        tree.compact(merge.strategy(), self.oldest_seqno()).map_err(|error| failed(error.into()))?;
        let after = tree.current_version();
        let [was_sorted, is_sorted] =
            [&before, &after].map(|version| version.iter_levels().skip(1).all(|level| level.run_count() <= 1));
        assert!(is_sorted || !was_sorted, "{merge:?} has left tables that overlap in one level");
        // A new table in L0 comes from a flush.
        let is_old = |table: &&Table| before.iter_tables().any(|old| old.id() == table.id());
        let flushed = after.l0().iter().flat_map(|run| run.iter()).filter(|table| !is_old(table));
        let freed_bytes =
            (bytes_of(before.iter_tables()) + bytes_of(flushed)).saturating_sub(bytes_of(after.iter_tables()));
        Ok((after.id() != before.id()).then_some(freed_bytes))
    }

    /// The bytes of the tables that a merge would read now. A move reads none.
    pub(super) fn merged_bytes(&self, keyspace: Keyspace, merge: Merge) -> u64 {
        let tree = self.tree(keyspace);
        let version = tree.current_version();
        match merge.strategy().choose(&version, tree.tree_config(), &Default::default()) {
            Choice::Merge(input) => {
                bytes_of(version.iter_tables().filter(|table| input.table_ids.contains(&table.id())))
            }
            Choice::DoNothing | Choice::Move(_) | Choice::Drop(_) => 0,
        }
    }

    /// Drops the tables that lie wholly between these bounds.
    pub(super) fn drop_tables(&self, keyspace: Keyspace, bounds: KeyBounds<'_>) -> Result<(), StorageError> {
        let dropped = self.tree(keyspace).drop_range::<&[u8], _>(bounds);
        dropped.map_err(fjall::Error::Storage).map_err(engine_error("old tables can't be dropped"))
    }

    /// The first and last key of each table, from the last level up.
    pub(super) fn table_ranges(&self, keyspace: Keyspace) -> Vec<(Bytes, Bytes)> {
        let mut ranges: Vec<_> = self.tree(keyspace).current_version().iter_tables().map(range_of).collect();
        ranges.reverse();
        ranges
    }

    /// The tables that lie wholly between two keys.
    pub(super) fn tables_within(&self, keyspace: Keyspace, (first, last): &(Bytes, Bytes)) -> TableSet {
        let is_within = |table: &&Table| matches!(range_of(table), (min, max) if *first <= min && max <= *last);
        let mut tables: Vec<_> =
            self.tree(keyspace).current_version().iter_tables().filter(is_within).cloned().collect();
        tables.sort_by_key(Table::id);
        TableSet(tables)
    }

    /// The bytes of those of these tables that are in L0.
    pub(super) fn bytes_in_l0(&self, keyspace: Keyspace, tables: &TableSet) -> u64 {
        let l0 = self.tree(keyspace).current_version().l0().list_ids();
        bytes_of(tables.0.iter().filter(|table| l0.contains(&table.id())))
    }

    pub(super) fn last_l0_key(&self, keyspace: Keyspace) -> Option<Bytes> {
        let version = self.tree(keyspace).current_version();
        version.l0().iter().flat_map(|run| run.iter()).map(|table| range_of(table).1).max()
    }

    /// Whether a table of L0 overlaps one of this level.
    pub(super) fn overlaps_l0(&self, keyspace: Keyspace, level: u8) -> bool {
        let version = self.tree(keyspace).current_version();
        let ranges = |level: u8| {
            let runs = version.level(level.into()).into_iter().flat_map(|level| level.iter());
            runs.flat_map(|run| run.iter()).map(|table| &table.metadata.key_range)
        };
        ranges(0).any(|upper| ranges(level).any(|lower| upper.overlaps_with_key_range(lower)))
    }

    /// The first level below L0 that has tables. One beyond the last if none has.
    pub(super) fn top_level(&self, keyspace: Keyspace) -> u8 {
        (1..=LAST_LEVEL).find(|level| self.table_count(keyspace, *level) > 0).unwrap_or(LAST_LEVEL + 1)
    }

    /// The records in all tables, with removals and those that newer ones hide.
    pub(super) fn record_count(&self, keyspace: Keyspace) -> u64 {
        self.tree(keyspace).approximate_len() as u64
    }

    /// Lets fjall forget the manifests that no view reads, and so the tables that only they name.
    pub(super) fn forget_unused(&self) -> Result<(), StorageError> {
        let oldest = self.oldest_seqno();
        for tree in self.all().filter(|tree| tree.version_free_list_len() > 0) {
            let forgotten = tree.get_version_history_lock().maintenance(&tree.tree_config().path, oldest);
            forgotten.map_err(fjall::Error::Storage).map_err(engine_error("an old manifest can't be removed"))?;
        }
        Ok(())
    }

    pub(super) fn table_count(&self, keyspace: Keyspace, level: u8) -> usize {
        self.tree(keyspace).level_table_count(level.into()).unwrap_or(0)
    }

    pub(super) fn level_bytes(&self, keyspace: Keyspace, level: u8) -> u64 {
        self.tree(keyspace).current_version().level(level.into()).map_or(0, |level| level.size())
    }

    pub(super) fn l0_runs(&self, keyspace: Keyspace) -> usize {
        self.tree(keyspace).l0_run_count()
    }

    pub(super) fn table_bytes(&self, keyspace: Keyspace) -> u64 {
        self.tree(keyspace).disk_space()
    }

    /// The highest sequence number in the tables of a tree. Each ingestion raises it.
    pub(super) fn seqno(&self, keyspace: Keyspace) -> u64 {
        self.tree(keyspace).get_highest_persisted_seqno().unwrap_or(0)
    }

    pub(super) fn tree(&self, keyspace: Keyspace) -> &AnyTree {
        &self.keyspaces[keyspace as usize].tree
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &AnyTree> + Clone {
        self.keyspaces.iter().map(|keyspace| &keyspace.tree)
    }
}

impl Merge {
    fn strategy(self) -> Arc<dyn CompactionStrategy> {
        match self {
            Self::Leveled { l0_tables } => {
                // fjall derives the size of a level from that of its tables.
                let table_bytes = LEVEL_BYTES / u64::from(l0_tables);
                Arc::new(Leveled::default().with_l0_threshold(l0_tables).with_table_target_size(table_bytes))
            }
            Self::Join(from, into) => Arc::new(PullDown(from, into)),
            Self::Move(from, into) => Arc::new(MoveDown(from, into)),
        }
    }
}

impl TableSet {
    pub(super) fn bytes(&self) -> u64 {
        bytes_of(self.0.iter())
    }

    /// Each key of these tables once, in order, and whether its newest record among them is a removal.
    pub(super) fn keys(&self) -> impl Iterator<Item = Result<(Bytes, bool), StorageError>> {
        let mut last = None;
        Merger::new(self.0.iter().map(Table::iter).collect()).filter_map(move |record| match record {
            Ok(record) => {
                let (is_removal, key) = (record.is_tombstone(), Bytes::from(record.key.user_key));
                (last.replace(key.clone()).as_ref() != Some(&key)).then_some(Ok((key, is_removal)))
            }
            Err(error) => Some(Err(engine_error("a record can't be read")(error.into()))),
        })
    }
}

impl PartialEq for TableSet {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().map(Table::id).eq(other.0.iter().map(Table::id))
    }
}

fn bytes_of<'a>(tables: impl Iterator<Item = &'a Table>) -> u64 {
    tables.map(|table| table.metadata.file_size).sum()
}

fn range_of(table: &Table) -> (Bytes, Bytes) {
    let range = &table.metadata.key_range;
    (range.min().clone().into(), range.max().clone().into())
}

/// The highest sequence number in the tables of a keyspace's directory, in a store that is not open.
pub(super) fn flushed_seqno(keyspace: &Path) -> lsm_tree::Result<Option<u64>> {
    let tree = Config::new(keyspace, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open()?;
    Ok(tree.get_highest_persisted_seqno())
}

/// The options of all keyspaces. fjall persists them, so an existing store keeps its own. Earlier releases need the
/// first two.
fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .manual_journal_persist(true)
        .max_memtable_size(u64::MAX)
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        // Otherwise a merge keeps every block of a table in memory until the table is complete. Each index entry holds
        // its block's last key, which fjall does not copy.
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        // Otherwise a table's Bloom filter is one block of megabytes. Reads load it whole, and a merge builds its last
        // one under the lock that every read takes.
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
}

/// Wraps the error of a read, and flags corruption. In a small tree it names the corrupt table.
pub(super) fn read_error(
    error: lsm_tree::Error,
    saw_corruption: &AtomicBool,
    small_tree: Option<&AnyTree>,
) -> StorageError {
    let error = engine_error("a record can't be read")(fjall::Error::Storage(error));
    saw_corruption.fetch_or(error.is_corruption() || error.is_unreadable(), Ordering::Relaxed);
    let named = small_tree.filter(|_| error.is_corruption()).and_then(|tree| tables::check(tree, &mut |_| ()).err());
    named.filter(StorageError::is_corruption).unwrap_or(error)
}
