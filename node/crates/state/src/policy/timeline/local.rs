//! Local marks: when this member first saw its revisions. They refine the replicated marks to a tick of the clock
//! thread.
//!
//! They are kept in memory only, differ between members, and never reach apply or a plugin. A member that is cut off,
//! suspended or catching up sees revisions late. So each mark also has the earliest time at which its revisions may
//! have been written.

use std::collections::VecDeque;

use kuorum_store::mvcc::revision::Revision;

/// The number of marks that are kept. That is 1.5 MiB, and nearly two hours of continuous writes.
const LOCAL_MARKS_MAX: usize = 65_536;
/// A mark that may be later than this counts as late, and a greater change of the wall clock as a step. It is five
/// ticks.
pub(super) const PRECISION_MS: u64 = 500;
/// A follower cannot know when it has caught up. It counts as current after it has followed one leader for this long.
const CATCH_UP_MS: u64 = 1_000;

/// The state of the member at one tick. The clocks must be read after the revision.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub revision: Revision,
    pub compacted: Revision,
    pub unix_ms: u64,
    pub monotonic_ms: u64,
    pub replication: Replication,
}

/// Whether the member has seen new revisions promptly since the last tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replication {
    /// It leads, and has applied what earlier leaders committed.
    Leading,
    Following,
    /// It has no leader or a new one, it was suspended, or apply lags.
    Interrupted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LocalMark {
    pub(super) revision: Revision,
    /// The revision existed at this time.
    pub(super) at_ms: u64,
    /// The revisions after the previous mark did not exist before this time. 0 if that is unknown.
    pub(super) since_ms: u64,
}

#[derive(Default)]
pub(super) struct LocalMarks {
    /// Ascending in revision. Neither time descends.
    pub(super) marks: VecDeque<LocalMark>,
    /// The last time at which the member is assumed to have had every revision.
    pub(super) current_ms: u64,
    /// The last interruption, by the monotonic clock.
    interrupted_ms: u64,
    last: Option<Observation>,
}

impl LocalMarks {
    pub(super) fn observe(&mut self, now: Observation) {
        if let Some(last) = self.last.replace(now) {
            self.follow_clock(last.unix_ms + now.monotonic_ms.saturating_sub(last.monotonic_ms), now.unix_ms);
        }
        // The store was replaced by an older one.
        self.marks.truncate(self.marks.partition_point(|mark| mark.revision <= now.revision));
        if now.replication == Replication::Interrupted {
            self.interrupt();
        }
        let newest = self.marks.back().copied();
        let at_ms = now.unix_ms.max(self.current_ms).max(newest.map_or(0, |mark| mark.at_ms));
        if newest.is_none_or(|mark| mark.revision < now.revision) {
            self.make_room(now.compacted);
            let since_ms = if newest.is_some() { self.current_ms } else { 0 };
            self.marks.push_back(LocalMark { revision: now.revision, at_ms, since_ms });
        }
        let is_current = match now.replication {
            Replication::Leading => true,
            Replication::Following => now.monotonic_ms >= self.interrupted_ms + CATCH_UP_MS,
            Replication::Interrupted => false,
        };
        if is_current {
            self.current_ms = at_ms;
        }
    }

    /// Records that the member may have missed revisions. It notices that late, so it trusts nothing after its newest
    /// mark.
    pub(super) fn interrupt(&mut self) {
        self.current_ms = self.current_ms.min(self.marks.back().map_or(0, |mark| mark.at_ms));
        self.interrupted_ms = self.last.map_or(0, |last| last.monotonic_ms);
    }

    /// After a step of the wall clock, either reading may be the true one. Widens each mark so that it holds for both.
    fn follow_clock(&mut self, expected_ms: u64, unix_ms: u64) {
        if expected_ms.abs_diff(unix_ms) <= PRECISION_MS {
            return;
        }
        let (ahead_ms, back_ms) = (unix_ms.saturating_sub(expected_ms), expected_ms.saturating_sub(unix_ms));
        for mark in &mut self.marks {
            mark.at_ms = (mark.at_ms + ahead_ms).min(unix_ms);
            mark.since_ms = mark.since_ms.saturating_sub(back_ms);
        }
        self.current_ms = self.current_ms.saturating_sub(back_ms);
    }

    /// Drops compacted marks except the last, which dates the oldest history. Drops the oldest mark if the ring is
    /// full.
    fn make_room(&mut self, compacted: Revision) {
        let compacted_away = self.marks.partition_point(|mark| mark.revision <= compacted).saturating_sub(1);
        self.marks.drain(..compacted_away.max(usize::from(self.marks.len() == LOCAL_MARKS_MAX)));
        if let Some(oldest) = self.marks.front_mut() {
            oldest.since_ms = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_are_bounded_and_one_compacted_mark_is_kept() {
        let mut local = LocalMarks::default();
        let mut observe = |tick: u64, compacted| {
            let (revision, compacted) = (Revision(tick.cast_signed() * 2), Revision(compacted));
            let (unix_ms, replication) = (tick * 100, Replication::Leading);
            local.observe(Observation { revision, compacted, unix_ms, monotonic_ms: unix_ms, replication });
            (local.marks.len(), local.marks[0].revision.0, local.marks[0].since_ms)
        };
        let full = (1..=70_000).map(|tick| observe(tick, -1)).reduce(|_, last| last).unwrap();
        assert_eq!(full, (LOCAL_MARKS_MAX, 2 * (70_001 - 65_536), 0));
        assert_eq!(observe(70_001, 139_997), (4, 139_996, 0));
        assert_eq!(observe(69_999, 139_997), (2, 139_996, 0), "an older store");
    }
}
