//! Finds the oldest write that no backup has. It runs on the `collect` thread, which no target can hold up.

use kuorum_wal::Index;
use parking_lot::Mutex;

use crate::spool::{Bookmark, Spool};
use crate::tail_handle::{OldestWrite, TailHandle, TargetState};

#[derive(Default)]
pub(crate) struct AgeMeter {
    bookmark: Bookmark,
    /// Since when no backup is known.
    began_ms: Option<u64>,
    found: Option<LastSearch>,
}

/// The result of the last search for the oldest write that no backup has.
#[derive(Clone, Copy)]
struct LastSearch {
    /// The index that the backups reached at that time.
    saved: Index,
    oldest: OldestWrite,
}

impl AgeMeter {
    pub(crate) fn update(&mut self, spool: &Mutex<Spool>, tail: &TailHandle) {
        let target = tail.target();
        let (changed, collected) = {
            let spool = spool.lock();
            (spool.last_change(), spool.seen_through())
        };
        let saved = match target {
            TargetState::Absent => return *self = Self::default(),
            // Nothing is known to have a backup. The spool also has writes that do, so their times say nothing.
            TargetState::Unlisted => {
                let seen_ms = *self.began_ms.get_or_insert_with(|| tail.now_ms());
                return tail.set_collected(collected.get(), 0, Some(OldestWrite { age_ms: 0, seen_ms }));
            }
            TargetState::Empty => Index::new(0),
            TargetState::Reaches(index) => Index::new(index),
        };
        self.began_ms = (target == TargetState::Empty).then(|| self.began_ms.unwrap_or_else(|| tail.now_ms()));
        if changed <= saved {
            self.found = None;
        } else if self.found.is_none_or(|search| search.saved != saved) {
            let view = spool.lock().view_all_after(saved);
            // If the spool lacks the write or can't be read, its age counts from now. The next upload reports such an
            // error.
            let at_ms = view.first_change_ms(&mut self.bookmark).ok().flatten();
            let age_ms = at_ms.map_or(0, |at_ms| tail.clock.unix_ms().saturating_sub(at_ms));
            self.found = Some(LastSearch { saved, oldest: OldestWrite { age_ms, seen_ms: tail.now_ms() } });
        }
        // A restored store has data without a write of its own.
        let of_store = self.began_ms.map(|seen_ms| OldestWrite { age_ms: 0, seen_ms });
        let all = self.found.map(|search| search.oldest).into_iter().chain(of_store);
        tail.set_collected(collected.get(), saved.get(), all.max_by_key(|oldest| oldest.age_at(tail.now_ms())));
    }
}
