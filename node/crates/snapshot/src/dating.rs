//! Dates the revisions of a replay.
//!
//! An increment has the time at which its writer applied each entry. That is too late if the writer has read the entry
//! from its WAL after a crash, or was catching up. Two kinds of entries show this: a member's start, and a timeline
//! mark that was applied long after its own time. The revisions near them get a range, from the mark before them on.

use kuorum_state::command::Command;
use kuorum_store::mvcc::revision::Revision;

/// A member replays its WAL, waits for an election, and then publishes its attributes. This allows for a few elections.
const START_MS_MAX: u64 = 10_000;
/// A member that is current applies a mark within this time. It is the default election timeout.
const LAG_MS_MAX: u64 = 1_000;

/// The revisions from `first` on were written by a Unix time, up to those of the next such record.
#[derive(Clone, Copy, Debug)]
pub struct DatedRevisions {
    pub first: Revision,
    pub at_ms: u64,
    /// They did not exist before this time.
    floor_ms: u64,
    may_be_late: bool,
}

impl DatedRevisions {
    /// Returns how long before `at_ms` the revisions may have been written. 0 if their time is exact.
    pub fn uncertainty_ms(&self) -> u64 {
        if self.may_be_late { self.at_ms.saturating_sub(self.floor_ms) } else { 0 }
    }
}

/// An entry that says something about the times of the entries around it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TimeEvent {
    MemberStart,
    Mark { at_ms: u64 },
}

impl TimeEvent {
    /// Returns the event that a command stands for. `None` if the command says nothing about time.
    pub(crate) fn of(command: &Command) -> Option<Self> {
        if let Command::Mark(mark) = command {
            return Some(Self::Mark { at_ms: mark.at_ms });
        }
        if matches!(command, Command::MemberAttributes(_)) {
            return Some(Self::MemberStart);
        }
        None
    }
}

/// Collects the times of revisions, and marks those that may be too late.
pub(crate) struct Dating {
    /// Ascending in revision.
    pub(crate) records: Vec<DatedRevisions>,
    /// The time of the last mark, or else of the full backup.
    floor_ms: u64,
    /// The writer is taken to be catching up until this time.
    late_until_ms: u64,
}

impl Dating {
    pub(crate) fn new(full_backup_ms: u64) -> Self {
        Self { records: Vec::new(), floor_ms: full_backup_ms, late_until_ms: 0 }
    }

    /// Records that the revisions from `first` on were applied at `at_ms`.
    pub(crate) fn add_write(&mut self, first: Revision, at_ms: u64) {
        let floor_ms = self.floor_ms;
        if let Some(last) = self.records.last()
            && last.at_ms == at_ms
            && last.floor_ms == floor_ms
        {
            // The last record covers these revisions too.
            return;
        }
        self.records.push(DatedRevisions { first, at_ms, floor_ms, may_be_late: at_ms <= self.late_until_ms });
    }

    /// Records an event that the writer applied at `applied_ms`, and marks the writes that it shows to be late.
    pub(crate) fn add_event(&mut self, event: TimeEvent, applied_ms: u64) {
        match event {
            TimeEvent::MemberStart => self.mark_late_after(applied_ms.saturating_sub(START_MS_MAX)),
            TimeEvent::Mark { at_ms } => {
                self.floor_ms = at_ms;
                if applied_ms.saturating_sub(at_ms) > LAG_MS_MAX {
                    self.mark_late_after(at_ms);
                    self.late_until_ms = applied_ms.saturating_add(LAG_MS_MAX);
                }
            }
        }
    }

    /// Marks the newest records as possibly late, back to `after_ms` or to a record that is marked already.
    fn mark_late_after(&mut self, after_ms: u64) {
        for record in self.records.iter_mut().rev() {
            if record.at_ms <= after_ms || record.may_be_late {
                break;
            }
            record.may_be_late = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry has the second at which it was applied. `None` is a write. The full backup is of second 1.
    fn uncertain_seconds(entries: &[(u64, Option<TimeEvent>)]) -> Vec<u64> {
        let mut dating = Dating::new(1_000);
        for (revision, (second, event)) in (2..).zip(entries) {
            match event {
                Some(event) => dating.add_event(*event, second * 1_000),
                None => dating.add_write(Revision(revision), second * 1_000),
            }
        }
        dating.records.iter().map(|record| record.uncertainty_ms() / 1_000).collect()
    }

    #[test]
    fn only_writes_that_may_have_been_applied_late_get_a_range() {
        let mark = |second: u64| Some(TimeEvent::Mark { at_ms: second * 1_000 });
        let start = Some(TimeEvent::MemberStart);

        let current = [(5, None), (5, mark(5)), (90, None), (90, mark(90)), (200, start)];
        assert_eq!(uncertain_seconds(&current), [0, 0]);

        let crashed = [(5, None), (5, mark(5)), (60, None), (61, mark(61)), (62, start), (63, None)];
        assert_eq!(uncertain_seconds(&crashed), [0, 55, 0]);

        let caught_up = [(5, None), (60, None), (60, mark(20)), (60, None), (65, None)];
        assert_eq!(uncertain_seconds(&caught_up), [0, 59, 40, 0]);
    }
}
