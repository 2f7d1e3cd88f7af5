//! The changes for watchers of the same keys. Watchers with the same options share one encoding.

use std::rc::Rc;

use bytes::Bytes;
use kuorum_base::error;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::Revision;

use crate::watch::encode;
use crate::watch::recent::CachedChange;
use crate::watch::watcher::WatcherOptions;

/// How many of the last encodings are searched for one that fits. Watchers of the same keys mostly have the same
/// options.
const ENCODED_MAX: usize = 8;

/// Bytes of events with `prev_kv` in one message. Deleting all keys puts every old value into one, which must stay below 4 GiB.
const PREVIOUS_BYTES_MAX: usize = 1 << 30;

/// Changes in the order of their revisions.
#[derive(Default)]
pub(super) struct GroupChanges {
    changes: Vec<Rc<CachedChange>>,
    encoded: Vec<((usize, WatcherOptions), EncodedEvents)>,
    /// Bytes of all encodings so far.
    pub(super) encoded_bytes: usize,
}

/// Changes in the form that one watcher wants.
#[derive(Clone)]
pub(super) struct EncodedEvents {
    /// The events as fields of a response. Empty when the watcher wants none of them.
    pub(super) bytes: Bytes,
    /// The first revision that was left out.
    pub(super) rest: Option<Revision>,
    /// Why that revision can't be sent. `None` if only the bound left it out.
    pub(super) failure: Option<PrevKvFailure>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PrevKvFailure {
    Unreadable,
    TooLarge,
}

#[derive(Clone, Copy)]
pub(super) struct PrevKvSource<'a> {
    pub(super) store: &'a Store,
    pub(super) compacted: Revision,
}

impl GroupChanges {
    pub(super) fn push(&mut self, change: Rc<CachedChange>) {
        self.changes.push(change);
    }

    /// The index of the first change at or after this revision.
    pub(super) fn first_from(&self, revision: Revision) -> Option<usize> {
        let first = self.changes.partition_point(|change| change.revision() < revision);
        (first < self.changes.len()).then_some(first)
    }

    pub(super) fn revision(&self, position: usize) -> Revision {
        self.changes[position].revision()
    }

    /// Encodes the wanted changes from index `first` on. Takes whole revisions, up to about `bytes_max`. Returns an
    /// earlier encoding if one fits.
    pub(super) fn events(
        &mut self,
        first: usize,
        options: WatcherOptions,
        bytes_max: usize,
        source: PrevKvSource<'_>,
    ) -> EncodedEvents {
        let options = WatcherOptions { fragments: false, ..options };
        let mut latest = self.encoded.iter().rev().take(ENCODED_MAX);
        if let Some((_, events)) = latest.find(|(key, _)| *key == (first, options)) {
            return events.clone();
        }
        let events = self.encode(first, options, bytes_max, source);
        self.encoded_bytes += events.bytes.len();
        self.encoded.push(((first, options), events.clone()));
        events
    }

    fn encode(
        &self,
        first: usize,
        options: WatcherOptions,
        bytes_max: usize,
        source: PrevKvSource<'_>,
    ) -> EncodedEvents {
        let mut events: Vec<&Bytes> = Vec::new();
        let (mut bytes, mut last, mut whole) = (0, Revision(0), 0);
        for change in self.changes[first..].iter().filter(|change| options.accepts(change)) {
            let rest = Some(change.revision());
            if change.revision() != last {
                if bytes > 0 && bytes >= bytes_max {
                    return EncodedEvents { bytes: encode::join(&events), rest, failure: None };
                }
                (last, whole) = (change.revision(), events.len());
            }
            let event = match options.prev_kv {
                false => Ok(change.plain()),
                true if bytes >= PREVIOUS_BYTES_MAX => Err(PrevKvFailure::TooLarge),
                true => change.with_previous(source).map_err(|cause| {
                    error!("the previous value for watchers can't be read", error = cause.to_string());
                    PrevKvFailure::Unreadable
                }),
            };
            let Ok(event) = event else {
                return EncodedEvents { bytes: encode::join(&events[..whole]), rest, failure: event.err() };
            };
            bytes += event.len();
            events.push(event);
        }
        EncodedEvents { bytes: encode::join(&events), rest: None, failure: None }
    }
}
