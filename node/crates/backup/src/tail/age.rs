//! Measures the backup lag: the age of the oldest write that no backup has.
//!
//! The `collect` thread does this, because a slow target can't block that thread.

use kuorum_wal::Index;
use parking_lot::Mutex;

use crate::spool::{Bookmark, Spool};
use crate::tail_handle::{OldestWrite, TailHandle, TargetState};

/// Finds the oldest write that no backup has, and reports its age to the [`TailHandle`].
#[derive(Default)]
pub(crate) struct AgeMeter {
    bookmark: Bookmark,
    /// The monotonic time since which no backup is known. `None` while there is one.
    no_backup_since_ms: Option<u64>,
    /// `None` while the backups have all writes.
    last_search: Option<LastSearch>,
}

/// The result of the last search for the oldest write that no backup has.
#[derive(Clone, Copy)]
struct LastSearch {
    /// The index that the backups reached at that time.
    saved: Index,
    oldest: OldestWrite,
}

impl AgeMeter {
    /// Finds the oldest write that no backup has, and records it in `tail`. Does nothing without a target.
    pub(crate) fn update(&mut self, spool: &Mutex<Spool>, tail: &TailHandle) {
        let target = tail.target();
        let locked = spool.lock();
        let last_change = locked.last_change();
        let collected = locked.seen_through();
        drop(locked);

        let saved = match target {
            TargetState::Absent => {
                *self = Self::default();
                return;
            }
            TargetState::Unlisted => {
                // It is not known which spooled writes have a backup, so their times can't give the age.
                let seen_ms = *self.no_backup_since_ms.get_or_insert_with(|| tail.now_ms());
                tail.set_collected(collected.get(), 0, Some(OldestWrite { age_ms: 0, seen_ms }));
                return;
            }
            TargetState::Empty => {
                self.no_backup_since_ms.get_or_insert_with(|| tail.now_ms());
                Index::new(0)
            }
            TargetState::Reaches(index) => {
                self.no_backup_since_ms = None;
                Index::new(index)
            }
        };

        // The oldest write stays the same until the backups advance, so the spool is searched only then.
        if last_change <= saved {
            self.last_search = None;
        } else if self.last_search.is_none_or(|search| search.saved != saved) {
            let oldest = self.first_write_after(saved, spool, tail);
            self.last_search = Some(LastSearch { saved, oldest });
        }

        // A restored store has data that is not in the spool. Its age counts while no backup is known.
        let in_spool = self.last_search.map(|search| search.oldest);
        let in_store = self.no_backup_since_ms.map(|seen_ms| OldestWrite { age_ms: 0, seen_ms });
        let oldest = [in_spool, in_store].into_iter().flatten().max_by_key(|write| write.age_at(tail.now_ms()));
        tail.set_collected(collected.get(), saved.get(), oldest);
    }

    /// Returns the age of the first spooled write after the Raft index `saved`.
    fn first_write_after(&mut self, saved: Index, spool: &Mutex<Spool>, tail: &TailHandle) -> OldestWrite {
        let view = spool.lock().view_all_after(saved);
        let age_ms = match view.first_change_ms(&mut self.bookmark) {
            Ok(Some(written_ms)) => tail.clock.unix_ms().saturating_sub(written_ms),
            // The write is not in the spool, or can't be read, so its age counts from now. The next upload reports the
            // error.
            Ok(None) | Err(_) => 0,
        };
        OldestWrite { age_ms, seen_ms: tail.now_ms() }
    }
}
