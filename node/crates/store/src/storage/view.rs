//! Reads of one commit: the write buffers laid over the trees.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;

use super::buffer::{BufferScan, WriteBuffer};
use super::fjall_engine::FjallEngine;
use super::tree_scan::TreeScan;
use super::trees::TreeState;
use super::values::{ValueFiles, ValueReader};
use super::{KeyBounds, Keyspace, ScanOrder, StorageError};

/// Everything that holds records at one time. The engine replaces it as a whole, and views keep the one that they began
/// with.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) active: Arc<WriteBuffer>,
    /// The buffer that is being flushed. The trees may have some of its records already.
    pub(super) frozen: Option<Arc<WriteBuffer>>,
    pub(super) trees: Arc<TreeState>,
    pub(super) value_files: ValueFiles,
}

pub(super) struct FjallView {
    pub(super) engine: Arc<FjallEngine>,
    pub(super) sources: Arc<Sources>,
    /// The last visible commit of the active buffer.
    pub(super) commit: u32,
}

/// The records and removals of the buffers and of a tree, merged. It outlives its view, and keeps alive only what
/// existed then.
pub(super) struct MergedScan {
    /// Newest first.
    buffers: Vec<BufferScan>,
    tree: Peekable<TreeScan>,
    order: ScanOrder,
}

impl FjallView {
    pub(super) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.buffers().find_map(|(buffer, commit)| buffer.get(keyspace, key, commit)) {
            Some(write) => Ok(write.split().1),
            None => self.engine.trees.get(keyspace, key, &self.sources.trees),
        }
    }

    pub(super) fn scan(&self, keyspace: Keyspace, bounds: KeyBounds<'_>, order: ScanOrder) -> MergedScan {
        let buffers = self.buffers().map(|(buffer, commit)| buffer.scan(keyspace, commit, bounds, order)).collect();
        let tree = self.engine.trees.scan(keyspace, bounds, order, &self.sources.trees).peekable();
        MergedScan { buffers, tree, order }
    }

    pub(super) fn values(&self) -> ValueReader {
        ValueReader::new(&self.engine.values, &self.sources.value_files)
    }

    /// The buffers, newest first, each with its last visible commit.
    fn buffers(&self) -> impl Iterator<Item = (&Arc<WriteBuffer>, u32)> {
        let frozen = self.sources.frozen.iter().map(|frozen| (frozen, frozen.last_commit()));
        [(&self.sources.active, self.commit)].into_iter().chain(frozen)
    }
}

impl Iterator for MergedScan {
    type Item = Result<(Bytes, Option<Bytes>), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let compare = |a: &[u8], b: &[u8]| if self.order == ScanOrder::Backward { b.cmp(a) } else { a.cmp(b) };
        // Of equal keys this takes the first, which is the newest.
        let heads = self.buffers.iter_mut().enumerate().filter_map(|(at, scan)| Some((at, scan.peek()?.key())));
        let Some((newest, key)) = heads.min_by(|(_, a), (_, b)| compare(a, b)) else { return self.tree.next() };
        match self.tree.peek().map(|stored| stored.as_ref().map(|(stored, _)| compare(stored, key))) {
            Some(Err(_) | Ok(Ordering::Less)) => return self.tree.next(),
            Some(Ok(Ordering::Equal)) => drop(self.tree.next()),
            Some(Ok(Ordering::Greater)) | None => {}
        }
        let write = self.buffers[newest].next()?;
        for older in &mut self.buffers[newest + 1..] {
            if older.peek().is_some_and(|older| older.key() == write.key()) {
                older.next();
            }
        }
        Some(Ok(write.split()))
    }
}
