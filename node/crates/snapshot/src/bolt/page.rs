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

    /// Returns the number of pages that the page takes, with its overflow pages.
    pub(super) fn pages(&self) -> u64 {
        1 + u64::from(self.overflow)
    }

    pub(super) fn is_branch(&self) -> bool {
        self.kind == PageKind::Branch as u16
    }
}

impl BoltPage {
    /// Validates the bytes of a page and its overflow pages. An error names the first field that is wrong.
    pub(super) fn new(id: u64, bytes: Bytes) -> Result<Self, BoltReadError> {
        if bytes.len() < PAGE_HEADER_BYTES {
            return Err(BoltReadError::page(id, format!("has {} bytes, fewer than its header", bytes.len())));
        }

        let header = PageHeader::decode(&bytes);
        let Some(kind) = PageKind::from_number(header.kind) else {
            return Err(BoltReadError::page(id, format!("has type {}, which is not a leaf or a branch", header.kind)));
        };

        let page = Self { id, kind, count: usize::from(header.count), bytes };
        page.check_entries()?;
        Ok(page)
    }

    /// Checks that all entries lie inside the page without overlap, and that their keys ascend.
    fn check_entries(&self) -> Result<(), BoltReadError> {
        let table_end = PAGE_HEADER_BYTES + self.count * ENTRY_BYTES;
        if table_end > self.bytes.len() {
            return Err(BoltReadError::page(self.id, format!("says it has {} entries, which do not fit", self.count)));
        }
        if self.kind == PageKind::Branch && self.count == 0 {
            return Err(BoltReadError::page(self.id, "is a branch without children"));
        }

        let mut previous_end = table_end;
        for index in 0..self.count {
            let (key, value) = self.ranges(index);
            if key.start < previous_end || value.end > self.bytes.len() {
                let reason = format!("says its entry {index} takes bytes {} to {}", key.start, value.end);
                return Err(BoltReadError::page(self.id, reason));
            }
            if key.is_empty() {
                return Err(BoltReadError::page(self.id, format!("has no key in entry {index}")));
            }
            if index > 0 && self.key(index - 1) >= self.key(index) {
                let reason = format!("has keys {} and {} in the wrong order", index - 1, index);
                return Err(BoltReadError::page(self.id, reason));
            }
            previous_end = value.end;
        }
        Ok(())
    }

    /// Returns the ids of this page and its overflow pages. An inline bucket has no page of its own.
    pub(super) fn pages(&self) -> Range<u64> {
        self.id..self.id + PageHeader::decode(&self.bytes).pages()
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the byte ranges of an entry's key and value. In a branch, the range of the value is empty.
    fn ranges(&self, index: usize) -> (Range<usize>, Range<usize>) {
        let entry = PAGE_HEADER_BYTES + index * ENTRY_BYTES;
        let field = |number: usize| u32_at(&self.bytes, entry + number * 4) as usize;
        let (key_offset, key_bytes, value_bytes) = match self.kind {
            // The first field of a leaf's entry has its flags.
            PageKind::Leaf => (field(1), field(2), field(3)),
            PageKind::Branch => (field(0), field(1), 0),
        };

        // The sum of three 32-bit numbers and an offset in a page always fits into 64 bits.
        let key_start = entry + key_offset;
        let value_start = key_start + key_bytes;
        (key_start..value_start, value_start..value_start + value_bytes)
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        &self.bytes[self.ranges(index).0]
    }

    /// Returns the key and the value of a leaf's entry. Both keep the page in memory.
    pub(super) fn record(&self, index: usize) -> (Bytes, Bytes) {
        let (key, value) = self.ranges(index);
        (self.bytes.slice(key), self.bytes.slice(value))
    }

    /// Returns true when a leaf's entry is a bucket.
    pub(super) fn is_bucket(&self, index: usize) -> bool {
        u32_at(&self.bytes, PAGE_HEADER_BYTES + index * ENTRY_BYTES) & IS_BUCKET != 0
    }

    /// Returns the id of the child page that a branch's entry points to.
    pub(super) fn child(&self, index: usize) -> u64 {
        u64_at(&self.bytes, PAGE_HEADER_BYTES + index * ENTRY_BYTES + 8)
    }

    /// Finds a key by binary search. Returns its index, or `Err` with the index of the first greater key.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.count;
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

    /// Returns the index of the last key that is not greater than `key`, or 0 if all keys are greater.
    ///
    /// In a branch, that is the only child that may hold `key`: a child holds the keys from its own first key up to the
    /// first key of the next child.
    pub(super) fn floor_index(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(index) => index,
            Err(next) => next.saturating_sub(1),
        }
    }
}
