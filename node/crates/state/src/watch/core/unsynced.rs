//! Syncs unsynced watchers: they get the changes that they missed, some in each turn of the watch thread.
//!
//! The changes come from the cache of recent ones, or from the store if the cache does not reach back far enough.
//! Streams are served round robin, and so are the watchers of a stream. So no client waits for one that has many
//! watchers far behind. A stream whose watchers all wait for a read gets no turns until such a read ends.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use kuorum_base::budget::BudgetUse;
use kuorum_proto::etcdserverpb::WatchResponse;
use kuorum_store::mvcc::revision::Revision;

use super::WatchCore;
use crate::watch::excerpt::GroupChanges;
use crate::watch::groups::WatcherGroups;
use crate::watch::outbox::GUARANTEED_BYTES;
use crate::watch::recent::{CachedChange, NoPrevious};
use crate::watch::stream::WatchStream;
use crate::watch::watcher::{CatchUpState, ReadKind, ReadWait, SyncState, Watcher};

/// A response, or a run of them, ends with the revision that brings it to this size. gRPC clients accept up to 4 MiB by
/// default.
pub(super) const RESPONSE_BYTES: usize = 1 << 20;
/// Bytes encoded in one turn for watchers with different options. That takes a few milliseconds. Once they are used
/// up, the other watchers get [`GUARANTEED_BYTES`] each.
const ENCODED_BYTES_PER_TURN: usize = 4 << 20;

/// Changes in order, and the revision after the last one covered.
type ChangeSpan = (Vec<Rc<CachedChange>>, Revision);

/// A watcher that cannot go on, because a `prev_kv` is not at hand.
pub(super) struct StoppedWatcher {
    /// The revision that needs it.
    pub(super) next: Revision,
    pub(super) number: u64,
    pub(super) failure: NoPrevious,
}

/// The round robin in which streams are synced.
#[derive(Default)]
pub(super) struct SyncQueue {
    /// Streams with unsynced watchers whose clients read. May hold a few other streams too.
    due: BTreeSet<u64>,
    /// The number in `due` from which the next turn begins.
    next: u64,
    /// How many turns there were so far.
    turns: usize,
    /// `next` when the last history read began. The streams that found no free thread come after it.
    after_read: u64,
    /// By [`ReadKind`].
    waits: [Waits; 2],
}

/// The streams and watchers that wait for one kind of read.
#[derive(Default)]
struct Waits {
    streams: BTreeSet<u64>,
    watchers: usize,
    /// How often they were woken.
    wakes: u32,
}

impl SyncQueue {
    /// Gives the stream a turn if it has unsynced watchers and its client reads.
    pub(super) fn add(&mut self, id: u64, stream: &WatchStream) {
        if !stream.full && !stream.unsynced.is_empty() {
            self.due.insert(id);
        }
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.due.remove(&id);
        for waits in &mut self.waits {
            waits.streams.remove(&id);
        }
    }

    pub(super) fn wake(&mut self, kind: ReadKind) {
        let waits = &mut self.waits[kind as usize];
        self.due.extend(std::mem::take(&mut waits.streams));
        (waits.watchers, waits.wakes) = (0, waits.wakes.wrapping_add(1));
        if kind == ReadKind::History {
            self.next = self.after_read;
        }
    }

    pub(super) fn mark_read(&mut self) {
        self.after_read = self.next;
    }

    /// The number of watchers that are unsynced only until a prefetch ends.
    pub(super) fn prefetch_waiters(&self) -> usize {
        self.waits[ReadKind::Prefetch as usize].watchers
    }

    fn awaited(&self, watcher: &Watcher) -> Option<ReadKind> {
        watcher.waits.filter(|wait| self.waits[wait.kind as usize].wakes == wait.wakes).map(|wait| wait.kind)
    }

    fn next_streams(&mut self, streams_max: usize) -> Vec<u64> {
        let from_next = self.due.range(self.next..).chain(self.due.range(..self.next));
        let streams: Vec<u64> = from_next.copied().take(streams_max).collect();
        self.next = streams.last().map_or(0, |last| last + 1);
        self.turns = self.turns.wrapping_add(1);
        streams
    }
}

/// The first revision of a turn's changes. Every second turn starts at the watcher that is farthest behind, which
/// serves the most watchers. The turns between start at another watcher, so that it need not wait for the farthest one.
pub(super) fn first_revision(watchers: &[(Revision, u64)], turn: usize) -> Option<Revision> {
    if turn.is_multiple_of(2) {
        return watchers.get(turn / 2 % watchers.len().max(1)).map(|(next, _)| *next);
    }
    watchers.iter().map(|(next, _)| *next).min()
}

impl WatchCore {
    /// Advances some unsynced watchers. Returns true if there is more to do at once.
    pub(in crate::watch) fn sync_watchers(&mut self) -> bool {
        let watchers_max = self.limits().watchers_per_turn;
        let streams = self.sync_queue.next_streams(watchers_max);
        let share = (watchers_max / streams.len().max(1)).max(1);
        let choose = |id| {
            let stream = self.streams.get_mut(&id).expect("a closed stream has no turns");
            (id, stream.next_unsynced(if stream.full { 0 } else { share }))
        };
        let turns: Vec<_> = streams.into_iter().map(choose).collect();
        self.sync_batch(turns.iter().flat_map(|(_, watchers)| watchers).copied());
        turns.iter().for_each(|(id, watchers)| self.end_turn(*id, watchers));
        !self.sync_queue.due.is_empty()
    }

    fn end_turn(&mut self, id: u64, watchers: &[u64]) {
        let stream = self.streams.get_mut(&id).expect("no stream closes within a turn");
        let is_synced = stream.unsynced.is_empty();
        let awaited = watchers.iter().map(|number| self.sync_queue.awaited(self.watchers.get(number)?));
        let awaited: Option<Vec<_>> = awaited.collect();
        if is_synced || stream.full || awaited.is_some() {
            self.sync_queue.remove(id);
        }
        for kind in awaited.into_iter().flatten() {
            self.sync_queue.waits[kind as usize].streams.insert(id);
        }
        if is_synced && std::mem::take(&mut stream.progress_requested) {
            self.handle_progress_request(id);
        }
        self.end_if_over(id);
    }

    fn sync_batch(&mut self, watchers: impl Iterator<Item = u64>) {
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for number in watchers {
            self.set_prefetched(number, true);
            let watcher = &self.watchers[&number];
            let Some(next) = watcher.behind().filter(|_| self.sync_queue.awaited(watcher).is_none()) else { continue };
            if next < watcher.compacted {
                self.cancel_unsynced(number, self.compacted, String::new());
                continue;
            }
            self.retain(next);
            if self.recent.reaches(next) { &mut near } else { &mut far }.push((next, number));
        }
        if let Some(from) = first_revision(&near, self.sync_queue.turns) {
            let (changes, next) = self.recent_since(from);
            for StoppedWatcher { next, number, failure } in
                self.advance_groups(&self.group(from, near.iter()), &changes, from..next)
            {
                match failure == NoPrevious::Prefetching {
                    true => self.wait(number, ReadKind::Prefetch),
                    false => far.push((next, number)),
                }
            }
        }
        self.read_history(far);
    }

    /// Leaves a watcher alone until the next read of this kind ends.
    pub(super) fn wait(&mut self, number: u64, kind: ReadKind) {
        let waits = &mut self.sync_queue.waits[kind as usize];
        waits.watchers += 1;
        self.watchers.get_mut(&number).expect("it was looked up in this turn").waits =
            Some(ReadWait { kind, wakes: waits.wakes });
    }

    /// The next revision that a watcher needs. `None` if it is synced, or if it or its stream has ended.
    pub(super) fn behind(&self, number: u64) -> Option<Revision> {
        self.watchers.get(&number).filter(|watcher| self.streams.contains_key(&watcher.stream))?.behind()
    }

    /// Cancels a watcher whose next changes are compacted away or unreadable.
    pub(super) fn cancel_unsynced(&mut self, number: u64, compacted: Revision, cancel_reason: String) {
        let watcher = &self.watchers[&number];
        let stream = self.streams.get_mut(&watcher.stream).expect("only watchers of open streams get turns");
        let canceled = WatchResponse {
            header: Some(self.header_fields.header(0)),
            watch_id: watcher.id.0,
            canceled: true,
            compact_revision: compacted.0,
            cancel_reason,
            ..WatchResponse::default()
        };
        stream.send_control(&canceled, &self.options);
        stream.keep_id(watcher.id);
        // The stream may end with this watcher.
        self.sync_queue.due.insert(watcher.stream);
        self.forget(number);
    }

    /// Groups the watchers by their keys. Skips watchers that need changes from before `from`.
    pub(super) fn group<'a>(
        &self,
        from: Revision,
        watchers: impl Iterator<Item = &'a (Revision, u64)>,
    ) -> WatcherGroups {
        let mut groups = WatcherGroups::default();
        for (_, number) in watchers.filter(|(next, _)| *next >= from) {
            groups.insert(*number, &self.watchers[number].watched);
        }
        groups
    }

    /// Sends the watchers their parts of the changes of these revisions. Returns those that stop at a `prev_kv`.
    pub(super) fn advance_groups(
        &mut self,
        groups: &WatcherGroups,
        changes: &[Rc<CachedChange>],
        revisions: Range<Revision>,
    ) -> Vec<StoppedWatcher> {
        let mut left = if self.options.budget.is_full(BudgetUse::Events) { 0 } else { ENCODED_BYTES_PER_TURN };
        let (mut by_group, mut stopped) = (groups.changes_by_group(changes), Vec::new());
        for (group, watchers) in groups.all() {
            let mut changes = by_group.remove(&group).unwrap_or_default();
            for number in watchers {
                let Some(wanted) = self.behind(*number).filter(|wanted| revisions.contains(wanted)) else { continue };
                let bytes_max = left.saturating_sub(changes.encoded_bytes).clamp(GUARANTEED_BYTES, RESPONSE_BYTES);
                stopped.extend(self.advance_watcher(*number, &mut changes, wanted..revisions.end, bytes_max));
            }
            left = left.saturating_sub(changes.encoded_bytes);
        }
        self.values.clear();
        stopped
    }

    fn advance_watcher(
        &mut self,
        number: u64,
        changes: &mut GroupChanges,
        revisions: Range<Revision>,
        bytes_max: usize,
    ) -> Option<StoppedWatcher> {
        let (rest, failure) = self.send_events(number, changes, revisions.clone(), bytes_max);
        let next = rest.unwrap_or(revisions.end);
        let watcher = self.watchers.get_mut(&number).expect("it is behind");
        if next > revisions.start {
            (watcher.failed_reads, watcher.waits) = (0, None);
            self.sync_queue.due.insert(watcher.stream);
        }
        if next <= self.revision {
            watcher.state = SyncState::Unsynced { next };
            return Some(StoppedWatcher { next, number, failure: failure? });
        }
        watcher.state = SyncState::Synced(self.synced.insert(number, &watcher.watched));
        watcher.pace = CatchUpState::KeepsUp;
        self.streams.get_mut(&watcher.stream).expect("it is behind").unsynced.remove(&number);
        None
    }

    /// Recent changes from `from` on, and the revision after the last one covered.
    fn recent_since(&self, from: Revision) -> ChangeSpan {
        let mut changes = Vec::new();
        let mut revisions = 0;
        let mut last = Revision(0);
        for change in self.recent.since(from) {
            if change.revision() != last {
                revisions += 1;
                last = change.revision();
            }
            if revisions > self.options.limits.revisions_per_turn {
                return (changes, last);
            }
            changes.push(Rc::clone(change));
        }
        (changes, self.revision.next())
    }
}
