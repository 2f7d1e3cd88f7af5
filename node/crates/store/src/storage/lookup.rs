//! Point lookups in a tree that is larger than the block cache.
//!
//! fjall keeps data blocks, index blocks and Bloom filters in one cache. Random gets evict the indexes with data that
//! nobody reads again, and then each get reads three blocks or more. Here a table's index and filter stay in memory, in
//! a compact form, for as long as the table lives. So a get reads one data block, which is left to the page cache.
//!
//! Each partition of an index or a filter is loaded by the first get that needs it. Once their budget is spent, fjall
//! serves the gets that need further ones. So it does for the unpartitioned tables of early releases.

mod directory;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{AbstractTree as _, AnyTree, InternalValue, SeqNo, Table, TableId};

use self::directory::{BlockDirectory, common_prefix_bytes};
use super::tables::OpenTables;

/// The memory for the indexes and filters of all tables.
pub(super) struct IndexBudget {
    bytes_max: u64,
    used_bytes: AtomicU64,
}

/// The tables of a tree at one time.
pub(super) struct IndexedTree {
    /// Newest first. The tables of a run are sorted, and do not overlap.
    runs: Vec<Vec<Arc<IndexedTable>>>,
}

struct IndexedTable {
    table: Table,
    top_level: OnceLock<TopLevel>,
    budget: Arc<IndexBudget>,
    /// This table's part of the budget.
    charged_bytes: AtomicU64,
}

struct TopLevel {
    indexes: BlockDirectory<Partition<BlockDirectory<BlockHandle>>>,
    filters: BlockDirectory<Partition<FilterBlock>>,
}

struct Partition<Content> {
    handle: BlockHandle,
    content: OnceLock<Content>,
}

struct Lookup<'a> {
    key: &'a [u8],
    /// The key's hash for Bloom filters.
    hash: u64,
    files: OpenTables<'a>,
}

/// The answer of a table's index and filter.
enum Location {
    Absent,
    Block(BlockHandle),
    /// They are not in memory.
    Unknown,
}

impl IndexBudget {
    pub(super) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { bytes_max, used_bytes: AtomicU64::new(0) })
    }

    fn is_spent(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) >= self.bytes_max
    }
}

impl IndexedTree {
    /// Takes the present tables of a tree. Those that `earlier` has too keep their indexes.
    pub(super) fn new(tree: &AnyTree, earlier: Option<&Self>, budget: &Arc<IndexBudget>) -> Self {
        let earlier_tables = earlier.iter().flat_map(|earlier| earlier.runs.iter().flatten());
        let known: HashMap<TableId, _> = earlier_tables.map(|indexed| (indexed.table.id(), indexed)).collect();
        let indexed = |table: &Table| match known.get(&table.id()) {
            Some(indexed) => Arc::clone(indexed),
            None => Arc::new(IndexedTable::new(table, budget)),
        };
        let version = tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        Self { runs: runs.map(|run| run.iter().map(indexed).collect()).collect() }
    }

    pub(super) fn get(&self, tree: &AnyTree, key: &[u8]) -> lsm_tree::Result<Option<Bytes>> {
        let lookup = Lookup { key, hash: standard_bloom::Builder::get_hash(key), files: OpenTables::of(tree) };
        for run in &self.runs {
            let position = run.partition_point(|indexed| **indexed.table.metadata.key_range.max() < *key);
            let covering = run.get(position).filter(|indexed| **indexed.table.metadata.key_range.min() <= *key);
            if let Some(indexed) = covering
                && let Some(record) = indexed.get(&lookup)?
            {
                return Ok((!record.is_tombstone()).then(|| record.value.into()));
            }
        }
        Ok(None)
    }
}

impl IndexedTable {
    fn new(table: &Table, budget: &Arc<IndexBudget>) -> Self {
        Self { table: table.clone(), top_level: OnceLock::new(), budget: Arc::clone(budget), charged_bytes: 0.into() }
    }

    /// The newest record of a key that lies within the table's range.
    fn get(&self, lookup: &Lookup<'_>) -> lsm_tree::Result<Option<InternalValue>> {
        match self.locate(lookup)? {
            Location::Absent => Ok(None),
            Location::Block(handle) => {
                let block = lookup.files.read_block(&self.table, handle, BlockType::Data)?;
                Ok(DataBlock::new(block).point_read(lookup.key, SeqNo::MAX))
            }
            Location::Unknown => self.table.get(lookup.key, SeqNo::MAX, lookup.hash),
        }
    }

    fn locate(&self, lookup: &Lookup<'_>) -> lsm_tree::Result<Location> {
        let regions = &self.table.regions;
        let (Some(_), Some(filters)) = (regions.index, regions.filter_tli) else { return Ok(Location::Unknown) };
        let Some(top_level) = self.load_once(&self.top_level, || self.read_top_level(lookup, filters))? else {
            return Ok(Location::Unknown);
        };

        let Some(partition) = top_level.filters.find(lookup.key) else { return Ok(Location::Unknown) };
        let read_filter =
            || lookup.files.read_block(&self.table, partition.handle, BlockType::Filter).map(FilterBlock::new);
        let Some(filter) = self.load_once(&partition.content, read_filter)? else { return Ok(Location::Unknown) };
        if !filter.maybe_contains_hash(lookup.hash)? {
            return Ok(Location::Absent);
        }

        let Some(position) = top_level.indexes.position(lookup.key) else { return Ok(Location::Unknown) };
        let partition = top_level.indexes.block(position);
        let read_index = || {
            let shared_bytes = top_level.indexes.shared_bytes_at(position);
            self.read_directory(lookup, partition.handle, shared_bytes, |handle| handle)
        };
        let handle = self.load_once(&partition.content, read_index)?.and_then(|index| index.find(lookup.key));
        Ok(handle.copied().map_or(Location::Unknown, Location::Block))
    }

    /// The content of a slot, which is read if it is empty. `None` if the budget has no capacity for it.
    fn load_once<'a, Content: HeapBytes>(
        &self,
        slot: &'a OnceLock<Content>,
        read: impl FnOnce() -> lsm_tree::Result<Content>,
    ) -> lsm_tree::Result<Option<&'a Content>> {
        if slot.get().is_none() && !self.budget.is_spent() {
            let content = read()?;
            let bytes = content.heap_bytes() as u64;
            // Another thread may have been faster.
            if slot.set(content).is_ok() {
                self.charged_bytes.fetch_add(bytes, Ordering::Relaxed);
                self.budget.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
        }
        Ok(slot.get())
    }

    fn read_top_level(&self, lookup: &Lookup<'_>, filters: BlockHandle) -> lsm_tree::Result<TopLevel> {
        let range = &self.table.metadata.key_range;
        let shared_bytes = common_prefix_bytes(range.min(), range.max());
        Ok(TopLevel {
            indexes: self.read_directory(lookup, self.table.regions.tli, shared_bytes, Partition::unread)?,
            filters: self.read_directory(lookup, filters, shared_bytes, Partition::unread)?,
        })
    }

    fn read_directory<Entry>(
        &self,
        lookup: &Lookup<'_>,
        handle: BlockHandle,
        shared_bytes: usize,
        entry: fn(BlockHandle) -> Entry,
    ) -> lsm_tree::Result<BlockDirectory<Entry>> {
        let block = IndexBlock::new(lookup.files.read_block(&self.table, handle, BlockType::Index)?);
        let listed = block.iter().map(|item| {
            assert!(item.prefix.is_none(), "lsm-tree stores the keys of an index block whole");
            let last_key = &block.as_slice()[item.end_key.0..item.end_key.1];
            (last_key, entry(BlockHandle::new(item.offset, item.size)))
        });
        Ok(BlockDirectory::new(shared_bytes, listed))
    }
}

impl Drop for IndexedTable {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(*self.charged_bytes.get_mut(), Ordering::Relaxed);
    }
}

impl<Content> Partition<Content> {
    fn unread(handle: BlockHandle) -> Self {
        Self { handle, content: OnceLock::new() }
    }
}

/// The memory that counts against the [`IndexBudget`].
trait HeapBytes {
    fn heap_bytes(&self) -> usize;
}

impl HeapBytes for TopLevel {
    fn heap_bytes(&self) -> usize {
        self.indexes.heap_bytes() + self.filters.heap_bytes()
    }
}

impl HeapBytes for BlockDirectory<BlockHandle> {
    fn heap_bytes(&self) -> usize {
        BlockDirectory::heap_bytes(self)
    }
}

impl HeapBytes for FilterBlock {
    fn heap_bytes(&self) -> usize {
        self.size()
    }
}

#[cfg(test)]
mod tests;
