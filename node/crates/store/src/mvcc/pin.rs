//! Pins keep a revision readable while a client receives it in parts.
//!
//! Each part is a separate read, so a pin holds no view and usually costs nothing. A physical compaction never waits
//! for a pin. Before it removes anything that pins need, it opens one view for all of them, and their reads go on in
//! that *held view*. Watchers that are behind keep their history in the same way, see [`Store::retain_history`].
//!
//! A held view keeps its write buffers, and every table and value file that is replaced meanwhile. So held views are
//! bounded in time and in number, and give way when the disk is low on space. Their readers then fail with a
//! [`PinLoss`].

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use kuorum_base::files::disk_reserve;
use kuorum_base::warn;
use parking_lot::Mutex;

use crate::mvcc::ReadError;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::query::{BadRevision, RangeQuery};
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::sink::{RangeSink, RangeSummary};
use crate::mvcc::store::{ReadOutcome, ReadParams, ScanExtent, Store, plain_limit, plain_summary, scan};
use crate::storage::StorageView;

/// How long a view is held. The largest response, of 2 GiB, arrives in this time at 30 Mbit/s.
const HELD_MINUTES_MAX: u64 = 10;
/// How many views are held. Each keeps up to two write buffers in memory.
const HELD_VIEWS_MAX: usize = 16;

pub(super) struct RevisionPins {
    // A lock, because readers pin on any thread while the disk and clock threads hold and release views. It is held for
    // map operations, and to open a view.
    state: Mutex<PinState>,
    /// The oldest revision whose changes a watcher still needs.
    watched: AtomicI64,
}

struct PinState {
    readers: BTreeMap<Revision, Readers>,
    /// The store may lack versions that were superseded at or below this revision.
    removed: Revision,
    /// The held views, oldest first.
    views: VecDeque<HeldView>,
}

/// The pins of one revision.
#[derive(Default)]
struct Readers {
    count: usize,
    loss: Option<PinLoss>,
}

struct HeldView {
    /// The revisions that its compaction has removed from the store.
    revisions: Range<Revision>,
    view: Arc<StorageView>,
    /// The time of the first [`Store::release_views`] that saw it.
    since_ms: Option<u64>,
}

/// Why a pinned revision is no longer readable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PinLoss {
    TooSlow,
    TooMany,
    LowDisk,
}

impl fmt::Display for PinLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the response was cut off to free old history, because ")?;
        match self {
            Self::TooSlow => write!(f, "it was still unread {HELD_MINUTES_MAX} minutes after a compaction")?,
            Self::TooMany => write!(f, "more than {HELD_VIEWS_MAX} compactions have overtaken slow readers")?,
            Self::LowDisk => f.write_str("the member is low on disk space")?,
        }
        f.write_str("; read again, faster or in pages")
    }
}

impl RevisionPins {
    pub(super) fn new(removed: Revision) -> Self {
        let state = Mutex::new(PinState { readers: BTreeMap::new(), removed, views: VecDeque::new() });
        Self { state, watched: AtomicI64::new(i64::MAX) }
    }

    /// The readers that need the view from before a compaction of these revisions. All watchers count as one.
    fn reader_count(&self, state: &PinState, revisions: &Range<Revision>) -> usize {
        let is_watched = self.watched.load(Ordering::Acquire) <= revisions.end.0;
        state.readers.range(revisions.clone()).map(|(_, readers)| readers.count).sum::<usize>()
            + usize::from(is_watched)
    }

    /// Releases the views that nobody reads, and those for which `loss_of` gives a reason.
    fn release(&self, mut loss_of: impl FnMut(&mut HeldView) -> Option<PinLoss>) {
        let mut state = self.state.lock();
        let mut released = Vec::new();
        for mut held in std::mem::take(&mut state.views) {
            let count = self.reader_count(&state, &held.revisions);
            let loss = loss_of(&mut held);
            if count > 0 && loss.is_none() {
                state.views.push_back(held);
                continue;
            }
            state.readers.range_mut(held.revisions.clone()).for_each(|(_, readers)| readers.loss = loss);
            released.push((held, loss.filter(|_| count > 0), count));
        }
        // Freeing a write buffer takes a while.
        drop(state);
        for (_, loss, count) in released {
            if let Some(loss) = loss {
                warn!("ended slow reads of compacted history", reads = count, reason = loss.to_string());
            }
        }
    }
}

/// Keeps a revision readable until it is dropped, or until a [`PinLoss`].
pub struct RevisionPin {
    store: Store,
    at: Revision,
    current: Revision,
}

impl Store {
    /// Keeps a revision readable. 0 means the current one.
    pub fn pin(&self, revision: i64) -> Result<RevisionPin, ReadError> {
        // Takes the lock first, so that no later compaction can remove anything before the pin is there.
        let mut state = self.0.pins.state.lock();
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
        state.readers.entry(at).or_default().count += 1;
        Ok(RevisionPin { store: self.clone(), at, current })
    }

    /// Keeps the changes since `from` readable, with the versions that they replaced. Each call replaces the one
    /// before.
    pub fn retain_history(&self, from: Revision) {
        self.0.pins.watched.store(from.0, Ordering::Release);
    }

    /// A view in which this revision is complete, and all revisions that are. `None` if a compaction has removed it.
    pub(super) fn view_at(&self, at: Revision) -> Option<(Arc<StorageView>, RangeInclusive<Revision>)> {
        // The view may hold records of a batch that is not published yet.
        let current = self.revision();
        let state = self.0.pins.state.lock();
        if at >= state.removed {
            return Some((Arc::new(self.0.storage.view()), state.removed..=current));
        }
        let held = state.views.iter().find(|held| held.revisions.contains(&at))?;
        Some((Arc::clone(&held.view), held.revisions.start..=held.revisions.end))
    }

    /// Holds a view for the pins below `to`. A compaction calls this before it removes anything.
    pub(super) fn hold_pinned_below(&self, to: Revision) {
        let mut state = self.0.pins.state.lock();
        let revisions = state.removed..to;
        state.removed = state.removed.max(to);
        if revisions.is_empty() || self.0.pins.reader_count(&state, &revisions) == 0 {
            return;
        }
        state.views.push_back(HeldView { revisions, view: Arc::new(self.0.storage.view()), since_ms: None });
        drop(state);
        let low_disk = self.low_disk();
        self.0.pins.release(|_| low_disk);
        let views = self.0.pins.state.lock().views.len();
        if views > HELD_VIEWS_MAX {
            let mut oldest = Some(PinLoss::TooMany);
            self.0.pins.release(|_| oldest.take());
        }
    }

    /// Releases the held views that nobody reads or that are too old, and all if the disk is low on space. Call it
    /// several times a second.
    pub fn release_views(&self, now_ms: u64) {
        if self.0.pins.state.lock().views.is_empty() {
            return;
        }
        let low_disk = self.low_disk();
        self.0.pins.release(|held| {
            let held_ms = now_ms - *held.since_ms.get_or_insert(now_ms);
            low_disk.or((held_ms > HELD_MINUTES_MAX * 60_000).then_some(PinLoss::TooSlow))
        });
    }

    /// Held views must leave space for writes, and for the copy of the tables that a defragmentation makes.
    pub(super) fn low_disk(&self) -> Option<PinLoss> {
        let needed_bytes = disk_reserve::reserved_bytes() + self.0.storage.version_table_bytes();
        self.check_free_space(needed_bytes).is_err().then_some(PinLoss::LowDisk)
    }
}

impl RevisionPin {
    /// The store's revision when the pin was made.
    pub fn header_revision(&self) -> Revision {
        self.current
    }

    /// Pins the same revision in the store that has replaced this pin's, whose files are soon deleted. `None` if
    /// `store` is the same, or lacks the revision.
    pub fn moved_to(&self, store: &Store) -> Option<Self> {
        (*store != self.store).then(|| store.pin(self.at.0).ok()).flatten()
    }

    /// Like [`Store::visit_within`], at the pinned revision. The summary has the store's revision when the pin was
    /// made.
    pub fn visit_within(
        &self,
        query: &RangeQuery,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<RangeSummary, ReadError> {
        self.read(query, self.params(plain_limit(query)), budget, sink)
    }

    /// Like [`Store::visit_uncounted`], at the pinned revision.
    pub fn visit_uncounted(
        &self,
        query: &RangeQuery,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<RangeSummary, ReadError> {
        let limit = plain_limit(query).map(|limit| limit.saturating_add(1));
        self.read(query, ReadParams { is_counted: false, ..self.params(limit) }, budget, sink)
    }

    /// Passes the keys of the query's range from `from` on to `sink`, until it breaks.
    pub fn visit(&self, query: &RangeQuery, from: &[u8], sink: &mut dyn RangeSink) -> Result<(), ReadError> {
        let keys = KeyRange::from_wire(from, &query.range_end);
        let (view, at, values) = (self.view()?, ChangeId::end_of(self.at), query.wants_values());
        scan(&view, keys, at, ScanExtent::All, values, &mut ReadBudget::UNBOUNDED.clone(), sink).map(drop)
    }

    fn params(&self, limit: Option<usize>) -> ReadParams {
        ReadParams { at: Some(ChangeId::end_of(self.at)), limit, is_pinned: true, is_counted: true }
    }

    /// Reads from the store, with its key index and its value cache, unless a compaction has overtaken the pin by the
    /// end.
    fn read(
        &self,
        query: &RangeQuery,
        params: ReadParams,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<RangeSummary, ReadError> {
        let summary = |count| plain_summary(query, &ReadOutcome { count, current: self.current }, self.current);
        if !self.is_overtaken() {
            let read = self.store.read(query, params, budget, sink);
            if !self.is_overtaken() {
                return Ok(summary(read?.count));
            }
            sink.restart();
        }
        if !budget.allows_scans {
            return Err(ReadError::OverBudget);
        }
        let limit = if query.count_only { Some(0) } else { params.limit };
        let extent = if params.is_counted { ScanExtent::FirstAndCount } else { ScanExtent::First };
        let keys = KeyRange::from_wire(&query.key, &query.range_end);
        let (view, at) = (self.view()?, ChangeId::end_of(self.at));
        scan(&view, keys, at, limit.map_or(ScanExtent::All, extent), query.wants_values(), budget, sink).map(summary)
    }

    fn is_overtaken(&self) -> bool {
        self.at < self.store.0.pins.state.lock().removed
    }

    /// A view in which the pinned revision is complete.
    fn view(&self) -> Result<Arc<StorageView>, ReadError> {
        let state = self.store.0.pins.state.lock();
        if self.at >= state.removed {
            // Opened under the lock, so before any compaction overtakes the pin.
            return Ok(Arc::new(self.store.0.storage.view()));
        }
        if let Some(loss) = state.readers[&self.at].loss {
            return Err(ReadError::PinLost(loss));
        }
        let held = state.views.iter().find(|held| held.revisions.contains(&self.at));
        Ok(Arc::clone(&held.expect("an overtaken pin has a view until it is lost").view))
    }
}

impl Drop for RevisionPin {
    fn drop(&mut self) {
        let mut state = self.store.0.pins.state.lock();
        let readers = state.readers.get_mut(&self.at).expect("a pin is counted until it is dropped");
        readers.count -= 1;
        if readers.count == 0 {
            state.readers.remove(&self.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use kuorum_proto::mvccpb::KeyValue;

    use super::*;
    use crate::mvcc::sink::KeyValueRef;
    use crate::mvcc::store::tests::filled;
    use crate::mvcc::{LastApplied, StoreWriter};
    use crate::storage::tests::Noise;

    const KEYS: usize = 20;

    fn all() -> RangeQuery {
        RangeQuery { key: "\0".into(), range_end: "\0".into(), ..RangeQuery::default() }
    }

    /// Deletes some keys, gives the others small and large values, and removes all history from the disk.
    fn overtake(store: &Store, writer: &mut StoreWriter) {
        let seed = u32::try_from(writer.revision().0).unwrap();
        let mut noise = Noise(seed);
        for number in 0..u32::try_from(KEYS).unwrap() {
            let (mut txn, key) = (writer.txn(), format!("{number:05}"));
            match (number + seed) % 3 {
                0 => drop(txn.delete_range(key.as_bytes(), b"")),
                kind => drop(txn.put(key.into(), noise.bytes(if kind == 1 { 10 } else { 5_000 }), 0)),
            }
            txn.finish();
        }
        let to = writer.revision();
        writer.compact(to).unwrap();
        writer.commit(LastApplied::default()).unwrap();
        store.compact_physically(to, &mut || {}).unwrap();
        store.defragment().unwrap();
    }

    fn list(pin: &RevisionPin) -> Result<Vec<KeyValue>, PinLoss> {
        let mut kvs: Vec<KeyValue> = Vec::new();
        match pin.visit(&all(), b"\0", &mut kvs) {
            Ok(()) => Ok(kvs),
            Err(ReadError::PinLost(loss)) => Err(loss),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn a_pinned_revision_outlasts_compactions_and_defragmentations() {
        let (_dir, store, mut writer) = filled(KEYS);
        store.convert_values().unwrap();
        overtake(&store, &mut writer);
        let (pin, then) = (store.pin(0).unwrap(), store.range(&all()).unwrap().kvs);
        for _ in 0..=HELD_VIEWS_MAX {
            overtake(&store, &mut writer);
            assert_eq!(list(&pin).unwrap(), then);
        }
        let (first, mut page) = (RangeQuery { limit: 3, ..all() }, Vec::new());
        let summary = pin.visit_within(&first, &mut ReadBudget::UNBOUNDED.clone(), &mut page).unwrap();
        assert_eq!((&page[..], summary.more, usize::try_from(summary.count)), (&then[..3], true, Ok(then.len())));
        drop(pin);
        store.release_views(0);
        let state = store.0.pins.state.lock();
        assert!(state.readers.is_empty() && state.views.is_empty());
    }

    #[test]
    fn a_read_that_is_overtaken_halfway_starts_over_in_the_held_view() {
        struct Overtaken<'a>(Option<(&'a Store, &'a mut StoreWriter)>, Vec<KeyValue>);
        impl RangeSink for Overtaken<'_> {
            fn restart(&mut self) {
                self.1.clear();
            }

            fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
                self.0.take().into_iter().for_each(|(store, writer)| overtake(store, writer));
                RangeSink::push(&mut self.1, found)
            }
        }
        let (_dir, store, mut writer) = filled(KEYS);
        let (pin, then) = (store.pin(0).unwrap(), store.range(&all()).unwrap().kvs);
        let mut sink = Overtaken(Some((&store, &mut writer)), Vec::new());
        pin.visit_within(&all(), &mut ReadBudget::UNBOUNDED.clone(), &mut sink).unwrap();
        assert_eq!(sink.1, then);
    }

    #[test]
    fn held_views_are_bounded_in_number_and_in_time() {
        let (_dir, store, mut writer) = filled(KEYS);
        let mut pins = Vec::new();
        for _ in 0..=HELD_VIEWS_MAX {
            pins.push(store.pin(0).unwrap());
            overtake(&store, &mut writer);
        }
        assert_eq!(list(&pins[0]), Err(PinLoss::TooMany));
        let (current, limit_ms) = (store.pin(0).unwrap(), HELD_MINUTES_MAX * 60_000);
        store.release_views(7);
        store.release_views(7 + limit_ms);
        assert!(pins[1..].iter().all(|pin| list(pin).is_ok()));
        store.release_views(8 + limit_ms);
        assert!(pins[1..].iter().all(|pin| list(pin) == Err(PinLoss::TooSlow)));
        assert!(list(&current).is_ok());
    }
}
