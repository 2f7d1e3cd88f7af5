//! Scans of the tables of a tree.
//!
//! fjall's own iterator skips removals (LSM tombstones) within one step, so a step may take any time. This scan reports
//! them, and its reader decides how many it passes.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{AbstractTree as _, AnyTree, Table, UserKey};

use super::trees::read_error;
use super::{KeyBounds, ScanOrder, StorageError};

/// The tables of a tree at one time. The tables of a run are sorted, and do not overlap.
pub(super) struct TreeRuns(Vec<Arc<[Table]>>);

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

    pub(super) fn scan(&self, bounds: KeyBounds<'_>, order: ScanOrder, errors: ScanErrors) -> TreeScan {
        let owned_bounds = (bounds.0.map(UserKey::from), bounds.1.map(UserKey::from));
        let mut readers: Vec<BoxedIterator<'static>> = Vec::with_capacity(self.0.len());
        for run in &self.0 {
            let first = run.partition_point(|table| is_below(table.metadata.key_range.max(), bounds.0));
            let end = run.partition_point(|table| !is_above(table.metadata.key_range.min(), bounds.1));
            if first < end {
                // The reader owns the run, since the file of a replaced table is deleted with its last reference.
                let (run, bounds) = (Arc::clone(run), owned_bounds.clone());
                readers.push(Box::new((first..end).flat_map(move |position| run[position].range(bounds.clone()))));
            }
        }
        TreeScan { records: Box::new(MvccStream::new(Merger::new(readers))), order, errors }
    }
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
            ScanOrder::Forward => self.records.next()?,
            ScanOrder::Backward => self.records.next_back()?,
        };
        Some(match next {
            Ok(record) if record.is_tombstone() => Ok((record.key.user_key.into(), None)),
            Ok(record) => Ok((record.key.user_key.into(), Some(record.value.into()))),
            Err(error) => Err(read_error(error, &self.errors.saw_corruption, self.errors.small_tree.as_ref())),
        })
    }
}
