//! Loads the values of keys from the key index, in key order: from the value cache if possible, else from the engine.
//!
//! A cache miss is a point lookup. After several misses in a row, the loader opens an iterator and advances it along
//! with the keys: a step costs half a microsecond, and a lookup five to eighteen. If the iterator meets many superseded
//! or removed records before a key, the loader falls back to lookups. So the cost of a key has a bound, whatever was
//! written or deleted around it.

use std::cmp::Ordering;
use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::key_index::KeyState;
use crate::mvcc::record;
use crate::mvcc::revision::ChangeId;
use crate::mvcc::store::{NO_VALUE, StoreInner};
use crate::storage::{Keyspace, RecordScan, ScanStep, StorageError, StorageView};

/// Consecutive cache misses before an iterator is opened. Opening one costs about two lookups.
const MISSES_BEFORE_SCAN: u32 = 3;
/// Records and removals skipped for one key before the iterator is dropped.
const STEPS_MAX: u32 = 16;

pub(super) struct ValueLoader<'a> {
    inner: &'a StoreInner,
    misses: u32,
    scan: Option<(StorageView, RecordScan)>,
}

impl<'a> ValueLoader<'a> {
    pub(super) fn new(inner: &'a StoreInner) -> Self {
        ValueLoader { inner, misses: 0, scan: None }
    }

    /// Calls `visit` with the value of this version. Keys must come in ascending order. Returns false when the record
    /// is gone, which happens only after a compaction past a newer write.
    pub(super) fn load(
        &mut self,
        key: &[u8],
        state: &KeyState,
        visit: impl FnOnce(&[u8]),
    ) -> Result<bool, StorageError> {
        if let Some(value) = self.inner.values.get(key, state.modified) {
            if self.scan.is_none() {
                self.misses = 0;
            }
            visit(&value);
            return Ok(true);
        }
        self.misses += 1;
        if self.misses > MISSES_BEFORE_SCAN
            && let Some(record) = self.advance_to(key, state.modified)?
        {
            visit(record::value_record(&record).ok_or(NO_VALUE)?.value);
            return Ok(true);
        }
        let loaded = self.inner.load_value(key, state.modified)?;
        Ok(loaded.as_deref().map(visit).is_some())
    }

    /// Advances the iterator to this record. `None` when the iterator is past it, or too far from it.
    fn advance_to(&mut self, key: &[u8], id: ChangeId) -> Result<Option<Bytes>, StorageError> {
        let wanted = &record::kv_key(key, id)[..];
        let (view, scan) = self.scan.get_or_insert_with(|| {
            let view = self.inner.storage.view();
            let scan = view.scan(Keyspace::Kv, (Bound::Included(wanted), Bound::Unbounded));
            (view, scan)
        });
        for _ in 0..STEPS_MAX {
            let Some(step) = scan.step() else { break };
            let ScanStep::Record((record_key, value)) = step? else { continue };
            match record_key.as_ref().cmp(wanted) {
                Ordering::Less => {}
                Ordering::Equal => return view.inline(id.of(key), value).map(Some),
                Ordering::Greater => break,
            }
        }
        self.scan = None;
        self.misses = 0;
        Ok(None)
    }
}
