//! Iterates over a bucket in key order.

use bytes::Bytes;

use super::error::BoltReadError;
use super::format::PageKind;
use super::page::BoltPage;
use super::reader::{BoltBucket, BoltReader, LEVELS_MAX, too_deep};

/// A key and its value in a bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BoltRecord {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

impl BoltRecord {
    /// Continues a CRC-32C with the key and the value.
    pub(crate) fn append_to_crc(&self, crc: u32) -> u32 {
        let with_key = crc32c::crc32c_append(crc, &self.key);
        crc32c::crc32c_append(with_key, &self.value)
    }
}

pub(super) enum BucketEntry {
    Record(BoltRecord),
    /// A nested bucket.
    Bucket {
        name: Bytes,
    },
}

/// Walks through the entries of a bucket. The walk ends at the first error and reads no page twice. So a crafted file
/// takes no longer than any other file of its size.
pub(super) struct BucketEntries<'a> {
    reader: &'a BoltReader,
    /// The path down to the current leaf. Each page has the index of its next entry.
    stack: Vec<(BoltPage, usize)>,
    last_key: Bytes,
    /// One bit for each page that was read. This takes 1 MiB for a file of 32 GiB.
    visited: Vec<u64>,
}

impl<'a> BucketEntries<'a> {
    pub(super) fn new(bucket: &BoltBucket<'a>) -> Self {
        let stack = vec![(bucket.root.clone(), 0)];
        BucketEntries { reader: bucket.reader, stack, last_key: Bytes::new(), visited: Vec::new() }
    }

    /// Descends to the next entry of a leaf, and returns it. `None` at the end of the bucket.
    fn next_entry(&mut self) -> Result<Option<BucketEntry>, BoltReadError> {
        while let Some((page, next)) = self.stack.last_mut() {
            let index = *next;
            if index == page.count() {
                self.stack.pop();
                continue;
            }
            *next += 1;

            let (key, value) = page.record(index);
            // The first key of a page may equal its parent's key for it.
            if key < self.last_key || (key == self.last_key && index > 0) {
                return Err(BoltReadError::page(page.id, format!("has key {index} out of order with other pages")));
            }
            self.last_key = key.clone();

            if page.kind == PageKind::Leaf {
                if page.is_bucket(index) {
                    return Ok(Some(BucketEntry::Bucket { name: key }));
                }
                return Ok(Some(BucketEntry::Record(BoltRecord { key, value })));
            }

            let parent_id = page.id;
            let child_id = page.child(index);
            if self.stack.len() == LEVELS_MAX {
                return Err(too_deep(parent_id));
            }
            let child = self.reader.page(child_id, parent_id)?;
            self.mark_visited(&child, parent_id)?;
            self.stack.push((child, 0));
        }
        Ok(None)
    }

    /// Records that the walk has read a page and its overflow pages. Fails if it has read one of them before.
    fn mark_visited(&mut self, child: &BoltPage, parent: u64) -> Result<(), BoltReadError> {
        for page in child.pages() {
            let word = usize::try_from(page / 64).expect("pages of a file are addressable");
            if word >= self.visited.len() {
                self.visited.resize(word + 1, 0);
            }

            let bit = 1 << (page % 64);
            if self.visited[word] & bit != 0 {
                return Err(BoltReadError::page(parent, format!("points to page {page}, which is referenced twice")));
            }
            self.visited[word] |= bit;
        }
        Ok(())
    }
}

impl Iterator for BucketEntries<'_> {
    type Item = Result<BucketEntry, BoltReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.next_entry();
        if entry.is_err() {
            // An empty stack ends the walk.
            self.stack.clear();
        }
        entry.transpose()
    }
}
