//! One watcher, with its request and its progress.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, watch_create_request};
use kuorum_store::mvcc::TouchedKeys;
use kuorum_store::mvcc::query::ChangeKind;
use kuorum_store::mvcc::revision::Revision;

use crate::watch::excerpt::Grouping;
use crate::watch::groups::GroupPosition;
use crate::watch::intervals::IntervalEnd;
use crate::watch::recent::CachedChange;

/// The id of a watcher, unique within its stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct WatchId(pub(super) i64);

impl WatchId {
    /// The id in responses that concern no watcher, or all watchers of a stream.
    pub(super) const NONE: Self = Self(-1);
    /// The id in a request that lets the server choose one.
    pub(super) const AUTO: Self = Self(0);
}

/// The approximate memory of a watcher, without its keys.
const WATCHER_BYTES: usize = 256;
/// A few large events fill an outbox, so a watcher counts as behind only if it lacks more changes than this (etcd:
/// chanBufLen).
const UNPACKED_CHANGES_MAX: usize = 128;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum WatchedKeys {
    One(Bytes),
    Range(Bytes, IntervalEnd),
}

impl WatchedKeys {
    /// Reads the keys from a request. `None` when the range is empty. An empty key means the smallest one, as in
    /// etcd.
    pub(super) fn from_wire(key: &[u8], range_end: &[u8]) -> Option<Self> {
        // Copies the keys, because a watcher outlives by far the buffer of its request.
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { Bytes::copy_from_slice(key) };
        let range_end = Bytes::copy_from_slice(range_end);
        if range_end.is_empty() {
            return Some(Self::One(key));
        }
        if range_end.as_ref() == [0] {
            return Some(Self::Range(key, IntervalEnd::Unbounded));
        }
        (key < range_end).then_some(Self::Range(key, IntervalEnd::Before(range_end)))
    }

    pub(super) fn overlaps(&self, touched: &TouchedKeys) -> bool {
        match self {
            Self::One(key) => touched.overlaps(key, Bound::Included(key)),
            Self::Range(key, IntervalEnd::Before(end)) => touched.overlaps(key, Bound::Excluded(end)),
            Self::Range(key, IntervalEnd::Unbounded) => touched.overlaps(key, Bound::Unbounded),
        }
    }

    /// The memory that a watcher takes, with the keys that the request named.
    pub(super) fn bytes(&self) -> usize {
        let keys_bytes = match self {
            Self::One(key) | Self::Range(key, IntervalEnd::Unbounded) => key.len(),
            Self::Range(key, IntervalEnd::Before(end)) => key.len() + end.len(),
        };
        WATCHER_BYTES + keys_bytes
    }
}

/// The options of a watcher. They decide which changes it gets, and in what form.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct WatcherOptions {
    pub(super) no_puts: bool,
    pub(super) no_deletes: bool,
    pub(super) prev_kv: bool,
    pub(super) fragments: bool,
}

impl WatcherOptions {
    pub(super) fn from_wire(request: &WatchCreateRequest) -> Self {
        let has = |filter: watch_create_request::FilterType| request.filters.contains(&i32::from(filter));
        Self {
            no_puts: has(watch_create_request::FilterType::Noput),
            no_deletes: has(watch_create_request::FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragments: request.fragment,
        }
    }

    pub(super) fn accepts(self, change: &CachedChange) -> bool {
        match change.kind {
            ChangeKind::Put => !self.no_puts,
            ChangeKind::Delete => !self.no_deletes,
        }
    }
}

/// The progress of a watcher.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SyncState {
    /// The watcher has all published changes, and gets new ones as they come.
    Synced(GroupPosition),
    /// The watcher still needs published changes, from the revision `next` on.
    Unsynced { next: Revision },
}

/// Whether a watcher keeps up. A wait for the member, such as for a previous value, does not count against it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatchUpState {
    KeepsUp,
    /// Its outbox has been full since it was last synced.
    HeldBack,
    /// It began in the past, and has never been synced.
    Replays,
}

impl CatchUpState {
    /// How a watcher gets the changes that it lacks, which are so many.
    pub(super) fn grouping(self, lacking: usize) -> Grouping {
        match self {
            Self::KeepsUp => Grouping::ByRevision,
            Self::HeldBack if lacking <= UNPACKED_CHANGES_MAX => Grouping::ByRevision,
            Self::HeldBack | Self::Replays => Grouping::Packed,
        }
    }
}

pub(super) struct Watcher {
    pub(super) stream: u64,
    pub(super) id: WatchId,
    pub(super) watched: WatchedKeys,
    pub(super) options: WatcherOptions,
    /// The compacted revision when the watcher was created. Later compactions take nothing from it while its client
    /// reads.
    pub(super) compacted: Revision,
    pub(super) created_ms: u64,
    /// The first revision that the watcher gets.
    pub(super) start: Revision,
    /// The start revision in the client's request. 0 for none.
    pub(super) requested: Revision,
    pub(super) state: SyncState,
    pub(super) pace: CatchUpState,
    /// Its position among the watchers for which previous values are prefetched.
    pub(super) prefetched: Option<GroupPosition>,
    /// Set when it has to wait for a read.
    pub(super) waits: Option<ReadWait>,
    /// How many reads of its history have failed in a row, and when the next one may begin.
    pub(super) failed_reads: u8,
    pub(super) retry_ms: u64,
}

impl Watcher {
    /// The next revision that an unsynced watcher needs.
    pub(super) fn behind(&self) -> Option<Revision> {
        match self.state {
            SyncState::Unsynced { next } => Some(next),
            SyncState::Synced(_) => None,
        }
    }
}

/// A watcher's wait for the end of a read.
#[derive(Clone, Copy)]
pub(super) struct ReadWait {
    pub(super) kind: ReadKind,
    /// How many such reads had ended when the wait began.
    pub(super) wakes: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadKind {
    Prefetch,
    History,
}
