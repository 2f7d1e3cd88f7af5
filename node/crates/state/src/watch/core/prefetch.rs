//! Prefetches the previous values that were not in memory at a write: once for each change, as soon as it is published,
//! and only for keys that a reading client watches with `prev_kv`. Without a prefetch, such a watcher reads its
//! history.

use std::rc::Rc;

use super::WatchCore;
use crate::watch::groups::WatcherGroups;
use crate::watch::reads::{Prefetch, StoreRead};
use crate::watch::recent::{CachedChange, NoPrevious};
use crate::watch::watcher::ReadKind;

/// Unfinished reads. Their bytes are bounded like those of the recent changes.
pub(in crate::watch) const PREFETCHES_MAX: usize = 4_096;
/// Values in one read. Fewer cost more wake-ups, and more leave a disk's queue idle.
const VALUES_PER_READ: usize = 16;
/// A revision with more changes is not prefetched, because later ones would queue behind it.
const REVISION_CHANGES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Prefetches {
    pub(super) watchers: WatcherGroups,
    reads: usize,
    bytes: usize,
}

impl WatchCore {
    /// Begins or ends the prefetches for a watcher, if it wants `prev_kv`.
    pub(super) fn set_prefetched(&mut self, number: u64, is_wanted: bool) {
        let Some(watcher) = self.watchers.get_mut(&number).filter(|watcher| watcher.options.prev_kv) else { return };
        let groups = &mut self.prefetches.watchers;
        if is_wanted {
            watcher.prefetched.get_or_insert_with(|| groups.insert(number, &watcher.watched));
        } else if let Some(position) = watcher.prefetched.take()
            && let Some(moved) = groups.remove(&watcher.watched, position)
        {
            self.watchers.get_mut(&moved).expect("a watcher in a group exists").prefetched = Some(position);
        }
    }

    pub(super) fn prefetch(&mut self, changes: &[Rc<CachedChange>]) {
        let Prefetches { watchers, reads, bytes } = &mut self.prefetches;
        let revisions = changes.chunk_by(|one, next| one.revision() == next.revision());
        let mut wanted =
            revisions.filter(|changes| changes.len() <= REVISION_CHANGES_MAX).flatten().filter_map(|change| {
                let Some(NoPrevious::Unread(version)) = change.lacks_previous() else { return None };
                let fits = *bytes < self.options.recent_bytes_max && self.recent.reaches(change.revision());
                (fits && watchers.watches(change.key())).then(|| {
                    *change.previous.borrow_mut() = Err(NoPrevious::Prefetching);
                    // The key keeps the buffer of the new value alive.
                    let held = change.previous_bytes + change.kv.value.len();
                    *bytes += held;
                    Prefetch { change: change.id, key: change.key().clone(), version, bytes: held, found: None }
                })
            });
        while *reads < PREFETCHES_MAX {
            let read: Vec<_> = wanted.by_ref().take(VALUES_PER_READ).collect();
            if read.is_empty() {
                return;
            }
            *reads += 1;
            self.reads.push(StoreRead::Prefetch(self.store.clone(), read));
        }
    }

    pub(super) fn finish_prefetch(&mut self, reads: Vec<Prefetch>) {
        self.prefetches.reads -= 1;
        for Prefetch { change, version, bytes, found, .. } in reads {
            self.prefetches.bytes -= bytes;
            if let Some(change) = self.recent.get(change) {
                *change.previous.borrow_mut() = found.map(Some).ok_or(NoPrevious::Unread(version));
            }
        }
        self.sync_queue.wake(ReadKind::Prefetch);
    }
}
