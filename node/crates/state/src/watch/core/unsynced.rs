//! Syncs unsynced watchers: they get the changes that they missed, some in each turn of the watch thread.
//!
//! The changes come from the cache of recent ones, or from the store if the cache does not reach back far enough. Streams are
//! served round robin, and so are the watchers of a stream. So no client waits for one that has many watchers far behind.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use kuorum_base::budget::BudgetUse;
use kuorum_base::error;
use kuorum_proto::etcdserverpb::WatchResponse;
use kuorum_store::mvcc::query;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{HistoryLimit, ReadError};

use super::WatchCore;
use crate::watch::excerpt::{GroupChanges, PrevKvFailure};
use crate::watch::groups::WatcherGroups;
use crate::watch::outbox::GUARANTEED_BYTES;
use crate::watch::recent::CachedChange;
use crate::watch::stream::WatchStream;
use crate::watch::watcher::SyncState;

/// How many unsynced watchers one turn advances. Tests use small bounds here and below, so that they reach them.
const WATCHERS_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 4 } else { 4_096 };
/// How many revisions one read of the history covers (etcd: watchBatchMaxRevs).
pub(super) const REVISIONS_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 16 } else { 1_000 };
/// How many changes one read of the history scans. That takes about 5 ms, and everyone else waits.
pub(super) const RECORDS_PER_TURN: usize = 10_000;
/// Bytes of one read of the history, and of one response. The bound splits a thousand large values.
pub(super) const BYTES_PER_TURN: usize = 1 << 20;
/// Bytes encoded in one turn for watchers with different options. That takes a few milliseconds. Once they are used
/// up, the other watchers get [`GUARANTEED_BYTES`] each.
const ENCODED_BYTES_PER_TURN: usize = 4 << 20;
/// The backoff after a failed read of the store. Each try costs a read and a log line, and every write would otherwise cause one.
const READ_BACKOFF_MS: u64 = 1_000;
/// Failed reads in a row after which a watcher is canceled. A peer that has a copy of a damaged value may return meanwhile.
pub(super) const READ_ATTEMPTS: u8 = 10;

/// Changes in order, and the revision after the last one covered.
type ChangeSpan = (Vec<Rc<CachedChange>>, Revision);

/// The round robin in which streams are synced.
#[derive(Default)]
pub(super) struct SyncQueue {
    /// Streams with unsynced watchers whose clients read. May hold a few other streams too.
    due: BTreeSet<u64>,
    /// The number in `due` from which the next turn begins.
    next: u64,
    /// How many turns there were so far.
    turns: usize,
    /// No watcher is advanced before this time.
    resume_ms: u64,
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
    }

    fn next_streams(&mut self) -> Vec<u64> {
        let from_next = self.due.range(self.next..).chain(self.due.range(..self.next));
        let streams: Vec<u64> = from_next.copied().take(WATCHERS_PER_TURN).collect();
        self.next = streams.last().map_or(0, |last| last + 1);
        self.turns = self.turns.wrapping_add(1);
        streams
    }

    /// The first revision of this turn's changes. Every second turn starts at the watcher that is farthest behind,
    /// which serves the most watchers. The turns between start at another watcher, so that it need not wait for the
    /// farthest one. `None` when no watcher is unsynced.
    fn start(&self, watchers: &[(Revision, u64)]) -> Option<Revision> {
        if self.turns.is_multiple_of(2) {
            let another = watchers.get(self.turns / 2 % watchers.len().max(1));
            return another.map(|(next, _)| *next);
        }
        watchers.iter().map(|(next, _)| *next).min()
    }
}

impl WatchCore {
    /// Advances some unsynced watchers. Returns true if there is more to do at once, and false during the backoff.
    pub(in crate::watch) fn sync_watchers(&mut self) -> bool {
        if self.now_ms < self.sync_queue.resume_ms {
            return false;
        }
        let streams = self.sync_queue.next_streams();
        let share = (WATCHERS_PER_TURN / streams.len().max(1)).max(1);
        let mut watchers = Vec::new();
        for id in &streams {
            let stream = self.streams.get_mut(id).expect("a closed stream has no turns");
            if !stream.full {
                watchers.extend(stream.next_unsynced(share));
            }
        }
        let caught_up = self.sync_batch(watchers);
        streams.into_iter().for_each(|id| self.end_turn(id));
        match caught_up {
            Ok(()) => !self.sync_queue.due.is_empty(),
            Err(error) => {
                error!("the history for watchers can't be read", error = error.to_string());
                self.sync_queue.resume_ms = self.now_ms + READ_BACKOFF_MS;
                false
            }
        }
    }

    fn end_turn(&mut self, id: u64) {
        let stream = self.streams.get_mut(&id).expect("no stream closes within a turn");
        let is_synced = stream.unsynced.is_empty();
        if is_synced || stream.full {
            self.sync_queue.remove(id);
        }
        if std::mem::take(&mut stream.progress_requested) && is_synced {
            self.handle_progress_request(id);
        }
        self.end_if_over(id);
    }

    fn sync_batch(&mut self, watchers: Vec<u64>) -> Result<(), ReadError> {
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for number in watchers {
            let watcher = &self.watchers[&number];
            let SyncState::Unsynced { next } = watcher.state else { continue };
            // As in etcd, a compaction does not cancel a watcher that only reads slowly, if its changes are still in memory.
            let was_synced = next > watcher.created && self.recent.reaches(next);
            if next < self.compacted && !was_synced {
                self.cancel_unsynced(number, self.compacted, String::new());
            } else if self.recent.reaches(next) {
                near.push((next, number));
            } else {
                far.push((next, number));
            }
        }
        if let Some(from) = self.sync_queue.start(&near) {
            let (changes, next) = self.recent_since(from);
            self.advance_groups(&self.group(from, &near), &changes, next);
        }
        if let Some(from) = self.sync_queue.start(&far) {
            let groups = self.group(from, &far);
            let history = self.history_since(from, &groups);
            if let Some((changes, next)) = history.inspect_err(|_| self.count_failed_read(from, &far))? {
                self.advance_groups(&groups, &changes, next);
            }
        }
        Ok(())
    }

    /// Counts a failed read against the watchers that wait at `from`. Cancels those that have no attempt left.
    fn count_failed_read(&mut self, from: Revision, watchers: &[(Revision, u64)]) {
        for (_, number) in watchers.iter().filter(|(next, _)| *next == from) {
            let watcher = self.watchers.get_mut(number).expect("it was looked up in this turn");
            watcher.failed_reads += 1;
            if watcher.failed_reads >= READ_ATTEMPTS {
                let reason =
                    format!("kuorum: the history from revision {} can't be read; see the member's log", from.0);
                self.cancel_unsynced(*number, Revision(0), reason);
            }
        }
    }

    /// Cancels a watcher whose next changes are compacted away or unreadable.
    fn cancel_unsynced(&mut self, number: u64, compacted: Revision, cancel_reason: String) {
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
        self.forget(number);
    }

    /// Groups the watchers by their keys. Skips watchers that need changes from before `from`.
    fn group(&self, from: Revision, watchers: &[(Revision, u64)]) -> WatcherGroups {
        let mut groups = WatcherGroups::default();
        for (_, number) in watchers.iter().filter(|(next, _)| *next >= from) {
            groups.insert(*number, &self.watchers[number].watched);
        }
        groups
    }

    /// Sends the watchers their parts of the changes below `next`.
    fn advance_groups(&mut self, groups: &WatcherGroups, changes: &[Rc<CachedChange>], next: Revision) {
        let budget = &self.options.budget;
        let has_budget = budget.reserved_bytes() < budget.limit(BudgetUse::Events);
        let mut left = if has_budget { ENCODED_BYTES_PER_TURN } else { 0 };
        let mut by_group = groups.changes_by_group(changes);
        for (group, watchers) in groups.all() {
            let mut group_changes = by_group.remove(&group).unwrap_or_default();
            for number in watchers {
                let bytes_max =
                    left.saturating_sub(group_changes.encoded_bytes).clamp(GUARANTEED_BYTES, BYTES_PER_TURN);
                self.advance_watcher(*number, &mut group_changes, bytes_max, next);
            }
            left = left.saturating_sub(group_changes.encoded_bytes);
        }
        self.charged = HashMap::new();
    }

    fn advance_watcher(&mut self, number: u64, group_changes: &mut GroupChanges, bytes_max: usize, next: Revision) {
        let watcher = &self.watchers[&number];
        let SyncState::Unsynced { next: wanted } = watcher.state else { return };
        if self.streams[&watcher.stream].full {
            return;
        }
        let rest = group_changes.first_from(wanted);
        let sent = rest.map(|first| self.send_events(number, group_changes, (first, next), bytes_max));
        let (rest, failure) = sent.unwrap_or_default();
        let next = rest.unwrap_or(next).max(wanted);
        let watcher = self.watchers.get_mut(&number).expect("looked up above");
        if failure.is_none() || next > wanted {
            watcher.failed_reads = 0;
        }
        if next <= self.revision {
            watcher.state = SyncState::Unsynced { next };
            match failure {
                Some(PrevKvFailure::Unreadable) => {
                    self.sync_queue.resume_ms = self.now_ms + READ_BACKOFF_MS;
                    self.count_failed_read(next, &[(next, number)]);
                }
                Some(PrevKvFailure::TooLarge) => {
                    let reason = format!("kuorum: the previous values of revision {} are too large to send", next.0);
                    self.cancel_unsynced(number, Revision(0), reason);
                }
                None => {}
            }
            return;
        }
        watcher.state = SyncState::Synced(self.synced.insert(number, &watcher.watched));
        self.streams.get_mut(&watcher.stream).expect("looked up above").unsynced.remove(&number);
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
            if revisions > REVISIONS_PER_TURN {
                return (changes, last);
            }
            changes.push(Rc::clone(change));
        }
        (changes, self.revision.next())
    }

    /// Stored changes from `from` on that any of the watchers wants, and the revision after the last one covered.
    /// `None` when a compaction overtook the read. The next try then knows of it.
    fn history_since(&mut self, from: Revision, groups: &WatcherGroups) -> Result<Option<ChangeSpan>, ReadError> {
        let limit = HistoryLimit {
            revisions_max: REVISIONS_PER_TURN,
            bytes_max: BYTES_PER_TURN,
            records_max: RECORDS_PER_TURN,
        };
        let mut keep = |key: &[u8]| {
            let mut is_watched = false;
            groups.matching(key, &mut |_| is_watched = true);
            is_watched
        };
        match self.store.history(from, self.revision, limit, &mut keep) {
            Ok(history) => {
                let changes = history.changes.into_iter().map(|change| Rc::new(CachedChange::new(change))).collect();
                Ok(Some((changes, history.next)))
            }
            Err(ReadError::Refused(query::BadRevision::Compacted { compacted })) => {
                // The core does not know of this compaction yet. The next try cancels the watchers.
                self.compacted = self.compacted.max(compacted);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
