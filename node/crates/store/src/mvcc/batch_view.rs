//! A view of the store as of one batch, for deferred reads.
//!
//! The apply thread does not read data that only a response needs. It notes the change id at which to read. After the
//! batch commits, the thread that waits for the response reads the data. Other requests may write meanwhile, and a
//! compaction may overtake that change. The records then come from a view of the engine that was opened at the commit.

use std::fmt;
use std::sync::{Arc, OnceLock};

use crate::mvcc::ReadError;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::query::{BadRevision, RangeQuery, RangeResult};
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::revision::ChangeId;
use crate::mvcc::selection::Selection;
use crate::mvcc::sink::RangeSink as _;
use crate::mvcc::store::{ScanExtent, Store, scan};
use crate::storage::StorageView;

/// The store and a view of it, set when the batch is committed. The view keeps old tables of the engine alive, so
/// drop it soon. Cheap to clone.
#[derive(Clone, Default)]
pub struct BatchView(Arc<OnceLock<(Store, StorageView)>>);

impl PartialEq for BatchView {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for BatchView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BatchView").field(&self.0.get().is_some()).finish()
    }
}

impl BatchView {
    /// Opens the view. The commit must call this before it publishes a compaction of the same batch.
    pub(super) fn set(&self, store: &Store) {
        let is_first = self.0.set((store.clone(), store.0.storage.view())).is_ok();
        assert!(is_first, "a batch is committed once");
    }

    /// Reads a range as of the change `at`, whatever revision the query names. `at` must be in the batch or before
    /// it, and must not have been compacted when the batch was applied.
    ///
    /// # Errors
    /// Returns `OverBudget` or `ResultTooLarge` when the budget is used up.
    pub fn range(&self, query: &RangeQuery, at: ChangeId, budget: &mut ReadBudget) -> Result<RangeResult, ReadError> {
        let (store, view) = self.0.get().expect("responses leave the apply thread after the commit");
        let mut selection = Selection::new(query, budget);
        let count = match store.visit_as_of(query, at, budget, &mut selection) {
            Err(ReadError::Refused(BadRevision::Compacted { .. })) => {
                let keys = KeyRange::from_wire(&query.key, &query.range_end);
                if !budget.allows_scans && !matches!(keys, KeyRange::One(_)) {
                    return Err(ReadError::OverBudget);
                }
                selection.restart();
                let limit = if query.count_only { Some(0) } else { query.fetch_limit() };
                let extent = limit.map_or(ScanExtent::All, ScanExtent::FirstAndCount);
                scan(view, keys, at, extent, query.wants_values(), budget, &mut selection)?
            }
            count => count?,
        };
        selection.finish(count, at.main, budget)
    }
}
