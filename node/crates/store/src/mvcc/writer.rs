//! Writing the store: batches of applied requests, by the apply thread alone.
//!
//! What a batch changes is kept in an overlay beside the key index, where the batch's own requests see it and readers
//! do not. A commit writes rows, applied index and counters as one batch of the engine, and then folds the overlay into
//! the index and moves the revision on, under one short lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kuorum_base::position::{Index, Term};
use kuorum_base::sabotage::{Sabotage, is_on};

use crate::mvcc::AppliedMark;
use crate::mvcc::limits::{Counted, Limits, Tally};
use crate::mvcc::moment::Moment;
use crate::mvcc::overlay::Overlay;
use crate::mvcc::query::{BadRevision, Change, ChangeKind};
use crate::mvcc::revision::Revision;
use crate::mvcc::store::Store;
use crate::mvcc::write_txn::WriteTxn;
use crate::storage::{Batch, Space, StorageError};

/// Names of rows in the `sys` space.
pub(super) const STATE_ROW: &[u8] = b"state";
pub(super) const COMPACTED_ROW: &[u8] = b"compacted";

/// Keys deleted in one batch. Until the commit they stand in the key index still, and every request of the batch that looks
/// at a range passes over them, tens of thousands of times if it is made for that.
const DELETIONS_MAX: usize = 64;
/// Rows written in one batch. What it put stays in memory until the commit.
const BATCH_BYTES_MAX: u64 = 8 << 20;
/// Rows that wait for the commit. A request that writes more than that, as a deletion of a million keys does, gives them to
/// the engine before. Few in tests, so that those meet it.
const HELD_BYTES_MAX: u64 = if cfg!(any(test, feature = "testing")) { 1 << 10 } else { 8 << 20 };
/// Memory for a row beside its key and value.
const ROW_BYTES: u64 = 128;
/// Changes handed on with a batch, past which it hands on none if keys were deleted: watchers read them from the store.
const CHANGES_MAX: usize = if cfg!(any(test, feature = "testing")) { 24 } else { 1 << 16 };

/// The owner of the store's changes.
pub struct Writer {
    pub(super) store: Store,
    /// The revision with what this batch has done so far.
    pub(super) revision: Revision,
    pub(super) compacted: Revision,
    /// Bytes of rows ever written.
    pub(super) written_bytes: u64,
    pub(super) batch: Batch,
    /// Bytes that the rows of `batch` take.
    held_bytes: u64,
    /// The first error of the engine over rows that it was given before the commit.
    failure: Option<StorageError>,
    pub(super) overlay: Overlay,
    changes: Vec<Change>,
    /// Whether `changes` lacks some.
    is_cut: bool,
    /// `sys` rows written in this batch, the last write of each name.
    sys: HashMap<Vec<u8>, Option<Vec<u8>>>,
    /// Changes of this batch, also those that watchers are not told.
    written_changes: u64,
    /// Keys that this batch deleted.
    pub(super) deletions: usize,
    /// Whether a part of this batch is committed already, see [`Writer::settle`].
    is_settled: bool,
    /// Made when something is to be read as of this batch.
    pub(super) moment: Option<Moment>,
    pub(super) limits: Arc<Limits>,
    /// The changes of this batch below the prefixes with limits.
    pub(super) tally: Tally,
}

/// The changes that a commit made visible.
#[derive(Debug)]
pub struct Committed {
    pub revision: Revision,
    pub compacted: Revision,
    /// In the order in which they happened. None, although the revision has moved on, when there are too many.
    pub changes: Vec<Change>,
}

/// The row that moves with every batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct State {
    pub(super) applied: AppliedMark,
    pub(super) revision: Revision,
    /// Bytes of rows ever written; what compactions freed is counted by them, in their own batches.
    pub(super) written_bytes: u64,
}

impl State {
    pub(super) const EMPTY: State = State {
        applied: AppliedMark { index: Index::new(0), term: Term::new(0) },
        revision: Revision::INITIAL,
        written_bytes: 0,
    };

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers =
            [self.applied.index.get(), self.applied.term.get(), self.revision.0.cast_unsigned(), self.written_bytes];
        numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    pub(super) fn decode(row: &[u8]) -> Option<State> {
        let (numbers, rest) = row.as_chunks::<8>();
        let [index, term, revision, written] = numbers else { return None };
        rest.is_empty().then(|| State {
            applied: AppliedMark {
                index: Index::new(u64::from_be_bytes(*index)),
                term: Term::new(u64::from_be_bytes(*term)),
            },
            revision: Revision(i64::from_be_bytes(*revision)),
            written_bytes: u64::from_be_bytes(*written),
        })
    }
}

impl Writer {
    pub(super) fn new(store: Store, state: State, compacted: Revision) -> Writer {
        let batch = store.0.storage.batch();
        Writer {
            store,
            revision: state.revision,
            compacted,
            written_bytes: state.written_bytes,
            batch,
            held_bytes: 0,
            failure: None,
            overlay: Overlay::default(),
            changes: Vec::new(),
            is_cut: false,
            sys: HashMap::new(),
            written_changes: 0,
            deletions: 0,
            is_settled: false,
            moment: None,
            limits: Arc::default(),
            tally: Tally::default(),
        }
    }

    /// The revision with what this batch has done so far.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// -1 before the first compaction.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Whether the batch is to be committed before the next request.
    pub fn is_batch_full(&self) -> bool {
        let batch_bytes = self.written_bytes - self.store.0.written_bytes.load(Ordering::Acquire);
        self.is_settled || self.deletions >= DELETIONS_MAX || batch_bytes >= BATCH_BYTES_MAX
    }

    /// Begins one request.
    pub fn txn(&mut self) -> WriteTxn<'_> {
        WriteTxn::new(self)
    }

    /// Forgets history below a revision. The rows go later, see [`Store::compact_physically`].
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
        self.forget_before(to);
        Ok(())
    }

    /// Goes on from a higher revision, with all before it compacted.
    pub fn raise(&mut self, to: Revision) {
        assert!(to > self.revision, "revision {} is raised to {}", self.revision.0, to.0);
        self.revision = to;
        self.forget_before(to);
    }

    fn forget_before(&mut self, to: Revision) {
        self.compacted = to;
        self.sys_put(COMPACTED_ROW, to.0.to_be_bytes().to_vec());
    }

    /// Puts limits in the place of those before. The batch must be settled, see [`Writer::settle`].
    pub fn set_limits(&mut self, limits: Limits) {
        assert!(self.overlay.is_empty(), "the batch changed keys that the index does not know yet");
        self.tally = Tally::new(&limits);
        self.limits = Arc::new(limits);
        let mut published = self.store.0.published.write();
        published.counted = Counted::new(&self.limits);
        published.limits = Arc::clone(&self.limits);
    }

    /// Whether any prefix has a limit.
    pub fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Writes a row of the `sys` space as part of this batch.
    pub fn sys_put(&mut self, name: &[u8], value: Vec<u8>) {
        self.sys.insert(name.to_vec(), Some(value));
    }

    /// Removes a row of the `sys` space as part of this batch.
    pub fn sys_remove(&mut self, name: &[u8]) {
        self.sys.insert(name.to_vec(), None);
    }

    /// Adds a version's row and that of its change.
    pub(super) fn write(&mut self, version: (Vec<u8>, Vec<u8>), change: (Vec<u8>, Vec<u8>)) {
        let bytes = (version.0.len() + version.1.len()) as u64;
        self.written_bytes += bytes;
        self.written_changes += 1;
        self.batch.put(Space::Kv, version.0, version.1);
        self.batch.put(Space::Rev, change.0, change.1);
        self.held_bytes += bytes + 2 * ROW_BYTES;
        if self.held_bytes >= HELD_BYTES_MAX {
            // Nobody reads rows later than the revision. If a crash leaves them without the commit, the log writes the same
            // rows again.
            let batch = std::mem::replace(&mut self.batch, self.store.0.storage.batch());
            self.failure = self.failure.take().or(batch.commit().err());
            self.held_bytes = 0;
        }
    }

    /// Notes a change for watchers. Returns its place, by which its value is found until the commit.
    pub(super) fn change(&mut self, change: Change) -> usize {
        if change.kind == ChangeKind::Delete && self.changes.len() >= CHANGES_MAX {
            self.is_cut = true;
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
    pub fn commit(&mut self, applied: AppliedMark) -> Result<Committed, StorageError> {
        self.write_out(applied)?;
        self.is_settled = false;
        self.store.0.dump.changes.fetch_add(std::mem::take(&mut self.written_changes), Ordering::Relaxed);
        let mut changes = std::mem::take(&mut self.changes);
        if let Some(last) = changes.last() {
            assert!(
                last.id.main <= self.revision,
                "a change of revision {} is committed with revision {}",
                last.id.main.0,
                self.revision.0
            );
        }
        if std::mem::take(&mut self.is_cut) {
            changes.clear();
        }
        Ok(Committed { revision: self.revision, compacted: self.compacted, changes })
    }

    /// Commits what the batch has changed so far, so that the key index alone knows all keys. The changes are handed on
    /// with the whole batch, which ends soon.
    ///
    /// # Errors
    /// As for [`Writer::commit`].
    pub fn settle(&mut self, applied: AppliedMark) -> Result<(), StorageError> {
        if !self.overlay.is_empty() {
            self.write_out(applied)?;
            self.is_settled = true;
        }
        Ok(())
    }

    fn write_out(&mut self, applied: AppliedMark) -> Result<(), StorageError> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        let inner = &self.store.0;
        let mut batch = std::mem::replace(&mut self.batch, inner.storage.batch());
        for (name, value) in self.sys.drain() {
            match value {
                Some(value) => batch.put(Space::Sys, name, value),
                None => batch.remove(Space::Sys, name),
            }
        }
        let state = State { applied, revision: self.revision, written_bytes: self.written_bytes };
        if is_on(Sabotage::AppliedIndexOutsideBatch) {
            let mut apart = inner.storage.batch();
            apart.put(Space::Sys, Bytes::from_static(STATE_ROW), state.encode());
            apart.commit()?;
        }
        batch.put(Space::Sys, Bytes::from_static(STATE_ROW), state.encode());
        batch.commit()?;
        if let Some(moment) = self.moment.take() {
            moment.set(&self.store);
        }
        (self.deletions, self.held_bytes) = (0, 0);
        let written_before = inner.written_bytes.swap(self.written_bytes, Ordering::AcqRel);
        assert!(
            written_before <= self.written_bytes,
            "{} bytes were ever written, after {written_before}",
            self.written_bytes
        );

        assert!(
            self.compacted <= self.revision,
            "the history is compacted up to {}, and the revision is {}",
            self.compacted.0,
            self.revision.0
        );
        let overlay = std::mem::take(&mut self.overlay);
        self.tally.clear();
        for put in overlay.puts() {
            // The key beside the value: the overlay's own may be a slice of an earlier request.
            let kv = &self.changes[put.change].kv;
            inner.values.insert(kv.key.clone(), put.state.modified, kv.value.clone());
        }
        let mut published = inner.published.write();
        assert!(
            self.revision >= published.revision,
            "revision {} is committed after {}",
            self.revision.0,
            published.revision.0
        );
        overlay.fold_into(&mut published.index);
        published.counted = Counted::new(&self.limits);
        published.revision = self.revision;
        // With the revision, under its lock: a reader that sees one sees the other.
        inner.compacted.store(self.compacted.0, Ordering::Release);
        Ok(())
    }
}
