//! The work of once a second: finds the clients that have stopped reading, and takes back what is held for them.
//!
//! First they lose their queued events and their prefetches. Later the store no longer retains compacted history for
//! them.

use kuorum_store::mvcc::revision::Revision;

use super::WatchCore;
use crate::watch::groups::trim;

/// How many watchers lose their prefetches in one sweep.
const UNPREFETCHED_PER_SWEEP: usize = 4_096;
/// A compaction may cancel the watchers of a client that has read nothing for this many sweeps. Usual pauses are
/// shorter.
pub(super) const STALLED_SWEEPS_MAX: u32 = 30;

impl WatchCore {
    /// Returns the lowest revision that an unsynced watcher needs, whether or not its client reads.
    pub(in crate::watch) fn sweep(&mut self) -> Option<Revision> {
        self.stalled.clear();
        for (id, stream) in &mut self.streams {
            let is_stalled = stream.outbox.sweep(&self.options);
            stream.stalled_sweeps = if is_stalled { stream.stalled_sweeps.saturating_add(1) } else { 0 };
            stream.full |= is_stalled;
            self.stalled.extend(is_stalled.then_some(*id));
        }
        // A fixed order keeps simulations reproducible.
        self.stalled.sort_unstable();
        trim(&mut self.watchers);
        trim(&mut self.streams);
        self.synced.trim();
        self.prefetches.watchers.trim();
        self.retained = None;
        if self.watchers.len() == self.synced.len() { None } else { self.sweep_unsynced() }
    }

    fn sweep_unsynced(&mut self) -> Option<Revision> {
        let (mut slowest, mut unread) = (None, Vec::new());
        for (number, watcher) in &self.watchers {
            let Some(next) = watcher.behind() else { continue };
            let Some(stream) = self.streams.get(&watcher.stream) else { continue };
            lower(&mut slowest, next);
            if stream.stalled_sweeps < STALLED_SWEEPS_MAX && next >= watcher.compacted {
                lower(&mut self.retained, next);
            }
            if stream.stalled_sweeps > 0 && watcher.prefetched.is_some() && unread.len() < UNPREFETCHED_PER_SWEEP {
                unread.push(*number);
            }
        }
        unread.into_iter().for_each(|number| self.set_prefetched(number, false));
        slowest
    }

    /// Has the store retain the history from this revision on, until the next sweep at least.
    pub(super) fn retain(&mut self, from: Revision) {
        lower(&mut self.retained, from);
    }

    /// Reports to the store what unsynced watchers need, and what this thread has not seen yet.
    pub(super) fn publish_retained(&mut self) {
        self.retained.take_if(|_| self.watchers.len() == self.synced.len());
        self.store.retain_history(self.retained.unwrap_or(self.revision.next()));
    }

    /// Reclaims queued events from stalled streams. Their watchers catch up when the clients read again. Returns true
    /// if more streams remain.
    pub(super) fn reclaim_some(&mut self) -> bool {
        for _ in 0..self.options.limits.reclaimed_per_turn {
            let Some(id) = self.stalled.pop() else { return false };
            let Some(stream) = self.streams.get(&id).filter(|stream| stream.full) else { continue };
            let kept = if stream.stalled_sweeps < STALLED_SWEEPS_MAX { self.store.compacted() } else { Revision(0) };
            for (watcher, from) in stream.outbox.reclaim(kept) {
                self.mark_unsynced(watcher, from);
            }
        }
        !self.stalled.is_empty()
    }
}

fn lower(lowest: &mut Option<Revision>, revision: Revision) {
    *lowest = Some(lowest.map_or(revision, |lowest| lowest.min(revision)));
}
