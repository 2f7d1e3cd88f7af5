//! A cache of the current values of hot keys, so that their reads skip the engine. Bounded in bytes.

use std::cell::Cell;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::mvcc::revision::ChangeId;
use crate::storage::LARGE_BYTES;

/// The overhead of an entry: its slot, its map entry, and the few bytes of the Raft log entry whose allocation the key
/// and value share. Measured: 172 bytes of resident memory, with half a million values of eight bytes.
const ENTRY_BYTES: usize = 176;
/// The initial capacity. The cache holds more or fewer items, by their weight.
const ITEMS_ESTIMATED: usize = 100_000;
/// In a store that is this many times as large as the cache, one in [`MISSES_PER_INSERT`] small values is cached.
const LARGE_STORE_FACTOR: u64 = 4;
const MISSES_PER_INSERT: u32 = 13;

thread_local! {
    /// The misses of this thread since it last cached a value.
    static MISSES: Cell<u32> = const { Cell::new(0) };
}

#[derive(Clone)]
struct EntryWeight;

impl Weighter<Bytes, (ChangeId, Bytes)> for EntryWeight {
    fn weight(&self, key: &Bytes, (_, value): &(ChangeId, Bytes)) -> u64 {
        (key.len() + value.len() + ENTRY_BYTES) as u64
    }
}

pub(super) struct ValueCache {
    values: Cache<Bytes, (ChangeId, Bytes), EntryWeight>,
    bytes: u64,
}

impl ValueCache {
    pub(super) fn new(bytes: u64) -> Self {
        Self { values: Cache::with_weighter(ITEMS_ESTIMATED, bytes, EntryWeight), bytes }
    }

    /// The value of exactly this version.
    pub(super) fn get(&self, key: &[u8], id: ChangeId) -> Option<Bytes> {
        let (cached, value) = self.values.get(key)?;
        (cached == id).then_some(value)
    }

    /// Like [`ValueCache::get`], but does not make the key hot.
    pub(super) fn peek(&self, key: &[u8], id: ChangeId) -> Option<Bytes> {
        let (cached, value) = self.values.peek(key)?;
        (cached == id).then_some(value)
    }

    /// Caches a value. Key and value must not be slices of a much larger buffer, or they keep it alive.
    pub(super) fn insert(&self, key: Bytes, id: ChangeId, value: Bytes) {
        self.values.insert(key, (id, value));
    }

    /// Caches a value that a read has missed, if that is likely to pay. For a small value an eviction costs about half
    /// as much as the read, and in a large store most values leave unread. A hot key is missed often, so it gets in
    /// soon.
    pub(super) fn offer(&self, key: &[u8], id: ChangeId, value: &Bytes, store_bytes: u64) {
        if value.len() < LARGE_BYTES && store_bytes / LARGE_STORE_FACTOR > self.bytes {
            MISSES.set((MISSES.get() + 1) % MISSES_PER_INSERT);
            if MISSES.get() > 0 {
                return;
            }
        }
        self.insert(Bytes::copy_from_slice(key), id, value.clone());
    }

    pub(super) fn remove(&self, key: &Bytes) {
        self.values.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_store_caches_small_values_only_of_keys_that_are_missed_often() {
        let misses_until_cached = |value_bytes: usize, store_bytes: u64| {
            let (cache, id, value) = (ValueCache::new(1 << 24), ChangeId::default(), vec![0; value_bytes].into());
            (1..100).find(|_| {
                cache.offer(b"k", id, &value, store_bytes);
                cache.get(b"k", id).is_some()
            })
        };
        assert_eq!(misses_until_cached(100, 1 << 24), Some(1));
        assert_eq!(misses_until_cached(LARGE_BYTES, 1 << 30), Some(1));
        assert_eq!(misses_until_cached(100, 1 << 30), Some(MISSES_PER_INSERT));
    }
}
