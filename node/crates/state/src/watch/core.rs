//! The watch core knows all watchers and their progress, and decides what is sent. It is synchronous. Inputs come in,
//! and responses go into outboxes.
//!
//! All responses of a stream go through its one outbox, in the order in which this core puts them there. So a progress
//! notification never overtakes an event of an earlier revision (etcd#15220): one thread queues both, the event first.
//!
//! A watcher is *synced* when it has all published changes that it asked for. The groups of synced watchers then match new
//! changes by key. Any other watcher is *unsynced* and catches up ([`unsynced`]). The outbox of a slow client must not grow without
//! bound, so its watchers become unsynced, and catch up when the outbox has drained.
//!
//! All clients share this core, so none may occupy it for long. Each input costs O(log n) in the number of watchers. Only changes
//! cost more, by the watchers that they match. Work that grows with a client's backlog is split over several turns.

mod unsynced;

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::budget::Budget;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::query::Change;
use kuorum_store::mvcc::revision::Revision;

use self::unsynced::{BYTES_PER_TURN, SyncQueue};
use crate::cluster::HeaderFields;
use crate::watch::excerpt::{GroupChanges, PrevKvFailure, PrevKvSource};
use crate::watch::groups::{GroupPosition, WatcherGroups, trim};
use crate::watch::outbox::{EventOrigin, Outbox};
use crate::watch::recent::{CachedChange, RecentChanges};
use crate::watch::stream::WatchStream;
use crate::watch::watcher::{SyncState, WatchId, WatchedKeys, Watcher, WatcherOptions};
use crate::watch::{WatchOptions, encode};

/// Events of fewer bytes are copied for each stream, and counted there.
const COPIED_BYTES_MAX: usize = 1 << 10;
/// Bytes of watched keys, over all streams. Past that, each stream gets an equal share of the same amount again.
const WATCHED_BYTES_MAX: usize = 512 << 20;
/// How many watchers of closed streams one turn forgets. That takes a millisecond or two, and everyone else waits.
/// Tests use small bounds here and below, so that they reach them.
const FORGOTTEN_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 4_096 };
/// How many progress notifications one turn sends.
const NOTIFICATIONS_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 4_096 };
/// How many stalled streams one turn reclaims events from.
const RECLAIMED_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 64 };

type StreamId = u64;

pub(super) enum WatchInput {
    /// The store committed these changes and is now at this revision.
    Published {
        revision: Revision,
        compacted: Revision,
        changes: Vec<Change>,
    },
    /// The store is now at this revision, but its changes were too many to pass on.
    Skipped {
        revision: Revision,
        compacted: Revision,
    },
    /// Another store replaced the one in use. It was at this revision then, and may have advanced since.
    Replaced {
        store: Store,
        revision: Revision,
        compacted: Revision,
    },
    Open(StreamId, Outbox),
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
    /// The events that are being sent and are charged to the budget, by address and length.
    charged: HashMap<(usize, usize), Bytes>,
}

impl WatchCore {
    pub(super) fn new(store: Store, header_fields: Arc<HeaderFields>, options: WatchOptions) -> Self {
        let (revision, compacted) = (store.revision(), store.compacted());
        Self {
            store,
            header_fields,
            recent: RecentChanges::new(revision, options.recent_bytes_max),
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
            charged: HashMap::new(),
        }
    }

    pub(super) fn handle(&mut self, input: WatchInput) {
        match input {
            // The revision went up without changes, because they were too many to pass on.
            WatchInput::Published { revision, compacted, changes }
                if changes.is_empty() && revision > self.revision =>
            {
                self.skip(revision, compacted);
            }
            WatchInput::Published { revision, compacted, changes } => self.publish(revision, compacted, changes),
            WatchInput::Skipped { revision, compacted } => self.skip(revision, compacted),
            WatchInput::Replaced { store, revision, compacted } => {
                self.store = store;
                self.skip(revision, compacted);
            }
            WatchInput::Open(stream, outbox) => self.open(stream, outbox),
            WatchInput::Create(stream, request) => self.create(stream, &request),
            WatchInput::Refuse { stream, reason } => self.refuse(stream, reason),
            WatchInput::Cancel { stream, id } => self.cancel(stream, WatchId(id)),
            WatchInput::Progress(stream) => self.handle_progress_request(stream),
            WatchInput::HalfClosed(stream) => self.half_close(stream),
            WatchInput::Drained(stream) => self.resume(stream),
            WatchInput::Close(stream) => self.close(stream),
            WatchInput::Tick { now_ms } => self.tick(now_ms),
        }
    }

    /// Tells a stream that its request of this size has been handled.
    pub(super) fn finish_request(&self, stream: StreamId, bytes: usize) {
        if let Some(stream) = self.streams.get(&stream) {
            stream.outbox.remove_request(bytes);
        }
    }

    /// Does one turn of the work that is split into turns. Returns true if there is more to do at once.
    pub(super) fn run_turn(&mut self) -> bool {
        let (synced, watchers) = (self.synced.len(), self.watchers.len());
        assert!(synced <= watchers, "{synced} watchers are synced, but only {watchers} exist");
        self.send_progress();
        let forgets = self.forget_some();
        let reclaims = self.reclaim_some();
        self.sync_watchers() || forgets || reclaims || !self.progress_queue.is_empty()
    }

    /// Frees memory: notes streams whose clients may have stopped reading, and shrinks oversized tables.
    pub(super) fn free_memory(&mut self) {
        self.stalled = self.streams.iter().filter(|(_, stream)| stream.full).map(|(id, _)| *id).collect();
        trim(&mut self.watchers);
        trim(&mut self.streams);
        self.synced.trim();
    }

    pub(super) fn counts(&self) -> WatchCounts {
        let watchers = self.watchers.len();
        WatchCounts { streams: self.streams.len(), watchers, slow_watchers: watchers - self.synced.len() }
    }

    /// The lowest revision that an unsynced watcher needs. Includes watchers whose client does not read.
    pub(super) fn slowest(&self) -> Option<Revision> {
        if self.watchers.len() == self.synced.len() {
            return None;
        }
        let next = |watcher: &Watcher| match watcher.state {
            SyncState::Unsynced { next } => Some(next),
            SyncState::Synced(_) => None,
        };
        self.watchers.values().filter_map(next).min()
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
        let by_group = self.synced.changes_by_group(&changes);
        for change in changes {
            self.recent.push(change);
        }
        for (group, mut changes) in by_group {
            let mut at = 0;
            while let Some(number) = self.synced.watcher(group, at) {
                // Stays at this index when a watcher becomes unsynced, because another one has moved there.
                at += usize::from(self.notify(number, &mut changes));
            }
        }
        self.charged = HashMap::new();
    }

    /// Sends new changes to a synced watcher, or makes it unsynced. Returns true if it is still synced.
    fn notify(&mut self, number: u64, changes: &mut GroupChanges) -> bool {
        let watcher = &self.watchers[&number];
        // Skips the watchers of closed streams, which leave in turns.
        let Some(stream) = self.streams.get(&watcher.stream) else { return true };
        let Some(first) = changes.first_from(watcher.start) else { return true };
        if stream.full {
            self.mark_unsynced(number, changes.revision(first));
            return false;
        }
        // gRPC clients accept messages of up to 4 MiB by default.
        let next = self.revision.next();
        let (Some(rest), _) = self.send_events(number, changes, (first, next), BYTES_PER_TURN) else { return true };
        self.mark_unsynced(number, rest);
        false
    }

    /// Sends a watcher the wanted changes from index `first` to before the revision `next`, up to about `bytes_max`. Returns the
    /// first revision that was left out, and the failure that did so.
    fn send_events(
        &mut self,
        number: u64,
        changes: &mut GroupChanges,
        (first, next): (usize, Revision),
        bytes_max: usize,
    ) -> (Option<Revision>, Option<PrevKvFailure>) {
        let watcher = &self.watchers[&number];
        let source = PrevKvSource { store: &self.store, compacted: self.compacted };
        let events = changes.events(first, watcher.options, bytes_max, source);
        if events.bytes.is_empty() {
            return (events.rest, events.failure);
        }
        let bytes = charge_once(&mut self.charged, &self.options.budget, events.bytes);
        let stream = self.streams.get_mut(&watcher.stream).expect("a notified watcher has a stream");
        stream.skip_progress(watcher.id);
        // Some clients resume after the header's revision when they reconnect, so nothing up to it may be missing.
        let header = self.header_fields.header(events.rest.unwrap_or(next).0 - 1);
        // No message can be longer than 2 GiB, whatever the client wants.
        let is_split = watcher.options.fragments || i32::try_from(bytes.len()).is_err();
        let fragment_bytes = is_split.then_some(self.options.fragment_bytes);
        let mut origin = EventOrigin { watcher: number, from: changes.revision(first), continues: false };
        encode::with_events(header, watcher.id.0, bytes, fragment_bytes, &mut |response| {
            stream.push(response, Some(origin), &self.options);
            origin.continues = true;
        });
        (events.rest, events.failure)
    }

    fn skip(&mut self, revision: Revision, compacted: Revision) {
        let next = self.revision.next();
        self.revision = revision;
        self.compacted = compacted;
        self.recent.reset(revision);
        for number in self.synced.drain() {
            let watcher = self.watchers.get_mut(&number).expect("a watcher in a group exists");
            watcher.state = SyncState::Unsynced { next: next.max(watcher.start) };
            if let Some(stream) = self.streams.get_mut(&watcher.stream) {
                stream.unsynced.insert(number);
                self.sync_queue.add(watcher.stream, stream);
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

    /// Ends a stream on which nothing more can happen. Many clients wait for that before they close it.
    fn end_if_over(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get(&id).filter(|stream| stream.is_over()) {
            stream.outbox.end();
            self.close(id);
        }
    }

    /// Closes every stream, because the node stops.
    pub(super) fn close_all(&mut self) {
        self.streams.drain().for_each(|(_, stream)| stream.outbox.close());
    }

    /// Forgets some watchers of closed streams. Returns true if there are more.
    pub(super) fn forget_some(&mut self) -> bool {
        for _ in 0..FORGOTTEN_PER_TURN {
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
        stream.full = false;
        self.sync_queue.add(id, stream);
    }

    /// Reclaims queued events from clients that have stopped reading. Their watchers catch up when the clients read again.
    /// Returns true if more streams remain.
    fn reclaim_some(&mut self) -> bool {
        for _ in 0..RECLAIMED_PER_TURN {
            let Some(id) = self.stalled.pop() else { return false };
            let Some(stream) = self.streams.get(&id).filter(|stream| stream.full) else { continue };
            for (watcher, from) in stream.outbox.reclaim() {
                self.mark_unsynced(watcher, from);
            }
        }
        !self.stalled.is_empty()
    }

    fn tick(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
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
        let mut left = NOTIFICATIONS_PER_TURN;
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
            created: self.revision,
            start,
            requested,
            state,
            failed_reads: 0,
        };
        self.watchers.insert(number, watcher);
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
        let Some(number) = stream.release_id(id) else { return };
        let canceled = WatchResponse { header, watch_id: id.0, canceled: true, ..WatchResponse::default() };
        stream.send_control(&canceled, &self.options);
        if let Some(number) = number {
            self.forget(number);
        }
        self.end_if_over(stream_id);
    }

    /// Sends one progress notification for the whole stream if all its watchers are synced. Otherwise sends none, as in etcd.
    fn handle_progress_request(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        if !stream.unsynced.is_empty() && !is_enabled(Failpoint::ProgressBeforeEvent) {
            // Newly created watchers catch up first. All progress requests until then get one notification.
            stream.progress_requested = true;
        } else if stream.is_synced_at(self.revision) {
            stream.send_progress(WatchId::NONE, self.header_fields.header(self.revision.0), &self.options);
        }
    }

    // ---- watchers

    fn forget(&mut self, number: u64) {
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
    }

    /// Records the new position of a watcher that has moved within its group.
    fn set_position(&mut self, moved: Option<u64>, position: GroupPosition) {
        if let Some(moved) = moved {
            self.watchers.get_mut(&moved).expect("a watcher in a group exists").state = SyncState::Synced(position);
        }
    }
}

/// Charges events to the budget once for all streams, for as long as any stream holds them.
fn charge_once(charged: &mut HashMap<(usize, usize), Bytes>, budget: &Budget, events: Bytes) -> Bytes {
    if events.len() <= COPIED_BYTES_MAX {
        return events;
    }
    let position = (events.as_ptr().addr(), events.len());
    charged.entry(position).or_insert_with(|| budget.track(events)).clone()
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

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::revision::ChangeId;
    use kuorum_store::mvcc::{LastApplied, MvccOptions, record};
    use kuorum_store::storage::{Keyspace, Storage};

    use super::unsynced::{READ_ATTEMPTS, RECORDS_PER_TURN, REVISIONS_PER_TURN};
    use super::*;
    use crate::cluster::{ClusterId, MemberId};
    use crate::watch::model;

    /// Makes a core over a store whose key `k` was put `puts` times.
    fn core(puts: i64) -> (tempfile::TempDir, Storage, WatchCore) {
        let dir = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) =
            kuorum_store::mvcc::open(storage.clone(), floor, MvccOptions::new(dir.path().join("index"), 100)).unwrap();
        for _ in 0..puts {
            let mut txn = writer.txn();
            txn.put("k".into(), Bytes::new(), 0);
            txn.finish();
        }
        writer.commit(LastApplied::default()).unwrap();
        (dir, storage, WatchCore::new(store, Arc::new(HeaderFields::new(ClusterId(1), MemberId(2))), model::options()))
    }

    #[test]
    fn headers_of_a_watcher_that_catches_up_cover_nothing_that_is_still_to_come() {
        let puts = 3 * i64::try_from(REVISIONS_PER_TURN).unwrap();
        let (_dir, _, mut core) = core(puts);
        let outbox = Outbox::default();
        core.handle(WatchInput::Open(1, outbox.clone()));
        let request = WatchCreateRequest { key: "k".into(), start_revision: 2, ..WatchCreateRequest::default() };
        core.handle(WatchInput::Create(1, request));
        while core.sync_watchers() {}
        let mut headers = Vec::new();
        while let Some(response) = outbox.take().response {
            headers.push(response.decode().header.unwrap().revision);
        }
        assert_eq!(
            headers,
            [1 + puts, 1 + puts / 3, 1 + 2 * (puts / 3), 1 + puts],
            "the first says that it is created"
        );
    }

    #[test]
    fn a_watcher_whose_history_stays_unreadable_is_canceled_with_a_reason() {
        let (_dir, storage, mut core) = core(5);
        let mut batch = storage.batch();
        batch.put(Keyspace::Rev, record::rev_key(ChangeId { main: Revision(3), sub: 0 }), [0xff]);
        batch.commit().unwrap();
        let outbox = Outbox::default();
        core.handle(WatchInput::Open(1, outbox.clone()));
        for start_revision in [2, 4] {
            let request = WatchCreateRequest { key: "k".into(), start_revision, ..WatchCreateRequest::default() };
            core.handle(WatchInput::Create(1, request));
        }
        for second in 0..2 * u64::from(READ_ATTEMPTS) {
            core.tick(second * 1_000);
            core.sync_watchers();
        }
        let responses: Vec<_> = std::iter::from_fn(|| Some(outbox.take().response?.decode())).skip(2).collect();
        let [served, canceled] = &responses[..] else { panic!("{responses:?}") };
        assert_eq!((served.watch_id, served.events.len()), (1, 3));
        assert_eq!((canceled.watch_id, canceled.canceled, canceled.compact_revision), (0, true, 0));
        assert!(canceled.cancel_reason.contains("from revision 2 can't be read"), "{canceled:?}");
        assert_eq!(core.counts().slow_watchers, 0);
    }

    #[test]
    fn a_watcher_far_behind_blocks_no_other() {
        let puts = 3 * i64::try_from(RECORDS_PER_TURN).unwrap();
        let (_dir, _, mut core) = core(puts);
        core.handle(WatchInput::Open(1, Outbox::default()));
        for start_revision in [1, puts - 10] {
            let request = WatchCreateRequest { key: "other".into(), start_revision, ..WatchCreateRequest::default() };
            core.handle(WatchInput::Create(1, request));
        }
        assert_eq!(core.slowest(), Some(Revision(1)));
        assert!(core.sync_watchers());
        assert!(core.sync_watchers());
        assert_eq!(core.counts().slow_watchers, 1);
        assert!(core.slowest() > Some(Revision(1)));
        for _ in 0..4 {
            core.sync_watchers();
        }
        assert_eq!((core.counts().slow_watchers, core.slowest()), (0, None));
    }
}
