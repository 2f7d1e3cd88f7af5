//! Plans the layout of a file from the sizes of its records alone.

use super::format::{BUCKET_BYTES, ENTRY_BYTES, HEADER_PAGES, PAGE_HEADER_BYTES};

/// The page size in bytes. etcd on x86 writes this size and reads any. Its tools want whole sectors of 512 bytes.
/// Larger pages make etcd copy more for each change.
pub(crate) const PAGE_BYTES: usize = 4096;
/// Bounds the unused part of a leaf. If the next record does not fit, the leaf ends when its free space is at most an
/// eighth of its content. Otherwise the leaf continues in an overflow page. So at worst a ninth of the file is wasted,
/// and a leaf has at most eight pages and one record.
const FREE_DIVISOR: usize = 8;
/// The minimum capacity of a branch, in children. A full branch can then leave two for the next one.
const CHILDREN_MIN: usize = 3;

/// The bytes reserved for a record. The real key and value may be shorter, never longer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordSize {
    pub(crate) key: usize,
    pub(crate) value: usize,
}

impl RecordSize {
    /// Returns the exact size of a record.
    pub(crate) fn of(key: &[u8], value: &[u8]) -> Self {
        Self { key: key.len(), value: value.len() }
    }

    fn bytes(self) -> usize {
        ENTRY_BYTES + self.key + self.value
    }
}

/// The sizes of all records, in the order in which they will be written.
#[derive(Default)]
pub(crate) struct FileLayout {
    pub(super) buckets: Vec<PlannedBucket>,
}

pub(super) struct PlannedBucket {
    pub(super) name: String,
    key_bytes_max: usize,
    /// The number of full leaves.
    leaves: u64,
    /// The number of their pages.
    leaf_pages: u64,
    /// The last leaf, which is still open.
    leaf: LeafFill,
}

impl FileLayout {
    /// Begins a bucket.
    ///
    /// # Panics
    /// Panics if the name is empty or taken.
    pub(crate) fn bucket(&mut self, name: &str) {
        let is_new = !name.is_empty() && self.buckets.iter().all(|bucket| bucket.name != name);
        assert!(is_new, "two buckets are called {name:?}, or one has no name");
        let leaf = LeafFill::default();
        self.buckets.push(PlannedBucket { name: name.to_owned(), key_bytes_max: 0, leaves: 0, leaf_pages: 0, leaf });
    }

    /// Adds a record to the last bucket.
    ///
    /// # Panics
    /// Panics before the first bucket.
    pub(crate) fn record(&mut self, size: RecordSize) {
        let bucket = self.buckets.last_mut().expect("a record belongs to a bucket");
        bucket.key_bytes_max = bucket.key_bytes_max.max(size.key);
        if let Some(full) = bucket.leaf.add(size) {
            bucket.leaves += 1;
            bucket.leaf_pages += full.pages();
        }
    }

    /// Returns the size of the file, without the trailing hash.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.pages() * PAGE_BYTES as u64
    }

    /// Returns the number of pages in the file.
    pub(super) fn pages(&self) -> u64 {
        self.list_page() + pages_of(self.list_bytes())
    }

    /// Returns the first page of the list of buckets, which follows the headers and all buckets.
    pub(super) fn list_page(&self) -> u64 {
        HEADER_PAGES + self.buckets.iter().map(PlannedBucket::pages).sum::<u64>()
    }

    /// Returns the size of the leaf that lists the buckets.
    fn list_bytes(&self) -> usize {
        let entries = self.buckets.iter().map(|bucket| ENTRY_BYTES + bucket.name.len() + BUCKET_BYTES);
        PAGE_HEADER_BYTES + entries.sum::<usize>()
    }
}

impl PlannedBucket {
    /// Returns the most children that a branch may have: as many of the longest keys as fit into one page.
    pub(super) fn children_max(&self) -> usize {
        ((PAGE_BYTES - PAGE_HEADER_BYTES) / (ENTRY_BYTES + self.key_bytes_max)).max(CHILDREN_MIN)
    }

    /// Returns the most pages that the bucket's leaves and branches may take.
    fn pages(&self) -> u64 {
        let branch_bytes = PAGE_HEADER_BYTES + self.children_max() * (ENTRY_BYTES + self.key_bytes_max);
        let branches = branch_count(self.leaves + 1, self.children_max() as u64);
        self.leaf_pages + self.leaf.pages() + branches * pages_of(branch_bytes)
    }
}

/// Counts the branches over `leaves` leaves, on all levels. A full branch leaves two children for the next one,
/// because bbolt panics when records are deleted below a branch with a single child.
fn branch_count(leaves: u64, children_max: u64) -> u64 {
    let mut count = 0;
    let mut level = leaves;
    while level > 1 {
        level = 1 + (level - 2) / (children_max - 1);
        count += level;
    }
    count
}

/// The fill of a leaf. Plan and writer both use it with the same numbers to decide where leaves end, so their pages
/// agree.
#[derive(Clone, Copy)]
pub(super) struct LeafFill {
    bytes: usize,
}

impl Default for LeafFill {
    fn default() -> Self {
        Self { bytes: PAGE_HEADER_BYTES }
    }
}

impl LeafFill {
    /// Adds a record. If it starts a new leaf, returns the leaf that ended before it.
    pub(super) fn add(&mut self, size: RecordSize) -> Option<Self> {
        let free_bytes = self.bytes.next_multiple_of(PAGE_BYTES) - self.bytes;
        let fits = size.bytes() <= free_bytes;
        let is_nearly_full = free_bytes * FREE_DIVISOR <= self.bytes;

        let mut ended_leaf = None;
        if !fits && is_nearly_full {
            ended_leaf = Some(std::mem::take(self));
        }
        self.bytes += size.bytes();
        ended_leaf
    }

    fn pages(self) -> u64 {
        pages_of(self.bytes)
    }
}

/// Returns the number of pages that hold `bytes` bytes.
pub(super) fn pages_of(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_BYTES) as u64
}
