//! Reads of a range at an older revision.
//!
//! Such a read scans the engine and skips all other versions of each key. Most such reads are later pages of a list,
//! just after the first page. Few keys have changed since, so a page takes as many as it can from the key index and the
//! value cache. So does any read of a range that has fewer keys than compactions have left tombstones, since a scan
//! might have to pass those.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::Ordering;

use crate::mvcc::ReadError;
use crate::mvcc::key_index::KeyState;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::loader::ValueLoader;
use crate::mvcc::page_counts::PageEnd;
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::record::{self, BAD_CHANGE, ChangeRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::sink::{KeyValueRef, RangeSink};
use crate::mvcc::store::{
    INDEX_KEYS_MAX, KeyStates, PublishedState, ScanExtent, StoreInner, emit, record_within, scan, visit_version,
};
use crate::storage::{Keyspace, StorageView};

/// The typical size of a change record.
const CHANGE_BYTES: u64 = 128;
/// At most one in this many keys of a page may have changed since. Each costs a lookup, so with more a scan is cheaper.
const CHANGED_ONE_IN: usize = 8;
/// A scan of a page costs about as much more than the key index as this many changes for each key.
const CHANGES_PER_KEY_MAX: usize = 4;
/// A lookup costs about as much as this many LSM tombstones in a scan.
const REMOVALS_PER_LOOKUP: usize = 16;
/// The most changes that are read only to avoid tombstones, which may all lie outside the range. They take about 1 ms.
const CHANGES_FOR_REMOVALS_MAX: usize = 1_024;

pub(super) struct HistoricalRead<'a> {
    pub(super) keys: KeyRange<'a>,
    pub(super) at: ChangeId,
    /// The number of keys wanted. `None` for all.
    pub(super) limit: Option<usize>,
    pub(super) values: bool,
    /// Whether to count the keys past the limit.
    pub(super) is_counted: bool,
    /// The LSM tombstones and the [kept deletes](super::kept_deletes) in the whole store.
    pub(super) removals: usize,
}

/// The range at the current revision.
pub(super) struct CurrentRange {
    revision: Revision,
    count: usize,
    /// The number of changes that cost as much to read as a scan of the range.
    break_even_changes: usize,
    /// The first keys, if the read is for a page.
    first: KeyStates,
}

struct ChangesSince {
    /// The number of keys that the range held then.
    count: usize,
    /// The first keys of the range that were deleted since.
    deleted: BTreeSet<Vec<u8>>,
    /// The first deleted key that did not fit into that set.
    first_omitted: Option<Vec<u8>>,
}

/// A key that may have existed at the older revision, with its present state unless it is deleted.
type KnownKey<'a> = (&'a [u8], Option<&'a KeyState>);

impl ChangesSince {
    /// Notes a deleted key, and keeps the first `keys_max` of them.
    fn add_deleted(&mut self, key: &[u8], keys_max: usize) {
        if self.first_omitted.as_deref().is_some_and(|omitted| omitted <= key) {
            return;
        }
        self.deleted.insert(key.to_vec());
        if self.deleted.len() > keys_max {
            self.first_omitted = self.deleted.pop_last();
        }
    }

    /// The first keys of the range, in order. Up to the last one, they include every key of the older revision.
    fn known_keys<'a>(&'a self, now: &'a CurrentRange) -> Vec<KnownKey<'a>> {
        let mut keys: Vec<KnownKey<'a>> = now.first.iter().map(|(key, state)| (key, Some(state))).collect();
        let has_whole_index = keys.len() == now.count;
        let last_indexed = keys.last().map(|(key, _)| *key);
        for key in &self.deleted {
            if has_whole_index || Some(&key[..]) < last_indexed {
                keys.push((key, None));
            }
        }
        keys.sort_by_key(|(key, _)| *key);
        keys.dedup_by_key(|(key, _)| *key);
        if let Some(omitted) = &self.first_omitted {
            keys.retain(|(key, _)| *key < &omitted[..]);
        }
        keys
    }
}

impl HistoricalRead<'_> {
    /// The limit, if the read begins with the key index. `count` is the number of keys that the range has now.
    fn page(&self, count: usize) -> Option<usize> {
        if matches!(self.keys, KeyRange::One(_)) {
            return None;
        }
        if count < self.removals && count <= INDEX_KEYS_MAX {
            return Some(self.limit.unwrap_or(usize::MAX));
        }
        self.limit.filter(|_| self.is_counted)
    }

    /// Copies what the read needs from the key index.
    pub(super) fn capture(&self, published: &PublishedState) -> CurrentRange {
        let usage = published.index.usage(self.keys);
        let [count, by_bytes] =
            [usage.keys, usage.bytes / CHANGE_BYTES].map(|number| usize::try_from(number).unwrap_or(usize::MAX));
        let limit = self.page(count).unwrap_or(0).min(count).min(INDEX_KEYS_MAX);
        let first = KeyStates::collect(&published.index, self.keys, limit);
        CurrentRange { revision: published.revision, count, break_even_changes: count.max(by_bytes), first }
    }

    /// Passes the keys up to the limit to `sink`, and returns the count.
    pub(super) fn read(
        &self,
        inner: &StoreInner,
        now: &CurrentRange,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<usize, ReadError> {
        let view = inner.storage.view();
        let Some(limit) = self.page(now.count) else {
            return scan(&view, self.keys, self.at, self.scan_extent(), self.values, budget, sink);
        };
        let known_count = inner.page_counts.get(self.at, self.keys);
        // With a known count, the changes serve only to use the key index.
        let changes_max = match known_count {
            Some(_) => now.break_even_changes.min(limit.saturating_mul(CHANGES_PER_KEY_MAX)),
            None => now.break_even_changes,
        };
        let changes_max = changes_max.max(self.removals.min(CHANGES_FOR_REMOVALS_MAX));
        let changes = self.count_from_changes(&view, now, changes_max, budget)?;
        let mut page = PageEnd::new(sink, limit);
        let count = match (changes, known_count) {
            (Some(since), _) => {
                self.read_page(inner, &view, since.known_keys(now), limit.min(since.count), budget, &mut page)?;
                since.count
            }
            (None, Some(count)) => {
                scan(&view, self.keys, self.at, ScanExtent::First(limit), self.values, budget, &mut page)?;
                count
            }
            (None, None) => scan(&view, self.keys, self.at, self.scan_extent(), self.values, budget, &mut page)?,
        };
        if !self.is_counted {
            return Ok(count.min(limit));
        }
        // A read that a compaction has overtaken may have miscounted.
        let is_intact = self.at >= ChangeId::end_of(Revision(inner.compacted.load(Ordering::Acquire)));
        if let Some(last_key) = page.last_key.filter(|_| is_intact && count > limit) {
            inner.page_counts.insert_after(self.at, self.keys, &last_key, count - limit);
        }
        Ok(count)
    }

    fn scan_extent(&self) -> ScanExtent {
        match self.limit {
            None => ScanExtent::All,
            Some(limit) if self.is_counted => ScanExtent::FirstAndCount(limit),
            Some(limit) => ScanExtent::First(limit),
        }
    }

    /// Passes `left` keys to `sink`, beginning with the known ones. A scan finds the rest.
    fn read_page(
        &self,
        inner: &StoreInner,
        view: &StorageView,
        known: Vec<KnownKey<'_>>,
        mut left: usize,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<(), ReadError> {
        let mut loader = ValueLoader::new(inner);
        let mut lookups = left.div_ceil(CHANGED_ONE_IN) + self.removals / REMOVALS_PER_LOOKUP;
        let mut last = None;
        for (key, state) in known {
            if left == 0 {
                break;
            }
            let mut flow = ControlFlow::Continue(());
            let mut bytes = key.len();
            let mut emit_key = |found: KeyValueRef<'_>| {
                (left, bytes) = (left - 1, bytes + found.value.len());
                flow = emit(found, sink);
            };
            match state.filter(|state| state.modified <= self.at) {
                Some(state) if !self.values => emit_key(KeyValueRef::key_only(key, state)),
                Some(state) => {
                    if !loader.load(key, state, |value| emit_key(KeyValueRef::new(key, state, value)))? {
                        break;
                    }
                }
                None if lookups == 0 => break,
                None => {
                    lookups -= 1;
                    if let Some((id, record)) = record_within(view, key, self.at, budget)? {
                        visit_version(view, key, id, record, self.values, emit_key)?;
                    }
                }
            }
            budget.charge(bytes)?;
            if flow.is_break() {
                return Ok(());
            }
            last = Some(key);
        }
        let from = last.map_or_else(|| self.keys.start().to_vec(), |last| [last, &[0]].concat());
        let rest = match self.keys {
            KeyRange::Span(_, end) => KeyRange::Span(&from, end),
            KeyRange::One(_) | KeyRange::From(_) => KeyRange::From(&from),
        };
        scan(view, rest, self.at, ScanExtent::First(left), self.values, budget, sink).map(drop)
    }

    /// Counts the keys that the range held at the older change, from the creates and deletes since. `None` if there are
    /// more than `changes_max`.
    fn count_from_changes(
        &self,
        view: &StorageView,
        now: &CurrentRange,
        changes_max: usize,
        budget: &mut ReadBudget,
    ) -> Result<Option<ChangesSince>, ReadError> {
        let first = record::rev_key(self.at);
        let last = record::rev_key(ChangeId::end_of(now.revision));
        // Each revision has at least one change.
        let revisions = usize::try_from(now.revision.0 - self.at.main.0).expect("the revision is not in the future");
        if revisions > changes_max {
            return Ok(None);
        }
        let deleted_max = self.limit.unwrap_or(usize::MAX).min(INDEX_KEYS_MAX);
        let mut since = ChangesSince { count: now.count, deleted: BTreeSet::new(), first_omitted: None };
        let mut records = 0;
        for found in view.scan_back(Keyspace::Rev, (Bound::Excluded(&first), Bound::Included(&last))) {
            let (_, value) = found?;
            budget.charge(value.len())?;
            let change = ChangeRecord::decode(&value).ok_or(BAD_CHANGE)?;
            records += 1;
            if records > changes_max {
                return Ok(None);
            }
            if !self.keys.contains(&change.key) {
                continue;
            }
            // The scan runs backwards, so that the count is never negative.
            match (change.superseded_bytes > 0, change.tombstone) {
                (false, false) => since.count -= 1,
                (true, true) => {
                    since.count += 1;
                    since.add_deleted(&change.key, deleted_max);
                }
                (true, false) | (false, true) => {}
            }
        }
        Ok(Some(since))
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::query::RangeQuery;
    use crate::mvcc::store::tests::filled;

    fn page(from: usize, limit: i64) -> RangeQuery {
        RangeQuery { key: format!("{from:05}").into(), range_end: "00090".into(), limit, ..RangeQuery::default() }
    }

    #[test]
    #[ignore = "slow"]
    fn a_page_stays_the_same_whatever_changes_afterwards() {
        let (_dir, store, mut writer) = filled(100);
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        for _ in 0..300 {
            let query = page(random.random_range(0..40), random.random_range(1..70));
            let query = RangeQuery { revision: store.revision().0, keys_only: random.random_bool(0.3), ..query };
            let then = store.range(&query).unwrap();
            for _ in 0..12 {
                let mut txn = writer.txn();
                let key = format!("{:05}", random.random_range(0..100));
                match random.random_range(0..6) {
                    0 => drop(txn.delete_range(key.as_bytes(), b"")),
                    lease => drop(txn.put(key.into(), lease.to_string().into(), lease)),
                }
                txn.finish();
                writer.commit(LastApplied::default()).unwrap();
                let now = store.range(&query).unwrap();
                assert_eq!((&now.kvs, now.count, now.more), (&then.kvs, then.count, then.more));
            }
        }
    }

    #[test]
    fn later_pages_of_a_list_cost_no_more_when_much_has_changed_since() {
        const PAGE_KEYS: i64 = 10;
        let (_dir, store, mut writer) = filled(1_000);
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        let list = RangeQuery { revision: store.revision().0, range_end: "00900".into(), ..page(0, 0) };
        let expected = store.range(&list).unwrap().kvs;
        let mut query = RangeQuery { limit: PAGE_KEYS, ..list.clone() };
        let mut listed = Vec::new();
        while listed.len() < expected.len() {
            for _ in 0..20 {
                let mut txn = writer.txn();
                let key = format!("{:05}", random.random_range(0..1_000));
                match random.random_range(0..3) {
                    0 => drop(txn.delete_range(key.as_bytes(), b"")),
                    1 => drop(txn.put(key.into(), "new".into(), 0)),
                    _ => drop(txn.put(format!("{key}+").into(), "new".into(), 0)),
                }
                txn.finish();
            }
            writer.commit(LastApplied::default()).unwrap();
            let mut budget = ReadBudget { keys: 150, ..ReadBudget::UNBOUNDED };
            let left = expected.len() - listed.len();
            let summary = store.visit_within(&query, &mut budget, &mut listed).unwrap();
            assert_eq!(summary.count, i64::try_from(left).unwrap());
            query.key = [&listed[listed.len() - 1].key[..], &[0]].concat().into();
            // Another range that begins at the same key has a count of its own.
            let longer = RangeQuery { range_end: "01000".into(), count_only: true, ..query.clone() };
            assert_eq!(store.range(&longer).unwrap().count, summary.count - PAGE_KEYS + 100);
        }
        assert_eq!(listed, expected);
    }

    #[test]
    fn a_page_at_a_recent_revision_does_not_scan_other_versions() {
        let (_dir, store, _writer) = filled(100);
        let query = RangeQuery { revision: store.revision().0 - 1, ..page(0, 50) };
        let answer = store.range_within(&query, &mut ReadBudget { keys: 55, ..ReadBudget::UNBOUNDED });
        assert_eq!(answer.unwrap().kvs.len(), 50);
    }
}
