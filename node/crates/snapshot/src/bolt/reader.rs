//! Opens a file, finds its buckets and looks up single records.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;

use bytes::Bytes;
use kuorum_base::parallel::Threads;
use kuorum_base::progress::Progress;

use super::error::BoltReadError;
use super::format::{BUCKET_BYTES, BoltHeader, HEADER_PAGES, PAGE_HEADER_BYTES, PageKind, u64_at};
use super::hash::{HASH_BYTES, SECTOR_BYTES};
use super::page::{BoltPage, PageHeader};
use super::records::{BoltRecord, BucketEntries};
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
    /// Returns `InUse` if etcd runs on the file. Returns `File` if the file is no database, or only a part of one.
    pub(crate) fn open(file: File) -> Result<Self, BoltReadError> {
        match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => return Err(BoltReadError::InUse),
            // Some file systems have no locks. Then the operator must know whether etcd runs.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        Self::of(Plaintext::Unencrypted(file))
    }

    /// Reads the headers of a file that may be encrypted. Takes no lock, so nobody may write to the file.
    ///
    /// # Errors
    /// Returns `File` if it is no database, or only a part of one.
    pub(crate) fn of(content: Plaintext) -> Result<Self, BoltReadError> {
        let file_bytes = content.bytes().map_err(|source| BoltReadError::Io { offset: 0, source })?;
        let header = newest_header(&content)?;
        let needed = header.pages.saturating_mul(u64::from(header.page_bytes));
        if needed > file_bytes {
            return Err(BoltReadError::file(format!("is cut short: it has {file_bytes} bytes of {needed}")));
        }
        Ok(Self { content, file_bytes, header })
    }

    /// The size of the database, without the trailing hash.
    pub(crate) fn database_bytes(&self) -> u64 {
        self.header.pages * u64::from(self.header.page_bytes)
    }

    /// The id of the last transaction.
    pub(crate) fn transaction(&self) -> u64 {
        self.header.transaction
    }

    /// Whether no transaction has committed since the file was opened. All reads so far were then consistent, even
    /// beside a writer: bbolt overwrites the pages of a tree only after the next commit.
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
        self.compare_hash(Threads::of_cores(), &mut |bytes| progress.add(bytes)).map(|()| true)
    }

    pub(crate) fn has_hash(&self) -> bool {
        self.file_bytes % SECTOR_BYTES == HASH_BYTES as u64
    }

    /// Verifies the trailing hash of a file that has one. `on_read` gets the size of each chunk.
    pub(crate) fn compare_hash(&self, threads: Threads, on_read: &mut dyn FnMut(u64)) -> Result<(), BoltReadError> {
        let (mut hash, end) = (Sha256::default(), self.file_bytes - HASH_BYTES as u64);
        let mut offsets = (0..end).step_by(HASH_CHUNK_BYTES);
        let read_chunk = |offset: u64| {
            let mut chunk =
                vec![0; usize::try_from(end - offset).map_or(HASH_CHUNK_BYTES, |left| left.min(HASH_CHUNK_BYTES))];
            read_at(&self.content, &mut chunk, offset).map(|()| chunk)
        };
        let read = || offsets.next().map(read_chunk).transpose();
        threads.read_ahead("restore-read", read, |next| -> Result<(), BoltReadError> {
            while let Some(chunk) = next()? {
                hash.update(&chunk);
                on_read(chunk.len() as u64);
            }
            Ok(())
        })?;
        let mut expected = [0; HASH_BYTES];
        read_at(&self.content, &mut expected, end)?;
        match hash.get()[..] == expected {
            true => Ok(()),
            false => Err(BoltReadError::file("is corrupt: it does not match the SHA-256 at its end")),
        }
    }

    /// The bucket that holds all others.
    pub(crate) fn root(&self) -> Result<BoltBucket<'_>, BoltReadError> {
        Ok(BoltBucket { reader: self, root: self.page(self.header.root, 0)?, nesting: 0 })
    }

    /// Reads page `id` and its overflow pages. `parent` is the page that points to it.
    pub(super) fn page(&self, id: u64, parent: u64) -> Result<BoltPage, BoltReadError> {
        let pages = self.header.pages;
        if !(HEADER_PAGES..pages).contains(&id) {
            return Err(BoltReadError::page(parent, format!("leads to page {id}, and the file has {pages}")));
        }
        let page_bytes = u64::from(self.header.page_bytes);
        let mut bytes = vec![0; self.header.page_bytes as usize];
        read_at(&self.content, &mut bytes, id * page_bytes)?;
        let header = PageHeader::decode(&bytes);
        if header.id != id {
            return Err(BoltReadError::page(id, format!("says it is page {}", header.id)));
        }
        if header.overflow > 0 {
            let all = header.pages();
            let bytes_max = if header.is_branch() { BRANCH_BYTES_MAX } else { LEAF_BYTES_MAX };
            if all > pages - id || all * page_bytes > bytes_max {
                let reason = format!("says it has {} overflow pages, which is too many", header.overflow);
                return Err(BoltReadError::page(id, reason));
            }
            let first = bytes.len();
            bytes.resize(first * usize::try_from(all).expect("within LEAF_BYTES_MAX"), 0);
            read_at(&self.content, &mut bytes[first..], (id + 1) * page_bytes)?;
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
    /// The records in key order, without nested buckets. Each record keeps its page in memory.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<BoltRecord, BoltReadError>> + use<'a> {
        BucketEntries::of(self)
            .filter_map(|entry| entry.map(|(record, is_bucket)| (!is_bucket).then_some(record)).transpose())
    }

    /// The names of the buckets inside this one.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = Result<Bytes, BoltReadError>> + use<'a> {
        BucketEntries::of(self)
            .filter_map(|entry| entry.map(|(record, is_bucket)| is_bucket.then_some(record.key)).transpose())
    }

    /// The value of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoltReadError> {
        let found = self.find(key)?.filter(|(leaf, index)| !leaf.is_bucket(*index));
        Ok(found.map(|(leaf, index)| Bytes::copy_from_slice(&leaf.record(index).1)))
    }

    /// The record with the greatest key. `None` for an empty bucket.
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

    /// The bucket with this name inside this one.
    pub(crate) fn bucket(&self, name: &[u8]) -> Result<Option<Self>, BoltReadError> {
        let Some((leaf, index)) = self.find(name)?.filter(|(leaf, index)| leaf.is_bucket(*index)) else {
            return Ok(None);
        };
        let invalid =
            |reason: &str| BoltReadError::page(leaf.id, format!("has a bucket {} {reason}", name.escape_ascii()));
        if self.nesting == NESTING_MAX {
            return Err(invalid("inside too many others"));
        }
        let value = leaf.record(index).1;
        if value.len() < BUCKET_BYTES {
            return Err(invalid("without a page"));
        }
        let root = match u64_at(&value, 0) {
            // A small bucket is stored inline in its value, as a page with id 0.
            0 => BoltPage::new(leaf.id, value.slice(BUCKET_BYTES..))?,
            id => self.reader.page(id, leaf.id)?,
        };
        Ok(Some(BoltBucket { reader: self.reader, root, nesting: self.nesting + 1 }))
    }

    /// Finds the leaf with the key, and the key's index there.
    fn find(&self, key: &[u8]) -> Result<Option<(BoltPage, usize)>, BoltReadError> {
        let mut page = self.root.clone();
        for _ in 0..LEVELS_MAX {
            let position = page.search(key);
            if page.kind == PageKind::Leaf {
                return Ok(position.ok().map(|index| (page, index)));
            }
            // A child holds the keys from its own first key up to the first key of the next child.
            let index = position.unwrap_or_else(|next| next.saturating_sub(1));
            page = self.reader.page(page.child(index), page.id)?;
        }
        Err(too_deep(page.id))
    }
}

/// The error for a page at which the tree still has no leaf.
pub(super) fn too_deep(page: u64) -> BoltReadError {
    BoltReadError::page(page, format!("lies below {LEVELS_MAX} branches, which is too deep"))
}

/// Chooses the header like bbolt, which takes the valid one of the latest transaction. The page size comes from the
/// first header, or from the offset at which a second one is found.
fn newest_header(file: &Plaintext) -> Result<BoltHeader, BoltReadError> {
    match header_at(file, 0)? {
        Ok(first) => {
            let second = header_at(file, u64::from(first.page_bytes))?.ok();
            let newer = second.filter(|second| second.transaction > first.transaction);
            Ok(newer.map_or(first, |newer| BoltHeader { page_bytes: first.page_bytes, ..newer }))
        }
        Err(reason) => {
            for offset in BoltHeader::second_offsets() {
                match header_at(file, offset)? {
                    Ok(second) if u64::from(second.page_bytes) == offset => return Ok(second),
                    Ok(_) | Err(_) => {}
                }
            }
            Err(BoltReadError::file(reason))
        }
    }
}

/// Reads the header in the page at this offset. The inner error says what is wrong with it.
fn header_at(file: &Plaintext, offset: u64) -> Result<Result<BoltHeader, String>, BoltReadError> {
    let mut bytes = [0; PAGE_HEADER_BYTES + BoltHeader::BYTES];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(Err("is no bbolt database".to_owned())),
        Err(source) => return Err(BoltReadError::Io { offset, source }),
    }
    Ok(BoltHeader::decode(bytes[PAGE_HEADER_BYTES..].try_into().expect("the rest is a header")))
}

fn read_at(file: &Plaintext, bytes: &mut [u8], offset: u64) -> Result<(), BoltReadError> {
    file.read_exact_at(bytes, offset).map_err(|source| BoltReadError::Io { offset, source })
}
