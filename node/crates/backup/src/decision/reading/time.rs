//! Finds the entry at which a restore to a time ends.
//!
//! Dates come from the members' wall clocks, which may have been wrong for a while. So the order of the Raft log
//! counts, and dates that contradict it are ignored. An entry with such a date is restored only if a later one is.
//!
//! A member dates an entry when it applies it. So writes that it caught up on, and about the last second before a
//! power cut, get a later date, and a restore to a time in between ends before them. A restore to a revision is exact.

use kuorum_state::policy::backup::ExistingBackup;

use crate::inventory::Link;

/// A date that falls this far behind an earlier one comes from a clock that was behind.
const STEP_BACK_MS_MAX: u64 = 60_000;

/// The most advanced object that is surely from before the wanted time.
pub(super) struct Anchor {
    /// The revision and the Raft index at which that object ends.
    position: (i64, u64),
    /// The wanted time.
    at_ms: u64,
    /// A date before this time comes from a clock that was behind.
    floor_ms: u64,
}

/// The search for the last entry, among the blocks of a route's last objects.
#[derive(Clone, Copy, Debug)]
pub struct TimeCut {
    /// The number of objects at the start of the route that are replayed whole.
    pub whole: usize,
    /// The last entry that is known to be from before the wanted time.
    pub last_index: u64,
    /// The wanted time.
    at_ms: u64,
    /// A date outside of `floor_ms..=ceiling_ms` is wrong.
    floor_ms: u64,
    ceiling_ms: u64,
    /// True once a block after the wanted time was seen.
    is_found: bool,
}

impl Anchor {
    /// Finds the anchor for the time `at_ms` among the objects of one branch. Returns `None` if all are later.
    pub(super) fn of<'a>(links: impl Iterator<Item = &'a Link>, at_ms: u64) -> Option<Self> {
        let earlier: Vec<&Link> = links.filter(|link| link.backup.taken_ms <= at_ms).collect();
        let latest_ms = earlier.iter().map(|link| link.backup.taken_ms).max()?;
        let floor_ms = latest_ms.saturating_sub(STEP_BACK_MS_MAX);

        let recent = earlier.iter().filter(|link| link.backup.taken_ms >= floor_ms);
        let position = recent.map(|link| link.position()).max()?;
        Some(Self { position, at_ms, floor_ms })
    }

    /// Returns true if a backup ends at the anchor or before it. All its entries are then restored.
    pub(super) fn includes(&self, backup: &ExistingBackup) -> bool {
        (backup.revision, backup.index) <= self.position
    }

    /// Shortens a route, so that it ends with the object that has the wanted time. Returns the search for the last
    /// entry in that route, or `None` if the route ends before the wanted time.
    pub(super) fn cut(&self, route: &mut Vec<&Link>) -> Option<TimeCut> {
        let last_ms = route.iter().rfind(|link| self.is_reached_by(link))?.backup.taken_ms;
        // An object that is dated later than the last one was written while the clock was ahead.
        let end = route.iter().position(|link| self.is_reached_by(link) && link.backup.taken_ms <= last_ms)?;
        route.truncate(end + 1);

        let (_, last_index) = self.position;
        Some(TimeCut {
            whole: route.iter().take_while(|link| self.includes(&link.backup)).count(),
            last_index,
            at_ms: self.at_ms,
            floor_ms: self.floor_ms,
            ceiling_ms: route[end].backup.taken_ms,
            is_found: false,
        })
    }

    /// Returns true if an object reaches both the anchor and the wanted time.
    fn is_reached_by(&self, link: &Link) -> bool {
        link.position() >= self.position && link.backup.taken_ms >= self.at_ms
    }
}

impl TimeCut {
    /// Advances the search by one block, which ends at the Raft index `through` and is dated `at_ms`. Call it for each
    /// block, in order, of the objects that are not replayed whole.
    pub fn add_block(&mut self, through: u64, at_ms: u64) {
        let has_plausible_date = (self.floor_ms..=self.ceiling_ms).contains(&at_ms);
        if self.is_found || through <= self.last_index || !has_plausible_date {
            return;
        }

        if at_ms <= self.at_ms {
            self.last_index = through;
        } else {
            self.is_found = true;
        }
    }
}
