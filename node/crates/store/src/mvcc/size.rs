//! The size of the store. The quota and clients see bytes on disk, after compression.

use std::sync::atomic::Ordering;

use crate::mvcc::key_range::KeyRange;
use crate::mvcc::record;
use crate::mvcc::revision::ChangeId;
use crate::mvcc::store::{KeyStates, Store, StoreInner};
use crate::storage::{Keyspace, TableSize};

/// The fixed size assumed for the `sys` keyspace before compression: a few hundred bytes, in one block.
const SYS_RECORDS_BYTES: u64 = 4_096;
/// About what a version record takes beyond its key and its value.
const RECORD_OVERHEAD_BYTES: u64 = 24;
/// Up to this size, live records count however well they compress. So a small quota holds as much as in etcd.
const UNCOMPRESSED_BYTES_MAX: u64 = 14 << 20;
/// The keys from which the cost of a delete is estimated.
const SAMPLED_KEYS_MAX: usize = 512;
/// The records with a deleted key: its tombstone, its change, and a compaction's removals of the tombstone and of a
/// version.
const RECORDS_PER_DELETE: u64 = 4;

#[derive(Clone, Copy, Debug)]
pub struct StoreSizes {
    /// The bytes of all records, live or obsolete.
    pub allocated_bytes: u64,
    /// An estimate of the bytes that a defragmentation would leave. Each physical compaction updates it.
    pub in_use_bytes: u64,
    /// The part of the bytes in use that the deletes of the compacted revision take. No compaction can free it before
    /// the next write.
    pub kept_delete_bytes: u64,
}

impl StoreSizes {
    /// Garbage up to the bytes in use divided by this is not worth a rewrite of the store.
    pub const COUNTED_GARBAGE_DIVISOR: u64 = 16;

    /// The size that the quota limits. Garbage beyond a small part does not count, since the member frees it.
    pub fn counted_bytes(self) -> u64 {
        let allocated_bytes = self.allocated_bytes - self.kept_delete_bytes;
        let in_use_bytes = self.in_use_bytes - self.kept_delete_bytes;
        allocated_bytes.min(in_use_bytes + in_use_bytes / Self::COUNTED_GARBAGE_DIVISOR)
    }
}

impl Store {
    pub fn sizes(&self) -> StoreSizes {
        let disk_bytes = self.0.storage.allocated_bytes();
        let stored_bytes = disk_bytes.saturating_sub(self.0.storage.garbage_bytes());
        let plain_bytes = self.in_use_bytes();
        let in_use_bytes = charged_bytes(stored_bytes, plain_bytes);

        let kept = self.kept_deletes();
        let other_stored_bytes = stored_bytes.saturating_sub(kept.table_bytes);
        let other_plain_bytes = plain_bytes.saturating_sub(kept.record_bytes);
        let kept_delete_bytes = in_use_bytes - charged_bytes(other_stored_bytes, other_plain_bytes);
        StoreSizes { allocated_bytes: charged_bytes(disk_bytes, plain_bytes), in_use_bytes, kept_delete_bytes }
    }

    /// See [`StoreSizes::in_use_bytes`].
    pub fn in_use_disk_bytes(&self) -> u64 {
        self.sizes().in_use_bytes
    }

    /// Estimates how many bytes [`Store::defragment`] would free.
    pub fn reclaimable_bytes(&self) -> u64 {
        let StoreSizes { allocated_bytes, in_use_bytes, .. } = self.sizes();
        allocated_bytes - in_use_bytes
    }

    /// Estimates the part of [`StoreSizes::in_use_bytes`] that a compaction would free, by its share before
    /// compression.
    pub fn history_bytes(&self) -> u64 {
        let (live, all) = (self.usage_below(b""), self.in_use_bytes());
        let history = all.saturating_sub(live.bytes + live.keys * RECORD_OVERHEAD_BYTES + SYS_RECORDS_BYTES);
        u64::try_from(u128::from(self.in_use_disk_bytes()) * u128::from(history) / u128::from(all))
            .expect("a share is at most 1")
    }

    /// The bytes of live records, before compression. They are the same on all members.
    pub fn in_use_bytes(&self) -> u64 {
        self.0.record_bytes() + SYS_RECORDS_BYTES
    }

    /// Estimates the disk space that each deleted key of this range takes, until a compaction and a defragmentation
    /// free it.
    pub fn bytes_per_delete(&self, range: KeyRange<'_>) -> u64 {
        let published = self.0.published.read();
        let (sample, main) = (KeyStates::collect(&published.index, range, SAMPLED_KEYS_MAX), published.revision);
        drop(published);
        let (mut size, mut keys) = (TableSize::default(), 0);
        for ((key, _), sub) in sample.iter().zip(0..) {
            size.add(&record::kv_key(key, ChangeId { main, sub }), &record::encode_head(None));
            keys += 1;
        }
        RECORDS_PER_DELETE * size.bytes_with_index().div_ceil(keys.max(1))
    }

    /// Takes a large record of `sys` out of the bytes in use. Call it before the removal, which no compaction follows.
    pub fn count_sys_removal(&self, name: &[u8]) {
        self.0.storage.count_removed(Keyspace::Sys, name);
    }

    /// Total bytes of records that compactions made obsolete.
    pub fn freed_bytes(&self) -> u64 {
        self.0.freed_bytes.load(Ordering::Acquire)
    }
}

impl StoreInner {
    /// The bytes of the versions that no compaction has made obsolete, before compression.
    pub(super) fn record_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Acquire).saturating_sub(self.freed_bytes.load(Ordering::Acquire))
    }
}

/// The size of records, from their bytes on disk and before compression.
fn charged_bytes(stored_bytes: u64, plain_bytes: u64) -> u64 {
    stored_bytes.max(plain_bytes.min(UNCOMPRESSED_BYTES_MAX))
}

#[cfg(test)]
mod tests;
