//! The changes for watchers of the same keys. Watchers with the same options share one encoding.

use std::rc::Rc;

use kuorum_proto::etcdserverpb::ResponseHeader;
use kuorum_store::mvcc::revision::Revision;

use crate::watch::encode::{EncodedWatchResponse, EventWriter, SharedValues};
use crate::watch::recent::{CachedChange, NoPrevious};
use crate::watch::run::{RESPONSE_OVERHEAD_BYTES, ResponseRun};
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

/// How events are divided among responses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Grouping {
    /// One response for each revision. Some clients read only the first event of a response, and get away with it on
    /// etcd.
    ByRevision,
    /// Many revisions in one response, which a client reads faster.
    Packed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Excerpt {
    /// The index of the first change.
    first: usize,
    options: WatcherOptions,
    grouping: Grouping,
    /// Changes up to this revision have no `prev_kv`.
    compacted: Option<Revision>,
}

/// Changes in the form that one watcher wants.
#[derive(Clone)]
pub(super) struct EncodedEvents {
    /// The responses, without a watch id. `None` when the watcher wants none of the changes.
    pub(super) run: Option<ResponseRun>,
    /// The first revision that was left out.
    pub(super) rest: Option<Revision>,
    /// Why that revision can't be sent. `None` if only the bound left it out.
    pub(super) failure: Option<NoPrevious>,
}

/// The events of one response, within an [`EventWriter`].
struct ResponseEvents {
    from: Revision,
    bytes: usize,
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
    /// earlier encoding if one fits. `header` has the last revision that the changes cover.
    pub(super) fn events(
        &mut self,
        first: usize,
        watcher: &Watcher,
        header: ResponseHeader,
        bytes_max: usize,
        values: &mut SharedValues,
    ) -> EncodedEvents {
        let compacted = Some(watcher.compacted).filter(|compacted| *compacted >= self.revision(first));
        let (options, grouping) =
            (WatcherOptions { fragments: false, ..watcher.options }, watcher.pace.grouping(self.changes.len() - first));
        let excerpt = Excerpt { first, options, grouping, compacted };
        if let Some((_, events)) = self.encoded.iter().rev().take(ENCODED_MAX).find(|(known, _)| *known == excerpt) {
            return events.clone();
        }
        let (mut writer, mut responses) = (EventWriter::default(), Vec::new());
        let (rest, failure) = self.encode(excerpt, bytes_max, &mut writer, &mut responses);
        self.encoded_bytes += writer.copied_bytes() + responses.len() * RESPONSE_OVERHEAD_BYTES;
        let mut all = writer.finish(values);
        let run = ResponseRun::new(responses.into_iter().map(|ResponseEvents { from, bytes }| {
            // Some clients resume after the header's revision when they reconnect, so nothing up to it may be missing.
            let revision = match grouping {
                Grouping::ByRevision => from.0,
                Grouping::Packed => rest.map_or(header.revision, |rest| rest.0 - 1),
            };
            (from, EncodedWatchResponse::unaddressed(ResponseHeader { revision, ..header }, all.split_to(bytes)))
        }));
        let events = EncodedEvents { run, rest, failure };
        self.encoded.push((excerpt, events.clone()));
        events
    }

    /// Returns the first revision that was left out, and the failure that did so.
    fn encode(
        &self,
        excerpt: Excerpt,
        bytes_max: usize,
        writer: &mut EventWriter,
        responses: &mut Vec<ResponseEvents>,
    ) -> (Option<Revision>, Option<NoPrevious>) {
        let Excerpt { first, options, grouping, compacted } = excerpt;
        for changes in self.changes[first..].chunk_by(|one, next| one.revision() == next.revision()) {
            let wanted = || changes.iter().filter(|change| options.accepts(change));
            let Some(revision) = wanted().next().map(|change| change.revision()) else { continue };
            let before = writer.bytes();
            if before + responses.len().saturating_sub(1) * RESPONSE_OVERHEAD_BYTES >= bytes_max.max(1) {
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
            let bytes = writer.bytes() - before;
            match responses.last_mut().filter(|_| grouping == Grouping::Packed) {
                Some(packed) => packed.bytes += bytes,
                None => responses.push(ResponseEvents { from: revision, bytes }),
            }
        }
        (None, None)
    }
}
