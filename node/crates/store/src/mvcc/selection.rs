//! Filters and trims the key-values of a result during the read. Values outside the revision bounds are not loaded. For
//! a sorted result, only the top candidates for the limit are kept.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::query::{RangeQuery, RangeResult, SortTarget};
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::revision::Revision;
use crate::mvcc::sink::{KeyValueRef, RangeSink};
use crate::mvcc::{ReadError, range};

/// The memory overhead of a key-value, including the allocations of its key and value.
const KV_BYTES: usize = size_of::<KeyValue>() + 32;

pub(super) struct Selection<'a> {
    query: &'a RangeQuery,
    kvs: Vec<KeyValue>,
    /// One more than the limit, which shows whether there are more. `None` for all.
    needed: Option<usize>,
    /// The last needed key-value, once others were pruned. Only those that sort before it are still needed.
    last_needed: Option<KeyValue>,
    bytes: usize,
    bytes_max: usize,
    /// The number of key-values so far, if they are only measured and not kept.
    measured_keys: Option<usize>,
}

impl<'a> Selection<'a> {
    /// Makes an empty selection. It holds no more than the budget allows.
    pub(super) fn new(query: &'a RangeQuery, budget: &ReadBudget) -> Self {
        let needed = query.keys_max().map(|limit| limit.saturating_add(1));
        let (bytes_max, measured_keys) = (budget.result_bytes, (!budget.keeps_results).then_some(0));
        Selection { query, kvs: Vec::new(), needed, last_needed: None, bytes: 0, bytes_max, measured_keys }
    }

    /// Returns the result, and charges its memory to the budget.
    ///
    /// # Errors
    /// Returns `ResultTooLarge` when the result exceeds the budget.
    pub(super) fn finish(
        self,
        count: usize,
        current: Revision,
        budget: &mut ReadBudget,
    ) -> Result<RangeResult, ReadError> {
        budget.result_bytes = self.bytes_max.checked_sub(self.bytes).ok_or(ReadError::ResultTooLarge)?;
        Ok(range::finish(self.query, self.kvs, count, current))
    }

    /// Returns the number of key-values to keep, if a selection with `keys` of them is due to be pruned.
    fn kept_by_pruning(&self, keys: usize) -> Option<usize> {
        self.needed.filter(|needed| keys >= needed.saturating_mul(2))
    }

    /// Drops the key-values past the limit, once there are twice as many as needed.
    fn prune(&mut self) {
        let Some(needed) = self.kept_by_pruning(self.kvs.len()) else { return };
        range::sort(self.query.target, self.query.order, &mut self.kvs);
        self.kvs.truncate(needed);
        self.bytes = self.kvs.iter().map(KeyValueRef::of).map(bytes_of).sum();
        self.last_needed = self.kvs.last().cloned();
    }
}

fn bytes_of(kv: KeyValueRef<'_>) -> usize {
    KV_BYTES + kv.key.len() + kv.value.len()
}

impl RangeSink for Selection<'_> {
    fn restart(&mut self) {
        self.kvs.clear();
        self.last_needed = None;
        self.bytes = 0;
        self.measured_keys = self.measured_keys.and(Some(0));
    }

    fn wants(&self, found: KeyValueRef<'_>) -> bool {
        let RangeQuery { target, order, .. } = *self.query;
        // Equal key-values keep their key order, and the earlier one was found first. Values are not known yet.
        let is_needed = |last| {
            target == SortTarget::Value || range::compare(target, order, found, KeyValueRef::of(last)) == Ordering::Less
        };
        range::within_bounds(self.query, found) && self.last_needed.as_ref().is_none_or(is_needed)
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.bytes += bytes_of(found);
        if let Some(keys) = self.measured_keys {
            self.measured_keys = Some(keys + 1);
            // What pruning would keep is not known. A measurement must not exceed the real size, so count nothing.
            if self.kept_by_pruning(keys + 1).is_some() {
                self.bytes = 0;
                return ControlFlow::Break(());
            }
        } else {
            self.kvs.push(found.to_owned());
            self.prune();
        }
        if self.bytes > self.bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::query::SortOrder;

    fn found(number: usize, (created, modified, version, value): (i64, i64, i64, u8)) -> KeyValue {
        KeyValue {
            key: format!("{number:03}").into(),
            create_revision: created,
            mod_revision: modified,
            version,
            value: Bytes::from(vec![value]),
            lease: 0,
        }
    }

    proptest! {
        #[test]
        fn pruning_does_not_change_the_result(
            kvs in prop::collection::vec((1..5_i64, 1..9_i64, 1..4_i64, 0..4_u8), 0..60),
            limit in 0..7_i64,
            (target, order) in (0..5_usize, 0..3_usize),
            bounds in (0..9_i64, 0..9_i64),
        ) {
            use SortTarget::{Create, Key, Mod, Value, Version};
            let kvs: Vec<KeyValue> = kvs.into_iter().enumerate().map(|(number, kv)| found(number, kv)).collect();
            let query = RangeQuery {
                limit,
                target: [Key, Version, Create, Mod, Value][target],
                order: [SortOrder::None, SortOrder::Ascend, SortOrder::Descend][order],
                min_mod_revision: bounds.0,
                max_mod_revision: bounds.1,
                ..RangeQuery::default()
            };
            let mut selection = Selection::new(&query, &ReadBudget::UNBOUNDED);
            for kv in &kvs {
                let found = KeyValueRef::of(kv);
                if selection.wants(KeyValueRef { value: &[], ..found }) {
                    prop_assert_eq!(selection.push(found), ControlFlow::Continue(()));
                }
            }
            let kept = if limit > 0 { 2 * usize::try_from(limit).unwrap() + 2 } else { usize::MAX };
            prop_assert!(selection.kvs.len() < kept);
            let (count, current) = (kvs.len(), Revision(9));
            let answer = selection.finish(count, current, &mut ReadBudget::UNBOUNDED.clone()).unwrap();
            let whole = range::finish(&query, kvs, count, current);
            prop_assert_eq!((answer.kvs, answer.more, answer.count), (whole.kvs, whole.more, whole.count));
        }
    }

    #[test]
    fn a_result_over_budget_is_refused() {
        let query = RangeQuery::default();
        let kv = found(0, (1, 1, 1, 1));
        let mut budget = ReadBudget { result_bytes: 3 * bytes_of(KeyValueRef::of(&kv)), ..ReadBudget::UNBOUNDED };
        let mut select = |keys: usize| {
            let mut selection = Selection::new(&query, &budget);
            let pushed = (0..keys).take_while(|_| selection.push(KeyValueRef::of(&kv)).is_continue()).count();
            (pushed, selection.finish(keys, Revision(1), &mut budget).is_ok())
        };
        assert_eq!([select(2), select(2), select(1), select(1)], [(2, true), (1, false), (1, true), (0, false)]);
    }

    #[test]
    fn a_measurement_keeps_nothing_and_refuses_only_what_the_read_would() {
        let kv = found(0, (1, 1, 1, 1));
        let select = |limit: i64, keys: usize, keeps_results: bool| {
            let query = RangeQuery { limit, target: SortTarget::Value, ..RangeQuery::default() };
            let result_bytes = 5 * bytes_of(KeyValueRef::of(&kv));
            let mut budget = ReadBudget { result_bytes, keeps_results, ..ReadBudget::UNBOUNDED };
            let mut selection = Selection::new(&query, &budget);
            for _ in 0..keys {
                if selection.push(KeyValueRef::of(&kv)).is_break() {
                    break;
                }
            }
            assert!(keeps_results || selection.kvs.is_empty());
            selection.finish(keys, Revision(1), &mut budget).is_ok()
        };
        for limit in 0..8 {
            for keys in 0..20 {
                assert_eq!(select(limit, keys, false), select(limit, keys, true), "{keys} keys, limit {limit}");
            }
        }
    }
}
