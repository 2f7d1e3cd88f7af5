//! A parsed page. All its fields are validated once, here, so users of a [`BoltPage`] need no checks.

use std::ops::Range;

use bytes::Bytes;

use super::error::BoltReadError;
use super::format::{ENTRY_BYTES, IS_BUCKET, PAGE_HEADER_BYTES, PageKind, u16_at, u32_at, u64_at};

/// A leaf or a branch. Its keys ascend. Its entries lie inside the page and do not overlap.
#[derive(Clone, Debug)]
pub(super) struct BoltPage {
    /// The page's id. An inline bucket has the id of the page that contains it.
    pub(super) id: u64,
    pub(super) kind: PageKind,
    count: usize,
    bytes: Bytes,
}

pub(super) struct PageHeader {
    pub(super) id: u64,
    kind: u16,
    count: u16,
    /// The number of overflow pages.
    pub(super) overflow: u32,
}

impl PageHeader {
    /// Reads the header from the first bytes of a page. There must be at least [`PAGE_HEADER_BYTES`].
    pub(super) fn decode(bytes: &[u8]) -> Self {
        Self { id: u64_at(bytes, 0), kind: u16_at(bytes, 8), count: u16_at(bytes, 10), overflow: u32_at(bytes, 12) }
    }

    /// The number of pages, this one included.
    pub(super) fn pages(&self) -> u64 {
        1 + u64::from(self.overflow)
    }

    pub(super) fn is_branch(&self) -> bool {
        self.kind == PageKind::Branch as u16
    }
}

impl BoltPage {
    /// Validates the bytes of a page and its overflow pages.
    pub(super) fn new(id: u64, bytes: Bytes) -> Result<Self, BoltReadError> {
        let invalid = |reason: String| Err(BoltReadError::page(id, reason));
        if bytes.len() < PAGE_HEADER_BYTES {
            return invalid(format!("has {} bytes, fewer than its header", bytes.len()));
        }
        let header = PageHeader::decode(&bytes);
        let Some(kind) = PageKind::from_number(header.kind) else {
            return invalid(format!("is of kind {}, where a leaf or branch must be", header.kind));
        };
        let count = usize::from(header.count);
        let page = Self { id, kind, count, bytes };
        let mut end = PAGE_HEADER_BYTES + count * ENTRY_BYTES;
        if end > page.bytes.len() {
            return invalid(format!("says it has {count} entries, which do not fit"));
        }
        if kind == PageKind::Branch && count == 0 {
            return invalid("is a branch without children".to_owned());
        }
        for index in 0..count {
            let (key, value) = page.ranges(index);
            if key.start < end || value.end > page.bytes.len() {
                return invalid(format!("says its entry {index} takes bytes {} to {}", key.start, value.end));
            }
            if key.is_empty() {
                return invalid(format!("has no key in entry {index}"));
            }
            end = value.end;
            if index > 0 && page.key(index - 1) >= page.key(index) {
                return invalid(format!("has keys {} and {} in the wrong order", index - 1, index));
            }
        }
        Ok(page)
    }

    /// The ids of this page and its overflow pages. An inline bucket has no page of its own.
    pub(super) fn pages(&self) -> Range<u64> {
        self.id..self.id + PageHeader::decode(&self.bytes).pages()
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// The byte ranges of an entry's key and value. A branch has no values.
    fn ranges(&self, index: usize) -> (Range<usize>, Range<usize>) {
        let entry = PAGE_HEADER_BYTES + index * ENTRY_BYTES;
        let number = |field: usize| u32_at(&self.bytes, entry + field * 4) as usize;
        // The sum of three 32-bit numbers and an offset in a page always fits into 64 bits.
        let (distance, key_bytes, value_bytes) = match self.kind {
            PageKind::Leaf => (number(1), number(2), number(3)),
            PageKind::Branch => (number(0), number(1), 0),
        };
        let start = entry + distance;
        let middle = start + key_bytes;
        (start..middle, middle..middle + value_bytes)
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        &self.bytes[self.ranges(index).0]
    }

    /// The key and the value of a leaf's entry. Both keep the page in memory.
    pub(super) fn record(&self, index: usize) -> (Bytes, Bytes) {
        let (key, value) = self.ranges(index);
        (self.bytes.slice(key), self.bytes.slice(value))
    }

    /// Returns true when a leaf's entry is a bucket.
    pub(super) fn is_bucket(&self, index: usize) -> bool {
        u32_at(&self.bytes, PAGE_HEADER_BYTES + index * ENTRY_BYTES) & IS_BUCKET != 0
    }

    /// The number of the child page of a branch's entry.
    pub(super) fn child(&self, index: usize) -> u64 {
        u64_at(&self.bytes, PAGE_HEADER_BYTES + index * ENTRY_BYTES + 8)
    }

    /// The index of a key. If the key is missing, the index of the first greater one.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.key(middle).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }
}
