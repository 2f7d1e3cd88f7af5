//! Splits `kv` into ranges that threads can scan at the same time.

use std::ops::Bound;

use crate::mvcc::record;
use crate::storage::{Keyspace, RecordScan, StorageView};

/// A range of keys, with all their versions. The default is the whole store.
#[derive(Default)]
pub struct StorePart {
    /// Escaped keys with their terminators. The end is exclusive.
    start: Option<Vec<u8>>,
    end: Option<Vec<u8>>,
}

impl StorePart {
    /// Parts that cover the store, in key order. Each is about one table.
    pub(super) fn all_of(view: &StorageView) -> Vec<Self> {
        let first_keys = view.first_keys_of_tables(Keyspace::Kv);
        let mut splits: Vec<_> =
            first_keys.iter().filter_map(|key| Some(record::split_kv_key(key)?.0.to_vec())).collect();
        splits.sort_unstable();
        splits.dedup();
        // No table has a record before the first.
        Self::between(splits.into_iter().skip(1).collect())
    }

    pub(super) fn between(splits: Vec<Vec<u8>>) -> Vec<Self> {
        let mut start = None;
        let ends = splits.into_iter().map(Some).chain([None]);
        ends.map(|end| Self { start: std::mem::replace(&mut start, end.clone()), end }).collect()
    }

    pub(super) fn scan(&self, view: &StorageView) -> RecordScan {
        let start = self.start.as_deref().map_or(Bound::Unbounded, Bound::Included);
        view.scan_once(Keyspace::Kv, (start, self.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded)))
    }
}
