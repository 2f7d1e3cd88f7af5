//! A batch of writes, encoded into one allocation.

use std::ops::Range;

use bytes::Bytes;

use super::values::ValueSpan;
use super::{Keyspace, Storage, StorageError, values};

/// Records that are written atomically.
pub struct WriteBatch {
    storage: Storage,
    pub(super) writes: Writes,
    pub(super) large: Vec<LargeVersion>,
}

/// Puts and removals, in order.
#[derive(Default)]
pub(super) struct Writes {
    bytes: Vec<u8>,
    spans: Vec<WriteSpan>,
}

struct WriteSpan {
    keyspace: Keyspace,
    /// The key, and then the value.
    range: Range<usize>,
    key_bytes: usize,
    is_removal: bool,
}

/// A record of `kv` whose value may go to a value file. The commit decides that.
pub(super) struct LargeVersion {
    pub(super) key: Vec<u8>,
    pub(super) head: Vec<u8>,
    pub(super) value: Bytes,
}

/// One put or removal. It shares the allocation of its batch.
#[derive(Clone)]
pub(super) struct Write {
    bytes: Bytes,
    key_bytes: u16,
    pub(super) is_removal: bool,
}

impl WriteBatch {
    pub(super) fn new(storage: Storage) -> Self {
        Self { storage, writes: Writes::default(), large: Vec::new() }
    }

    pub fn put(&mut self, keyspace: Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.writes.push(keyspace, key.as_ref(), Some([value.as_ref(), &[]]));
    }

    /// Puts the record `head` and `value` into `kv`. A large value may be stored apart, see [`values`].
    pub(crate) fn put_version(&mut self, key: &[u8], head: &[u8], value: &Bytes) {
        let is_allowed = value.len() >= self.storage.value_threshold_bytes();
        if is_allowed && (values::is_large(value) || values::looks_random(value)) {
            self.large.push(LargeVersion { key: key.to_vec(), head: head.to_vec(), value: value.clone() });
        } else {
            self.writes.push(Keyspace::Kv, key, Some([head, value]));
        }
    }

    pub fn remove(&mut self, keyspace: Keyspace, key: impl AsRef<[u8]>) {
        self.writes.push(keyspace, key.as_ref(), None);
    }

    /// Writes the records. Blocks when the engine can't keep up, so async code must not call it.
    /// An error is fatal: it is unknown whether the records are in the store.
    pub fn commit(self) -> Result<(), StorageError> {
        self.commit_with(|_, _| ())
    }

    /// Like [`WriteBatch::commit`]. Calls `placed` with the key of each record whose value went to a value file.
    pub(crate) fn commit_with(self, mut placed: impl FnMut(&[u8], ValueSpan)) -> Result<(), StorageError> {
        let pointers = self.storage.commit(self.writes, &self.large)?;
        for (version, pointer) in self.large.iter().zip(pointers) {
            placed(&version.key, pointer.span());
        }
        Ok(())
    }
}

impl Writes {
    /// Adds a put of the concatenated parts, or a removal.
    pub(super) fn push(&mut self, keyspace: Keyspace, key: &[u8], parts: Option<[&[u8]; 2]>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        parts.into_iter().flatten().for_each(|part| self.bytes.extend_from_slice(part));
        let (range, key_bytes, is_removal) = (start..self.bytes.len(), key.len(), parts.is_none());
        self.spans.push(WriteSpan { keyspace, range, key_bytes, is_removal });
    }

    /// Adds the records with their values inline.
    pub(super) fn push_inline(&mut self, large: &[LargeVersion]) {
        for LargeVersion { key, head, value } in large {
            self.push(Keyspace::Kv, key, Some([head, value]));
        }
    }

    pub(super) fn into_iter(self) -> impl Iterator<Item = (Keyspace, Write)> {
        let bytes = Bytes::from(self.bytes.into_boxed_slice());
        self.spans.into_iter().map(move |WriteSpan { keyspace, range, key_bytes, is_removal }| {
            let key_bytes = u16::try_from(key_bytes).expect("admission refuses longer keys");
            (keyspace, Write { bytes: bytes.slice(range), key_bytes, is_removal })
        })
    }
}

impl Write {
    /// A removal of this key, which must be no longer than a record key.
    pub(super) fn removal(key: &[u8]) -> Self {
        let key_bytes = u16::try_from(key.len()).expect("longer keys are not looked up");
        Self { bytes: Bytes::copy_from_slice(key), key_bytes, is_removal: true }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.bytes[..usize::from(self.key_bytes)]
    }

    /// The bytes of key and value.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The key, and the value unless this is a removal.
    pub(super) fn split(mut self) -> (Bytes, Option<Bytes>) {
        let key = self.bytes.split_to(usize::from(self.key_bytes));
        (key, (!self.is_removal).then_some(self.bytes))
    }
}
