//! The write transaction of one request. Its reads see its own writes, and its writes share one revision.

use std::ops::ControlFlow;

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::batch_view::BatchView;
use crate::mvcc::key_index::{FieldBounds, KeyState};
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::limits::{OverLimit, UsageSource, WriteSet};
use crate::mvcc::loader::ValueLoader;
use crate::mvcc::overlay::{OverlayChange, OverlayPut};
use crate::mvcc::query::{Change, ChangeKind, PreviousVersion};
use crate::mvcc::record::{self, ChangeRecord, PutMetadata};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::sink::KeyValueRef;
use crate::mvcc::store::key_value;
use crate::mvcc::usage::Usage;
use crate::mvcc::writer::StoreWriter;
use crate::storage::{Keyspace, MEDIUM_BYTES, StorageError, values};

/// A key and value are copied out of their buffer if it is more than this many times their size.
const BUFFER_RATIO_MAX: usize = 2;
/// The most overhead in the Raft log entry of one put: tags, lengths, a lease and the request's header.
const SLICE_SLACK_BYTES: usize = 64;
/// The error for an indexed key without a record. Only the apply thread supersedes versions, so the record must exist.
const NO_RECORD: StorageError = StorageError::CorruptRecord { what: "a live key has no record" };

/// A running request. Its changes get the next revision, and sub-revisions in their order.
pub struct WriteTxn<'a> {
    writer: &'a mut StoreWriter,
    base: Revision,
    changed: u32,
    /// The size of the buffer that the keys and values of puts are slices of. 0 when they are not slices.
    buffer_bytes: usize,
}

impl<'a> WriteTxn<'a> {
    pub(super) fn new(writer: &'a mut StoreWriter) -> Self {
        let base = writer.revision;
        WriteTxn { writer, base, changed: 0, buffer_bytes: 0 }
    }

    /// Declares that keys and values are slices of a Raft log entry of this size. Small slices are then copied, so that
    /// the value cache and the watchers' recent changes do not keep the whole entry alive.
    pub fn with_buffer_bytes(self, buffer_bytes: usize) -> Self {
        WriteTxn { buffer_bytes, ..self }
    }

    /// The revision before this request.
    pub fn base_revision(&self) -> Revision {
        self.base
    }

    /// The revision with this request's changes, if it made any.
    pub fn revision(&self) -> Revision {
        if self.changed == 0 { self.base } else { self.base.next() }
    }

    pub fn compacted(&self) -> Revision {
        self.writer.compacted
    }

    /// The current state of a key. `None` when it does not exist.
    pub fn state(&self, key: &[u8]) -> Option<KeyState> {
        match self.writer.overlay.get(key) {
            OverlayChange::Put(put) => Some(put.state),
            OverlayChange::Deleted => None,
            OverlayChange::Unchanged => self.writer.store.0.published.read().index.get(key),
        }
    }

    /// The last change so far. A read at it sees this request's own changes, and no later ones.
    pub fn last_change(&self) -> ChangeId {
        match self.changed.checked_sub(1) {
            Some(sub) => ChangeId { main: self.base.next(), sub },
            None => ChangeId::end_of(self.base),
        }
    }

    /// The view of this batch, for reads after its commit.
    pub fn batch_view(&mut self) -> BatchView {
        self.writer.batch_view.get_or_insert_default().clone()
    }

    /// A key with its value.
    pub fn get(&self, key: &Bytes) -> Result<Option<KeyValue>, StorageError> {
        #[cfg(any(test, feature = "testing"))]
        if let Some(state) = self.state(key) {
            self.writer.store.0.storage.check_simulated_read(state.modified.main.0)?;
        }
        Ok(match self.cached(key) {
            (None, _) => None,
            (Some(state), Some(value)) => Some(key_value(key.clone(), &state, value)),
            (Some(state), None) => {
                let record = self.writer.store.0.load_value(key, state.modified)?;
                Some(key_value(key.clone(), &state, record.ok_or(NO_RECORD)?))
            }
        })
    }

    /// Whether the current value of a key may be in a value file.
    pub(super) fn may_be_in_value_file(&self, key: &[u8]) -> bool {
        let Some(state) = self.state(key) else { return false };
        let storage = &self.writer.store.0.storage;
        let record_bytes = state.record_bytes as usize;
        if record_bytes >= storage.value_threshold_bytes() {
            return true;
        }
        if record_bytes < MEDIUM_BYTES {
            return false;
        }
        // The threshold may have been lower when it was written.
        match storage.get(Keyspace::Kv, &record::kv_key(key, state.modified)) {
            Ok(Some(record)) => values::has_pointer(&record),
            // The open batch has written it.
            Ok(None) => false,
            Err(_) => true,
        }
    }

    /// The current version of a key, as far as it is known without a read.
    pub fn previous(&self, key: &Bytes) -> PreviousVersion {
        match self.cached(key) {
            (None, _) => PreviousVersion::Absent,
            (Some(state), Some(value)) => PreviousVersion::Known(key_value(key.clone(), &state, value)),
            (Some(state), None) => unread(&state),
        }
    }

    /// The current state of a key, and its value if that is in memory.
    fn cached(&self, key: &Bytes) -> (Option<KeyState>, Option<Bytes>) {
        match self.writer.overlay.get(key) {
            OverlayChange::Put(put) => return (Some(put.state), Some(self.writer.value(put.change).clone())),
            OverlayChange::Deleted => return (None, None),
            OverlayChange::Unchanged => {}
        }
        let state = self.state(key);
        (state, state.and_then(|state| self.writer.store.0.values.get(key, state.modified)))
    }

    /// Calls `f` with the current keys of a range, in order, until it breaks. Reads no values unless `values` is set.
    pub fn visit(
        &self,
        keys: KeyRange<'_>,
        values: bool,
        f: &mut dyn FnMut(KeyValueRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let writer = &self.writer;
        let mut loader = ValueLoader::new(&writer.store.0);
        let mut failure = None;
        self.states(keys, &mut |key, state| {
            if !values {
                return f(KeyValueRef::new(key, state, &[]));
            }
            if let OverlayChange::Put(put) = writer.overlay.get(key) {
                return f(KeyValueRef::new(key, state, writer.value(put.change)));
            }
            let mut flow = ControlFlow::Break(());
            match loader.load(key, state, |value| flow = f(KeyValueRef::new(key, state, value))) {
                Ok(true) => {}
                Ok(false) => failure = Some(NO_RECORD),
                Err(error) => failure = Some(error),
            }
            flow
        });
        failure.map_or(Ok(()), Err)
    }

    /// The field bounds of a range before this request. The overlay must be empty, see [`StoreWriter::commit_early`].
    pub fn field_bounds(&self, keys: KeyRange<'_>) -> Option<FieldBounds> {
        assert!(self.writer.overlay.is_empty(), "the overlay has uncommitted changes");
        self.writer.store.0.published.read().index.field_bounds(keys)
    }

    /// Calls `f` with the current keys of a range and their states.
    fn states(&self, keys: KeyRange<'_>, f: &mut dyn FnMut(&[u8], &KeyState) -> ControlFlow<()>) {
        // The lock is held for the whole visit. That blocks nobody: readers share it, and only this thread writes.
        self.writer.overlay.visit(&self.writer.store.0.published.read().index, keys, f);
    }

    /// The space that the keys in any of these ranges take. Unless all are single keys, the overlay must be empty, see
    /// [`StoreWriter::commit_early`].
    pub fn usage_of(&self, ranges: &[KeyRange<'_>]) -> Usage {
        Usage::of_union(ranges, |range| match range {
            KeyRange::One(key) => self.pair_bytes(key).map_or_else(Usage::default, |bytes| Usage { keys: 1, bytes }),
            KeyRange::Span(..) | KeyRange::From(_) => self.usage_in(range),
        })
    }

    pub fn has_limits(&self) -> bool {
        self.writer.has_limits()
    }

    /// Refuses a request that would exceed a prefix limit. One that deletes a range must start with an empty overlay,
    /// see [`StoreWriter::commit_early`].
    pub fn check_limits(&self, write_set: &WriteSet<'_>) -> Result<(), Box<OverLimit>> {
        self.writer.limits.check(write_set, self)
    }

    /// Counts a key's change against the limits of its prefixes.
    fn count_usage(&mut self, key: &[u8], before: Option<&KeyState>, now: Option<&KeyState>) {
        let StoreWriter { limits, batch_usage, .. } = &mut *self.writer;
        if !limits.is_empty() {
            let escapes = record::escapes(key);
            let bytes = |state: &KeyState| state.pair_bytes(escapes);
            batch_usage.add_key(limits, key, before.map(bytes), now.map(bytes));
        }
    }

    /// Stores a key. Returns its previous state.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Option<KeyState> {
        let before = self.state(&key);
        self.put_over(key, value, lease, before, None);
        before
    }

    /// Like [`WriteTxn::put`], for a caller that has just got the key's state, and may have read its value too. That
    /// saves a search of the key index.
    pub fn put_over(&mut self, key: Bytes, value: Bytes, lease: i64, before: Option<KeyState>, read: Option<KeyValue>) {
        debug_assert_eq!(before, self.state(&key), "the key has changed since the caller got its state");
        let previous = match (read, &before) {
            (Some(read), _) => PreviousVersion::Known(read),
            (None, Some(before)) => self.replaced(&key, before),
            (None, None) => PreviousVersion::Absent,
        };
        self.store(key, value, lease, before, previous);
    }

    /// The version that a change replaces, for watchers. They get the one from before this request.
    fn replaced(&self, key: &Bytes, before: &KeyState) -> PreviousVersion {
        let value = match self.writer.overlay.get(key) {
            _ if before.modified.main > self.base => None,
            OverlayChange::Put(put) => Some(self.writer.value(put.change).clone()),
            OverlayChange::Deleted => None,
            OverlayChange::Unchanged => self.writer.store.0.values.peek(key, before.modified),
        };
        value.map_or_else(|| unread(before), |value| PreviousVersion::Known(key_value(key.clone(), before, value)))
    }

    fn store(&mut self, key: Bytes, value: Bytes, lease: i64, before: Option<KeyState>, previous: PreviousVersion) {
        let (key, value) = if BUFFER_RATIO_MAX * (key.len() + value.len() + SLICE_SLACK_BYTES) < self.buffer_bytes {
            (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))
        } else {
            (key, value)
        };
        let previous = match previous {
            PreviousVersion::Known(kv) => PreviousVersion::Known(KeyValue { key: key.clone(), ..kv }),
            PreviousVersion::Absent | PreviousVersion::Unread { .. } => previous,
        };
        let id = self.next_id();
        let (created, version) = before.map_or((id.main, 1), |state| (state.created, state.version + 1));
        let record_bytes = self.write(&key, id, &value, Some(PutMetadata { created, version, lease }), before);
        let state = KeyState { modified: id, created, version, lease, record_bytes };
        let kv = key_value(key.clone(), &state, value);
        self.count_usage(&key, before.as_ref(), Some(&state));
        let change = self.writer.push_change(Change { id, kind: ChangeKind::Put, kv, previous });
        self.writer.overlay.put(key, OverlayPut { state, change });
    }

    /// Deletes every key of the range. Returns how many there were.
    pub fn delete_range(&mut self, key: &[u8], range_end: &[u8]) -> usize {
        self.delete_each(key, range_end, &mut |_, _| ())
    }

    /// Like [`WriteTxn::delete_range`], and calls `f` with each key and its last state, in order.
    pub fn delete_each(&mut self, key: &[u8], range_end: &[u8], f: &mut dyn FnMut(&Bytes, &KeyState)) -> usize {
        let range = KeyRange::from_wire(key, range_end);
        let chunk_keys = self.writer.store.mvcc_limits().delete_chunk_keys;
        let (mut count, mut from) = (0, range.start().to_vec());
        loop {
            let rest = match range {
                KeyRange::One(_) => range,
                KeyRange::Span(_, end) => KeyRange::Span(&from, end),
                KeyRange::From(_) => KeyRange::From(&from),
            };
            let mut chunk = Vec::new();
            self.states(rest, &mut |key, state| {
                chunk.push((Bytes::copy_from_slice(key), *state));
                if chunk.len() < chunk_keys { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            for (key, before) in &chunk {
                self.delete(key, before);
                f(key, before);
            }
            count += chunk.len();
            match chunk.last() {
                // The smallest key after the last.
                Some((last, _)) if chunk.len() == chunk_keys => from = [&last[..], &[0]].concat(),
                Some(_) | None => break,
            }
        }
        self.writer.deletions += count;
        match range {
            KeyRange::One(key) if count > 0 => self.writer.overlay.delete(Bytes::copy_from_slice(key)),
            KeyRange::One(_) => {}
            KeyRange::Span(..) | KeyRange::From(_) => self.writer.overlay.delete_range(range),
        }
        count
    }

    fn delete(&mut self, key: &Bytes, before: &KeyState) {
        let id = self.next_id();
        self.write(key, id, &Bytes::new(), None, Some(*before));
        self.count_usage(key, Some(before), None);
        let kv = KeyValue { key: key.clone(), mod_revision: id.main.0, ..KeyValue::default() };
        let previous = self.replaced(key, before);
        self.writer.push_change(Change { id, kind: ChangeKind::Delete, kv, previous });
        self.writer.store.0.values.remove(key);
    }

    fn next_id(&mut self) -> ChangeId {
        let id = ChangeId { main: self.base.next(), sub: self.changed };
        self.changed = self.changed.checked_add(1).expect("a request holds fewer changes than 2^32");
        id
    }

    /// Adds the two records of a change to the batch. `put` is `None` for a delete. Returns the size of the version's
    /// record.
    fn write(
        &mut self,
        key: &Bytes,
        id: ChangeId,
        value: &Bytes,
        put: Option<PutMetadata>,
        before: Option<KeyState>,
    ) -> u32 {
        let (record_key, head) = (record::kv_key(key, id), record::encode_head(put));
        let record_bytes =
            u32::try_from(record_key.len() + head.len() + value.len()).expect("a request is smaller than 4 GiB");
        let superseded_bytes = before.map_or(0, |state| state.record_bytes);
        let change = ChangeRecord { tombstone: put.is_none(), record_bytes, superseded_bytes, put, key: key.clone() };
        if let Some(before) = &before {
            self.writer.supersede(before, id);
        }
        self.writer.write(&record_key, &head, value, &record::rev_key(id), &change.encode());
        record_bytes
    }

    /// Ends the request. Advances the writer's revision if anything changed.
    pub fn finish(self) -> Revision {
        self.writer.revision = self.revision();
        self.writer.revision
    }
}

fn unread(state: &KeyState) -> PreviousVersion {
    PreviousVersion::Unread { record_bytes: state.record_bytes, id: Some(state.modified) }
}

impl UsageSource for WriteTxn<'_> {
    fn pair_bytes(&self, key: &[u8]) -> Option<u64> {
        self.state(key).map(|state| state.pair_bytes(record::escapes(key)))
    }

    fn prefix_usage(&self, slot: usize, range: KeyRange<'_>) -> Usage {
        self.writer.batch_usage.add_to(slot, self.writer.store.0.published.read().prefix_usage(slot, range))
    }

    fn usage_in(&self, range: KeyRange<'_>) -> Usage {
        assert!(self.writer.overlay.is_empty(), "the overlay has uncommitted changes");
        self.writer.store.0.published.read().index.usage(range)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::mvcc::query::RangeQuery;
    use crate::mvcc::{LastApplied, MvccOptions, Store};
    use crate::storage::Storage;

    /// A buffer that sets a flag when its last slice is dropped.
    struct Buffer(Vec<u8>, Arc<AtomicBool>);

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for Buffer {
        fn drop(&mut self) {
            self.1.store(true, Ordering::Release);
        }
    }

    fn buffer(bytes: usize) -> (Bytes, Arc<AtomicBool>) {
        let freed = Arc::new(AtomicBool::new(false));
        (Bytes::from_owner(Buffer(vec![b'x'; bytes], Arc::clone(&freed))), freed)
    }

    fn opened() -> (tempfile::TempDir, Store, StoreWriter) {
        let dir = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open_small(&dir.path().join("store"), floor.filters()).unwrap();
        let options = MvccOptions::small(dir.path().join("index"), 100);
        let (store, writer, _) = crate::mvcc::open(storage, floor, options).unwrap();
        (dir, store, writer)
    }

    fn put(writer: &mut StoreWriter, entry: &Bytes, value_bytes: usize) {
        let mut txn = writer.txn().with_buffer_bytes(entry.len());
        let (key, value) = (entry.slice(0..3), entry.slice(3..3 + value_bytes));
        let (before, read) = (txn.state(&key), txn.get(&key).unwrap());
        txn.put_over(key, value, 0, before, read);
        txn.finish();
    }

    #[test]
    fn a_small_value_keeps_no_large_entry_and_a_large_one_is_not_copied() {
        let (_dir, store, mut writer) = opened();
        let ((large, large_freed), (small, small_freed)) = (buffer(100_000), buffer(40));
        put(&mut writer, &large, 20);
        let first = writer.commit(LastApplied::default()).unwrap();
        put(&mut writer, &small, 20);
        put(&mut writer, &large, 10);
        let second = writer.commit(LastApplied::default()).unwrap();
        drop((large, small));
        assert!(large_freed.load(Ordering::Acquire));
        assert!(!small_freed.load(Ordering::Acquire), "the change keeps it");
        drop((first, second));
        assert!(small_freed.load(Ordering::Acquire), "the value was written over");

        let (whole, whole_freed) = buffer(1_000);
        put(&mut writer, &whole, 990);
        let (at, change) = (whole.as_ptr(), writer.commit(LastApplied::default()).unwrap());
        assert_eq!(change.changes[0].kv.key.as_ptr(), at);
        drop((whole, change));
        assert!(!whole_freed.load(Ordering::Acquire), "the cached value is a slice of it");
        let query = RangeQuery { key: "xxx".into(), ..RangeQuery::default() };
        assert_eq!(store.range(&query).unwrap().kvs[0].value.len(), 990);
    }
}
