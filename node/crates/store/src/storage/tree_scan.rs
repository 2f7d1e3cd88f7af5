//! Scans of the tables of a tree.
//!
//! fjall's own iterator skips removals (LSM tombstones) within one step, so a step may take any time. This scan reports
//! them, and its reader decides how many it passes.
//!
//! A scan of the whole store reads its blocks past the block cache. It would fill the cache with blocks that nobody
//! reads again.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::{BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{AbstractTree as _, AnyTree, InternalValue, Table, UserKey};

use super::tables::OpenTables;
use super::trees::read_error;
use super::{KeyBounds, ScanOrder, StorageError};

/// The tables of a tree at one time. The tables of a run are sorted, and do not overlap.
pub(super) struct TreeRuns(Vec<Arc<[Table]>>);

type OwnedBounds = (Bound<UserKey>, Bound<UserKey>);

/// Reads a part of one table past the block cache.
#[derive(Clone)]
struct UncachedTable {
    tree: AnyTree,
    table: Table,
    bounds: OwnedBounds,
}

/// Yields each key once, with its newest value, or with `None` if that is a removal.
pub(super) struct TreeScan {
    records: Box<MvccStream<Merger<BoxedIterator<'static>>>>,
    order: ScanOrder,
    errors: ScanErrors,
}

/// The arguments of [`read_error`].
pub(super) struct ScanErrors {
    pub(super) saw_corruption: Arc<AtomicBool>,
    pub(super) small_tree: Option<AnyTree>,
}

impl TreeRuns {
    pub(super) fn of(tree: &AnyTree) -> Self {
        let version = tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        Self(runs.map(|run| run.iter().cloned().collect()).collect())
    }

    pub(super) fn removal_count(&self) -> u64 {
        self.0.iter().flat_map(|run| run.iter()).map(Table::tombstone_count).sum()
    }

    pub(super) fn scan(&self, tree: &AnyTree, bounds: KeyBounds<'_>, order: ScanOrder, errors: ScanErrors) -> TreeScan {
        let owned_bounds = (bounds.0.map(UserKey::from), bounds.1.map(UserKey::from));
        let mut readers: Vec<BoxedIterator<'static>> = Vec::with_capacity(self.0.len());
        for run in &self.0 {
            let first = run.partition_point(|table| is_below(table.metadata.key_range.max(), bounds.0));
            let end = run.partition_point(|table| !is_above(table.metadata.key_range.min(), bounds.1));
            if first >= end {
                continue;
            }
            // The reader owns the run, since the file of a replaced table is deleted with its last reference.
            let (run, bounds) = (Arc::clone(run), owned_bounds.clone());
            if order == ScanOrder::ForwardOnce {
                let tree = tree.clone();
                readers.push(Box::new((first..end).flat_map(move |position| {
                    UncachedTable { tree: tree.clone(), table: run[position].clone(), bounds: bounds.clone() }.records()
                })));
            } else {
                readers.push(Box::new((first..end).flat_map(move |position| run[position].range(bounds.clone()))));
            }
        }
        TreeScan { records: Box::new(MvccStream::new(Merger::new(readers))), order, errors }
    }
}

impl UncachedTable {
    fn records(self) -> BoxedIterator<'static> {
        // The tables of early releases have one large index block, which must not be read again for each view.
        if self.table.regions.index.is_none() {
            return Box::new(self.table.range(self.bounds.clone()));
        }
        let partitions = or_error(self.blocks_in(self.table.regions.tli));
        let reader = self.clone();
        let blocks = partitions.flat_map(move |handle| or_error(handle.and_then(|handle| reader.blocks_in(handle))));
        Box::new(blocks.flat_map(move |handle| or_error(handle.and_then(|handle| self.records_in(handle)))))
    }

    /// The blocks that an index block lists, and that may have keys within the bounds.
    fn blocks_in(&self, index: BlockHandle) -> lsm_tree::Result<Vec<BlockHandle>> {
        let index = IndexBlock::new(OpenTables::of(&self.tree).read_block(&self.table, index, BlockType::Index)?);
        let (low, high) = self.bounds();
        let mut handles = Vec::new();
        for item in index.iter() {
            assert!(item.prefix.is_none(), "lsm-tree stores the keys of an index block whole");
            let last_key = &index.as_slice()[item.end_key.0..item.end_key.1];
            if !is_below(last_key, low) {
                handles.push(BlockHandle::new(item.offset, item.size));
            }
            if is_above(last_key, high) {
                break;
            }
        }
        Ok(handles)
    }

    fn records_in(&self, block: BlockHandle) -> lsm_tree::Result<Vec<InternalValue>> {
        let block = DataBlock::new(OpenTables::of(&self.tree).read_block(&self.table, block, BlockType::Data)?);
        let (low, high) = self.bounds();
        let mut records = Vec::with_capacity(block.len());
        for item in block.iter() {
            let mut record = item.materialize(block.as_slice());
            record.key.seqno += self.table.global_seqno();
            if !is_below(&record.key.user_key, low) && !is_above(&record.key.user_key, high) {
                records.push(record);
            }
        }
        Ok(records)
    }

    fn bounds(&self) -> KeyBounds<'_> {
        (self.bounds.0.as_ref().map(|key| &key[..]), self.bounds.1.as_ref().map(|key| &key[..]))
    }
}

/// The items of a list, or its error as the only item.
fn or_error<T>(items: lsm_tree::Result<Vec<T>>) -> impl DoubleEndedIterator<Item = lsm_tree::Result<T>> {
    let (items, error) = match items {
        Ok(items) => (items, None),
        Err(error) => (Vec::new(), Some(error)),
    };
    items.into_iter().map(Ok).chain(error.map(Err))
}

fn is_below(key: &[u8], low: Bound<&[u8]>) -> bool {
    match low {
        Bound::Included(low) => key < low,
        Bound::Excluded(low) => key <= low,
        Bound::Unbounded => false,
    }
}

fn is_above(key: &[u8], high: Bound<&[u8]>) -> bool {
    match high {
        Bound::Included(high) => key > high,
        Bound::Excluded(high) => key >= high,
        Bound::Unbounded => false,
    }
}

impl Iterator for TreeScan {
    type Item = Result<(Bytes, Option<Bytes>), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = match self.order {
            ScanOrder::Forward | ScanOrder::ForwardOnce => self.records.next()?,
            ScanOrder::Backward => self.records.next_back()?,
        };
        Some(match next {
            Ok(record) if record.is_tombstone() => Ok((record.key.user_key.into(), None)),
            Ok(record) => Ok((record.key.user_key.into(), Some(record.value.into()))),
            Err(error) => Err(read_error(error, &self.errors.saw_corruption, self.errors.small_tree.as_ref())),
        })
    }
}
