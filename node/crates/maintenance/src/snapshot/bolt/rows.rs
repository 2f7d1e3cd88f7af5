//! Iterates over a bucket in key order.

use bytes::Bytes;

use super::error::ReadError;
use super::format::Kind;
use super::page::Page;
use super::reader::{Bucket, LEVELS_MAX, Reader, too_deep};

/// A key and its value in a bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    pub key: Bytes,
    pub value: Bytes,
}

/// The entries of a bucket, each with whether it is a bucket itself. The walk ends at the first error and reads no
/// page twice. So a crafted file takes no longer than any other file of its size.
pub(super) struct Entries<'a> {
    reader: &'a Reader,
    /// The path down to the current leaf. Each page has the index of its next entry.
    way: Vec<(Page, usize)>,
    last_key: Bytes,
    /// One bit for each page that was read. This takes 1 MiB for a file of 32 GiB.
    seen: Vec<u64>,
}

impl<'a> Entries<'a> {
    pub(super) fn of(bucket: &Bucket<'a>) -> Entries<'a> {
        let way = vec![(bucket.root.clone(), 0)];
        Entries { reader: bucket.reader, way, last_key: Bytes::new(), seen: Vec::new() }
    }

    fn step(&mut self) -> Result<Option<(Row, bool)>, ReadError> {
        while let Some((page, next)) = self.way.last_mut() {
            let index = *next;
            if index == page.count() {
                self.way.pop();
                continue;
            }
            *next += 1;
            let (key, value) = page.row(index);
            // The first key of a page may equal its parent's key for it.
            if key < self.last_key || (key == self.last_key && index > 0) {
                return Err(ReadError::page(page.id, format!("has key {index} out of order with other pages")));
            }
            self.last_key = key.clone();
            if page.kind == Kind::Leaf {
                let is_bucket = page.is_bucket(index);
                return Ok(Some((Row { key, value }, is_bucket)));
            }
            let (parent, child) = (page.id, page.child(index));
            if self.way.len() == LEVELS_MAX {
                return Err(too_deep(parent));
            }
            let child = self.reader.page(child, parent)?;
            self.mark(&child, parent)?;
            self.way.push((child, 0));
        }
        Ok(None)
    }

    fn mark(&mut self, child: &Page, parent: u64) -> Result<(), ReadError> {
        for page in child.pages() {
            let word = usize::try_from(page / 64).expect("pages of a file are addressable");
            if word >= self.seen.len() {
                self.seen.resize(word + 1, 0);
            }
            let bit = 1 << (page % 64);
            if self.seen[word] & bit != 0 {
                return Err(ReadError::page(parent, format!("leads to page {page}, which is referenced twice")));
            }
            self.seen[word] |= bit;
        }
        Ok(())
    }
}

impl Iterator for Entries<'_> {
    type Item = Result<(Row, bool), ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.way.clear();
        }
        step.transpose()
    }
}
