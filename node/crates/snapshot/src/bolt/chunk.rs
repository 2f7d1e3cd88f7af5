//! Reads a bucket in chunks, from any key and in either direction. Each chunk may come from another transaction.

use super::error::BoltReadError;
use super::format::PageKind;
use super::page::BoltPage;
use super::reader::{BoltBucket, BoltReader, LEVELS_MAX, too_deep};
use super::records::BoltRecord;

/// The pages that one chunk may visit. Only a corrupt tree reaches it.
const PAGES_MAX: usize = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

pub(crate) struct Chunk {
    pub(crate) records: Vec<BoltRecord>,
    /// True if the bucket has no further record in this direction.
    pub(crate) is_last: bool,
}

/// A depth-first walk through a bucket that collects the records of one chunk.
struct ChunkWalk<'a> {
    reader: &'a BoltReader,
    from: &'a [u8],
    direction: Direction,
    bytes_left: usize,
    pages_left: usize,
    records: Vec<BoltRecord>,
}

impl BoltBucket<'_> {
    /// Reads the records beyond the key `from`, until they reach `bytes_max`. The bucket must have no nested buckets.
    pub(crate) fn chunk(&self, from: &[u8], direction: Direction, bytes_max: usize) -> Result<Chunk, BoltReadError> {
        let mut walk = ChunkWalk {
            reader: self.reader,
            from,
            direction,
            bytes_left: bytes_max,
            pages_left: PAGES_MAX,
            records: Vec::new(),
        };
        let is_last = walk.visit(&self.root, 0)?;
        Ok(Chunk { records: walk.records, is_last })
    }
}

impl ChunkWalk<'_> {
    /// Collects the records below a page. Returns false if the chunk is full before their end.
    fn visit(&mut self, page: &BoltPage, level: usize) -> Result<bool, BoltReadError> {
        if level == LEVELS_MAX || self.pages_left == 0 {
            return Err(too_deep(page.id));
        }
        self.pages_left -= 1;

        let start = page.floor_index(self.from);
        let indexes: Vec<usize> = match self.direction {
            Direction::Ascending => (start..page.count()).collect(),
            Direction::Descending => (0..page.count().min(start + 1)).rev().collect(),
        };

        for index in indexes {
            let is_collected = match page.kind {
                PageKind::Branch => {
                    let child = self.reader.page(page.child(index), page.id)?;
                    self.visit(&child, level + 1)?
                }
                PageKind::Leaf => self.collect_record(page, index)?,
            };
            if !is_collected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds a record of a leaf to the chunk, if it lies beyond the key `from`. Returns false if the chunk is full.
    fn collect_record(&mut self, leaf: &BoltPage, index: usize) -> Result<bool, BoltReadError> {
        let (key, value) = leaf.record(index);
        if let Some(previous) = self.records.last() {
            if !self.is_beyond(&key, &previous.key) {
                return Err(BoltReadError::page(leaf.id, format!("has key {index} out of order with other pages")));
            }
            if self.bytes_left == 0 {
                return Ok(false);
            }
        } else if !self.is_beyond(&key, self.from) {
            return Ok(true);
        }

        self.bytes_left = self.bytes_left.saturating_sub(key.len() + value.len());
        self.records.push(BoltRecord { key, value });
        Ok(true)
    }

    /// Returns true if `key` comes after `other` in the direction of the walk.
    fn is_beyond(&self, key: &[u8], other: &[u8]) -> bool {
        match self.direction {
            Direction::Ascending => key > other,
            Direction::Descending => key < other,
        }
    }
}
