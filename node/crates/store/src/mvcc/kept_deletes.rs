//! Measures the tombstones that a compaction keeps: those of the compacted revision itself, where a watch may start.
//!
//! One request may have deleted every key. Only a compaction at a later revision removes those tombstones, and a store
//! that refuses writes gets no later revision. So they must not count against the quota. Reads avoid them as they avoid
//! LSM tombstones.

use std::ops::Bound;

use crate::mvcc::long_scan;
use crate::mvcc::record::{self, BAD_CHANGE, ChangeRecord};
use crate::mvcc::revision::ChangeId;
use crate::mvcc::store::Store;
use crate::storage::{Keyspace, StorageError, TableSize};

#[derive(Clone, Copy, Default)]
pub(super) struct KeptDeletes {
    pub(super) count: u64,
    /// The size of their records in `kv`, before compression.
    pub(super) record_bytes: u64,
    /// The size of their records in the tables of `kv` and `rev`.
    pub(super) table_bytes: u64,
}

impl Store {
    /// The result of the last measurement. A process has none before its first compaction or scan.
    pub(super) fn kept_deletes(&self) -> KeptDeletes {
        *self.0.kept_deletes.lock()
    }

    /// Reads the changes of the physically compacted revision.
    pub(super) fn measure_kept_deletes(&self) -> Result<(), StorageError> {
        let floor = self.physically_compacted();
        let first = record::rev_key(ChangeId { main: floor, sub: 0 });
        let last = record::rev_key(ChangeId::end_of(floor));
        let bounds = (Bound::Included(&first[..]), Bound::Included(&last[..]));

        let mut kept = KeptDeletes::default();
        let (mut versions, mut changes) = (TableSize::default(), TableSize::default());
        let tombstone = record::encode_head(None);
        long_scan::visit(&self.0.storage, Keyspace::Rev, bounds, &mut |_, record_key, value| {
            let id = record::parse_rev_key(record_key).ok_or(BAD_CHANGE)?;
            let change = ChangeRecord::decode(value).ok_or(BAD_CHANGE)?;
            if change.tombstone {
                kept.count += 1;
                kept.record_bytes += u64::from(change.record_bytes);
                versions.add(&record::kv_key(&change.key, id), &tombstone);
                changes.add(record_key, value);
            }
            Ok(())
        })?;
        kept.table_bytes = versions.bytes() + changes.bytes();
        *self.0.kept_deletes.lock() = kept;
        Ok(())
    }
}
