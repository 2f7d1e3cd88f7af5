//! fjall's three LSM trees. They get records only by ingestion, so their journal and their memtables stay empty.
//!
//! This module and [`super::tables`] use the following hidden items of fjall and lsm-tree, and no other module uses any. The
//! versions of both crates are pinned for that reason.
//!
//! | item | reason |
//! |---|---|
//! | `worker_threads_unchecked(0)` | fjall's worker merges by the settings that a store was created with, and even on a full disk. |
//! | `Keyspace::tree` | The only way to merge without the worker, to drop whole tables, and to read at a sequence number. |
//! | `Database::visible_seqno` | One sequence number serves all views between two flushes. fjall's snapshots would hold old tables until the next ingestion. |
//! | `get_version_history_lock` | Frees replaced tables in an idle store. fjall does that only in its next merge. |
//! | `PullDown`, `MoveDown` | A rewrite level by level, during which L0 is still merged. fjall's major compaction excludes all other merges. |
//! | `current_version`, `Table` | The tables, to scrub them and to delete them outside fjall's lock. |

use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::compaction::filter::Factory;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{CompressionType, Database, KeyspaceCreateOptions, Slice};
use lsm_tree::compaction::{CompactionStrategy, MoveDown, PullDown};
use lsm_tree::{AbstractTree as _, AnyTree, Config, Guard as _, IterGuardImpl, SequenceNumberCounter};
use parking_lot::Mutex;

use super::error::{StorageError, engine_error};
use super::{KeyBounds, Keyspace, Record, ScanOrder};

/// fjall's directory layout. It numbers the keyspaces: its own, and then those of [`Keyspace::ALL`].
pub(super) const KEYSPACES_DIR: &str = "keyspaces";
pub(super) const KEYSPACE_DIRS: [&str; 4] = ["0", "1", "2", "3"];
pub(super) const TABLES_DIR: &str = "tables";
/// The last level of a tree. Tombstones end there.
pub(super) const LAST_LEVEL: u8 = 6;
/// A key above those of all records.
pub(super) const UNUSED_KEY: &[u8] = &[0xff];
/// The size of the first level below L0, from which on a further level is added. This is fjall's default.
const LEVEL_BYTES: u64 = 256 << 20;
/// The L0 tables at which the worker of an earlier release would merge `kv`. Those releases merge in a thread of their own.
const WORKER_L0_THRESHOLD: u8 = u8::MAX;

/// Gives the filter for the merges of a keyspace, by its name.
pub(super) type FilterHooks = Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync>;

pub(super) struct Trees {
    database: Database,
    keyspaces: [fjall::Keyspace; 3],
    /// The states that views may still hold, oldest first.
    // A lock, since flushes and merges both add states.
    states: Mutex<Vec<Weak<TreeState>>>,
    /// Set when a read meets corruption.
    pub(super) saw_corruption: Arc<AtomicBool>,
}

/// The trees at one time. Their tables stay readable while this exists.
pub(super) struct TreeState {
    seqno: u64,
    pub(super) table_bytes: u64,
    /// The most runs in the L0 of any tree.
    pub(super) l0_runs: usize,
}

/// The task of a merge. Levels between the two of a pair must be empty.
#[derive(Clone, Copy)]
pub(super) enum Merge {
    /// The most urgent step of leveled compaction. L0 is due with this many tables.
    Leveled { l0_tables: u8 },
    /// Rewrites all tables of two levels into the second.
    Join(u8, u8),
    /// Moves a level below L0 into an empty one.
    Move(u8, u8),
}

pub(super) struct TreeScan {
    records: Box<dyn DoubleEndedIterator<Item = IterGuardImpl> + Send>,
    order: ScanOrder,
    saw_corruption: Arc<AtomicBool>,
}

impl Trees {
    /// Opens or creates fjall's database, without any check of its files.
    pub(super) fn open(path: &Path, hooks: FilterHooks, cache_bytes: u64, files_max: usize) -> fjall::Result<Self> {
        let database = Database::builder(path)
            .cache_size(cache_bytes)
            .max_cached_files(Some(files_max))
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
        Ok(Self { database, keyspaces, states: Mutex::default(), saw_corruption: Arc::default() })
    }

    /// Passes the present state to `publish`. Concurrent calls publish their states in order.
    pub(super) fn with_state<T>(&self, publish: impl FnOnce(Arc<TreeState>) -> T) -> T {
        let mut states = self.states.lock();
        let seqno = self.database.visible_seqno();
        let table_bytes = self.all().map(AnyTree::disk_space).sum();
        let l0_runs = self.all().map(AnyTree::l0_run_count).max().unwrap_or(0);
        let state = Arc::new(TreeState { seqno, table_bytes, l0_runs });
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
        let found = self.tree(keyspace).get(key, state.seqno);
        Ok(found.map_err(|error| read_error(error, &self.saw_corruption))?.map(Bytes::from))
    }

    pub(super) fn scan(
        &self,
        keyspace: Keyspace,
        bounds: KeyBounds<'_>,
        order: ScanOrder,
        state: &TreeState,
    ) -> TreeScan {
        let records = self.tree(keyspace).range::<&[u8], _>(bounds, state.seqno, None);
        TreeScan { records, order, saw_corruption: Arc::clone(&self.saw_corruption) }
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

    /// Runs one merge. Returns whether the tree has changed meanwhile.
    pub(super) fn merge(&self, keyspace: Keyspace, merge: Merge) -> Result<bool, StorageError> {
        let strategy: Arc<dyn CompactionStrategy> = match merge {
            Merge::Leveled { l0_tables } => {
                // fjall derives the size of a level from that of its tables.
                let table_bytes = LEVEL_BYTES / u64::from(l0_tables);
                Arc::new(Leveled::default().with_l0_threshold(l0_tables).with_table_target_size(table_bytes))
            }
            Merge::Join(from, into) => Arc::new(PullDown(from, into)),
            Merge::Move(from, into) => Arc::new(MoveDown(from, into)),
        };
        let (tree, failed) = (self.tree(keyspace), engine_error("tables can't be merged"));
        let before = tree.current_version().id();
        tree.compact(strategy, self.oldest_seqno()).map_err(|error| failed(error.into()))?;
        Ok(tree.current_version().id() != before)
    }

    /// Drops the tables of `rev` that lie wholly below this key.
    pub(super) fn drop_rev_tables(&self, below: &[u8]) -> Result<(), StorageError> {
        let dropped = self.tree(Keyspace::Rev).drop_range::<&[u8], _>((Bound::Unbounded, Bound::Excluded(below)));
        dropped.map_err(fjall::Error::Storage).map_err(engine_error("old tables can't be dropped"))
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

/// The highest sequence number in the tables of a keyspace's directory, in a store that is not open.
pub(super) fn flushed_seqno(keyspace: &Path) -> lsm_tree::Result<Option<u64>> {
    let tree = Config::new(keyspace, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open()?;
    Ok(tree.get_highest_persisted_seqno())
}

/// The options of all keyspaces. fjall persists them, so an existing store keeps its own. Earlier releases need the first two.
fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .manual_journal_persist(true)
        .max_memtable_size(u64::MAX)
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        // Otherwise a merge keeps every block of a table in memory until the table is complete. Each index entry holds its
        // block's last key, which fjall does not copy.
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        // Otherwise a table's Bloom filter is one block of megabytes. Reads load it whole, and a merge builds its last one
        // under the lock that every read takes.
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
}

impl Iterator for TreeScan {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let guard = if self.order == ScanOrder::Forward { self.records.next() } else { self.records.next_back() }?;
        let record = guard.into_inner().map_err(|error| read_error(error, &self.saw_corruption));
        Some(record.map(|(key, value)| (Bytes::from(key), Bytes::from(value))))
    }
}

/// Wraps the error of a read, and flags corruption.
fn read_error(error: lsm_tree::Error, saw_corruption: &AtomicBool) -> StorageError {
    let error = engine_error("a record can't be read")(fjall::Error::Storage(error));
    saw_corruption.fetch_or(error.is_corruption() || error.is_unreadable(), Ordering::Relaxed);
    error
}
