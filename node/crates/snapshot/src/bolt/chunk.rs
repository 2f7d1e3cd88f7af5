//! Reads a bucket in chunks, from any key and in either direction. Each chunk may come from another transaction.

use std::cmp::Ordering;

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
    /// Whether the bucket has no further record in this direction.
    pub(crate) is_last: bool,
}

struct ChunkWalk<'a> {
    reader: &'a BoltReader,
    from: &'a [u8],
    direction: Direction,
    bytes_left: usize,
    pages_left: usize,
    records: Vec<BoltRecord>,
}

impl BoltBucket<'_> {
    /// The records beyond the key `from`, until they exceed `bytes_max`. The bucket must have no nested buckets.
    pub(crate) fn chunk(&self, from: &[u8], direction: Direction, bytes_max: usize) -> Result<Chunk, BoltReadError> {
        let (reader, records) = (self.reader, Vec::new());
        let mut walk = ChunkWalk { reader, from, direction, bytes_left: bytes_max, pages_left: PAGES_MAX, records };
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
        let start = page.search(self.from).unwrap_or_else(|next| next.saturating_sub(1));
        let (indexes, beyond): (Vec<usize>, _) = match self.direction {
            Direction::Ascending => ((start..page.count()).collect(), Ordering::Greater),
            Direction::Descending => ((0..page.count().min(start + 1)).rev().collect(), Ordering::Less),
        };
        for index in indexes {
            if page.kind == PageKind::Branch {
                if !self.visit(&self.reader.page(page.child(index), page.id)?, level + 1)? {
                    return Ok(false);
                }
                continue;
            }
            let (key, value) = page.record(index);
            match self.records.last() {
                None if key[..].cmp(self.from) != beyond => continue,
                Some(last) if key.cmp(&last.key) != beyond => {
                    return Err(BoltReadError::page(page.id, format!("has key {index} out of order with other pages")));
                }
                Some(_) if self.bytes_left == 0 => return Ok(false),
                Some(_) | None => {}
            }
            self.bytes_left = self.bytes_left.saturating_sub(key.len() + value.len());
            self.records.push(BoltRecord { key, value });
        }
        Ok(true)
    }
}
