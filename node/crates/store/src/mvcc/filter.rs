//! The filter for the engine's LSM compactions. It drops versions that were superseded at or below the floor.
//!
//! The engine passes in the records of some tables in key order, so a key's versions come newest first. A version below
//! the floor is dropped when the same run has a newer version of its key at or below the floor. The newest version at
//! or below the floor always stays, even a tombstone: dropping it could resurrect an older version in another table.
//! `compaction` removes deleted keys record by record instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use crate::mvcc::record;
use crate::storage::{FilterFactory, RecordFilter};

/// The revision at or below which superseded versions may be dropped. Physical compaction raises it.
#[derive(Clone)]
pub struct CompactionFloor(Arc<AtomicI64>);

impl CompactionFloor {
    pub fn new() -> Self {
        Self(Arc::new(AtomicI64::new(0)))
    }

    pub(crate) fn raise(&self, to: i64) {
        self.0.fetch_max(to, Ordering::AcqRel);
    }

    pub(crate) fn get(&self) -> i64 {
        self.0.load(Ordering::Acquire)
    }

    /// Returns a factory of filters. Each filter reads the floor once, when its LSM compaction begins.
    pub fn filters(&self) -> FilterFactory {
        let floor = Arc::clone(&self.0);
        Arc::new(move || {
            Box::new(SupersededFilter { floor: floor.load(Ordering::Acquire), key: Vec::new(), is_superseded: false })
        })
    }
}

/// The filter of one LSM compaction.
struct SupersededFilter {
    floor: i64,
    /// The escaped key of the previous record.
    key: Vec<u8>,
    /// True after a version of `key` at or below the floor.
    is_superseded: bool,
}

impl RecordFilter for SupersededFilter {
    fn should_drop(&mut self, record_key: &[u8]) -> bool {
        let Some((prefix, id)) = record::split_kv_key(record_key) else { return false };
        if self.key != prefix {
            prefix.clone_into(&mut self.key);
            self.is_superseded = false;
        }
        // A transaction may change a key twice, and a watch from the floor gets both events.
        let should_drop = self.is_superseded && id.main.0 < self.floor;
        self.is_superseded |= id.main.0 <= self.floor;
        should_drop
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::revision::{ChangeId, Revision};

    #[test]
    fn only_versions_superseded_at_the_floor_are_dropped() {
        let floor = CompactionFloor::new();
        floor.raise(7);
        let mut filter = (floor.filters())();
        let mut is_dropped = |key: &str, main: i64| {
            filter.should_drop(&record::kv_key(key.as_bytes(), ChangeId { main: Revision(main), sub: 0 }))
        };
        assert_eq!([9, 7, 5, 2].map(|main| is_dropped("a", main)), [false, false, true, true]);
        assert_eq!([8, 3].map(|main| is_dropped("b", main)), [false, false]);
    }
}
