//! Writes a file from front to back, in the layout of a [`FileLayout`].

use std::io::{self, Write};

use super::draft::{EntryContent, PageBuilder};
use super::error::BoltWriteError;
use super::format::{BUCKET_BYTES, BoltHeader, HEADER_KIND, HEADER_PAGES, PAGE_HEADER_BYTES, PageKind};
use super::plan::{FileLayout, LeafFill, PAGE_BYTES, RecordSize};

/// The longest key in bytes. bbolt refuses longer ones (`MaxKeySize`).
const KEY_BYTES_MAX: usize = 32_768;
/// The longest value in bytes. bbolt refuses longer ones (`MaxValueSize`).
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
/// How many bytes of a key an error shows.
const KEY_BYTES_SHOWN: usize = 100;

/// Writes the planned records as pages, bucket by bucket. Holds one leaf, and the children of one branch for each level
/// of the tree. That takes some 100 KiB and twice the largest record.
pub(crate) struct BoltWriter<W> {
    layout: FileLayout,
    /// The root pages of the complete buckets.
    roots: Vec<u64>,
    /// The bucket that is being written.
    tree: Option<TreeBuilder>,
    pages: PageWriter<W>,
}

impl<W: Write> BoltWriter<W> {
    /// Makes a writer and writes the headers.
    pub(crate) fn new(layout: FileLayout, out: W) -> Result<Self, BoltWriteError> {
        let mut pages = PageWriter { out, next: 0, buffer: Vec::new() };
        let page_bytes = u32::try_from(PAGE_BYTES).expect("4096");
        for id in 0..HEADER_PAGES {
            // bbolt writes its next header, of transaction 3, over page 1. So page 1 must have the older of the two
            // headers.
            let transaction = 2 - id;
            let header = BoltHeader { page_bytes, root: layout.list_page(), pages: layout.pages(), transaction };
            pages.write_header(&header)?;
        }
        Ok(Self { layout, roots: Vec::new(), tree: None, pages })
    }

    /// Begins a bucket. It must be the next one of the plan.
    pub(crate) fn bucket(&mut self, name: &str) -> Result<(), BoltWriteError> {
        self.close_bucket()?;

        match self.layout.buckets.get(self.roots.len()) {
            Some(planned) if planned.name == name => {
                self.tree = Some(TreeBuilder::new(planned.children_max()));
                Ok(())
            }
            Some(_) | None => Err(BoltWriteError::Content(format!("bucket {name} is not the next one planned"))),
        }
    }

    /// Writes a record into the last bucket. `size` must be the same as in the plan.
    ///
    /// # Errors
    /// Returns `Content` if the record is larger than planned, is out of order, or has a size that bbolt refuses.
    ///
    /// # Panics
    /// Panics before the first bucket.
    pub(crate) fn record(&mut self, size: RecordSize, key: &[u8], value: &[u8]) -> Result<(), BoltWriteError> {
        // The planned size decides where a leaf ends, whether the record is written or skipped.
        self.skip(size)?;

        let tree = self.tree.as_mut().expect("a record belongs to a bucket");
        if let Some(reason) = tree.check_record(size, key, value) {
            let bucket = &self.layout.buckets[self.roots.len()].name;
            let key_start = key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii();
            let record = format!("record {key_start} (key of {} bytes, value of {} bytes)", key.len(), value.len());
            return Err(BoltWriteError::Content(format!("bucket {bucket}: {record} {reason}")));
        }

        tree.last_key.clear();
        tree.last_key.extend_from_slice(key);
        tree.leaf.add(key, value, EntryContent::Value);
        Ok(())
    }

    /// Skips a record that is in the plan but no longer in the store.
    ///
    /// # Panics
    /// Panics before the first bucket.
    pub(crate) fn skip(&mut self, size: RecordSize) -> Result<(), BoltWriteError> {
        let tree = self.tree.as_mut().expect("a record belongs to a bucket");
        let ended_leaf = tree.size.add(size);
        if ended_leaf.is_some() {
            tree.write_leaf(&mut self.pages)?;
        }
        Ok(())
    }

    /// Writes the rest of the file, with the list of buckets last. Returns the inner writer.
    pub(crate) fn finish(mut self) -> Result<W, BoltWriteError> {
        self.close_bucket()?;

        let written = self.roots.len();
        let planned = self.layout.buckets.len();
        let list_page = self.layout.list_page();
        if written < planned || self.pages.next > list_page {
            let next = self.pages.next;
            let reason = format!("{written} of {planned} buckets take {next} pages, where {list_page} were planned");
            return Err(BoltWriteError::Content(reason));
        }

        // The headers have named the page of the list already, so free pages fill the gap before it.
        while self.pages.next < list_page {
            self.pages.write_free()?;
        }

        let names = self.layout.buckets.iter().map(|bucket| bucket.name.as_bytes());
        let mut buckets: Vec<(&[u8], u64)> = names.zip(self.roots).collect();
        buckets.sort_unstable();

        let mut list = PageBuilder::default();
        for (name, root) in buckets {
            let mut value = [0; BUCKET_BYTES];
            value[..8].copy_from_slice(&root.to_le_bytes());
            list.add(name, &value, EntryContent::Bucket);
        }
        self.pages.write(&mut list, PageKind::Leaf)?;
        Ok(self.pages.out)
    }

    /// Writes the rest of the open bucket, if there is one, and records its root page.
    fn close_bucket(&mut self) -> Result<(), BoltWriteError> {
        if let Some(tree) = self.tree.take() {
            self.roots.push(tree.close(&mut self.pages)?);
        }
        Ok(())
    }
}

/// A bucket under construction.
struct TreeBuilder {
    children_max: usize,
    size: LeafFill,
    leaf: PageBuilder,
    last_key: Vec<u8>,
    /// Pages without a parent, by level. The leaves come first, then the branches over them, and so on.
    levels: Vec<Vec<ChildPage>>,
}

struct ChildPage {
    first_key: Vec<u8>,
    page: u64,
}

impl TreeBuilder {
    fn new(children_max: usize) -> Self {
        Self {
            children_max,
            size: LeafFill::default(),
            leaf: PageBuilder::default(),
            last_key: Vec::new(),
            levels: vec![Vec::new()],
        }
    }

    /// Returns the reason why a record can't be written next. `None` if it can.
    fn check_record(&self, size: RecordSize, key: &[u8], value: &[u8]) -> Option<String> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            return Some("has a size that bbolt does not allow".to_owned());
        }
        if key.len() > size.key || value.len() > size.value {
            return Some(format!("was planned with {} and {} bytes", size.key, size.value));
        }
        if key <= self.last_key.as_slice() {
            return Some("is not in ascending key order".to_owned());
        }
        None
    }

    /// Writes the open leaf, and adds it to the lowest level of the tree.
    fn write_leaf(&mut self, pages: &mut PageWriter<impl Write>) -> io::Result<()> {
        // The leaf is empty if all its records were skipped. bbolt has no use for an empty leaf.
        if self.leaf.is_empty() {
            return Ok(());
        }

        let first_key = self.leaf.first_key().to_vec();
        let page = pages.write(&mut self.leaf, PageKind::Leaf)?;
        self.add(0, ChildPage { first_key, page }, pages)
    }

    /// Adds a page to a level. Once the level has one child too many, writes a branch and leaves two children for the
    /// next one.
    fn add(&mut self, level: usize, child: ChildPage, pages: &mut PageWriter<impl Write>) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        self.levels[level].push(child);

        if self.levels[level].len() > self.children_max {
            self.write_branch(level, self.children_max - 1, pages)?;
        }
        Ok(())
    }

    /// Writes a branch over the first `count` pages of a level. The branch becomes a page of the next level.
    fn write_branch(&mut self, level: usize, count: usize, pages: &mut PageWriter<impl Write>) -> io::Result<()> {
        let mut branch = PageBuilder::default();
        for child in self.levels[level].drain(..count) {
            branch.add(&child.first_key, &[], EntryContent::Child(child.page));
        }

        let first_key = branch.first_key().to_vec();
        let page = pages.write(&mut branch, PageKind::Branch)?;
        self.add(level + 1, ChildPage { first_key, page }, pages)
    }

    /// Writes the last leaf and the open branches. Returns the root page.
    fn close(mut self, pages: &mut PageWriter<impl Write>) -> io::Result<u64> {
        self.write_leaf(pages)?;
        if self.levels[0].is_empty() {
            // The root of a bucket without records is an empty leaf.
            return pages.write(&mut self.leaf, PageKind::Leaf);
        }

        // The root is the only page of the highest level.
        let mut level = 0;
        loop {
            match self.levels[level].as_slice() {
                [root] if level + 1 == self.levels.len() => return Ok(root.page),
                children => self.write_branch(level, children.len(), pages)?,
            }
            level += 1;
        }
    }
}

/// The output. Numbers the pages in the order in which they come.
struct PageWriter<W> {
    out: W,
    next: u64,
    buffer: Vec<u8>,
}

impl<W: Write> PageWriter<W> {
    /// Writes a page and empties the builder. Returns the page's number.
    fn write(&mut self, builder: &mut PageBuilder, kind: PageKind) -> io::Result<u64> {
        let id = self.next;
        builder.encode_into(kind, id, &mut self.buffer);
        self.write_buffer()?;
        Ok(id)
    }

    /// Writes a header page, which is page 0 or 1.
    fn write_header(&mut self, header: &BoltHeader) -> io::Result<()> {
        self.buffer.clear();
        self.buffer.extend_from_slice(&self.next.to_le_bytes());
        self.buffer.extend_from_slice(&HEADER_KIND.to_le_bytes());
        self.buffer.resize(PAGE_HEADER_BYTES, 0);
        self.buffer.extend_from_slice(&header.encode());
        self.write_buffer()
    }

    /// Writes a free page, which has only zeros.
    fn write_free(&mut self) -> io::Result<()> {
        self.buffer.clear();
        self.buffer.resize(PAGE_BYTES, 0);
        self.write_buffer()
    }

    /// Pads the buffer to whole pages, writes it, and counts those pages.
    fn write_buffer(&mut self) -> io::Result<()> {
        self.buffer.resize(self.buffer.len().next_multiple_of(PAGE_BYTES), 0);
        self.out.write_all(&self.buffer)?;
        self.next += (self.buffer.len() / PAGE_BYTES) as u64;
        Ok(())
    }
}
