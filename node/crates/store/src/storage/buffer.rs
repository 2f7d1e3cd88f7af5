//! The write buffer: committed records that are in no table yet. The WAL is their only copy on disk.
//!
//! Commits are numbered, and a row never replaces one of an earlier commit. So a view is just a commit number.
//!
//! A commit only appends its rows. The next reader sorts them in, and without one the flush sorts them all at once.
//! That takes a fraction of the time, since inserts between other work miss the CPU cache at each comparison.

use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicU32, AtomicU64};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::batch::{Write, Writes};
use super::{KeyBounds, Keyspace, ScanOrder};

/// The memory of a row besides its key and value, in a B-tree whose nodes are two thirds full.
const ROW_BYTES: u64 = 72;
/// Values in value files take no memory, but a start must replay them. They count for this fraction of their size.
const VALUE_DIVISOR: u64 = 16;
/// New rows are inserted one by one while the sorted ones are this many times as many. Otherwise the B-tree is built
/// anew.
const INSERT_RATIO_MIN: usize = 8;
/// The most rows that a scan fetches under one lock. It begins with one, and doubles that.
const FETCHED_MAX: usize = 128;

#[derive(Default)]
pub(super) struct WriteBuffer {
    keyspaces: [KeyspaceRows; 3],
    commits: AtomicU32,
    /// The bytes of keys and values.
    record_bytes: AtomicU64,
    weight_bytes: AtomicU64,
}

// Two locks, so that a commit never waits for a reader. They are held for one batch, and for one sort or one fetch of a
// scan.
#[derive(Default)]
struct KeyspaceRows {
    unsorted: Mutex<Vec<Row>>,
    sorted: RwLock<SortedRows>,
}

#[derive(Default)]
struct SortedRows {
    rows: BTreeSet<Row>,
    /// All rows up to this commit are here.
    commit: u32,
}

/// Rows are sorted by key, and then newest first.
struct Row {
    write: Write,
    commit: u32,
}

/// The rows of a buffer between two bounds, as of one commit. Only the newest row of each key counts.
pub(super) struct BufferScan {
    buffer: Arc<WriteBuffer>,
    keyspace: Keyspace,
    commit: u32,
    order: ScanOrder,
    /// The bounds of the rows that are not fetched yet. `None` once all are.
    rest: Option<(Bound<Row>, Bound<Row>)>,
    fetched: VecDeque<Write>,
    fetch_rows: usize,
}

impl WriteBuffer {
    /// Adds a batch, which has also put `value_bytes` into value files. One thread at a time may call this.
    pub(super) fn commit(&self, writes: Writes, value_bytes: u64) {
        let (commit, mut bytes, mut count) = (self.last_commit() + 1, 0, 0);
        let mut unsorted = self.keyspaces.each_ref().map(|rows| rows.unsorted.lock());
        for (keyspace, write) in writes.into_iter() {
            (bytes, count) = (bytes + write.len() as u64, count + 1);
            unsorted[keyspace as usize].push(Row { write, commit });
        }
        drop(unsorted);
        self.record_bytes.fetch_add(bytes, atomic::Ordering::Relaxed);
        self.weight_bytes.fetch_add(bytes + count * ROW_BYTES + value_bytes / VALUE_DIVISOR, atomic::Ordering::Relaxed);
        let before = self.commits.swap(commit, atomic::Ordering::Release);
        assert_eq!(before + 1, commit, "two threads commit at once");
    }

    /// 0 in an empty buffer.
    pub(super) fn last_commit(&self) -> u32 {
        self.commits.load(atomic::Ordering::Acquire)
    }

    pub(super) fn record_bytes(&self) -> u64 {
        self.record_bytes.load(atomic::Ordering::Relaxed)
    }

    /// How full the buffer is, see [`super::StorageLimits::full_buffer_bytes`]. Its memory is at most this.
    pub(super) fn weight_bytes(&self) -> u64 {
        self.weight_bytes.load(atomic::Ordering::Relaxed)
    }

    /// The newest write to a key as of a commit.
    pub(super) fn get(&self, keyspace: Keyspace, key: &[u8], commit: u32) -> Option<Write> {
        if commit == 0 {
            return None;
        }
        let (probe, sorted) = (Row::at(key, commit), self.sorted(keyspace, commit));
        let row = sorted.rows.range(&probe..).next()?;
        (row.write.key() == key).then(|| row.write.clone())
    }

    /// The rows of a keyspace, with all up to this commit.
    fn sorted(&self, keyspace: Keyspace, commit: u32) -> RwLockReadGuard<'_, SortedRows> {
        let KeyspaceRows { unsorted, sorted } = &self.keyspaces[keyspace as usize];
        if let Some(sorted) = Some(sorted.read()).filter(|sorted| sorted.commit >= commit) {
            return sorted;
        }
        let mut sorted = sorted.write();
        sorted.commit = self.last_commit();
        let new = std::mem::take(&mut *unsorted.lock());
        // Either way, the last write of a batch to a key wins.
        if new.len() * INSERT_RATIO_MIN < sorted.rows.len() {
            new.into_iter().for_each(|row| drop(sorted.rows.replace(row)));
        } else {
            sorted.rows.append(&mut new.into_iter().collect());
        }
        RwLockWriteGuard::downgrade(sorted)
    }

    pub(super) fn scan(
        self: &Arc<Self>,
        keyspace: Keyspace,
        commit: u32,
        (low, high): KeyBounds<'_>,
        order: ScanOrder,
    ) -> BufferScan {
        let rest = (commit > 0).then(|| (Row::low_bound(low), Row::high_bound(high)));
        BufferScan { buffer: Arc::clone(self), keyspace, commit, order, rest, fetched: VecDeque::new(), fetch_rows: 1 }
    }
}

impl Row {
    fn at(key: &[u8], commit: u32) -> Self {
        Self { write: Write::removal(key), commit }
    }

    /// No commit has the number 0 or the highest one, so these bounds equal no row.
    fn low_bound(key: Bound<&[u8]>) -> Bound<Self> {
        match key {
            Bound::Included(key) => Bound::Included(Self::at(key, u32::MAX)),
            Bound::Excluded(key) => Bound::Included(Self::at(key, 0)),
            Bound::Unbounded => Bound::Unbounded,
        }
    }

    fn high_bound(key: Bound<&[u8]>) -> Bound<Self> {
        match key {
            Bound::Included(key) => Bound::Included(Self::at(key, 0)),
            Bound::Excluded(key) => Bound::Included(Self::at(key, u32::MAX)),
            Bound::Unbounded => Bound::Unbounded,
        }
    }
}

impl Ord for Row {
    fn cmp(&self, other: &Self) -> Ordering {
        self.write.key().cmp(other.write.key()).then(other.commit.cmp(&self.commit))
    }
}

impl PartialOrd for Row {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Row {}

impl BufferScan {
    pub(super) fn peek(&mut self) -> Option<&Write> {
        if self.fetched.is_empty() {
            self.fetch();
        }
        self.fetched.front()
    }

    fn fetch(&mut self) {
        let Some((low, high)) = self.rest.take() else { return };
        if matches!((&low, &high), (Bound::Included(low), Bound::Included(high)) if low > high) {
            return;
        }
        let sorted = self.buffer.sorted(self.keyspace, self.commit);
        let rows = sorted.rows.range((low.as_ref(), high.as_ref()));
        let mut visible = rows.filter(|row| row.commit <= self.commit).map(|row| &row.write);
        let is_backward = self.order == ScanOrder::Backward;
        while let Some(write) = if is_backward { visible.next_back() } else { visible.next() } {
            let is_full = self.fetched.len() == self.fetch_rows;
            match self.fetched.back_mut() {
                Some(last) if last.key() == write.key() && is_backward => *last = write.clone(),
                Some(last) if last.key() == write.key() => {}
                Some(_) if is_full => {
                    let next = Bound::Included(write.key());
                    self.rest =
                        Some(if is_backward { (low, Row::high_bound(next)) } else { (Row::low_bound(next), high) });
                    self.fetch_rows = FETCHED_MAX.min(2 * self.fetch_rows);
                    return;
                }
                Some(_) | None => self.fetched.push_back(write.clone()),
            }
        }
    }
}

impl Iterator for BufferScan {
    type Item = Write;

    fn next(&mut self) -> Option<Write> {
        self.peek()?;
        self.fetched.pop_front()
    }
}
