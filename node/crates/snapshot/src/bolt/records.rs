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

/// The entries of a bucket, each with whether it is a bucket itself. The walk ends at the first error and reads no
/// page twice. So a crafted file takes no longer than any other file of its size.
pub(super) struct BucketEntries<'a> {
    reader: &'a BoltReader,
    /// The path down to the current leaf. Each page has the index of its next entry.
    stack: Vec<(BoltPage, usize)>,
    last_key: Bytes,
    /// One bit for each page that was read. This takes 1 MiB for a file of 32 GiB.
    visited: Vec<u64>,
}

impl<'a> BucketEntries<'a> {
    pub(super) fn of(bucket: &BoltBucket<'a>) -> Self {
        let stack = vec![(bucket.root.clone(), 0)];
        BucketEntries { reader: bucket.reader, stack, last_key: Bytes::new(), visited: Vec::new() }
    }

    fn step(&mut self) -> Result<Option<(BoltRecord, bool)>, BoltReadError> {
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
                let is_bucket = page.is_bucket(index);
                return Ok(Some((BoltRecord { key, value }, is_bucket)));
            }
            let (parent, child) = (page.id, page.child(index));
            if self.stack.len() == LEVELS_MAX {
                return Err(too_deep(parent));
            }
            let child = self.reader.page(child, parent)?;
            self.mark(&child, parent)?;
            self.stack.push((child, 0));
        }
        Ok(None)
    }

    fn mark(&mut self, child: &BoltPage, parent: u64) -> Result<(), BoltReadError> {
        for page in child.pages() {
            let word = usize::try_from(page / 64).expect("pages of a file are addressable");
            if word >= self.visited.len() {
                self.visited.resize(word + 1, 0);
            }
            let bit = 1 << (page % 64);
            if self.visited[word] & bit != 0 {
                return Err(BoltReadError::page(parent, format!("leads to page {page}, which is referenced twice")));
            }
            self.visited[word] |= bit;
        }
        Ok(())
    }
}

impl Iterator for BucketEntries<'_> {
    type Item = Result<(BoltRecord, bool), BoltReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.stack.clear();
        }
        step.transpose()
    }
}
