//! The watch core knows all watchers and their progress, and decides what is sent. It is synchronous. Inputs come in,
//! and responses go into outboxes. It never reads the disk: it requests reads, and their results are inputs.
//!
//! All responses of a stream go through its one outbox, in the order in which this core puts them there. So a progress
//! notification never overtakes an event of an earlier revision (etcd#15220): one thread queues both, the event first.
//!
//! A watcher is *synced* when it has all published changes that it asked for. The groups of synced watchers then match
//! new changes by key. Any other watcher is *unsynced* and catches up ([`unsynced`]). The outbox of a slow client must
//! not grow without bound, so its watchers become unsynced, and catch up when the outbox has drained.
//!
//! A watcher that keeps up gets one response for each revision, as from etcd. Revisions are packed only for one that is
//! behind ([`CatchUpState`]).
//!
//! All clients share this core, so none may occupy it for long. Each input costs O(log n) in the number of watchers.
//! Only changes cost more, by the watchers that they match. Work that grows with a client's backlog is split over
//! several turns.

mod history;
mod lagging;
mod prefetch;
mod sweep;
#[cfg(test)]
mod tests;
mod unsynced;

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kuorum_proto::kuorum::v1::CallerName;
use kuorum_store::mvcc::query::Change;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CommittedBatch, Store, TouchedKeys};

pub(super) use self::history::HISTORY_READS_MAX;
use self::history::HistoryReads;
pub(super) use self::prefetch::PREFETCHES_MAX;
use self::prefetch::Prefetches;
use self::unsynced::{RESPONSE_BYTES, SyncQueue};
use crate::cluster::HeaderFields;
use crate::watch::encode::SharedValues;
use crate::watch::excerpt::{EncodedEvents, GroupChanges};
use crate::watch::groups::{GroupPosition, WatcherGroups};
use crate::watch::outbox::Outbox;
use crate::watch::reads::{FinishedRead, StoreRead};
use crate::watch::recent::{CachedChange, NoPrevious, RecentChanges};
use crate::watch::stream::{ReleasedId, StreamOwner, WatchStream};
use crate::watch::watcher::{CatchUpState, ReadKind, SyncState, WatchId, WatchedKeys, Watcher, WatcherOptions};
use crate::watch::{WatchLimits, WatchOptions};

/// Bytes of watched keys, over all streams. Past that, each stream gets an equal share of the same amount again.
const WATCHED_BYTES_MAX: usize = 512 << 20;

type StreamId = u64;

pub(super) enum WatchInput {
    /// A batch that raises the revision, and has neither changes nor a summary, may have changed any key.
    Committed(CommittedBatch),
    Read(FinishedRead),
    /// Another store replaced the one in use. It was at this revision then, and may have advanced since.
    Replaced {
        store: Store,
        revision: Revision,
        compacted: Revision,
    },
    Open(StreamId, Outbox),
    Owner(StreamId, CallerName, u16),
    Create(StreamId, WatchCreateRequest),
    /// A create request that the service refused.
    Refuse {
        stream: StreamId,
        reason: String,
    },
    Cancel {
        stream: StreamId,
        id: i64,
    },
    Progress(StreamId),
    /// The client has half-closed the stream.
    HalfClosed(StreamId),
    /// The client is to resume its watchers on another stream.
    End(StreamId),
    /// A full outbox has drained, so the stream's unsynced watchers can catch up.
    Drained(StreamId),
    Close(StreamId),
    Tick {
        now_ms: u64,
    },
}

pub(super) struct WatchCore {
    store: Store,
    header_fields: Arc<HeaderFields>,
    options: WatchOptions,
    /// The revision of the last publication.
    revision: Revision,
    compacted: Revision,
    recent: RecentChanges,
    streams: HashMap<StreamId, WatchStream>,
    /// All watchers, by numbers that the core gives them.
    watchers: HashMap<u64, Watcher>,
    next_watcher: u64,
    /// The length of all watched keys.
    watched_bytes: usize,
    synced: WatcherGroups,
    sync_queue: SyncQueue,
    now_ms: u64,
    /// No stream's progress notifications are due before this time.
    progress_due_ms: u64,
    /// Streams whose progress notifications are being sent.
    progress_queue: VecDeque<StreamId>,
    /// Watchers of closed streams that the core must still forget.
    closing: Vec<Box<dyn Iterator<Item = u64>>>,
    /// Streams whose client may have stopped reading.
    stalled: Vec<StreamId>,
    /// The values of the changes that are being sent.
    values: SharedValues,
    /// Requested reads that nobody has taken yet.
    reads: Vec<StoreRead>,
    prefetches: Prefetches,
    history: HistoryReads,
    /// No watcher whose client reads needs an earlier revision. `None` if all those are synced.
    retained: Option<Revision>,
    timeline: VecDeque<SeenRevision>,
}

/// A revision, and the time of the first sweep that saw it.
struct SeenRevision {
    revision: Revision,
    seen_ms: u64,
}

impl WatchCore {
    pub(super) fn new(store: Store, header_fields: Arc<HeaderFields>, options: WatchOptions) -> Self {
        let (revision, compacted) = (store.revision(), store.compacted());
        store.retain_history(revision.next());
        Self {
            store,
            header_fields,
            recent: RecentChanges::new(revision, options.recent_bytes_max),
            values: SharedValues::new(&options.budget),
            options,
            revision,
            compacted,
            streams: HashMap::new(),
            watchers: HashMap::new(),
            next_watcher: 0,
            watched_bytes: 0,
            synced: WatcherGroups::default(),
            sync_queue: SyncQueue::default(),
            now_ms: 0,
            progress_due_ms: u64::MAX,
            progress_queue: VecDeque::new(),
            closing: Vec::new(),
            stalled: Vec::new(),
            reads: Vec::new(),
            prefetches: Prefetches::default(),
            history: HistoryReads::default(),
            retained: None,
            timeline: VecDeque::new(),
        }
    }

    pub(super) fn limits(&self) -> &WatchLimits {
        &self.options.limits
    }

    pub(super) fn handle(&mut self, input: WatchInput) {
        match input {
            WatchInput::Committed(CommittedBatch { revision, compacted, changes, omitted }) => {
                match changes.is_empty() && revision > self.revision {
                    true => self.skip(revision, compacted, omitted.as_ref()),
                    false => self.publish(revision, compacted, changes),
                }
            }
            WatchInput::Read(FinishedRead::Prefetch(reads)) => self.finish_prefetch(reads),
            WatchInput::Read(FinishedRead::History(read, span)) => self.finish_history(&read, span),
            WatchInput::Replaced { store, revision, compacted } => {
                self.store = store;
                self.skip(revision, compacted, None);
            }
            WatchInput::Open(stream, outbox) => self.open(stream, outbox),
            WatchInput::Owner(stream, caller, port) => {
                self.streams.entry(stream).and_modify(|stream| stream.owner = Some(StreamOwner { caller, port }));
            }
            WatchInput::Create(stream, request) => self.create(stream, &request),
            WatchInput::Refuse { stream, reason } => self.refuse(stream, reason),
            WatchInput::Cancel { stream, id } => self.cancel(stream, WatchId(id)),
            WatchInput::Progress(stream) => self.handle_progress_request(stream),
            WatchInput::HalfClosed(stream) => self.half_close(stream),
            WatchInput::End(stream) => self.end_with_progress(stream),
            WatchInput::Drained(stream) => self.resume(stream),
            WatchInput::Close(stream) => self.close(stream),
            WatchInput::Tick { now_ms } => self.tick(now_ms),
        }
    }

    /// Notifies a stream that its request of this size has been handled.
    pub(super) fn finish_request(&self, stream: StreamId, bytes: usize) {
        if let Some(stream) = self.streams.get(&stream) {
            stream.outbox.remove_request(bytes);
        }
    }

    pub(super) fn is_open(&self, stream: StreamId) -> bool {
        self.streams.contains_key(&stream)
    }

    /// Does one turn of the work that is split into turns. Returns true if there is more to do at once.
    pub(super) fn run_turn(&mut self) -> bool {
        let (synced, watchers) = (self.synced.len(), self.watchers.len());
        assert!(synced <= watchers, "{synced} watchers are synced, but only {watchers} exist");
        self.send_progress();
        let forgets = self.forget_some();
        let reclaims = self.reclaim_some();
        let syncs = self.sync_watchers();
        self.publish_retained();
        syncs || forgets || reclaims || !self.progress_queue.is_empty()
    }

    /// The requested reads. Each must come back as a [`WatchInput::Read`].
    pub(super) fn take_reads(&mut self) -> Vec<StoreRead> {
        std::mem::take(&mut self.reads)
    }

    /// Runs the requested reads on this thread. Returns false if there were none.
    #[cfg(test)]
    pub(super) fn run_reads(&mut self) -> bool {
        self.take_reads().into_iter().map(|read| self.handle(WatchInput::Read(read.run()))).count() > 0
    }

    pub(super) fn counts(&self) -> WatchCounts {
        let watchers = self.watchers.len();
        let slow_watchers = (watchers - self.synced.len()).saturating_sub(self.sync_queue.prefetch_waiters());
        WatchCounts { streams: self.streams.len(), watchers, slow_watchers }
    }

    // ---- changes

    fn publish(&mut self, revision: Revision, compacted: Revision, changes: Vec<Change>) {
        assert!(revision >= self.revision, "revision {} is published after {}", revision.0, self.revision.0);
        if let (Some(first), Some(last)) = (changes.first(), changes.last()) {
            assert!(
                first.id.main > self.revision && last.id.main <= revision,
                "changes of revisions {} to {} are published between {} and {}",
                first.id.main.0,
                last.id.main.0,
                self.revision.0,
                revision.0
            );
        }
        self.compacted = compacted;
        self.revision = revision;
        if self.watchers.is_empty() {
            // Saves the memory. A first watcher that begins in the past reads the store.
            return self.recent.reset(revision);
        }
        let changes: Vec<_> = changes.into_iter().map(|change| Rc::new(CachedChange::new(change))).collect();
        changes.iter().for_each(|change| self.recent.push(Rc::clone(change)));
        self.prefetch(&changes);
        for (group, mut changes) in self.synced.changes_by_group(&changes) {
            let mut at = 0;
            while let Some(number) = self.synced.watcher(group, at) {
                // Stays at this index when a watcher becomes unsynced, because another one has moved there.
                at += usize::from(self.notify(number, &mut changes));
            }
        }
        self.values.clear();
    }

    /// Sends new changes to a synced watcher, or makes it unsynced. Returns true if it is still synced.
    fn notify(&mut self, number: u64, changes: &mut GroupChanges) -> bool {
        let (rest, _) = self.send_events(number, changes, Revision(0)..self.revision.next(), RESPONSE_BYTES);
        rest.map(|rest| self.mark_unsynced(number, rest)).is_none()
    }

    /// Sends a watcher the wanted changes of these revisions until its outbox is full, or only one run of responses if
    /// `bytes_max` is below [`RESPONSE_BYTES`]. Returns the first revision that was left out, and the failure that did
    /// so.
    fn send_events(
        &mut self,
        number: u64,
        changes: &mut GroupChanges,
        revisions: Range<Revision>,
        bytes_max: usize,
    ) -> (Option<Revision>, Option<NoPrevious>) {
        let watcher = self.watchers.get_mut(&number).expect("a watcher in a group exists");
        // Skips the watchers of closed streams, which leave in turns.
        let Some(stream) = self.streams.get_mut(&watcher.stream) else { return (None, None) };
        let header = self.header_fields.header(revisions.end.0 - 1);
        let mut from = revisions.start.max(watcher.start);
        while let Some(first) = changes.first_from(from) {
            if stream.full {
                if watcher.pace == CatchUpState::KeepsUp {
                    watcher.pace = CatchUpState::HeldBack;
                }
                return (Some(changes.revision(first)), None);
            }
            let EncodedEvents { run, rest, failure } =
                changes.events(first, watcher, header, bytes_max, &mut self.values);
            if let Some(run) = run {
                stream.send_events(number, watcher, run, &self.options);
            }
            match rest.filter(|_| failure.is_none() && bytes_max >= RESPONSE_BYTES) {
                Some(rest) => from = rest,
                None => return (rest, failure),
            }
        }
        (None, None)
    }

    /// Advances without the changes. The watchers of the touched keys read them from the store. `None` stands for all
    /// keys.
    fn skip(&mut self, revision: Revision, compacted: Revision, touched: Option<&TouchedKeys>) {
        let next = self.revision.next();
        (self.revision, self.compacted) = (revision, compacted);
        self.recent.reset(revision);
        let is_touched = |number: &u64| touched.is_none_or(|touched| self.watchers[number].watched.overlaps(touched));
        let groups = self.synced.all().filter(|(_, watchers)| watchers.first().is_some_and(is_touched));
        for number in groups.flat_map(|(_, watchers)| watchers).copied().collect::<Vec<_>>() {
            let Watcher { start, stream, .. } = self.watchers[&number];
            if next.max(start) <= revision && self.streams.contains_key(&stream) {
                self.mark_unsynced(number, next.max(start));
            }
        }
    }

    // ---- streams

    fn open(&mut self, stream: StreamId, outbox: Outbox) {
        let next_progress_ms = self.now_ms.saturating_add(self.options.progress_interval_ms);
        self.progress_due_ms = self.progress_due_ms.min(next_progress_ms);
        self.streams.insert(stream, WatchStream::new(outbox, next_progress_ms));
    }

    fn close(&mut self, stream: StreamId) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        self.sync_queue.remove(stream);
        closed.outbox.close();
        self.closing.push(Box::new(closed.into_watchers()));
    }

    fn half_close(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.is_half_closed = true;
            self.end_if_over(id);
        }
    }

    /// Ends a stream on which nothing more can happen. An HTTP client waits for the end of its response.
    fn end_if_over(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get(&id).filter(|stream| stream.is_over()) {
            stream.outbox.end();
            self.close(id);
        }
    }

    /// Ends a stream, and first tells each synced watcher how far it has got. A client would otherwise resume a watcher
    /// of a quiet key at its last event, which may be compacted.
    fn end_with_progress(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let header = self.header_fields.header(self.revision.0);
        // Not one notification for the whole stream: Node's etcd3 throws an exception for the id of that.
        for (watch_id, number) in stream.watchers() {
            if is_synced_at(&self.watchers[&number], self.revision) {
                stream.send_progress(watch_id, header, &self.options);
            }
        }
        stream.outbox.end();
        self.close(id);
    }

    /// Closes every stream, because the node stops.
    pub(super) fn close_all(&mut self) {
        self.streams.drain().for_each(|(_, stream)| stream.outbox.close());
    }

    /// Forgets some watchers of closed streams. Returns true if there are more.
    pub(super) fn forget_some(&mut self) -> bool {
        for _ in 0..self.options.limits.forgotten_per_turn {
            let Some(closing) = self.closing.last_mut() else { return false };
            match closing.next() {
                Some(number) => self.forget(number),
                None => drop(self.closing.pop()),
            }
        }
        !self.closing.is_empty()
    }

    fn resume(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        (stream.full, stream.stalled_sweeps) = (false, 0);
        self.sync_queue.add(id, stream);
    }

    fn tick(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        if self.history.retry_ms.take_if(|retry_ms| *retry_ms <= now_ms).is_some() {
            self.sync_queue.wake(ReadKind::History);
        }
        if now_ms >= self.progress_due_ms {
            self.progress_due_ms = u64::MAX;
            for (id, stream) in &mut self.streams {
                if stream.progress.next_ms <= now_ms {
                    stream.progress.next_ms = now_ms.saturating_add(self.options.progress_interval_ms);
                    self.progress_queue.extend(stream.progress.begin().then_some(*id));
                }
                self.progress_due_ms = self.progress_due_ms.min(stream.progress.next_ms);
            }
        }
    }

    /// Sends some of the due progress notifications.
    pub(super) fn send_progress(&mut self) {
        let header = self.header_fields.header(self.revision.0);
        let mut left = self.options.limits.notifications_per_turn;
        while left > 0
            && let Some(id) = self.progress_queue.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            let next = stream.progress.next(left);
            left -= next.len();
            if left == 0 {
                self.progress_queue.push_front(id);
            }
            for (id, is_due) in next {
                let watcher = stream.watcher(id).map(|number| &self.watchers[&number]);
                if is_due && !stream.full && watcher.is_some_and(|watcher| is_synced_at(watcher, self.revision)) {
                    stream.send_progress(id, header, &self.options);
                }
            }
        }
    }

    // ---- requests

    fn create(&mut self, stream_id: StreamId, request: &WatchCreateRequest) {
        let header = Some(self.header_fields.header(self.revision.0));
        let share = WATCHED_BYTES_MAX / self.streams.len().max(1);
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let watched = WatchedKeys::from_wire(&request.key, &request.range_end);
        let bytes = watched.as_ref().map_or(0, WatchedKeys::bytes);
        if self.watched_bytes + bytes > WATCHED_BYTES_MAX && stream.watched_bytes + bytes > share {
            let reason = "there are too many watchers, or their keys are too long; watch a prefix of them";
            return self.refuse(stream_id, reason.to_owned());
        }
        let id = match stream.choose_id(request, watched.is_some()) {
            Ok(id) => id,
            Err(reason) => return self.refuse(stream_id, reason.to_owned()),
        };
        stream.watched_bytes += bytes;
        self.watched_bytes += bytes;
        let number = self.next_watcher;
        self.next_watcher += 1;
        let requested = Revision(request.start_revision);
        stream.add(id, number, (requested > self.revision).then_some(requested), request.progress_notify);
        let created = WatchResponse { header, watch_id: id.0, created: true, ..WatchResponse::default() };
        stream.send_control(&created, &self.options);

        let watched = watched.expect("an empty range was refused with the id");
        let start = if requested == Revision(0) { self.revision.next() } else { requested };
        let state = if start > self.revision {
            SyncState::Synced(self.synced.insert(number, &watched))
        } else {
            stream.unsynced.insert(number);
            self.sync_queue.add(stream_id, stream);
            SyncState::Unsynced { next: start }
        };
        let options = WatcherOptions::from_wire(request);
        let watcher = Watcher {
            stream: stream_id,
            id,
            watched,
            options,
            compacted: self.compacted,
            start,
            requested,
            state,
            pace: if start > self.revision { CatchUpState::KeepsUp } else { CatchUpState::Replays },
            created_ms: self.now_ms,
            prefetched: None,
            waits: None,
            failed_reads: 0,
            retry_ms: 0,
        };
        self.watchers.insert(number, watcher);
        self.set_prefetched(number, true);
    }

    fn refuse(&mut self, stream: StreamId, cancel_reason: String) {
        let header = Some(self.header_fields.header(self.revision.0));
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        let (watch_id, created, canceled) = (WatchId::NONE.0, true, true);
        let refusal = WatchResponse { header, watch_id, created, canceled, cancel_reason, ..WatchResponse::default() };
        stream.send_control(&refusal, &self.options);
    }

    fn cancel(&mut self, stream_id: StreamId, id: WatchId) {
        let header = Some(self.header_fields.header(self.revision.0));
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        // An unknown id gets no answer, as in etcd.
        let Some(released) = stream.release_id(id) else { return };
        let canceled = WatchResponse { header, watch_id: id.0, canceled: true, ..WatchResponse::default() };
        stream.send_control(&canceled, &self.options);
        if let ReleasedId::Watcher(number) = released {
            self.forget(number);
        }
        self.end_if_over(stream_id);
    }

    /// Sends one progress notification for the whole stream once all its watchers are synced.
    fn handle_progress_request(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        if !stream.unsynced.is_empty() && !is_enabled(Failpoint::ProgressBeforeEvent) {
            // All progress requests until then get one notification.
            stream.progress_requested = true;
        } else if stream.is_synced_at(self.revision) {
            stream.send_progress(WatchId::NONE, self.header_fields.header(self.revision.0), &self.options);
        }
    }

    // ---- watchers

    fn forget(&mut self, number: u64) {
        self.set_prefetched(number, false);
        let Some(watcher) = self.watchers.remove(&number) else { return };
        self.watched_bytes -= watcher.watched.bytes();
        if let SyncState::Synced(position) = watcher.state {
            let moved = self.synced.remove(&watcher.watched, position);
            self.set_position(moved, position);
        }
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.watched_bytes -= watcher.watched.bytes();
            stream.forget(number, watcher.requested);
        }
    }

    /// Marks a watcher as unsynced. It still needs published changes from `next` on.
    fn mark_unsynced(&mut self, number: u64, next: Revision) {
        let watcher = &self.watchers[&number];
        let id = watcher.stream;
        let next = match watcher.state {
            SyncState::Unsynced { next: already } => already.min(next),
            SyncState::Synced(position) => {
                let moved = self.synced.remove(&watcher.watched, position);
                self.set_position(moved, position);
                next
            }
        };
        self.watchers.get_mut(&number).expect("looked up above").state = SyncState::Unsynced { next };
        let stream = self.streams.get_mut(&id).expect("an unsynced watcher has a stream");
        stream.unsynced.insert(number);
        self.sync_queue.add(id, stream);
        self.retain(next);
    }

    /// Records the new position of a watcher that has moved within its group.
    fn set_position(&mut self, moved: Option<u64>, position: GroupPosition) {
        if let Some(moved) = moved {
            self.watchers.get_mut(&moved).expect("a watcher in a group exists").state = SyncState::Synced(position);
        }
    }
}

/// The numbers for the metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WatchCounts {
    pub(super) streams: usize,
    pub(super) watchers: usize,
    pub(super) slow_watchers: usize,
}

fn is_synced_at(watcher: &Watcher, revision: Revision) -> bool {
    // A watcher that waits for a future revision gets no progress notification until then, as in etcd.
    let is_synced = matches!(watcher.state, SyncState::Synced(_)) || is_enabled(Failpoint::ProgressBeforeEvent);
    is_synced && watcher.requested <= revision
}
