//! The watch core knows all watchers and their progress, and decides what is sent. It is synchronous. Events come in,
//! and responses go into outboxes.
//!
//! All responses of a stream go through its one outbox, in the order in which this core puts them there. So a progress
//! notification never overtakes an event of an earlier revision (etcd#15220): one thread queues both, the event first.
//!
//! A watcher is *synced* when it has all published changes that it asked for. The groups of synced watchers then match new
//! changes by key. Any other watcher is *unsynced* and catches up ([`behind`]). The outbox of a slow client must not grow without
//! bound, so its watchers become unsynced, and catch up when the outbox has drained.
//!
//! All clients share this core, so none may occupy it for long. Each input costs O(log n) in the number of watchers. Only changes
//! cost more, by the watchers that they match. Work that grows with a client's backlog is split over several turns.

mod behind;

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::budget::Budget;
use kuorum_base::sabotage::{Sabotage, is_on};
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::query::Change;
use kuorum_store::mvcc::revision::Revision;

use self::behind::{BYTES_PER_TURN, Rounds};
use crate::cluster::Facts;
use crate::watch::excerpt::{Excerpt, Past};
use crate::watch::groups::{Groups, Place, trim};
use crate::watch::outbox::{EventsOf, Outbox};
use crate::watch::recent::{Recent, Recorded};
use crate::watch::stream::Stream;
use crate::watch::watcher::{SyncState, Wants, WatchId, Watched, Watcher};
use crate::watch::{Options, encode};

/// Events of fewer bytes are copied for each stream, and counted there.
const COPIED_BYTES_MAX: usize = 1 << 10;
/// Bytes of watched keys, over all streams. Past that, each stream gets an equal share of the same amount again.
const WATCHED_BYTES_MAX: usize = 512 << 20;
/// How many watchers of closed streams one turn forgets. That takes a millisecond or two, and everyone else waits.
/// Tests use small bounds here and below, so that they reach them.
const FORGOTTEN_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 4_096 };
/// How many progress notifications one turn sends.
const NOTICES_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 4_096 };
/// How many stalled streams one turn reclaims events from.
const TAKEN_BACK_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 64 };

/// The core's input.
pub(super) enum Event {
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
    Open {
        stream: u64,
        outbox: Outbox,
    },
    Create {
        stream: u64,
        request: WatchCreateRequest,
    },
    /// A create request that the service refused.
    Refuse {
        stream: u64,
        reason: String,
    },
    Cancel {
        stream: u64,
        id: i64,
    },
    Progress {
        stream: u64,
    },
    /// The client has half-closed the stream.
    AskedAll {
        stream: u64,
    },
    /// A full outbox has drained, so the stream's unsynced watchers can catch up.
    Drained {
        stream: u64,
    },
    Close {
        stream: u64,
    },
    Tick {
        now_ms: u64,
    },
}

pub(super) struct Core {
    store: Store,
    facts: Arc<Facts>,
    options: Options,
    /// The revision of the last publication.
    revision: Revision,
    compacted: Revision,
    recent: Recent,
    streams: HashMap<u64, Stream>,
    /// All watchers, by numbers that the core gives them.
    watchers: HashMap<u64, Watcher>,
    next_watcher: u64,
    /// The length of all watched keys.
    watched_bytes: usize,
    synced: Groups,
    rounds: Rounds,
    now_ms: u64,
    /// No stream's progress notifications are due before this time.
    notices_due_ms: u64,
    /// Streams whose progress notifications are being sent.
    notices: VecDeque<u64>,
    /// Watchers of closed streams that the core must still forget.
    leaving: Vec<Box<dyn Iterator<Item = u64>>>,
    /// Streams whose client may have stopped reading.
    stuck: Vec<u64>,
    /// The events that are being sent and are charged to the budget, by address and length.
    counted: HashMap<(usize, usize), Bytes>,
}

impl Core {
    pub(super) fn new(store: Store, facts: Arc<Facts>, options: Options) -> Core {
        let (revision, compacted) = (store.revision(), store.compacted());
        Core {
            store,
            facts,
            recent: Recent::new(revision, options.recent_bytes_max),
            options,
            revision,
            compacted,
            streams: HashMap::new(),
            watchers: HashMap::new(),
            next_watcher: 0,
            watched_bytes: 0,
            synced: Groups::default(),
            rounds: Rounds::default(),
            now_ms: 0,
            notices_due_ms: u64::MAX,
            notices: VecDeque::new(),
            leaving: Vec::new(),
            stuck: Vec::new(),
            counted: HashMap::new(),
        }
    }

    pub(super) fn handle(&mut self, event: Event) {
        match event {
            // The revision went up without changes, because they were too many to pass on.
            Event::Published { revision, compacted, changes } if changes.is_empty() && revision > self.revision => {
                self.skip(revision, compacted);
            }
            Event::Published { revision, compacted, changes } => self.publish(revision, compacted, changes),
            Event::Skipped { revision, compacted } => self.skip(revision, compacted),
            Event::Replaced { store, revision, compacted } => {
                self.store = store;
                self.skip(revision, compacted);
            }
            Event::Open { stream, outbox } => self.open(stream, outbox),
            Event::Create { stream, request } => self.create(stream, &request),
            Event::Refuse { stream, reason } => self.refuse(stream, reason),
            Event::Cancel { stream, id } => self.cancel(stream, WatchId(id)),
            Event::Progress { stream } => self.answer_progress(stream),
            Event::AskedAll { stream } => self.hear_no_more(stream),
            Event::Drained { stream } => self.resume(stream),
            Event::Close { stream } => self.close(stream),
            Event::Tick { now_ms } => self.tick(now_ms),
        }
    }

    /// Tells a stream that its request of this size has been handled.
    pub(super) fn finish_request(&self, stream: u64, bytes: usize) {
        if let Some(stream) = self.streams.get(&stream) {
            stream.outbox.remove_request(bytes);
        }
    }

    /// Does one turn of the work that is split into turns. Returns true if there is more to do at once.
    pub(super) fn take_turn(&mut self) -> bool {
        let (synced, watchers) = (self.synced.len(), self.watchers.len());
        assert!(synced <= watchers, "{synced} watchers are synced, but only {watchers} exist");
        self.send_notices();
        let forgets = self.forget_some();
        let takes_back = self.take_back_some();
        self.catch_up() || forgets || takes_back || !self.notices.is_empty()
    }

    /// Frees memory: notes streams whose clients may have stopped reading, and shrinks oversized tables.
    pub(super) fn look_for_memory(&mut self) {
        self.stuck = self.streams.iter().filter(|(_, stream)| stream.full).map(|(id, _)| *id).collect();
        trim(&mut self.watchers);
        trim(&mut self.streams);
        self.synced.trim();
    }

    pub(super) fn counts(&self) -> Counts {
        Counts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            slow_watchers: self.watchers.len() - self.synced.len(),
        }
    }

    /// The lowest revision that an unsynced watcher needs. Includes watchers whose client does not read.
    pub(super) fn slowest(&self) -> Option<Revision> {
        if self.watchers.len() == self.synced.len() {
            return None;
        }
        let next = |watcher: &Watcher| match watcher.state {
            SyncState::Behind { next } => Some(next),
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
        let changes: Vec<Rc<Recorded>> = changes.into_iter().map(|change| Rc::new(Recorded::new(change))).collect();
        let excerpts = self.synced.excerpts(&changes);
        for change in changes {
            self.recent.push(change);
        }
        for (group, mut excerpt) in excerpts {
            let mut at = 0;
            while let Some(number) = self.synced.watcher(group, at) {
                // Stays at this index when a watcher becomes unsynced, because another one has moved there.
                at += usize::from(self.notify(number, &mut excerpt));
            }
        }
        self.counted = HashMap::new();
    }

    /// Sends new changes to a synced watcher, or makes it unsynced. Returns true if it is still synced.
    fn notify(&mut self, number: u64, excerpt: &mut Excerpt) -> bool {
        let watcher = &self.watchers[&number];
        // Skips the watchers of closed streams, which leave in turns.
        let Some(stream) = self.streams.get(&watcher.stream) else { return true };
        let Some(first) = excerpt.first_from(watcher.start) else { return true };
        if stream.full {
            self.put_behind(number, excerpt.revision(first));
            return false;
        }
        // gRPC clients accept messages of up to 4 MiB by default.
        let next = self.revision.next();
        let Some(rest) = self.tell(number, excerpt, (first, next), BYTES_PER_TURN) else { return true };
        self.put_behind(number, rest);
        false
    }

    /// Sends a watcher the wanted changes from index `first` to before the revision `next`, up to about `bytes_max`. Returns the
    /// first revision that this bound left out.
    fn tell(
        &mut self,
        number: u64,
        excerpt: &mut Excerpt,
        (first, next): (usize, Revision),
        bytes_max: usize,
    ) -> Option<Revision> {
        let watcher = &self.watchers[&number];
        let past = Past { store: &self.store, compacted: self.compacted };
        let events = excerpt.events(first, watcher.wants, bytes_max, past);
        if events.bytes.is_empty() {
            return events.rest;
        }
        let bytes = count_once(&mut self.counted, &self.options.budget, events.bytes);
        let stream = self.streams.get_mut(&watcher.stream).expect("a notified watcher has a stream");
        stream.leave_out_notice(watcher.id);
        // Some clients resume after the header's revision when they reconnect, so nothing up to it may be missing.
        let header = self.facts.header(events.rest.unwrap_or(next).0 - 1);
        // No message can be longer than 2 GiB, whatever the client wants.
        let is_split = watcher.wants.fragments || i32::try_from(bytes.len()).is_err();
        let fragment_bytes = is_split.then_some(self.options.fragment_bytes);
        let mut of = EventsOf { watcher: number, from: excerpt.revision(first), continues: false };
        encode::with_events(header, watcher.id.0, bytes, fragment_bytes, &mut |response| {
            stream.push(response, Some(of), &self.options);
            of.continues = true;
        });
        events.rest
    }

    fn skip(&mut self, revision: Revision, compacted: Revision) {
        let next = self.revision.next();
        self.revision = revision;
        self.compacted = compacted;
        self.recent.reset(revision);
        for number in self.synced.drain() {
            let watcher = self.watchers.get_mut(&number).expect("a watcher in a group exists");
            watcher.state = SyncState::Behind { next: next.max(watcher.start) };
            if let Some(stream) = self.streams.get_mut(&watcher.stream) {
                stream.behind.insert(number);
                self.rounds.add(watcher.stream, stream);
            }
        }
    }

    // ---- streams

    fn open(&mut self, stream: u64, outbox: Outbox) {
        let next_notices_ms = self.now_ms.saturating_add(self.options.progress_interval_ms);
        self.notices_due_ms = self.notices_due_ms.min(next_notices_ms);
        self.streams.insert(stream, Stream::new(outbox, next_notices_ms));
    }

    fn close(&mut self, stream: u64) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        self.rounds.remove(stream);
        closed.outbox.close();
        self.leaving.push(Box::new(closed.into_watchers()));
    }

    fn hear_no_more(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.has_asked_all = true;
            self.end_if_over(id);
        }
    }

    /// Ends a stream on which nothing more can happen. Many clients wait for that before they close it.
    fn end_if_over(&mut self, id: u64) {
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
            let Some(leaving) = self.leaving.last_mut() else { return false };
            match leaving.next() {
                Some(number) => self.forget(number),
                None => drop(self.leaving.pop()),
            }
        }
        !self.leaving.is_empty()
    }

    fn resume(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.full = false;
        self.rounds.add(id, stream);
    }

    /// Reclaims queued events from clients that have stopped reading. Their watchers catch up when the clients read again.
    /// Returns true if more streams remain.
    fn take_back_some(&mut self) -> bool {
        for _ in 0..TAKEN_BACK_PER_TURN {
            let Some(id) = self.stuck.pop() else { return false };
            let Some(stream) = self.streams.get(&id).filter(|stream| stream.full) else { continue };
            for (watcher, from) in stream.outbox.take_back() {
                self.put_behind(watcher, from);
            }
        }
        !self.stuck.is_empty()
    }

    fn tick(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        if now_ms >= self.notices_due_ms {
            self.notices_due_ms = u64::MAX;
            for (id, stream) in &mut self.streams {
                if stream.notices.next_ms <= now_ms {
                    stream.notices.next_ms = now_ms.saturating_add(self.options.progress_interval_ms);
                    self.notices.extend(stream.notices.begin().then_some(*id));
                }
                self.notices_due_ms = self.notices_due_ms.min(stream.notices.next_ms);
            }
        }
    }

    /// Sends some of the due progress notifications.
    pub(super) fn send_notices(&mut self) {
        let header = self.facts.header(self.revision.0);
        let mut left = NOTICES_PER_TURN;
        while left > 0
            && let Some(id) = self.notices.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            let next = stream.notices.next(left);
            left -= next.len();
            if left == 0 {
                self.notices.push_front(id);
            }
            for (id, is_due) in next {
                let watcher = stream.watcher(id).map(|number| &self.watchers[&number]);
                if is_due && !stream.full && watcher.is_some_and(|watcher| in_step(watcher, self.revision)) {
                    stream.send_notice(id, header, &self.options);
                }
            }
        }
    }

    // ---- requests

    fn create(&mut self, stream_id: u64, request: &WatchCreateRequest) {
        let header = Some(self.facts.header(self.revision.0));
        let share = WATCHED_BYTES_MAX / self.streams.len().max(1);
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let watched = Watched::from_wire(&request.key, &request.range_end);
        let bytes = watched.as_ref().map_or(0, Watched::bytes);
        if self.watched_bytes + bytes > WATCHED_BYTES_MAX && stream.watched_bytes + bytes > share {
            return self.refuse(
                stream_id,
                "there are too many watchers, or their keys are too long; watch a prefix of them".to_owned(),
            );
        }
        let id = match stream.choose_id(request, watched.is_some()) {
            Ok(id) => id,
            Err(reason) => return self.refuse(stream_id, reason.to_owned()),
        };
        stream.watched_bytes += bytes;
        self.watched_bytes += bytes;
        let number = self.next_watcher;
        self.next_watcher += 1;
        let asked = Revision(request.start_revision);
        stream.add(id, number, (asked > self.revision).then_some(asked), request.progress_notify);
        let created = WatchResponse { header, watch_id: id.0, created: true, ..WatchResponse::default() };
        stream.send_control(&created, &self.options);

        let watched = watched.expect("an empty range was refused with the id");
        let start = if asked == Revision(0) { self.revision.next() } else { asked };
        let state = if start > self.revision {
            SyncState::Synced(self.synced.insert(number, &watched))
        } else {
            stream.behind.insert(number);
            self.rounds.add(stream_id, stream);
            SyncState::Behind { next: start }
        };
        let wants = Wants::from_wire(request);
        let watcher = Watcher { stream: stream_id, id, watched, wants, created: self.revision, start, asked, state };
        self.watchers.insert(number, watcher);
    }

    fn refuse(&mut self, stream: u64, cancel_reason: String) {
        let header = Some(self.facts.header(self.revision.0));
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        let (watch_id, created, canceled) = (WatchId::NONE.0, true, true);
        let refusal = WatchResponse { header, watch_id, created, canceled, cancel_reason, ..WatchResponse::default() };
        stream.send_control(&refusal, &self.options);
    }

    fn cancel(&mut self, stream_id: u64, id: WatchId) {
        let header = Some(self.facts.header(self.revision.0));
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        // An unknown id gets no answer, as in etcd.
        let Some(number) = stream.let_go(id) else { return };
        let canceled = WatchResponse { header, watch_id: id.0, canceled: true, ..WatchResponse::default() };
        stream.send_control(&canceled, &self.options);
        if let Some(number) = number {
            self.forget(number);
        }
        self.end_if_over(stream_id);
    }

    /// Sends one progress notification for the whole stream if all its watchers are synced. Otherwise sends none, as in etcd.
    fn answer_progress(&mut self, stream: u64) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        if !stream.behind.is_empty() && !is_on(Sabotage::ProgressBeforeEvent) {
            // Newly created watchers catch up first. All progress requests until then get one notification.
            stream.asks_progress = true;
        } else if stream.is_in_step(self.revision) {
            stream.send_notice(WatchId::NONE, self.facts.header(self.revision.0), &self.options);
        }
    }

    // ---- watchers

    fn forget(&mut self, number: u64) {
        let Some(watcher) = self.watchers.remove(&number) else { return };
        self.watched_bytes -= watcher.watched.bytes();
        if let SyncState::Synced(place) = watcher.state {
            let moved = self.synced.remove(&watcher.watched, place);
            self.note_place(moved, place);
        }
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.watched_bytes -= watcher.watched.bytes();
            stream.forget(number, watcher.asked);
        }
    }

    /// Marks a watcher as unsynced. It still needs published changes from `next` on.
    fn put_behind(&mut self, number: u64, next: Revision) {
        let watcher = &self.watchers[&number];
        let id = watcher.stream;
        let next = match watcher.state {
            SyncState::Behind { next: already } => already.min(next),
            SyncState::Synced(place) => {
                let moved = self.synced.remove(&watcher.watched, place);
                self.note_place(moved, place);
                next
            }
        };
        self.watchers.get_mut(&number).expect("looked up above").state = SyncState::Behind { next };
        let stream = self.streams.get_mut(&id).expect("an unsynced watcher has a stream");
        stream.behind.insert(number);
        self.rounds.add(id, stream);
    }

    /// Records the new position of a watcher that has moved within its group.
    fn note_place(&mut self, moved: Option<u64>, place: Place) {
        if let Some(moved) = moved {
            self.watchers.get_mut(&moved).expect("a watcher in a group exists").state = SyncState::Synced(place);
        }
    }
}

/// Charges events to the budget once for all streams, for as long as any stream holds them.
fn count_once(counted: &mut HashMap<(usize, usize), Bytes>, budget: &Budget, events: Bytes) -> Bytes {
    if events.len() <= COPIED_BYTES_MAX {
        return events;
    }
    let place = (events.as_ptr().addr(), events.len());
    counted.entry(place).or_insert_with(|| budget.count(events)).clone()
}

/// The numbers for the metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) streams: usize,
    pub(super) watchers: usize,
    pub(super) slow_watchers: usize,
}

fn in_step(watcher: &Watcher, revision: Revision) -> bool {
    // A watcher that waits for a future revision gets no progress notification until then, as in etcd.
    let is_synced = matches!(watcher.state, SyncState::Synced(_)) || is_on(Sabotage::ProgressBeforeEvent);
    is_synced && watcher.asked <= revision
}

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::filter::Floor;
    use kuorum_store::mvcc::{AppliedMark, MvccOptions};
    use kuorum_store::storage::Storage;

    use super::behind::{REVISIONS_PER_TURN, ROWS_PER_TURN};
    use super::*;
    use crate::cluster::{ClusterId, MemberId};
    use crate::watch::model;

    /// Makes a core over a store whose key `k` was put `puts` times.
    fn core(puts: i64) -> (tempfile::TempDir, Core) {
        let dir = tempfile::tempdir().unwrap();
        let floor = Floor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) =
            kuorum_store::mvcc::open(storage, floor, MvccOptions::new(dir.path().join("index"), 100)).unwrap();
        for _ in 0..puts {
            let mut txn = writer.txn();
            txn.put("k".into(), Bytes::new(), 0);
            txn.finish();
        }
        writer.commit(AppliedMark::default()).unwrap();
        (dir, Core::new(store, Arc::new(Facts::new(ClusterId(1), MemberId(2))), model::options()))
    }

    #[test]
    fn headers_of_a_watcher_that_catches_up_cover_nothing_that_is_still_to_come() {
        let puts = 3 * i64::try_from(REVISIONS_PER_TURN).unwrap();
        let (_dir, mut core) = core(puts);
        let outbox = Outbox::default();
        core.handle(Event::Open { stream: 1, outbox: outbox.clone() });
        let request = WatchCreateRequest { key: "k".into(), start_revision: 2, ..WatchCreateRequest::default() };
        core.handle(Event::Create { stream: 1, request });
        while core.catch_up() {}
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
    fn a_watcher_far_behind_holds_nobody_up() {
        let puts = 3 * i64::try_from(ROWS_PER_TURN).unwrap();
        let (_dir, mut core) = core(puts);
        core.handle(Event::Open { stream: 1, outbox: Outbox::default() });
        for start_revision in [1, puts - 10] {
            let request = WatchCreateRequest { key: "other".into(), start_revision, ..WatchCreateRequest::default() };
            core.handle(Event::Create { stream: 1, request });
        }
        assert_eq!(core.slowest(), Some(Revision(1)));
        assert!(core.catch_up());
        assert!(core.catch_up());
        assert_eq!(core.counts().slow_watchers, 1);
        assert!(core.slowest() > Some(Revision(1)));
        for _ in 0..4 {
            core.catch_up();
        }
        assert_eq!((core.counts().slow_watchers, core.slowest()), (0, None));
    }
}
