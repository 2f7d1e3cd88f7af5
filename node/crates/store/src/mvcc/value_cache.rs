//! A cache of the current values of hot keys, so that their reads skip the engine. Bounded in bytes.
//!
//! A write caches its value, since a read or a watcher's `prev_kv` often follows. On a member that nobody reads from,
//! that would only cost CPU time and memory. So writes stop filling the cache once they have filled a part of it in vain.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kuorum_base::machine;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use crate::mvcc::revision::ChangeId;
use crate::storage::LARGE_BYTES;

/// The overhead of an entry: its slot, its map entry, and the few bytes of the Raft log entry whose allocation the key
/// and value share. Measured: 172 bytes of resident memory, with half a million values of eight bytes.
const ENTRY_BYTES: usize = 176;
/// The initial capacity. The cache holds more or fewer items, by their weight.
const ITEMS_ESTIMATED: usize = 100_000;
/// A value larger than its shard is never cached. So there are few shards, and each has room for the largest request.
const SHARDS_PER_CORE: usize = 4;
const SHARD_BYTES_MIN: u64 = 2 << 20;
/// Between two reads, writes fill at most the cache's size divided by this.
const UNREAD_DIVISOR: u64 = 16;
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
        weight_of(key, value)
    }
}

fn weight_of(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + ENTRY_BYTES) as u64
}

pub(super) struct ValueCache {
    values: Cache<Bytes, (ChangeId, Bytes), EntryWeight>,
    bytes: u64,
    /// The weight of the values that writes have cached since the last read.
    unread_bytes: AtomicU64,
}

impl ValueCache {
    pub(super) fn new(bytes: u64) -> Self {
        Self::for_cores(bytes, machine::parallelism())
    }

    fn for_cores(bytes: u64, cores: u16) -> Self {
        let shards_max = usize::try_from(bytes / SHARD_BYTES_MIN).unwrap_or(usize::MAX);
        // The library rounds up to a power of two.
        let shards = 1 << (SHARDS_PER_CORE * usize::from(cores)).min(shards_max).max(1).ilog2();
        let mut options = OptionsBuilder::new();
        options.shards(shards).estimated_items_capacity(ITEMS_ESTIMATED).weight_capacity(bytes);
        let options = options.build().expect("both capacities are set");
        let values =
            Cache::with_options(options, EntryWeight, DefaultHashBuilder::default(), DefaultLifecycle::default());
        Self { values, bytes, unread_bytes: AtomicU64::new(0) }
    }

    /// The value of exactly this version.
    pub(super) fn get(&self, key: &[u8], id: ChangeId) -> Option<Bytes> {
        self.note_read();
        let (cached, value) = self.values.get(key)?;
        (cached == id).then_some(value)
    }

    /// Has the next writes cache their values.
    pub(super) fn note_read(&self) {
        // A store by each reader would move the cache line between the cores.
        if self.unread_bytes.load(Ordering::Relaxed) > 0 {
            self.unread_bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Like [`ValueCache::get`], but does not make the key hot.
    pub(super) fn peek(&self, key: &[u8], id: ChangeId) -> Option<Bytes> {
        let (cached, value) = self.values.peek(key)?;
        (cached == id).then_some(value)
    }

    /// Caches a value that was just written, or drops the older one if nobody reads. Key and value must not be slices
    /// of a much larger buffer, or they keep it alive.
    pub(super) fn update(&self, key: &Bytes, id: ChangeId, value: &Bytes) {
        if self.unread_bytes.load(Ordering::Relaxed) >= self.bytes / UNREAD_DIVISOR {
            return self.remove(key);
        }
        self.unread_bytes.fetch_add(weight_of(key, value), Ordering::Relaxed);
        self.insert(key.clone(), id, value.clone());
    }

    fn insert(&self, key: Bytes, id: ChangeId, value: Bytes) {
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
    fn a_large_value_is_cached_on_any_number_of_cores() {
        for cores in [1, 2, 3, 16, 256] {
            let cache = ValueCache::for_cores(24 << 20, cores);
            cache.insert("k".into(), ChangeId::default(), vec![0; 3 << 19].into());
            assert!(cache.get(b"k", ChangeId::default()).is_some(), "{cores} cores");
        }
    }

    #[test]
    fn writes_empty_a_cache_that_nobody_reads_and_fill_it_again_after_a_read() {
        let cache = ValueCache::new(UNREAD_DIVISOR << 20);
        let (key, id, value) = (Bytes::from("k"), ChangeId::default(), Bytes::from(vec![0; 1_000]));
        let is_cached_after = |writes: usize| {
            (0..writes).for_each(|_| cache.update(&key, id, &value));
            cache.peek(&key, id).is_some()
        };
        assert!(is_cached_after(800));
        assert!(!is_cached_after(200));
        assert_eq!(cache.get(b"another", id), None);
        assert!(is_cached_after(800));
    }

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
