//! The watch thread's state of one client's stream.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf as _;
use kuorum_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kuorum_proto::kuorum::v1::CallerName;
use kuorum_store::mvcc::revision::Revision;

use crate::watch::WatchOptions;
use crate::watch::encode::{self, EncodedWatchResponse, HEAD_BYTES_MAX};
use crate::watch::outbox::{EventOrigin, Outbox, QueuedRun};
use crate::watch::run::ResponseRun;
use crate::watch::watcher::{WatchId, Watcher};

/// How many watchers one stream may hold. The bound stops a client that only ever creates.
const WATCHERS_MAX: usize = 1 << 20;

/// The periodic progress notifications of one stream.
pub(super) struct ProgressNotifications {
    pub(super) next_ms: u64,
    /// Watchers that want notifications. The value is false after an event, which shows progress too.
    wanted: BTreeMap<WatchId, bool>,
    /// Set during a round of notifications. All ids from this one on have not had their turn yet.
    round_from: Option<WatchId>,
}

/// The client that has opened a stream.
pub(super) struct StreamOwner {
    pub(super) caller: CallerName,
    pub(super) port: u16,
}

/// The former holder of a released watch id.
pub(super) enum ReleasedId {
    /// The watcher with this number.
    Watcher(u64),
    /// The watcher is gone already.
    Canceled,
}

pub(super) struct WatchStream {
    pub(super) outbox: Outbox,
    /// `None` for a stream of the member itself.
    pub(super) owner: Option<StreamOwner>,
    /// The watchers by id. `None` when a compaction cancelled the watcher. Its id stays taken until the client
    /// cancels it.
    watchers: BTreeMap<WatchId, Option<u64>>,
    /// How many ids have no watcher.
    without_watcher: usize,
    next_id: i64,
    /// The length of all watched keys.
    pub(super) watched_bytes: usize,
    pub(super) unsynced: BTreeSet<u64>,
    /// The number in `unsynced` at which the next sync begins, so that every watcher gets a turn.
    turn: u64,
    /// Watchers whose start revision is still to come, by that revision.
    awaiting: BTreeSet<(Revision, u64)>,
    /// True when the client requested progress while watchers were unsynced.
    pub(super) progress_requested: bool,
    pub(super) is_half_closed: bool,
    pub(super) progress: ProgressNotifications,
    /// True when the outbox is full. The stream's watchers stay unsynced until the client has read.
    pub(super) full: bool,
    /// The sweeps in a row at which the outbox was full and the client had read nothing.
    pub(super) stalled_sweeps: u32,
}

impl ProgressNotifications {
    /// Starts a round of notifications. Returns false if there is nothing to send or a round is still running.
    pub(super) fn begin(&mut self) -> bool {
        let begins = self.round_from.is_none() && !self.wanted.is_empty();
        if begins {
            self.round_from = Some(WatchId(i64::MIN));
        }
        begins
    }

    /// The next watchers of this round, up to `count_max`, and whether each is due a notification. Fewer than
    /// `count_max` means that the round is over.
    pub(super) fn next(&mut self, count_max: usize) -> Vec<(WatchId, bool)> {
        let Some(from) = self.round_from.take() else { return Vec::new() };
        let wanted = self.wanted.range_mut(from..).take(count_max);
        let next: Vec<(WatchId, bool)> = wanted.map(|(id, due)| (*id, std::mem::replace(due, true))).collect();
        if next.len() == count_max {
            self.round_from = next.last().map(|(id, _)| WatchId(id.0.saturating_add(1)));
        }
        next
    }
}

impl WatchStream {
    pub(super) fn new(outbox: Outbox, next_progress_ms: u64) -> Self {
        Self {
            outbox,
            owner: None,
            watchers: BTreeMap::new(),
            without_watcher: 0,
            next_id: 0,
            watched_bytes: 0,
            unsynced: BTreeSet::new(),
            turn: 0,
            awaiting: BTreeSet::new(),
            progress_requested: false,
            is_half_closed: false,
            progress: ProgressNotifications { next_ms: next_progress_ms, wanted: BTreeMap::new(), round_from: None },
            full: false,
            stalled_sweeps: 0,
        }
    }

    // ---- watchers

    /// Chooses the id for a new watcher. Returns the reason if the watcher is refused, in etcd's words where etcd
    /// refuses too.
    pub(super) fn choose_id(&mut self, request: &WatchCreateRequest, has_keys: bool) -> Result<WatchId, &'static str> {
        if request.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        }
        if !has_keys {
            return Err("mvcc: watcher range is empty");
        }
        if self.watchers.len() >= WATCHERS_MAX {
            return Err("too many watchers on this stream; open another");
        }
        let id = WatchId(request.watch_id);
        if id != WatchId::AUTO {
            let taken = self.watchers.contains_key(&id);
            return if taken { Err("mvcc: duplicate watch ID provided on the WatchStream") } else { Ok(id) };
        }
        while self.watchers.contains_key(&WatchId(self.next_id)) {
            self.next_id += 1;
        }
        let id = WatchId(self.next_id);
        self.next_id += 1;
        Ok(id)
    }

    /// Adds a watcher. `awaited` is its start revision if that is still to come.
    pub(super) fn add(&mut self, id: WatchId, number: u64, awaited: Option<Revision>, wants_progress: bool) {
        self.watchers.insert(id, Some(number));
        self.awaiting.extend(awaited.map(|revision| (revision, number)));
        if wants_progress {
            self.progress.wanted.insert(id, true);
        }
    }

    /// Releases an id. `None` when the id is not taken.
    pub(super) fn release_id(&mut self, id: WatchId) -> Option<ReleasedId> {
        let watcher = self.watchers.remove(&id)?;
        self.progress.wanted.remove(&id);
        self.without_watcher -= usize::from(watcher.is_none());
        Some(watcher.map_or(ReleasedId::Canceled, ReleasedId::Watcher))
    }

    /// Removes the watcher but keeps its id taken.
    pub(super) fn keep_id(&mut self, id: WatchId) {
        self.watchers.insert(id, None);
        self.progress.wanted.remove(&id);
        self.without_watcher += 1;
    }

    /// Forgets the watcher, except for its id.
    pub(super) fn forget(&mut self, number: u64, requested: Revision) {
        self.unsynced.remove(&number);
        self.awaiting.remove(&(requested, number));
    }

    /// Returns the next unsynced watchers, up to `count_max`, round robin.
    pub(super) fn next_unsynced(&mut self, count_max: usize) -> Vec<u64> {
        let from_turn = self.unsynced.range(self.turn..).chain(self.unsynced.range(..self.turn));
        let chosen: Vec<u64> = from_turn.copied().take(count_max).collect();
        self.turn = chosen.last().map_or(0, |last| last + 1);
        chosen
    }

    /// Skips the next progress notification of a watcher, because it just got an event.
    fn skip_progress(&mut self, id: WatchId) {
        if let Some(due) = self.progress.wanted.get_mut(&id) {
            *due = false;
        }
    }

    /// Returns true when every watcher has all changes up to this revision and none waits for a later one.
    pub(super) fn is_synced_at(&self, revision: Revision) -> bool {
        let awaits = self.awaiting.last().is_some_and(|(requested, _)| *requested > revision);
        !self.watchers.is_empty() && self.without_watcher == 0 && !awaits
    }

    /// Returns true when nothing more can happen on this stream.
    pub(super) fn is_over(&self) -> bool {
        self.is_half_closed && self.watchers.len() == self.without_watcher
    }

    pub(super) fn watcher(&self, id: WatchId) -> Option<u64> {
        self.watchers.get(&id).copied().flatten()
    }

    /// The id and the number of each watcher.
    pub(super) fn watchers(&self) -> Vec<(WatchId, u64)> {
        self.watchers.iter().filter_map(|(id, number)| Some((*id, (*number)?))).collect()
    }

    pub(super) fn into_watchers(self) -> impl Iterator<Item = u64> {
        self.watchers.into_values().flatten()
    }

    // ---- responses

    pub(super) fn send_control(&mut self, response: &WatchResponse, options: &WatchOptions) {
        self.push(ResponseRun::of_one(Revision(0), EncodedWatchResponse::control(response)), None, options);
    }

    /// Sends a progress notification for one watcher, or for all with the id [`WatchId::NONE`].
    pub(super) fn send_progress(&mut self, id: WatchId, header: ResponseHeader, options: &WatchOptions) {
        let notification = WatchResponse { header: Some(header), watch_id: id.0, ..WatchResponse::default() };
        self.send_control(&notification, options);
    }

    /// Sends a watcher responses that have no watch id yet. Splits those into fragments that need it.
    pub(super) fn send_events(&mut self, number: u64, watcher: &Watcher, run: ResponseRun, options: &WatchOptions) {
        self.skip_progress(watcher.id);
        // No message can be longer than 2 GiB, whatever the client wants.
        let fragment_bytes = |bytes: usize| match watcher.options.fragments || i32::try_from(bytes).is_err() {
            true => options.fragment_bytes,
            false => usize::MAX,
        };
        if HEAD_BYTES_MAX + run.event_bytes() < fragment_bytes(run.event_bytes()) {
            let origin = EventOrigin { watcher: number, continues: false };
            return self.push(run.for_watcher(watcher.id.0), Some(origin), options);
        }
        for (from, response) in run.unaddressed() {
            let (events, mut origin) = (response.rest().clone(), EventOrigin { watcher: number, continues: false });
            let fragment_bytes = fragment_bytes(events.remaining());
            encode::with_events(response.header(), watcher.id.0, events, fragment_bytes, &mut |fragment| {
                self.push(ResponseRun::of_one(from, fragment), Some(origin), options);
                origin.continues = true;
            });
        }
    }

    fn push(&mut self, run: ResponseRun, events: Option<EventOrigin>, options: &WatchOptions) {
        if !self.outbox.push(QueuedRun { run, events }, options) {
            self.full = true;
        }
    }
}
