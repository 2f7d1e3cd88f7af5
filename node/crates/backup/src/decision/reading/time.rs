//! Finds the entry at which a restore to a time ends.
//!
//! Dates come from the members' wall clocks, which may have been wrong for a while. So the order of the Raft log
//! counts, and dates that contradict it are ignored. An entry with such a date is restored only if a later one is.

use kuorum_state::policy::backup::ExistingBackup;

use crate::inventory::Link;

/// A date that falls this far behind an earlier one comes from a clock that was behind.
const STEP_BACK_MS_MAX: u64 = 60_000;

/// The most advanced object that is surely from before the wanted time.
pub(super) struct Anchor {
    position: (i64, u64),
    at_ms: u64,
    floor_ms: u64,
}

/// The search for the last entry, among the blocks of a route's last objects.
#[derive(Clone, Copy, Debug)]
pub struct TimeCut {
    /// The number of objects at the start of the route that are replayed whole.
    pub whole: usize,
    /// The last entry that is known to be from before the wanted time.
    pub last_index: u64,
    at_ms: u64,
    /// Dates outside of these are wrong.
    floor_ms: u64,
    ceiling_ms: u64,
    is_found: bool,
}

impl Anchor {
    pub(super) fn of<'a>(links: impl Iterator<Item = &'a Link>, at_ms: u64) -> Option<Self> {
        let early: Vec<&Link> = links.filter(|link| link.backup.taken_ms <= at_ms).collect();
        let floor_ms = early.iter().map(|link| link.backup.taken_ms).max()?.saturating_sub(STEP_BACK_MS_MAX);
        let position =
            early.iter().filter(|link| link.backup.taken_ms >= floor_ms).map(|link| link.position()).max()?;
        Some(Self { position, at_ms, floor_ms })
    }

    pub(super) fn includes(&self, backup: &ExistingBackup) -> bool {
        (backup.revision, backup.index) <= self.position
    }

    /// Ends a route with the object that has the wanted time. `None` if it does not get there.
    pub(super) fn cut(&self, route: &mut Vec<&Link>) -> Option<TimeCut> {
        let Self { position, at_ms, floor_ms } = *self;
        let is_late = |link: &&Link| link.position() >= position && link.backup.taken_ms >= at_ms;
        let last_ms = route.iter().copied().rfind(is_late)?.backup.taken_ms;
        // One that is dated later than the last was written while the clock was ahead.
        let end = route.iter().position(|link| is_late(link) && link.backup.taken_ms <= last_ms)?;
        route.truncate(end + 1);
        let whole = route.iter().take_while(|link| self.includes(&link.backup)).count();
        let ceiling_ms = route[end].backup.taken_ms;
        Some(TimeCut { whole, last_index: position.1, at_ms, floor_ms, ceiling_ms, is_found: false })
    }
}

impl TimeCut {
    /// Takes the last index and the date of the next block, of the objects that are not replayed whole.
    pub fn add_block(&mut self, through: u64, at_ms: u64) {
        if self.is_found || through <= self.last_index || !(self.floor_ms..=self.ceiling_ms).contains(&at_ms) {
            return;
        }
        match at_ms <= self.at_ms {
            true => self.last_index = through,
            false => self.is_found = true,
        }
    }
}
