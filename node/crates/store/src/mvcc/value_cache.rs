//! A cache of the current values of hot keys, so that their reads skip the engine. Bounded in bytes.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::mvcc::revision::ChangeId;

/// Memory the cache may use.
pub(super) const CACHE_BYTES: u64 = 64 << 20;
/// The overhead of an entry: its slot, its map entry, and the few bytes of the Raft log entry whose allocation the key and
/// value share. Measured: 172 bytes of resident memory, with half a million values of eight bytes.
const ENTRY_BYTES: usize = 176;
/// The initial capacity. The cache holds more or fewer items, by their weight.
const ITEMS_ESTIMATED: usize = 100_000;

#[derive(Clone)]
struct EntryWeight;

impl Weighter<Bytes, (ChangeId, Bytes)> for EntryWeight {
    fn weight(&self, key: &Bytes, (_, value): &(ChangeId, Bytes)) -> u64 {
        (key.len() + value.len() + ENTRY_BYTES) as u64
    }
}

pub(super) struct ValueCache(Cache<Bytes, (ChangeId, Bytes), EntryWeight>);

impl ValueCache {
    pub(super) fn new(bytes: u64) -> Self {
        Self(Cache::with_weighter(ITEMS_ESTIMATED, bytes, EntryWeight))
    }

    /// The value of exactly this version.
    pub(super) fn get(&self, key: &[u8], id: ChangeId) -> Option<Bytes> {
        let (cached, value) = self.0.get(key)?;
        (cached == id).then_some(value)
    }

    /// Like [`ValueCache::get`], but does not make the key hot.
    pub(super) fn peek(&self, key: &[u8], id: ChangeId) -> Option<Bytes> {
        let (cached, value) = self.0.peek(key)?;
        (cached == id).then_some(value)
    }

    /// Caches a value. Key and value must not be slices of a much larger buffer, or they keep it alive.
    pub(super) fn insert(&self, key: Bytes, id: ChangeId, value: Bytes) {
        self.0.insert(key, (id, value));
    }

    pub(super) fn remove(&self, key: &Bytes) {
        self.0.remove(key);
    }
}
