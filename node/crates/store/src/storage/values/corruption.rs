//! The corrupt values that reads and scrubs have met, and the sources of good copies.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{Pointer, SpareValues};
use crate::storage::StorageError;

/// The most bytes of a key in a message.
const SHOWN_KEY_BYTES_MAX: usize = 256;

/// Fetches good copies of values concurrently, and returns one result for each. It is called on the thread that reads,
/// and may block it.
pub type ValueSource = Arc<dyn Fn(&[CorruptValue]) -> Vec<Option<Bytes>> + Send + Sync>;

/// The version that a value belongs to, as clients and other members know it.
#[derive(Clone, Copy)]
pub(crate) struct VersionName<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) revision: i64,
    pub(crate) sub: u32,
}

/// A value that fails its checksum or can't be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptValue {
    pub key: Bytes,
    pub revision: i64,
    pub sub: u32,
    /// The file, and what is wrong with it.
    pub cause: String,
    /// Whether the disk has failed the read. The value may be intact.
    pub is_unreadable: bool,
    pub(crate) pointer: Pointer,
    /// The corrupt bytes in the file, if they can be read. Only the error of a read has them.
    pub(super) stored: Option<Bytes>,
}

// Locks, since any thread reads values. They are held for map operations only.
#[derive(Default)]
pub(crate) struct KnownCorruption {
    /// Each with the floor at which its version was last found live.
    values: Mutex<BTreeMap<Pointer, (CorruptValue, Option<i64>)>>,
    /// 0 by default, for an engine without value files.
    values_max: usize,
    has_overflowed: AtomicBool,
    source: RwLock<Option<ValueSource>>,
    /// `None` for an engine without value files.
    spares: Option<SpareValues>,
}

impl CorruptValue {
    pub(crate) fn new(name: VersionName<'_>, pointer: Pointer, cause: &StorageError) -> Self {
        let VersionName { key, revision, sub } = name;
        let (is_unreadable, cause) = (cause.is_unreadable(), cause.to_string());
        Self { key: Bytes::copy_from_slice(key), revision, sub, cause, is_unreadable, pointer, stored: None }
    }

    /// Whether these bytes are the lost value. `None` if that can't be known.
    ///
    /// A different checksum proves that they are not. An equal one proves nothing: all records that end in their own
    /// CRC-32C have the same. But two values with one checksum differ in more than 32 consecutive bits. So bytes that
    /// differ from the corrupt ones only within such a run are the value.
    pub fn is_equal(&self, value: &[u8]) -> Option<bool> {
        if !self.matches(value) {
            return Some(false);
        }
        let is_compressed = self.pointer.stored_bytes != self.pointer.value_bytes;
        let encoded = if is_compressed { Cow::Owned(lz4_flex::block::compress(value)) } else { Cow::Borrowed(value) };
        let stored = self.stored.as_ref().filter(|stored| stored.len() == encoded.len())?;
        let mut differences = (0..encoded.len()).filter(|at| encoded[*at] != stored[*at]);
        let (first, last) = (differences.next()?, differences.next_back());
        (last.unwrap_or(first) - first < size_of_val(&self.pointer.crc)).then_some(true)
    }

    /// Whether a copy of this version has the length and the checksum that it must have.
    pub fn matches(&self, value: &[u8]) -> bool {
        value.len() == self.pointer.value_bytes as usize && crc32c::crc32c(value) == self.pointer.crc
    }
}

/// Whether the pointer of one value would show that it is not the other one.
pub fn differs_in_checksum(one: &[u8], other: &[u8]) -> bool {
    one != other && (one.len() != other.len() || crc32c::crc32c(one) != crc32c::crc32c(other))
}

impl fmt::Display for CorruptValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown, rest) = self.key.split_at(self.key.len().min(SHOWN_KEY_BYTES_MAX));
        let (key, more) = (shown.escape_ascii(), if rest.is_empty() { "" } else { "..." });
        write!(f, "the value of key \"{key}{more}\" at revision {} is corrupt ({})", self.revision, self.cause)
    }
}

impl KnownCorruption {
    pub(super) fn new(values_max: usize, spares: SpareValues) -> Self {
        Self { values_max, spares: Some(spares), ..Self::default() }
    }

    pub(crate) fn spares(&self) -> Option<&SpareValues> {
        self.spares.as_ref()
    }

    /// Returns whether the corruption is new, and was remembered.
    pub(crate) fn note(&self, corrupt: &CorruptValue) -> bool {
        let mut values = self.values.lock();
        if values.contains_key(&corrupt.pointer) {
            return false;
        }
        if values.len() == self.values_max {
            self.has_overflowed.store(true, Ordering::Relaxed);
            return false;
        }
        values.insert(corrupt.pointer, (CorruptValue { stored: None, ..corrupt.clone() }, None));
        true
    }

    pub(super) fn has(&self, pointer: Pointer) -> bool {
        self.values.lock().contains_key(&pointer)
    }

    /// The values in the order of their addresses, each with the floor at which it was last found live.
    pub(crate) fn list(&self) -> Vec<(CorruptValue, Option<i64>)> {
        self.values.lock().values().cloned().collect()
    }

    pub(crate) fn set_live_at(&self, corrupt: &CorruptValue, floor: i64) {
        self.values.lock().entry(corrupt.pointer).and_modify(|(_, live_at)| *live_at = Some(floor));
    }

    pub(crate) fn forget(&self, corrupt: &CorruptValue) {
        self.values.lock().remove(&corrupt.pointer);
    }

    /// Whether corruption was left out of the list, and would fit now. Returns true once.
    pub(crate) fn take_overflow(&self) -> bool {
        self.values.lock().len() < self.values_max && self.has_overflowed.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn set_source(&self, source: Option<ValueSource>) {
        *self.source.write() = source;
    }

    pub(crate) fn source(&self) -> Option<ValueSource> {
        self.source.read().clone()
    }

    /// A verified copy from the spare ones or the source.
    pub(crate) fn fetch(&self, corrupt: &CorruptValue) -> Option<Bytes> {
        self.fetch_all(std::slice::from_ref(corrupt)).remove(0)
    }

    /// A verified copy of each value that has a spare one, or that the source has.
    pub(crate) fn fetch_all(&self, corrupt: &[CorruptValue]) -> Vec<Option<Bytes>> {
        let mut copies = self.spares().map_or_else(|| vec![None; corrupt.len()], |spares| spares.find(corrupt));
        let Some(source) = self.source().filter(|_| copies.contains(&None)) else { return copies };
        let fetched = source(corrupt);
        assert_eq!(fetched.len(), corrupt.len(), "the source has one result for each value");
        for ((copy, fetched), corrupt) in copies.iter_mut().zip(fetched).zip(corrupt) {
            if copy.is_none() {
                *copy = fetched.filter(|fetched| corrupt.matches(fetched));
            }
        }
        copies
    }
}
