//! Remembers how many keys are left after each page of a list, so that the next page need not count them again.
//!
//! Every page reports the count of its whole range, at the revision of the first page. That count follows from the
//! changes since then, and they grow with the time that the list takes. A range's count at a revision never changes, so
//! no entry goes stale.

use std::ops::{Bound, ControlFlow};

use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::mvcc::key_range::KeyRange;
use crate::mvcc::revision::ChangeId;
use crate::mvcc::sink::{KeyValueRef, RangeSink};

/// The memory for all entries. That is some thousand lists at a time.
const BYTES_MAX: u64 = 1 << 20;
/// The memory of an entry besides its keys.
const ENTRY_BYTES: usize = 160;
const ENTRIES_ESTIMATED: usize = 256;

pub(super) struct PageCounts(Cache<CountedRange, usize, EntryWeight>);

#[derive(Clone, PartialEq, Eq, Hash)]
struct CountedRange {
    at: ChangeId,
    start: Vec<u8>,
    end: Bound<Vec<u8>>,
}

#[derive(Clone)]
struct EntryWeight;

impl Weighter<CountedRange, usize> for EntryWeight {
    fn weight(&self, range: &CountedRange, _: &usize) -> u64 {
        let end_bytes = match &range.end {
            Bound::Included(end) | Bound::Excluded(end) => end.len(),
            Bound::Unbounded => 0,
        };
        (range.start.len() + end_bytes + ENTRY_BYTES) as u64
    }
}

impl PageCounts {
    pub(super) fn new() -> Self {
        Self(Cache::with_weighter(ENTRIES_ESTIMATED, BYTES_MAX, EntryWeight))
    }

    pub(super) fn get(&self, at: ChangeId, keys: KeyRange<'_>) -> Option<usize> {
        self.0.get(&CountedRange { at, start: keys.start().to_vec(), end: keys.end().map(<[u8]>::to_vec) })
    }

    /// Notes that `count` keys of the range follow the last one of a page. Clients go on with that key and a zero byte.
    pub(super) fn insert_after(&self, at: ChangeId, keys: KeyRange<'_>, last_key: &[u8], count: usize) {
        self.0
            .insert(CountedRange { at, start: [last_key, &[0]].concat(), end: keys.end().map(<[u8]>::to_vec) }, count);
    }
}

/// Passes the keys of a page on, and keeps the last one if the page gets full.
pub(super) struct PageEnd<'a> {
    sink: &'a mut dyn RangeSink,
    limit: usize,
    passed: usize,
    pub(super) last_key: Option<Vec<u8>>,
}

impl<'a> PageEnd<'a> {
    pub(super) fn new(sink: &'a mut dyn RangeSink, limit: usize) -> Self {
        Self { sink, limit, passed: 0, last_key: None }
    }
}

impl RangeSink for PageEnd<'_> {
    fn restart(&mut self) {
        (self.passed, self.last_key) = (0, None);
        self.sink.restart();
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.passed += 1;
        if self.passed == self.limit {
            self.last_key = Some(found.key.to_vec());
        }
        self.sink.push(found)
    }

    fn wants(&self, found: KeyValueRef<'_>) -> bool {
        self.sink.wants(found)
    }
}
