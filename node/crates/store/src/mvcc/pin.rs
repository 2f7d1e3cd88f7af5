//! Pins keep a revision readable while it is read in chunks.
//!
//! A response too large for memory is read while its client receives it. Each chunk is a separate read, because a view that
//! stayed open so long would keep all old tables. All chunks can use the same revision, because a physical compaction past it
//! waits for the pin. That wait has a timeout. After it, the remaining chunks can't be read.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::mvcc::ReadError;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::query::{BadRevision, RangeQuery};
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::sink::RangeSink;
use crate::mvcc::store::{ScanExtent, Store, scan};

// A lock, because readers pin on any thread while the disk thread checks. It is held for map operations only.
pub(super) struct RevisionPins(Mutex<PinState>);

struct PinState {
    /// The number of readers of each revision.
    readers: BTreeMap<Revision, usize>,
    /// The store may lack versions that were superseded at or below this revision.
    removed: Revision,
}

impl RevisionPins {
    pub(super) fn new(removed: Revision) -> Self {
        Self(Mutex::new(PinState { readers: BTreeMap::new(), removed }))
    }

    /// Notes that versions superseded at or below this revision are removed from now on.
    pub(super) fn mark_removed(&self, to: Revision) {
        let mut state = self.0.lock();
        state.removed = state.removed.max(to);
    }
}

/// Keeps a revision readable until it is dropped.
pub struct RevisionPin {
    store: Store,
    at: Revision,
}

impl Store {
    /// Keeps a revision readable. 0 means the current one. Returns the current revision too.
    pub(super) fn pin(&self, revision: i64) -> Result<(RevisionPin, Revision), ReadError> {
        // Takes the lock first, so that no later compaction can remove anything before the pin is there.
        let mut state = self.0.pins.0.lock();
        // Loaded before the current revision, which then is never below it.
        let compacted = self.compacted();
        let current = self.revision();
        let at = if revision > 0 { Revision(revision) } else { current };
        if at > current {
            return Err(ReadError::Refused(BadRevision::Future { current }));
        }
        if at < compacted.max(state.removed) {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted }));
        }
        *state.readers.entry(at).or_default() += 1;
        Ok((RevisionPin { store: self.clone(), at }, current))
    }

    /// Whether a reader has pinned versions that a compaction up to this revision would remove.
    pub fn is_pinned_below(&self, to: Revision) -> bool {
        let state = self.0.pins.0.lock();
        // Skips readers that an earlier compaction did not wait for. They can't continue anyway.
        state.removed < to && state.readers.range(state.removed..to).next().is_some()
    }
}

impl RevisionPin {
    pub(super) fn at(&self) -> Revision {
        self.at
    }

    /// Checks that the revision is still complete.
    ///
    /// # Errors
    /// Returns `Compacted` if a compaction did not wait. Keys read since the last check may then be missing.
    pub(super) fn check(&self) -> Result<(), ReadError> {
        if self.at < self.store.0.pins.0.lock().removed {
            return Err(self.store.compacted_error());
        }
        Ok(())
    }

    /// Passes the keys of the query's range from `from` on to `sink`, until it breaks.
    pub fn visit(&self, query: &RangeQuery, from: &[u8], sink: &mut dyn RangeSink) -> Result<(), ReadError> {
        let keys = KeyRange::from_wire(from, &query.range_end);
        let view = self.store.0.storage.view();
        let (at, values) = (ChangeId::end_of(self.at), query.wants_values());
        let scanned = scan(&view, keys, at, ScanExtent::All, values, &mut ReadBudget::UNBOUNDED.clone(), sink);
        self.check().and(scanned.map(drop))
    }
}

impl Drop for RevisionPin {
    fn drop(&mut self) {
        let mut state = self.store.0.pins.0.lock();
        let readers = state.readers.get_mut(&self.at).expect("a pin is counted until it is dropped");
        *readers -= 1;
        if *readers == 0 {
            state.readers.remove(&self.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_proto::mvccpb::KeyValue;

    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::store::tests::filled;

    #[test]
    fn a_pinned_revision_is_readable_until_physical_compaction() {
        const KEYS: usize = 20;
        let (_dir, store, mut writer) = filled(KEYS);
        let all = RangeQuery { key: "\0".into(), range_end: "\0".into(), ..RangeQuery::default() };
        let mut seen: Vec<KeyValue> = Vec::new();
        let (pin, end) = store.visit_and_pin(&all, &mut seen).unwrap();
        assert_eq!((end.revision, seen.len()), (pin.at(), KEYS));

        let mut change = |value: &str| {
            for key in 0..KEYS {
                let mut txn = writer.txn();
                match key % 3 {
                    0 => drop(txn.delete_range(format!("{key:05}").as_bytes(), b"")),
                    _ => drop(txn.put(format!("{key:05}").into(), Bytes::from(value.to_owned()), 0)),
                }
                txn.finish();
            }
            let to = writer.revision();
            writer.compact(to).unwrap();
            writer.commit(LastApplied::default()).unwrap();
            to
        };
        let to = change("later");
        assert!(store.is_pinned_below(to) && !store.is_pinned_below(pin.at()));
        let rest = |pin: &RevisionPin| {
            let mut rest: Vec<KeyValue> = Vec::new();
            pin.visit(&all, b"00007", &mut rest).map(|()| rest)
        };
        assert_eq!(rest(&pin).unwrap(), seen[7..]);

        store.compact_physically(to, &mut || {}).unwrap();
        assert!(matches!(rest(&pin), Err(ReadError::Refused(BadRevision::Compacted { .. }))));
        // A reader that can't continue delays no compaction, and new readers are served.
        let later = change("latest");
        assert!(!store.is_pinned_below(later));
        let (newer, _) = store.visit_and_pin(&all, &mut seen).unwrap();
        drop((pin, newer));
        assert!(store.0.pins.0.lock().readers.is_empty());
    }
}
