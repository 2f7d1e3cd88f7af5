//! Reads of a range at an older revision.
//!
//! Such a read scans the engine and skips all other versions of each key. Most such reads are later pages of a list, just after
//! the first page. Few keys have changed since, so a page takes as many as it can from the key index and the value cache.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use crate::mvcc::ReadError;
use crate::mvcc::key_index::KeyState;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::loader::ValueLoader;
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::record::{self, BAD_CHANGE, ChangeRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::sink::{KeyValueRef, RangeSink};
use crate::mvcc::store::{
    INDEX_KEYS_MAX, KeyStates, PublishedState, ScanExtent, StoreInner, emit, record_at, scan, visit_version,
};
use crate::storage::{Keyspace, StorageView};

/// The typical size of a change record.
const CHANGE_BYTES: u64 = 128;
/// At most one in this many keys of a page may have changed since. Each costs a lookup, so with more a scan is cheaper.
const CHANGED_ONE_IN: usize = 8;

pub(super) struct HistoricalRead<'a> {
    pub(super) keys: KeyRange<'a>,
    pub(super) at: ChangeId,
    /// The number of keys wanted. `None` for all.
    pub(super) limit: Option<usize>,
    pub(super) values: bool,
    /// Whether to count the keys past the limit.
    pub(super) is_counted: bool,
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
    /// The first key of the range that was deleted since. Below it, the key index has all keys of that revision.
    first_deleted: Option<Bytes>,
}

impl HistoricalRead<'_> {
    /// The limit, if the read is for a page and counts the whole range.
    fn page(&self) -> Option<usize> {
        self.limit.filter(|_| self.is_counted && !matches!(self.keys, KeyRange::One(_)))
    }

    /// Copies what the read needs from the key index.
    pub(super) fn capture(&self, published: &PublishedState) -> CurrentRange {
        let usage = published.index.usage(self.keys);
        let [count, by_bytes] =
            [usage.keys, usage.bytes / CHANGE_BYTES].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        let limit = self.page().unwrap_or(0).min(count).min(INDEX_KEYS_MAX);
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
        if let Some(limit) = self.page()
            && let Some(ChangesSince { count, first_deleted }) =
                count_from_changes(&view, self.keys, self.at, now, budget)?
        {
            let indexed =
                now.first.iter().take_while(|(key, _)| first_deleted.as_deref().is_none_or(|deleted| *key < deleted));
            self.read_page((inner, &view), indexed, limit.min(count), budget, sink)?;
            return Ok(count);
        }
        let extent = if self.is_counted { ScanExtent::FirstAndCount } else { ScanExtent::First };
        scan(&view, self.keys, self.at, self.limit.map_or(ScanExtent::All, extent), self.values, budget, sink)
    }

    /// Passes `left` keys to `sink`. `indexed` are index keys that include every key of that revision. A scan finds the rest.
    fn read_page<'k>(
        &self,
        (inner, view): (&StoreInner, &StorageView),
        indexed: impl Iterator<Item = (&'k [u8], &'k KeyState)>,
        mut left: usize,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<(), ReadError> {
        let (mut loader, mut lookups, mut last) = (ValueLoader::new(inner), left.div_ceil(CHANGED_ONE_IN), None);
        for (key, state) in indexed.take(left) {
            let (mut flow, mut bytes) = (ControlFlow::Continue(()), key.len());
            let mut emit_key = |found: KeyValueRef<'_>| {
                (left, bytes) = (left - 1, bytes + found.value.len());
                flow = emit(found, sink);
            };
            if state.modified > self.at {
                let Some(fewer) = lookups.checked_sub(1) else { break };
                lookups = fewer;
                if let Some((id, record)) = record_at(view, key, self.at)? {
                    visit_version(view, (key, id, record), self.values, emit_key)?;
                }
            } else if !self.values {
                emit_key(KeyValueRef::key_only(key, state));
            } else if !loader.load(key, state, |value| emit_key(KeyValueRef::new(key, state, value)))? {
                break;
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
}

/// Counts the keys that the range held at an older change, from the creates and deletes since. `None` when so much has changed
/// that a scan of the range is cheaper.
fn count_from_changes(
    view: &StorageView,
    keys: KeyRange<'_>,
    at: ChangeId,
    now: &CurrentRange,
    budget: &mut ReadBudget,
) -> Result<Option<ChangesSince>, ReadError> {
    let first = record::rev_key(at);
    let last = record::rev_key(ChangeId::end_of(now.revision));
    // Each revision has at least one change.
    let revisions = usize::try_from(now.revision.0 - at.main.0).expect("read at a revision before the current one");
    if revisions > now.break_even_changes {
        return Ok(None);
    }
    let (mut since, mut records) = (ChangesSince { count: now.count, first_deleted: None }, 0);
    for found in view.scan_back(Keyspace::Rev, (Bound::Excluded(&first), Bound::Included(&last))) {
        let (_, value) = found?;
        budget.charge(value.len())?;
        let change = ChangeRecord::decode(&value).ok_or(BAD_CHANGE)?;
        records += 1;
        if records > now.break_even_changes {
            return Ok(None);
        }
        if !keys.contains(&change.key) {
            continue;
        }
        // The scan runs backwards, so that the count is never negative.
        match (change.superseded_bytes > 0, change.tombstone) {
            (false, false) => since.count -= 1,
            (true, true) => {
                since.count += 1;
                since.first_deleted = since.first_deleted.into_iter().chain([change.key]).min();
            }
            (true, false) | (false, true) => {}
        }
    }
    Ok(Some(since))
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
    fn a_page_stays_the_same_whatever_changes_afterwards() {
        let (_dir, store, mut writer) = filled(100);
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        for _ in 0..300 {
            let query = page(random.random_range(0..40), random.random_range(1..70));
            let query = RangeQuery { revision: store.revision().0, keys_only: random.random_bool(0.3), ..query };
            let then = store.range(&query).unwrap();
            for _ in 0..12 {
                let (mut txn, key) = (writer.txn(), format!("{:05}", random.random_range(0..100)));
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
    fn a_page_at_a_recent_revision_does_not_scan_other_versions() {
        let (_dir, store, _writer) = filled(100);
        let query = RangeQuery { revision: store.revision().0 - 1, ..page(0, 50) };
        let answer = store.range_within(&query, &mut ReadBudget { keys: 55, ..ReadBudget::UNBOUNDED });
        assert_eq!(answer.unwrap().kvs.len(), 50);
    }
}
