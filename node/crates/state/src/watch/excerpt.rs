//! The changes for watchers of the same keys. Watchers with the same options share one encoding.

use std::rc::Rc;

use kuorum_store::mvcc::revision::Revision;

use crate::watch::encode::{EventWriter, SharedValues};
use crate::watch::event_bytes::EventBytes;
use crate::watch::recent::{CachedChange, NoPrevious};
use crate::watch::watcher::{Watcher, WatcherOptions};

/// How many of the last encodings are searched for one that fits. Watchers of the same keys mostly have the same
/// options.
const ENCODED_MAX: usize = 32;

/// Changes in the order of their revisions.
#[derive(Default)]
pub(super) struct GroupChanges {
    changes: Vec<Rc<CachedChange>>,
    encoded: Vec<(Excerpt, EncodedEvents)>,
    /// Bytes that all encodings have copied so far.
    pub(super) encoded_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Excerpt {
    /// The index of the first change.
    first: usize,
    options: WatcherOptions,
    /// Changes up to this revision have no `prev_kv`.
    compacted: Option<Revision>,
}

/// Changes in the form that one watcher wants.
#[derive(Clone)]
pub(super) struct EncodedEvents {
    /// The events as fields of a response. Empty when the watcher wants none of them.
    pub(super) bytes: EventBytes,
    /// The first revision that was left out.
    pub(super) rest: Option<Revision>,
    /// Why that revision can't be sent. `None` if only the bound left it out.
    pub(super) failure: Option<NoPrevious>,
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
        watcher: &Watcher,
        bytes_max: usize,
        values: &mut SharedValues,
    ) -> EncodedEvents {
        let compacted = Some(watcher.compacted).filter(|compacted| *compacted >= self.revision(first));
        let excerpt = Excerpt { first, options: WatcherOptions { fragments: false, ..watcher.options }, compacted };
        if let Some((_, events)) = self.encoded.iter().rev().take(ENCODED_MAX).find(|(known, _)| *known == excerpt) {
            return events.clone();
        }
        let mut writer = EventWriter::default();
        let (rest, failure) = self.encode(excerpt, bytes_max, &mut writer);
        self.encoded_bytes += writer.copied_bytes();
        let events = EncodedEvents { bytes: writer.finish(values), rest, failure };
        self.encoded.push((excerpt, events.clone()));
        events
    }

    /// Returns the first revision that was left out, and the failure that did so.
    fn encode(
        &self,
        excerpt: Excerpt,
        bytes_max: usize,
        writer: &mut EventWriter,
    ) -> (Option<Revision>, Option<NoPrevious>) {
        let Excerpt { first, options, compacted } = excerpt;
        for changes in self.changes[first..].chunk_by(|one, next| one.revision() == next.revision()) {
            let wanted = || changes.iter().filter(|change| options.accepts(change));
            let Some(revision) = wanted().next().map(|change| change.revision()) else { continue };
            if writer.bytes() >= bytes_max.max(1) {
                return (Some(revision), None);
            }
            let has_previous = options.prev_kv && Some(revision) > compacted;
            if has_previous && let Some(failure) = wanted().find_map(|change| change.lacks_previous()) {
                return (Some(revision), Some(failure));
            }
            for change in wanted() {
                let previous = change.previous.borrow();
                writer.push(change.kind, &change.kv, previous.iter().flatten().find(|_| has_previous));
            }
        }
        (None, None)
    }
}
