//! Writes batches of applied requests to the store. Only the apply thread writes.
//!
//! A batch's changes stay in an overlay on the key index. The batch's own requests see them, and readers do not. A
//! commit writes the records, the applied index and the counters as one batch of the engine. Then it merges the overlay
//! into the index and advances the revision, under one short lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_base::position::{Index, Term};

use crate::mvcc::batch_view::BatchView;
use crate::mvcc::key_index::KeyState;
use crate::mvcc::ledger::Supersession;
use crate::mvcc::limits::{BatchUsage, PrefixLimits, UsageCache};
use crate::mvcc::overlay::Overlay;
use crate::mvcc::query::{BadRevision, Change, ChangeKind};
use crate::mvcc::record;
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::Store;
use crate::mvcc::write_txn::WriteTxn;
use crate::mvcc::{LastApplied, TouchedKeys};
use crate::storage::{Keyspace, StorageError, ValueThreshold, WriteBatch};

/// Names of records in the `sys` keyspace.
pub(super) const STATE_RECORD: &[u8] = b"state";
pub(super) const COMPACTED_RECORD: &[u8] = b"compacted";

/// The deleted keys at which a batch is full. They stay in the key index until the commit, so each range in the batch
/// must skip them. A crafted request could do that tens of thousands of times.
const DELETIONS_MAX: usize = 64;
/// The bytes of records at which a batch is full. Its puts stay in memory until the commit.
const BATCH_BYTES_MAX: u64 = 8 << 20;
/// The memory overhead of a buffered record.
const RECORD_BYTES: u64 = 128;

/// The only writer of the store.
pub struct StoreWriter {
    pub(super) store: Store,
    /// The revision including this batch's changes so far.
    pub(super) revision: Revision,
    pub(super) compacted: Revision,
    /// Total bytes of records written.
    pub(super) written_bytes: u64,
    pub(super) batch: WriteBatch,
    /// The versions that `batch` ends, if their values may be in value files.
    supersessions: Vec<Supersession>,
    /// The memory of the records in `batch`.
    buffered_bytes: u64,
    /// The engine's first error for records that were written before the commit.
    failure: Option<StorageError>,
    pub(super) overlay: Overlay,
    changes: Vec<Change>,
    /// The keys of the deletes that `changes` lacks.
    omitted: Option<TouchedKeys>,
    /// The `sys` records of this batch: the last write of each name.
    sys: HashMap<Vec<u8>, Option<Vec<u8>>>,
    /// The number of changes in this batch, including those left out of `changes`.
    written_changes: u64,
    /// Keys that this batch deleted.
    pub(super) deletions: usize,
    /// Whether a part of this batch is committed already, see [`StoreWriter::commit_early`].
    is_partly_committed: bool,
    /// Created when a deferred read needs a view of this batch.
    pub(super) batch_view: Option<BatchView>,
    pub(super) limits: Arc<PrefixLimits>,
    /// This batch's change in the usage of each limited prefix.
    pub(super) batch_usage: BatchUsage,
}

/// The changes that a commit made visible.
#[derive(Debug)]
pub struct CommittedBatch {
    pub revision: Revision,
    pub compacted: Revision,
    /// The changes in order. Empty when there are too many, although the revision has advanced.
    pub changes: Vec<Change>,
    /// The changed keys, if the changes are too many.
    pub omitted: Option<TouchedKeys>,
}

impl CommittedBatch {
    /// Replaces the changes with a summary of their keys.
    pub fn omit_changes(&mut self) {
        let omitted = self.omitted.get_or_insert_default();
        std::mem::take(&mut self.changes).iter().for_each(|change| omitted.add(&change.kv.key));
    }
}

/// The state record, which every batch rewrites.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StoreState {
    pub(super) applied: LastApplied,
    pub(super) revision: Revision,
    /// Total bytes of records written. Compactions count the freed bytes in their own record.
    pub(super) written_bytes: u64,
}

impl StoreState {
    pub(super) const EMPTY: Self = Self {
        applied: LastApplied { index: Index::new(0), term: Term::new(0) },
        revision: Revision::INITIAL,
        written_bytes: 0,
    };

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers =
            [self.applied.index.get(), self.applied.term.get(), self.revision.0.cast_unsigned(), self.written_bytes];
        numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    pub(super) fn or_empty(record: Option<Bytes>) -> Self {
        record.and_then(|record| Self::decode(&record)).unwrap_or(Self::EMPTY)
    }

    pub(super) fn decode(record: &[u8]) -> Option<Self> {
        let (&[index, term, revision, written], []) = record.as_chunks::<8>() else { return None };
        let [index, term, written_bytes] = [index, term, written].map(u64::from_be_bytes);
        let applied = LastApplied { index: Index::new(index), term: Term::new(term) };
        Some(Self { applied, revision: Revision(i64::from_be_bytes(revision)), written_bytes })
    }
}

impl StoreWriter {
    pub(super) fn new(store: Store, state: StoreState, compacted: Revision) -> Self {
        let batch = store.0.storage.batch();
        Self {
            store,
            revision: state.revision,
            compacted,
            written_bytes: state.written_bytes,
            batch,
            supersessions: Vec::new(),
            buffered_bytes: 0,
            failure: None,
            overlay: Overlay::default(),
            changes: Vec::new(),
            omitted: None,
            sys: HashMap::new(),
            written_changes: 0,
            deletions: 0,
            is_partly_committed: false,
            batch_view: None,
            limits: Arc::default(),
            batch_usage: BatchUsage::default(),
        }
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The revision including this batch's changes so far.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// -1 before the first compaction.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Whether the batch must be committed before the next request.
    pub fn is_batch_full(&self) -> bool {
        let batch_bytes = self.written_bytes - self.store.0.written_bytes.load(Ordering::Acquire);
        self.is_partly_committed || self.deletions >= DELETIONS_MAX || batch_bytes >= BATCH_BYTES_MAX
    }

    /// Begins one request.
    pub fn txn(&mut self) -> WriteTxn<'_> {
        WriteTxn::new(self)
    }

    /// Makes the history below a revision unreadable. [`Store::compact_physically`] removes the records later.
    ///
    /// # Errors
    /// `Compacted` when it is not above the compacted revision, `Future` when it is above the current one.
    pub fn compact(&mut self, to: Revision) -> Result<(), BadRevision> {
        if to <= self.compacted {
            return Err(BadRevision::Compacted { compacted: self.compacted });
        }
        if to > self.revision {
            return Err(BadRevision::Future { current: self.revision });
        }
        self.set_compacted(to);
        Ok(())
    }

    /// Bumps the revision, and marks everything before it as compacted.
    pub fn bump_revision(&mut self, to: Revision) {
        assert!(to > self.revision, "revision {} is raised to {}", self.revision.0, to.0);
        self.revision = to;
        self.set_compacted(to);
    }

    fn set_compacted(&mut self, to: Revision) {
        self.compacted = to;
        self.sys_put(COMPACTED_RECORD, to.0.to_be_bytes().to_vec());
    }

    /// Replaces the limits. The overlay must be empty, see [`StoreWriter::commit_early`].
    pub fn set_limits(&mut self, limits: PrefixLimits) {
        assert!(self.overlay.is_empty(), "the overlay has uncommitted changes");
        self.batch_usage = BatchUsage::new(&limits);
        self.limits = Arc::new(limits);
        let mut published = self.store.0.published.write();
        published.usage_cache = UsageCache::new(&self.limits);
        published.limits = Arc::clone(&self.limits);
    }

    /// Applies from the next batch on. It is not stored: a store opens with [`ValueThreshold::Large`].
    pub fn set_value_threshold(&mut self, threshold: ValueThreshold) {
        assert!(self.overlay.is_empty(), "the overlay has uncommitted changes");
        self.store.0.storage.set_value_threshold(threshold);
    }

    pub fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Writes a record of the `sys` keyspace as part of this batch.
    pub fn sys_put(&mut self, name: &[u8], value: Vec<u8>) {
        self.sys.insert(name.to_vec(), Some(value));
    }

    /// Removes a record of the `sys` keyspace as part of this batch.
    pub fn sys_remove(&mut self, name: &[u8]) {
        self.sys.insert(name.to_vec(), None);
    }

    /// Adds a version record, given by its key, its head and its value, and its change record.
    pub(super) fn write(&mut self, key: &[u8], head: &[u8], value: &Bytes, change_key: &[u8], change: &[u8]) {
        let bytes = (key.len() + head.len() + value.len()) as u64;
        self.written_bytes += bytes;
        self.written_changes += 1;
        self.batch.put_version(key, head, value);
        self.batch.put(Keyspace::Rev, change_key, change);
        self.buffered_bytes += bytes + 2 * RECORD_BYTES;
        if self.buffered_bytes >= self.store.0.options.limits.buffered_bytes_max {
            // Nobody reads records above the revision. If a crash leaves them uncommitted, the next start removes them.
            let committed = self.commit_records();
            self.failure = self.failure.take().or(committed.err());
        }
    }

    /// Notes that the change `id` ends a version.
    pub(super) fn supersede(&mut self, before: &KeyState, id: ChangeId) {
        if before.record_bytes as usize >= self.store.0.storage.value_threshold_bytes() {
            self.supersessions.push(Supersession::new(before.modified, id.main, before.record_bytes));
        }
    }

    /// Passes the buffered records to the engine, and tells the ledger where their values went.
    fn commit_records(&mut self) -> Result<(), StorageError> {
        let batch = std::mem::replace(&mut self.batch, self.store.0.storage.batch());
        self.buffered_bytes = 0;
        let mut written = Vec::new();
        batch.commit_with(|record_key, value| {
            let (_, id) = record::split_kv_key(record_key).expect("the writer has encoded the key");
            written.push((id, value));
        })?;
        self.store.0.ledger.report(&written, &self.supersessions);
        self.supersessions.clear();
        Ok(())
    }

    /// Collects a change for watchers. Returns its index, which finds its value until the commit.
    pub(super) fn push_change(&mut self, change: Change) -> usize {
        if change.kind == ChangeKind::Delete && self.changes.len() >= self.store.0.options.limits.changes_max {
            self.omitted.get_or_insert_default().add(&change.kv.key);
        } else {
            self.changes.push(change);
        }
        self.changes.len() - 1
    }

    /// The value that a change of this batch put.
    pub(super) fn value(&self, change: usize) -> &Bytes {
        &self.changes[change].kv.value
    }

    /// Commits the batch and makes it visible.
    ///
    /// # Errors
    /// Fatal: memory and store may disagree from here on.
    pub fn commit(&mut self, applied: LastApplied) -> Result<CommittedBatch, StorageError> {
        self.write_and_publish(applied)?;
        self.is_partly_committed = false;
        self.store.0.checkpoint.changes.fetch_add(std::mem::take(&mut self.written_changes), Ordering::Relaxed);
        let changes = std::mem::take(&mut self.changes);
        let revision = self.revision;
        if let Some(last) = changes.last().map(|change| change.id.main) {
            assert!(last <= revision, "a change of revision {last} is committed with revision {revision}");
        }
        let mut committed =
            CommittedBatch { revision, compacted: self.compacted, changes, omitted: self.omitted.take() };
        if committed.omitted.is_some() {
            committed.omit_changes();
        }
        Ok(committed)
    }

    /// Commits the batch so far, so that the key index has all keys and the overlay is empty. The batch then counts as
    /// full, and its final commit returns all its changes.
    ///
    /// # Errors
    /// Fatal, like those of [`StoreWriter::commit`].
    pub fn commit_early(&mut self, applied: LastApplied) -> Result<(), StorageError> {
        if !self.overlay.is_empty() {
            self.write_and_publish(applied)?;
            self.is_partly_committed = true;
        }
        Ok(())
    }

    fn write_and_publish(&mut self, applied: LastApplied) -> Result<(), StorageError> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        for (name, value) in self.sys.drain() {
            match value {
                Some(value) => self.batch.put(Keyspace::Sys, name, value),
                None => self.batch.remove(Keyspace::Sys, name),
            }
        }
        let Self { revision, compacted, written_bytes, .. } = *self;
        let state = StoreState { applied, revision, written_bytes };
        if is_enabled(Failpoint::AppliedIndexOutsideBatch) {
            let mut separate = self.store.0.storage.batch();
            separate.put(Keyspace::Sys, STATE_RECORD, state.encode());
            separate.commit()?;
        }
        self.batch.put(Keyspace::Sys, STATE_RECORD, state.encode());
        self.commit_records()?;
        if let Some(batch_view) = self.batch_view.take() {
            batch_view.set(&self.store);
        }
        self.deletions = 0;
        let inner = &self.store.0;
        let written_before = inner.written_bytes.swap(written_bytes, Ordering::AcqRel);
        assert!(written_before <= written_bytes, "{written_bytes} bytes were ever written, after {written_before}");
        assert!(compacted <= revision, "the history is compacted up to {compacted}, and the revision is {revision}");
        let overlay = std::mem::take(&mut self.overlay);
        self.batch_usage.clear();
        for put in overlay.puts() {
            // Uses the key from the value's buffer. The overlay's key may be a slice of an earlier request.
            let kv = &self.changes[put.change].kv;
            inner.values.update(&kv.key, put.state.modified, &kv.value);
        }
        let mut published = inner.published.write();
        assert!(revision >= published.revision, "revision {revision} is committed after {}", published.revision);
        overlay.merge_into(&mut published.index);
        published.usage_cache = UsageCache::new(&self.limits);
        published.revision = revision;
        // Stored under the same lock as the revision, so a reader that sees one sees the other.
        inner.compacted.store(compacted.0, Ordering::Release);
        Ok(())
    }
}
