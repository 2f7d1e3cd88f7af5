//! The recent changes in revision order. Watchers that are a little behind catch up from here without a read of the
//! store.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::query::{Change, ChangeKind, PreviousVersion};
use kuorum_store::mvcc::revision::{ChangeId, Revision};

/// The fixed cost of a change in bytes, on top of its keys and values.
const OVERHEAD_BYTES: usize = size_of::<CachedChange>() + 128;

/// The most changes that are kept, however small they are. Those are cheap to read from the store.
const CHANGES_MAX: usize = 16_384;

/// Why a change can't be sent with its `prev_kv`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoPrevious {
    /// Nobody is reading it. The version's id saves a seek.
    Unread(Option<ChangeId>),
    Prefetching,
    Unreadable,
    TooLarge,
}

pub(super) struct CachedChange {
    pub(super) id: ChangeId,
    pub(super) kind: ChangeKind,
    pub(super) kv: KeyValue,
    /// The version that the change replaced, if there was one.
    pub(super) previous: RefCell<Result<Option<KeyValue>, NoPrevious>>,
    /// The size of that version, whether or not it is in memory yet.
    pub(super) previous_bytes: usize,
}

impl CachedChange {
    pub(super) fn new(Change { id, kind, kv, previous }: Change) -> Self {
        let (previous_bytes, previous) = match previous {
            PreviousVersion::Absent => (0, Ok(None)),
            PreviousVersion::Known(kv) => (kv.key.len() + kv.value.len(), Ok(Some(kv))),
            PreviousVersion::Unread { record_bytes, id } => (record_bytes as usize, Err(NoPrevious::Unread(id))),
        };
        Self { id, kind, kv, previous: RefCell::new(previous), previous_bytes }
    }

    pub(super) fn revision(&self) -> Revision {
        self.id.main
    }

    pub(super) fn key(&self) -> &Bytes {
        &self.kv.key
    }

    pub(super) fn lacks_previous(&self) -> Option<NoPrevious> {
        self.previous.borrow().as_ref().err().copied()
    }

    /// The approximate memory that the change holds.
    fn bytes(&self) -> usize {
        self.kv.key.len() + self.kv.value.len() + self.previous_bytes + OVERHEAD_BYTES
    }
}

/// The ring of recent changes. Holds every change after `complete_after`, up to a bound in bytes and one in changes.
pub(super) struct RecentChanges {
    changes: VecDeque<Rc<CachedChange>>,
    bytes: usize,
    bytes_max: usize,
    complete_after: Revision,
}

impl RecentChanges {
    pub(super) fn new(complete_after: Revision, bytes_max: usize) -> Self {
        Self { changes: VecDeque::new(), bytes: 0, bytes_max, complete_after }
    }

    pub(super) fn push(&mut self, change: Rc<CachedChange>) {
        self.bytes += change.bytes();
        self.changes.push_back(change);
        while self.bytes > self.bytes_max || self.changes.len() > CHANGES_MAX {
            let Some(oldest) = self.changes.pop_front() else { return };
            self.bytes -= oldest.bytes();
            self.complete_after = oldest.revision();
        }
        // Drops the rest of a revision whose first part was dropped.
        while let Some(rest) = self.changes.pop_front_if(|first| first.revision() <= self.complete_after) {
            self.bytes -= rest.bytes();
        }
    }

    /// Forgets all changes. The changes up to and including `revision` never came here.
    pub(super) fn reset(&mut self, revision: Revision) {
        *self = Self::new(revision, self.bytes_max);
    }

    /// Returns true when all changes since `from` are here.
    pub(super) fn reaches(&self, from: Revision) -> bool {
        from > self.complete_after
    }

    pub(super) fn get(&self, id: ChangeId) -> Option<&CachedChange> {
        Some(&self.changes[self.changes.binary_search_by_key(&id, |change| change.id).ok()?])
    }

    /// The changes since `from` that are here.
    pub(super) fn since(&self, from: Revision) -> impl Iterator<Item = &Rc<CachedChange>> {
        let start = self.changes.partition_point(|change| change.revision() < from);
        self.changes.range(start..)
    }
}
