//! The reads of the store that watchers need. The core requests them, another thread runs them, and the results are
//! inputs.

use std::collections::HashMap;

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::history::{HistoryView, Wanted};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{HistoryLimit, ReadError, Store};
use kuorum_store::storage::StorageError;

use crate::watch::groups::WatcherGroups;
use crate::watch::recent::{CachedChange, NoPrevious};

/// Bytes of `prev_kv` that are read for one revision. Deleting all keys puts every old value into one message, which
/// must stay below 4 GiB.
const PREVIOUS_BYTES_MAX: usize = 1 << 30;

pub(super) enum StoreRead {
    Prefetch(Store, Vec<Prefetch>),
    History(Store, Box<HistoryRead>),
}

pub(super) enum FinishedRead {
    Prefetch(Vec<Prefetch>),
    History(Box<HistoryRead>, Result<HistorySpan, ReadError>),
}

/// The read of the version that a new change has replaced.
pub(super) struct Prefetch {
    pub(super) change: ChangeId,
    pub(super) key: Bytes,
    pub(super) version: Option<ChangeId>,
    pub(super) bytes: usize,
    /// Stays `None` if the read fails. The watchers then read their history, which reports the failure.
    pub(super) found: Option<KeyValue>,
}

pub(super) struct HistoryRead {
    pub(super) from: Revision,
    pub(super) through: Revision,
    pub(super) limit: HistoryLimit,
    pub(super) watchers: WatcherGroups,
    /// Those of the watchers that want `prev_kv`.
    pub(super) with_previous: WatcherGroups,
}

pub(super) struct HistorySpan {
    pub(super) changes: Vec<CachedChange>,
    /// The revision after the last one covered.
    pub(super) next: Revision,
    /// Why a previous version is unreadable.
    pub(super) failure: Option<StorageError>,
}

impl StoreRead {
    /// Blocks on the disk.
    pub(super) fn run(self) -> FinishedRead {
        match self {
            Self::Prefetch(store, mut reads) => {
                if let Ok(view) = store.history_from(reads[0].change.main) {
                    for read in &mut reads {
                        read.found = view.previous(&read.key, read.change.main, read.version).unwrap_or_default();
                    }
                }
                FinishedRead::Prefetch(reads)
            }
            Self::History(store, read) => {
                let span = read.run(&store);
                FinishedRead::History(read, span)
            }
        }
    }
}

impl HistoryRead {
    fn run(&self, store: &Store) -> Result<HistorySpan, ReadError> {
        let view = store.history_from(self.from)?;
        let history = view.changes(self.through, self.limit, &mut |key| match self.watchers.watches(key) {
            false => Wanted::Nothing,
            true if self.with_previous.watches(key) => Wanted::WithPrevious,
            true => Wanted::Change,
        })?;
        let changes: Vec<_> = history.changes.into_iter().map(CachedChange::new).collect();
        let revisions = changes.chunk_by(|one, next| one.revision() == next.revision());
        let failure = revisions.fold(None, |first, changes| first.or(self.read_previous(&view, changes)));
        Ok(HistorySpan { changes, next: history.next, failure })
    }

    /// Reads the wanted previous versions of one revision's changes. Returns the last failure.
    fn read_previous(&self, view: &HistoryView, changes: &[CachedChange]) -> Option<StorageError> {
        let (mut group_bytes, mut failure) = (HashMap::<u32, usize>::new(), None);
        for change in changes {
            let mut count = |group| *group_bytes.entry(group).or_default() += change.previous_bytes;
            self.with_previous.matching(change.key(), &mut count);
        }
        let mut left = PREVIOUS_BYTES_MAX;
        for change in changes.iter().filter(|change| change.lacks_previous().is_some()) {
            let mut is_sent = false;
            self.with_previous
                .matching(change.key(), &mut |group| is_sent |= group_bytes[&group] <= PREVIOUS_BYTES_MAX);
            *change.previous.borrow_mut() = match left.checked_sub(change.previous_bytes).filter(|_| is_sent) {
                None => Err(NoPrevious::TooLarge),
                Some(rest) => {
                    left = rest;
                    let previous = view.previous(change.key(), change.revision(), None);
                    previous.map_err(|error| failure = Some(error)).or(Err(NoPrevious::Unreadable))
                }
            };
        }
        failure
    }
}
