//! Turns the key-values of a range into the result. Applies the bounds, the order and the limit in etcd's sequence
//! (etcdserver/txn/range.go).

use std::cmp::Ordering;

use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::query::{RangeQuery, RangeResult, SortOrder, SortTarget};
use crate::mvcc::revision::Revision;
use crate::mvcc::sink::KeyValueRef;

impl RangeQuery {
    /// How many keys the result needs, in key order. `None` for all, because filters and sorting come before the
    /// limit. One more than the limit shows whether there are more.
    pub(crate) fn fetch_limit(&self) -> Option<usize> {
        // With a target but no order, etcd sorts only the keys that the limit has let through.
        let sorted = match self.order {
            SortOrder::None => false,
            SortOrder::Ascend => self.target != SortTarget::Key,
            SortOrder::Descend => true,
        };
        self.keys_max().filter(|_| !sorted && !self.has_bounds())?.checked_add(1)
    }

    /// The limit. `None` for all keys.
    pub(super) fn keys_max(&self) -> Option<usize> {
        usize::try_from(self.limit).ok().filter(|limit| *limit > 0)
    }

    /// Whether the query needs values. Keys alone come from the key index.
    pub fn wants_values(&self) -> bool {
        !self.keys_only || self.target == SortTarget::Value
    }

    pub(super) fn has_bounds(&self) -> bool {
        [self.min_mod_revision, self.max_mod_revision, self.min_create_revision, self.max_create_revision] != [0; 4]
    }
}

/// Turns the fetched key-values into the result.
pub(crate) fn finish(query: &RangeQuery, mut kvs: Vec<KeyValue>, count: usize, revision: Revision) -> RangeResult {
    if query.has_bounds() {
        kvs.retain(|kv| within_bounds(query, KeyValueRef::of(kv)));
    }
    sort(query.target, query.order, &mut kvs);
    let limit = query.keys_max().unwrap_or(usize::MAX);
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if query.keys_only {
        for kv in &mut kvs {
            kv.value.clear();
        }
    }
    let count = i64::try_from(count).expect("fewer keys than bytes of memory");
    RangeResult { kvs, more, count, revision }
}

pub(super) fn within_bounds(query: &RangeQuery, found: KeyValueRef<'_>) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(found.modified.0, query.min_mod_revision, query.max_mod_revision)
        && within(found.created.0, query.min_create_revision, query.max_create_revision)
}

/// Sorts the key-values. Equal ones keep their key order, which etcd leaves open.
pub fn sort(target: SortTarget, order: SortOrder, kvs: &mut [KeyValue]) {
    // They come in key order already.
    if target != SortTarget::Key || order == SortOrder::Descend {
        kvs.sort_by(|a, b| compare(target, order, KeyValueRef::of(a), KeyValueRef::of(b)));
    }
}

/// Compares two key-values in the requested order. Without an order the lesser one goes first.
pub(super) fn compare(target: SortTarget, order: SortOrder, a: KeyValueRef<'_>, b: KeyValueRef<'_>) -> Ordering {
    let ascending = match target {
        SortTarget::Key => a.key.cmp(b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.created.cmp(&b.created),
        SortTarget::Mod => a.modified.cmp(&b.modified),
        SortTarget::Value => a.value.cmp(b.value),
    };
    match order {
        SortOrder::None | SortOrder::Ascend => ascending,
        SortOrder::Descend => ascending.reverse(),
    }
}
