//! The storage engine of the simulation: ordered maps in memory, with simulated power cuts. It is not in a release
//! build.
//!
//! It behaves like the real one where callers can tell. A batch is atomic, and a view shows one commit. A crash keeps
//! the batches up to the last persist and a prefix of the later ones. A merge passes records to the filter in key
//! order, at times only those of some tables. All values are inline. Only the read of a value by apply can be made to
//! fail.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::batch::{self, LargeVersion};
use super::values::{KnownCorruption, Pointer};
use super::{Engine, FilterFactory, KeyBounds, Keyspace, Record, ScanOrder, Storage, StorageError};

/// Records in one table of `rev`. Only whole tables are dropped.
const TABLE_RECORDS: usize = 16;
/// One in this many merges takes all records. The others take about half of them.
const FULL_COMPACTION_EVERY: u64 = 3;
const EIO: i32 = 5;

type Map = BTreeMap<Bytes, Bytes>;
/// The writes of one batch. A value of `None` removes the record.
type Writes = Vec<(Keyspace, Bytes, Option<Bytes>)>;

/// The records of one member's store. They outlive the simulated process. Cheap to clone.
// A lock, since the store and the simulation that cuts its power both hold the state.
#[derive(Clone, Default)]
pub struct MemoryEngine(Arc<Mutex<MemoryState>>, Arc<KnownCorruption>);

#[derive(Default)]
struct MemoryState {
    /// Shared with views, and copied when one is alive at a commit.
    live: [Arc<Map>; 3],
    durable: [Map; 3],
    /// Batches since the last persist.
    journal: Vec<Writes>,
    make_filter: Option<FilterFactory>,
    merges: u64,
    /// The revision whose value is corrupt.
    corrupt: Option<i64>,
    has_read_errors: bool,
}

/// All keyspaces as of one commit.
pub(super) struct MemoryView([Arc<Map>; 3]);

/// An iterator over a view. Each step is a lookup.
pub(super) struct MemoryScan {
    records: Arc<Map>,
    low: Bound<Bytes>,
    high: Bound<Bytes>,
    order: ScanOrder,
}

impl Storage {
    /// Opens the store of a simulated member. Each simulated process brings its own filter.
    pub fn in_memory(memory: &MemoryEngine, make_filter: FilterFactory) -> Self {
        memory.0.lock().make_filter = Some(make_filter);
        Self(Engine::Memory(memory.clone()))
    }

    /// Fails if the simulation has made the value of this revision unreadable.
    pub(crate) fn check_simulated_read(&self, revision: i64) -> Result<(), StorageError> {
        let Engine::Memory(memory) = &self.0 else { return Ok(()) };
        let state = memory.0.lock();
        if state.has_read_errors {
            return Err(StorageError::Io { path: "memory".into(), source: std::io::Error::from_raw_os_error(EIO) });
        }
        if state.corrupt == Some(revision) { Err(StorageError::CorruptRecord { what: "a value" }) } else { Ok(()) }
    }
}

impl MemoryEngine {
    /// Simulates a power cut. Of the batches since the last persist, only the first `batches_kept` survive.
    pub fn crash(&self, batches_kept: usize) {
        let state = &mut *self.0.lock();
        state.journal.truncate(batches_kept);
        state.persist();
        state.live = state.durable.clone().map(Arc::new);
        state.make_filter = None;
    }

    /// Batches that a crash could lose now.
    pub fn unsynced_batches(&self) -> usize {
        self.0.lock().journal.len()
    }

    /// Returns an independent and intact copy of the durable records.
    pub fn copy(&self) -> Self {
        let durable = self.0.lock().durable.clone();
        let state = MemoryState { live: durable.clone().map(Arc::new), durable, ..MemoryState::default() };
        Self(Arc::new(Mutex::new(state)), Arc::default())
    }

    pub fn durable_keys(&self, keyspace: Keyspace) -> Vec<Bytes> {
        self.0.lock().durable[keyspace as usize].keys().cloned().collect()
    }

    pub fn corrupt(&self) -> Option<i64> {
        self.0.lock().corrupt
    }

    /// Corrupts the value of one revision, or repairs it.
    pub fn set_corrupt(&self, revision: Option<i64>) {
        self.0.lock().corrupt = revision;
    }

    pub fn set_reads_fail(&self, has_read_errors: bool) {
        self.0.lock().has_read_errors = has_read_errors;
    }

    /// Stays empty, since no value is in a file.
    pub(super) fn corruption(&self) -> &KnownCorruption {
        &self.1
    }

    pub(super) fn view(&self) -> MemoryView {
        MemoryView(self.0.lock().live.clone())
    }

    // No write fails here. The results only match the other one's signatures.
    pub(super) fn commit(
        &self,
        mut writes: batch::Writes,
        large: &[LargeVersion],
    ) -> Result<Vec<Pointer>, StorageError> {
        writes.push_inline(large);
        let split = writes.into_iter().map(|(keyspace, write)| (keyspace, write.split()));
        let writes: Writes = split.map(|(keyspace, (key, value))| (keyspace, key, value)).collect();
        let state = &mut *self.0.lock();
        for (keyspace, key, value) in writes.iter().cloned() {
            set(Arc::make_mut(&mut state.live[keyspace as usize]), key, value);
        }
        state.journal.push(writes);
        Ok(Vec::new())
    }

    pub(super) fn persist(&self) -> Result<(), StorageError> {
        self.0.lock().persist();
        Ok(())
    }

    pub(super) fn rewrite(&self) -> Result<(), StorageError> {
        self.0.lock().compact(&|_| true);
        Ok(())
    }

    /// Also simulates a merge of some tables.
    pub(super) fn drop_changes(&self, below: &[u8]) -> Result<(), StorageError> {
        let state = &mut *self.0.lock();
        let keys = state.live[Keyspace::Rev as usize].keys();
        let old: Vec<Bytes> = keys.take_while(|key| key[..] < *below).cloned().collect();
        for key in &old[..old.len() / TABLE_RECORDS * TABLE_RECORDS] {
            state.remove(Keyspace::Rev, key);
        }
        state.merges += 1;
        let turn = state.merges;
        let full = turn.is_multiple_of(FULL_COMPACTION_EVERY);
        state.compact(&|key| full || (turn + key.iter().map(|byte| u64::from(*byte)).sum::<u64>()).is_multiple_of(2));
        Ok(())
    }

    pub(super) fn allocated_bytes(&self) -> u64 {
        let state = self.0.lock();
        let records = state.live.iter().flat_map(|keyspace| keyspace.iter());
        records.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }
}

impl MemoryState {
    fn persist(&mut self) {
        for (keyspace, key, value) in self.journal.drain(..).flatten() {
            set(&mut self.durable[keyspace as usize], key, value);
        }
    }

    /// Persists everything, and runs the filter over the versions that `is_selected` selects for this compaction.
    fn compact(&mut self, is_selected: &dyn Fn(&[u8]) -> bool) {
        self.persist();
        let Some(make_filter) = &self.make_filter else { return };
        let mut filter = make_filter();
        let selected = self.live[Keyspace::Kv as usize].iter().filter(|(key, _)| is_selected(key));
        let dropped: Vec<Bytes> =
            selected.filter(|(key, _)| filter.should_drop(key)).map(|(key, _)| key.clone()).collect();
        for key in dropped {
            self.remove(Keyspace::Kv, &key);
        }
    }

    /// Removes a record durably.
    fn remove(&mut self, keyspace: Keyspace, key: &Bytes) {
        Arc::make_mut(&mut self.live[keyspace as usize]).remove(key);
        self.durable[keyspace as usize].remove(key);
        for batch in &mut self.journal {
            batch.retain(|(written_to, written, _)| *written_to != keyspace || written != key);
        }
    }
}

fn set(keyspace: &mut Map, key: Bytes, value: Option<Bytes>) {
    match value {
        Some(value) => drop(keyspace.insert(key, value)),
        None => drop(keyspace.remove(&key)),
    }
}

impl MemoryView {
    pub(super) fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.0[keyspace as usize].get(key).cloned())
    }

    pub(super) fn scan(&self, keyspace: Keyspace, (low, high): KeyBounds<'_>, order: ScanOrder) -> MemoryScan {
        let records = Arc::clone(&self.0[keyspace as usize]);
        MemoryScan { records, low: low.map(Bytes::copy_from_slice), high: high.map(Bytes::copy_from_slice), order }
    }
}

impl MemoryScan {
    /// The rest of the scan. `None` when the bounds have crossed, where `BTreeMap::range` would panic.
    fn rest(&self) -> Option<std::collections::btree_map::Range<'_, Bytes, Bytes>> {
        let bounds = (self.low.as_ref(), self.high.as_ref());
        let is_crossed = match bounds {
            (Bound::Included(low), Bound::Included(high)) => low > high,
            (Bound::Included(low) | Bound::Excluded(low), Bound::Included(high) | Bound::Excluded(high)) => low >= high,
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        };
        (!is_crossed).then(|| self.records.range::<Bytes, _>(bounds))
    }
}

impl Iterator for MemoryScan {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (mut rest, is_forward) = (self.rest()?, self.order != ScanOrder::Backward);
        let (key, value) = if is_forward { rest.next() } else { rest.next_back() }?;
        let (key, value) = (key.clone(), value.clone());
        *if is_forward { &mut self.low } else { &mut self.high } = Bound::Excluded(key.clone());
        Some(Ok((key, value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::filter::CompactionFloor;

    fn put(storage: &Storage, key: &'static str) {
        let mut batch = storage.batch();
        batch.put(Keyspace::Sys, key, "1");
        batch.commit().unwrap();
    }

    fn keys(storage: &Storage) -> Vec<Bytes> {
        storage
            .view()
            .scan(Keyspace::Sys, (Bound::Unbounded, Bound::Unbounded))
            .map(|record| record.unwrap().0)
            .collect()
    }

    #[test]
    fn a_crash_keeps_what_was_persisted_and_a_prefix_of_what_was_not() {
        let memory = MemoryEngine::default();
        let storage = Storage::in_memory(&memory, CompactionFloor::new().filters());
        put(&storage, "a");
        storage.persist().unwrap();
        for key in ["b", "c", "d"] {
            put(&storage, key);
        }
        assert_eq!(memory.unsynced_batches(), 3);
        memory.crash(1);
        let storage = Storage::in_memory(&memory, CompactionFloor::new().filters());
        assert_eq!(keys(&storage), ["a", "b"]);
        put(&storage, "e");
        memory.crash(0);
        assert_eq!(keys(&storage), ["a", "b"]);
    }

    #[test]
    fn a_view_stays_as_it_was_and_is_scanned_in_both_orders() {
        let storage = Storage::in_memory(&MemoryEngine::default(), CompactionFloor::new().filters());
        for key in ["a", "b", "c", "d"] {
            put(&storage, key);
        }
        let view = storage.view();
        let mut batch = storage.batch();
        batch.remove(Keyspace::Sys, "b");
        batch.commit().unwrap();
        assert_eq!(keys(&storage), ["a", "c", "d"]);
        assert!(view.get(Keyspace::Sys, b"b").unwrap().is_some());
        let bounds = (Bound::Excluded(&b"a"[..]), Bound::Included(&b"d"[..]));
        let keys: Vec<_> = view.scan_back(Keyspace::Sys, bounds).map(|record| record.unwrap().0).collect();
        assert_eq!(keys, ["d", "c", "b"]);
        assert_eq!(view.scan(Keyspace::Sys, (Bound::Excluded(b"b"), Bound::Included(b"a"))).count(), 0);
    }
}
