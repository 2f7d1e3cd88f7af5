//! The recent changes in revision order, each encoded once. Synced watchers get their events from here. Watchers that
//! are a little behind catch up from here without a read of the store.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::query::{Change, ChangeKind, PreviousVersion};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{ReadError, Store};

use crate::watch::encode;
use crate::watch::excerpt::PrevKvSource;

/// The fixed cost of a change in bytes, on top of its keys and values.
const OVERHEAD_BYTES: usize = size_of::<CachedChange>() + 128;

/// The most changes that are kept, however small they are. Those are cheap to read from the store.
const CHANGES_MAX: usize = 16_384;

/// A change and its encodings. Each encoding is made on its first use.
pub(super) struct CachedChange {
    change: Change,
    plain: OnceCell<Bytes>,
    with_previous: OnceCell<Bytes>,
}

impl CachedChange {
    pub(super) fn new(change: Change) -> Self {
        Self { change, plain: OnceCell::new(), with_previous: OnceCell::new() }
    }

    pub(super) fn revision(&self) -> Revision {
        self.change.id.main
    }

    pub(super) fn key(&self) -> &Bytes {
        &self.change.kv.key
    }

    pub(super) fn kind(&self) -> ChangeKind {
        self.change.kind
    }

    pub(super) fn plain(&self) -> &Bytes {
        self.plain.get_or_init(|| encode::event(self.change.kind, &self.change.kv, None))
    }

    /// Encodes the change with `prev_kv`. Omits it if there was no previous version or that is compacted.
    pub(super) fn with_previous(&self, source: PrevKvSource<'_>) -> Result<&Bytes, ReadError> {
        if self.revision().0 - 1 < source.compacted.0 {
            return Ok(self.plain());
        }
        if let Some(encoded) = self.with_previous.get() {
            return Ok(encoded);
        }
        let encoded = match self.previous(source.store)? {
            None => self.plain().clone(),
            previous => encode::event(self.change.kind, &self.change.kv, previous.as_ref()),
        };
        Ok(self.with_previous.get_or_init(|| encoded))
    }

    fn previous(&self, store: &Store) -> Result<Option<KeyValue>, ReadError> {
        match &self.change.previous {
            PreviousVersion::Absent => Ok(None),
            PreviousVersion::Known(kv) => Ok(Some(kv.clone())),
            PreviousVersion::Unread { id, .. } => {
                match store.get_at(self.key(), Revision(self.revision().0 - 1), *id) {
                    // The field stays empty after a compaction, as in etcd.
                    Err(ReadError::Refused(_)) => Ok(None),
                    found => found,
                }
            }
        }
    }

    /// The approximate memory that the change holds.
    fn bytes(&self) -> usize {
        let bytes = |kv: &KeyValue| kv.key.len() + kv.value.len();
        let previous = match &self.change.previous {
            PreviousVersion::Known(kv) => bytes(kv),
            PreviousVersion::Absent => 0,
            // A watcher may ask for it, and then it is held too.
            PreviousVersion::Unread { record_bytes, .. } => *record_bytes as usize,
        };
        // Counts the change and one encoding of it.
        2 * (bytes(&self.change.kv) + previous) + OVERHEAD_BYTES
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

    /// The changes since `from` that are here.
    pub(super) fn since(&self, from: Revision) -> impl Iterator<Item = &Rc<CachedChange>> {
        let start = self.changes.partition_point(|change| change.revision() < from);
        self.changes.range(start..)
    }
}
