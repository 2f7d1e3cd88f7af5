//! Opens a file, finds its buckets and looks up single records.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;

use bytes::Bytes;
use kuorum_base::parallel::Threads;
use kuorum_base::progress::Progress;

use super::error::BoltReadError;
use super::format::{BUCKET_BYTES, BoltHeader, HEADER_PAGES, HeaderError, PAGE_HEADER_BYTES, PageKind, u64_at};
use super::hash::{HASH_BYTES, SECTOR_BYTES};
use super::page::{BoltPage, PageHeader};
use super::records::{BoltRecord, BucketEntries, BucketEntry};
use crate::encryption::Plaintext;
use crate::sha256::Sha256;

/// How many levels a bucket's tree may have. A branch of etcd's has at least sixty children, so six levels hold 3
/// TiB.
pub(super) const LEVELS_MAX: usize = 20;
/// How deep buckets may lie inside buckets. etcd has one level.
const NESTING_MAX: usize = 8;
/// The largest leaf with its overflow pages, in bytes. It is read at once. bbolt puts at most four entries
/// into a page that is too small for them. So this bound allows values of 64 MiB, and etcd allows only 1.5 MiB by
/// default.
const LEAF_BYTES_MAX: u64 = 256 << 20;
/// The largest branch, in bytes. Keys may be as long as bbolt's longest.
const BRANCH_BYTES_MAX: u64 = 256 << 10;
/// How many bytes are hashed at once.
const HASH_CHUNK_BYTES: usize = 256 << 10;

/// An open file. Reads single pages on demand, so its memory does not grow with the file.
pub(crate) struct BoltReader {
    content: Plaintext,
    file_bytes: u64,
    header: BoltHeader,
}

impl BoltReader {
    /// Reads the headers. Takes a shared lock, which other readers may share. The lock keeps etcd from starting on
    /// the file.
    ///
    /// # Errors
    /// Returns `InUse` if etcd runs on the file. Returns `File` if the file is not a database, or is truncated.
    pub(crate) fn open(file: File) -> Result<Self, BoltReadError> {
        match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => return Err(BoltReadError::InUse),
            // Some file systems have no locks. Then the operator must know whether etcd runs.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        Self::open_unlocked(Plaintext::Unencrypted(file))
    }

    /// Reads the headers of a file that may be encrypted. Takes no lock, so nobody may write to the file.
    ///
    /// # Errors
    /// Returns `File` if the file is not a database, or is truncated.
    pub(crate) fn open_unlocked(content: Plaintext) -> Result<Self, BoltReadError> {
        let file_bytes = content.bytes().map_err(|source| BoltReadError::Io { offset: 0, source })?;
        let header = newest_header(&content)?;

        let needed_bytes = header.pages.saturating_mul(u64::from(header.page_bytes));
        if needed_bytes > file_bytes {
            return Err(BoltReadError::file(format!("is truncated: it has {file_bytes} of {needed_bytes} bytes")));
        }
        Ok(Self { content, file_bytes, header })
    }

    /// Returns the size of the database, without the trailing hash.
    pub(crate) fn database_bytes(&self) -> u64 {
        self.header.pages * u64::from(self.header.page_bytes)
    }

    /// Returns the id of the last transaction.
    pub(crate) fn transaction(&self) -> u64 {
        self.header.transaction
    }

    /// Returns true if no transaction has committed since the file was opened. All reads so far were then consistent,
    /// even beside a writer: bbolt overwrites the pages of a tree only after the next commit.
    pub(crate) fn is_unchanged(&self) -> Result<bool, BoltReadError> {
        Ok(newest_header(&self.content)?.transaction == self.header.transaction)
    }

    /// Verifies the trailing hash. Returns false when there is none, as in a copied database.
    ///
    /// # Errors
    /// Returns `File` if the hash does not match.
    pub(crate) fn check_hash(&self) -> Result<bool, BoltReadError> {
        if !self.has_hash() {
            return Ok(false);
        }

        let mut progress = Progress::new("checking the hash", self.file_bytes);
        self.compare_hash(Threads::of_cores(), &mut |bytes| progress.add(bytes))?;
        Ok(true)
    }

    /// Returns true if the length of the file shows that a SHA-256 follows its last page.
    pub(crate) fn has_hash(&self) -> bool {
        self.file_bytes % SECTOR_BYTES == HASH_BYTES as u64
    }

    /// Verifies the trailing hash of a file that has one. `on_read` gets the size of each chunk.
    pub(crate) fn compare_hash(&self, threads: Threads, on_read: &mut dyn FnMut(u64)) -> Result<(), BoltReadError> {
        let hash_offset = self.file_bytes - HASH_BYTES as u64;
        let mut offsets = (0..hash_offset).step_by(HASH_CHUNK_BYTES);
        let read_next = || offsets.next().map(|offset| self.read_hash_chunk(offset, hash_offset)).transpose();

        let mut hash = Sha256::default();
        threads.read_ahead("restore-read", read_next, |next| -> Result<(), BoltReadError> {
            while let Some(chunk) = next()? {
                hash.update(&chunk);
                on_read(chunk.len() as u64);
            }
            Ok(())
        })?;

        let mut expected = [0; HASH_BYTES];
        read_at(&self.content, &mut expected, hash_offset)?;
        if hash.get() != expected {
            return Err(BoltReadError::file("is corrupt: it does not match the SHA-256 at its end"));
        }
        Ok(())
    }

    /// Reads [`HASH_CHUNK_BYTES`] at `offset`, or fewer if the hashed part of the file reaches its `end` before that.
    fn read_hash_chunk(&self, offset: u64, end: u64) -> Result<Vec<u8>, BoltReadError> {
        let remaining_bytes = usize::try_from(end - offset).unwrap_or(usize::MAX);
        let mut chunk = vec![0; remaining_bytes.min(HASH_CHUNK_BYTES)];
        read_at(&self.content, &mut chunk, offset)?;
        Ok(chunk)
    }

    /// Returns the root bucket, which holds all others.
    pub(crate) fn root(&self) -> Result<BoltBucket<'_>, BoltReadError> {
        Ok(BoltBucket { reader: self, root: self.page(self.header.root, 0)?, nesting: 0 })
    }

    /// Reads and validates page `id` with its overflow pages. `parent` is the page that points to it, for errors.
    pub(super) fn page(&self, id: u64, parent: u64) -> Result<BoltPage, BoltReadError> {
        let file_pages = self.header.pages;
        if !(HEADER_PAGES..file_pages).contains(&id) {
            return Err(BoltReadError::page(
                parent,
                format!("points to page {id}, but the file has {file_pages} pages"),
            ));
        }

        let page_bytes = u64::from(self.header.page_bytes);
        let mut bytes = vec![0; self.header.page_bytes as usize];
        read_at(&self.content, &mut bytes, id * page_bytes)?;
        let header = PageHeader::decode(&bytes);
        if header.id != id {
            return Err(BoltReadError::page(id, format!("says it is page {}", header.id)));
        }

        if header.overflow > 0 {
            // The count comes from the file, so it is checked before it sizes the buffer.
            let pages = header.pages();
            let bytes_max = if header.is_branch() { BRANCH_BYTES_MAX } else { LEAF_BYTES_MAX };
            if pages > file_pages - id || pages * page_bytes > bytes_max {
                let reason = format!("says it has {} overflow pages, which is too many", header.overflow);
                return Err(BoltReadError::page(id, reason));
            }

            let overflow_start = bytes.len();
            bytes.resize(overflow_start * usize::try_from(pages).expect("within LEAF_BYTES_MAX"), 0);
            read_at(&self.content, &mut bytes[overflow_start..], (id + 1) * page_bytes)?;
        }

        BoltPage::new(id, bytes.into())
    }
}

/// A bucket of an open file.
pub(crate) struct BoltBucket<'a> {
    pub(super) reader: &'a BoltReader,
    pub(super) root: BoltPage,
    nesting: usize,
}

impl<'a> BoltBucket<'a> {
    /// Iterates over the records in key order, without nested buckets. Each record keeps its page in memory.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<BoltRecord, BoltReadError>> + use<'a> {
        BucketEntries::new(self).filter_map(|entry| match entry {
            Ok(BucketEntry::Record(record)) => Some(Ok(record)),
            Ok(BucketEntry::Bucket { .. }) => None,
            Err(error) => Some(Err(error)),
        })
    }

    /// Iterates over the names of the buckets inside this one.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = Result<Bytes, BoltReadError>> + use<'a> {
        BucketEntries::new(self).filter_map(|entry| match entry {
            Ok(BucketEntry::Bucket { name }) => Some(Ok(name)),
            Ok(BucketEntry::Record(_)) => None,
            Err(error) => Some(Err(error)),
        })
    }

    /// Returns a copy of a key's value. `None` if the key is missing, or names a nested bucket.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoltReadError> {
        let Some((leaf, index)) = self.find(key)? else { return Ok(None) };
        if leaf.is_bucket(index) {
            return Ok(None);
        }

        let (_, value) = leaf.record(index);
        Ok(Some(Bytes::copy_from_slice(&value)))
    }

    /// Returns the record with the greatest key. `None` for an empty bucket.
    pub(crate) fn last(&self) -> Result<Option<BoltRecord>, BoltReadError> {
        let mut page = self.root.clone();
        for _ in 0..LEVELS_MAX {
            let Some(index) = page.count().checked_sub(1) else { return Ok(None) };
            if page.kind == PageKind::Leaf {
                let (key, value) = page.record(index);
                return Ok(Some(BoltRecord { key, value }));
            }
            page = self.reader.page(page.child(index), page.id)?;
        }
        Err(too_deep(page.id))
    }

    /// Opens the bucket with this name inside this one. `None` if the name is missing, or is the key of a record.
    pub(crate) fn bucket(&self, name: &[u8]) -> Result<Option<Self>, BoltReadError> {
        let Some((leaf, index)) = self.find(name)? else { return Ok(None) };
        if !leaf.is_bucket(index) {
            return Ok(None);
        }

        if self.nesting == NESTING_MAX {
            let reason = format!("has a bucket {} inside too many others", name.escape_ascii());
            return Err(BoltReadError::page(leaf.id, reason));
        }
        let (_, value) = leaf.record(index);
        if value.len() < BUCKET_BYTES {
            let reason = format!("has a bucket {} without a page", name.escape_ascii());
            return Err(BoltReadError::page(leaf.id, reason));
        }

        let root = match u64_at(&value, 0) {
            // A small bucket is stored inline in its value, as a page with id 0.
            0 => BoltPage::new(leaf.id, value.slice(BUCKET_BYTES..))?,
            id => self.reader.page(id, leaf.id)?,
        };
        Ok(Some(BoltBucket { reader: self.reader, root, nesting: self.nesting + 1 }))
    }

    /// Finds the leaf with the key, and the key's index there. `None` if the bucket does not have the key.
    fn find(&self, key: &[u8]) -> Result<Option<(BoltPage, usize)>, BoltReadError> {
        let mut page = self.root.clone();
        for _ in 0..LEVELS_MAX {
            if page.kind == PageKind::Leaf {
                let Ok(index) = page.search(key) else { return Ok(None) };
                return Ok(Some((page, index)));
            }

            let child = page.child(page.floor_index(key));
            page = self.reader.page(child, page.id)?;
        }
        Err(too_deep(page.id))
    }
}

/// Returns the error for a tree that has no leaf within [`LEVELS_MAX`] levels.
pub(super) fn too_deep(page: u64) -> BoltReadError {
    BoltReadError::page(page, format!("lies below {LEVELS_MAX} branches, which is too deep"))
}

/// Chooses the header like bbolt, which takes the valid one of the latest transaction. The page size comes from the
/// first header, or from the offset at which a second one is found.
fn newest_header(file: &Plaintext) -> Result<BoltHeader, BoltReadError> {
    let first = match header_at(file, 0)? {
        Ok(first) => first,
        Err(error) => return find_second_header(file)?.ok_or_else(|| BoltReadError::file(error.to_string())),
    };

    if let Ok(second) = header_at(file, u64::from(first.page_bytes))?
        && second.transaction > first.transaction
    {
        return Ok(BoltHeader { page_bytes: first.page_bytes, ..second });
    }
    Ok(first)
}

/// Searches for the second header when the first is invalid, so that the page size is unknown. `None` if no page size
/// leads to a valid header.
fn find_second_header(file: &Plaintext) -> Result<Option<BoltHeader>, BoltReadError> {
    for offset in BoltHeader::second_offsets() {
        if let Ok(second) = header_at(file, offset)?
            && u64::from(second.page_bytes) == offset
        {
            return Ok(Some(second));
        }
    }
    Ok(None)
}

/// Reads the header in the page at this offset. The inner error says what is wrong with it.
fn header_at(file: &Plaintext, offset: u64) -> Result<Result<BoltHeader, HeaderError>, BoltReadError> {
    let mut bytes = [0; PAGE_HEADER_BYTES + BoltHeader::BYTES];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(Err(HeaderError::NotBolt)),
        Err(source) => return Err(BoltReadError::Io { offset, source }),
    }
    Ok(BoltHeader::decode(bytes[PAGE_HEADER_BYTES..].try_into().expect("the rest is a header")))
}

fn read_at(file: &Plaintext, bytes: &mut [u8], offset: u64) -> Result<(), BoltReadError> {
    file.read_exact_at(bytes, offset).map_err(|source| BoltReadError::Io { offset, source })
}
