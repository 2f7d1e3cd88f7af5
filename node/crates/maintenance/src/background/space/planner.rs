//! The decisions about disk space. Nothing here measures, reads a clock or does I/O.
//!
//! The ballast counts as a part of the reserve, and follows its size. While work has a claim on a low disk, the WAL
//! shrinks, and the ballast is released if little else is free.

use kuorum_base::files::space::{Demand, Volume};
use kuorum_state::admission::space::FreeSpace;
use kuorum_wal::{Index, SHRUNK_BYTES_MAX};

/// The free disk space below which writes are refused. It is for the writes that are admitted already or come from
/// other members, for flushes, and for the ballast.
const DISK_RESERVE_BYTES: u64 = 192 << 20;
/// Merges of tables wait for free space, and the store slows down without them. So the reserve grows by 1/N of the
/// store's size, up to a limit.
const MERGE_DIVISOR: u64 = 8;
const MERGE_BYTES_MAX: u64 = 768 << 20;
/// On a small disk the reserve is at most 1/N of its size.
const DISK_RESERVE_DIVISOR: u64 = 3;
/// The ballast is 1/N of the reserve, since a larger store has more keys to delete. The minimum fits a flush of the
/// fullest write buffer.
const BALLAST_DIVISOR: u64 = 6;
const BALLAST_BYTES_MIN: u64 = 32 << 20;
/// The ballast is resized in steps of this size.
const BALLAST_STEP_BYTES: u64 = 4 << 20;
/// The pause after the ballast could not be allocated, and after a request to shrink the WAL while no entry is applied.
const RETRY_PAUSE_MS: u64 = 10_000;

/// One measurement of a disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskLevel {
    pub(super) free_bytes: u64,
    pub(super) ballast_bytes: u64,
    pub(super) reserve_bytes: u64,
}

/// The state of the store and the WAL at one tick.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Activity {
    pub(super) now_ms: u64,
    pub(super) store_bytes: u64,
    pub(super) wal_bytes: u64,
    pub(super) applied: Index,
    /// The number of the store's commit that is running.
    pub(super) running_commit: Option<u64>,
}

/// All that one step decides by.
#[derive(Clone, Copy)]
pub(super) struct Observation<'a> {
    /// The store's disk, and then the WAL's if that is another one. `None` for one that reports no sizes.
    pub(super) levels: &'a [Option<DiskLevel>],
    /// Whether a disk is low, or a WAL write waits for space.
    pub(super) is_low: bool,
    pub(super) demand: Demand,
    pub(super) activity: Activity,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SpaceAction {
    /// Claim and release the ballast. A commit waits for a flush that does not fit, and all deletes wait behind it.
    UnblockCommit,
    /// Have the WAL release all that the store has. Under load that takes two requests: the first ends the last
    /// segment.
    ShrinkWal(ShrinkCause),
    ReleaseBallast,
    ResizeBallast {
        disk: usize,
        bytes: u64,
    },
}

/// The reason for a request to shrink the WAL. The flush for an earlier one may not have fitted, so each new cause
/// repeats it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ShrinkCause {
    WorkRuns {
        applied: Index,
    },
    WorkEnded {
        applied: Index,
    },
    /// No claim is left, but the WAL has not shrunk yet.
    Unfinished,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WalState {
    Undisturbed,
    Shrinking { cause: ShrinkCause, requested_ms: u64 },
}

/// The outcome of the last attempt to allocate a disk's ballast.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Allocation {
    Succeeded,
    Failed {
        at_ms: u64,
    },
    /// The file system can't allocate space in advance, so no further attempt is made.
    Unsupported,
}

pub(super) struct SpacePlanner {
    /// The store's commit that was running at the last step.
    commit: Option<u64>,
    wal: WalState,
    /// One for each disk.
    allocations: Vec<Allocation>,
}

impl SpacePlanner {
    pub(super) fn new(disk_count: usize) -> Self {
        Self { commit: None, wal: WalState::Undisturbed, allocations: vec![Allocation::Succeeded; disk_count] }
    }

    /// Returns the actions that are due, in their order.
    pub(super) fn step(&mut self, mut seen: Observation<'_>) -> Vec<SpaceAction> {
        assert_eq!(seen.levels.len(), self.allocations.len(), "each disk is measured");
        let mut actions = Vec::new();
        let before = std::mem::replace(&mut self.commit, seen.activity.running_commit);
        if seen.is_low && before.is_some() && before == self.commit {
            actions.push(SpaceAction::UnblockCommit);
            if seen.demand == Demand::Idle {
                seen.demand = Demand::Lingering;
            }
        }
        actions.extend(self.plan_wal(seen).map(SpaceAction::ShrinkWal));
        match seen.demand {
            // A released ballast is lost to a program that fills the disk, so the free space is used first.
            Demand::Running if seen.is_low => {
                let is_short = seen.levels[0].is_some_and(|level| level.free_bytes < level.ballast_bytes);
                actions.extend(is_short.then_some(SpaceAction::ReleaseBallast));
            }
            Demand::Lingering if seen.is_low => {}
            Demand::Idle | Demand::Running | Demand::Lingering => actions.extend(self.plan_ballasts(seen)),
        }
        actions
    }

    /// Records that a [`SpaceAction::ShrinkWal`] was passed on. Until then each step repeats it.
    pub(super) fn shrink_requested(&mut self, cause: ShrinkCause, now_ms: u64) {
        self.wal = WalState::Shrinking { cause, requested_ms: now_ms };
    }

    /// Records the outcome of a [`SpaceAction::ResizeBallast`]. Returns the previous one.
    pub(super) fn allocated(&mut self, disk: usize, outcome: Allocation) -> Allocation {
        std::mem::replace(&mut self.allocations[disk], outcome)
    }

    fn plan_wal(&mut self, seen: Observation<'_>) -> Option<ShrinkCause> {
        let Activity { now_ms, wal_bytes, applied, .. } = seen.activity;
        if wal_bytes <= SHRUNK_BYTES_MAX || !seen.levels.last().copied().flatten().is_some_and(DiskLevel::is_low) {
            self.wal = WalState::Undisturbed;
            return None;
        }
        let cause = match (seen.demand, self.wal) {
            (Demand::Running, _) => ShrinkCause::WorkRuns { applied },
            (Demand::Lingering, _) => ShrinkCause::WorkEnded { applied },
            // The flush that lets the WAL shrink may fit only after the work has ended.
            (Demand::Idle, WalState::Shrinking { .. }) => ShrinkCause::Unfinished,
            (Demand::Idle, WalState::Undisturbed) => return None,
        };
        let is_due = match self.wal {
            WalState::Undisturbed => true,
            WalState::Shrinking { cause: before, requested_ms } => {
                before != cause || now_ms > requested_ms + RETRY_PAUSE_MS
            }
        };
        is_due.then_some(cause)
    }

    fn plan_ballasts(&self, seen: Observation<'_>) -> Vec<SpaceAction> {
        let resize = |(disk, level): (usize, &Option<DiskLevel>)| match self.allocations[disk] {
            Allocation::Unsupported => None,
            Allocation::Failed { at_ms } if seen.activity.now_ms < at_ms + RETRY_PAUSE_MS => None,
            Allocation::Failed { .. } | Allocation::Succeeded => {
                Some(SpaceAction::ResizeBallast { disk, bytes: (*level)?.new_ballast_bytes()? })
            }
        };
        seen.levels.iter().enumerate().filter_map(resize).collect()
    }
}

impl DiskLevel {
    pub(super) fn new(volume: Volume, ballast_bytes: u64, store_bytes: u64) -> Self {
        let wanted_bytes = DISK_RESERVE_BYTES + (store_bytes / MERGE_DIVISOR).min(MERGE_BYTES_MAX);
        let reserve_bytes = wanted_bytes.min(volume.total_bytes / DISK_RESERVE_DIVISOR);
        Self { free_bytes: volume.free_bytes, ballast_bytes, reserve_bytes }
    }

    /// The free bytes and the ballast. So the ballast never decides whether writes are refused.
    pub(super) fn unused_bytes(self) -> u64 {
        self.free_bytes.saturating_add(self.ballast_bytes)
    }

    pub(super) fn spare_bytes(self) -> u64 {
        self.unused_bytes().saturating_sub(self.reserve_bytes)
    }

    fn is_low(self) -> bool {
        self.spare_bytes() < FreeSpace::margin_bytes(self.reserve_bytes)
    }

    /// The size that the ballast should have, if it differs. It grows to half of the unused space at most. It shrinks
    /// only with the reserve, and not on a low disk.
    fn new_ballast_bytes(self) -> Option<u64> {
        let whole_bytes = (self.reserve_bytes / BALLAST_DIVISOR).max(BALLAST_BYTES_MIN).min(self.reserve_bytes / 2);
        let bytes = whole_bytes.min(self.unused_bytes() / 2) / BALLAST_STEP_BYTES * BALLAST_STEP_BYTES;
        let shrinks = bytes > 0 && self.ballast_bytes > 2 * whole_bytes && !self.is_low();
        (bytes > self.ballast_bytes || shrinks).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::Demand::{Idle, Lingering, Running};
    use super::SpaceAction::{ReleaseBallast, ResizeBallast, ShrinkWal, UnblockCommit};
    use super::*;

    /// A disk with these mebibytes.
    fn level(free: u64, ballast: u64, reserve: u64) -> DiskLevel {
        DiskLevel { free_bytes: free << 20, ballast_bytes: ballast << 20, reserve_bytes: reserve << 20 }
    }

    /// Takes a step with one disk. Each request to shrink the WAL is passed on.
    fn step(planner: &mut SpacePlanner, level: DiskLevel, demand: Demand, activity: Activity) -> Vec<SpaceAction> {
        let actions = planner.step(Observation { levels: &[Some(level)], is_low: level.is_low(), demand, activity });
        for action in &actions {
            if let ShrinkWal(cause) = action {
                planner.shrink_requested(*cause, activity.now_ms);
            }
        }
        actions
    }

    #[test]
    fn the_ballast_follows_the_reserve_and_leaves_half_of_a_low_disk() {
        let resized =
            |free, ballast, reserve| level(free, ballast, reserve).new_ballast_bytes().map(|bytes| bytes >> 20);
        assert_eq!([resized(999, 0, 192), resized(999, 32, 200), resized(999, 32, 960)], [Some(32), None, Some(160)]);
        assert_eq!([resized(7, 0, 192), resized(33, 0, 192), resized(17, 16, 192)], [None, Some(16), None]);
        assert_eq!([resized(0, 32, 192), resized(0, 160, 192), resized(999, 160, 192)], [None, None, Some(32)]);
        assert_eq!(resized(99, 0, 40), Some(20));
    }

    #[test]
    fn work_on_a_low_disk_uses_the_free_space_first_and_keeps_what_it_gets() {
        let check = |free, ballast, demand| {
            step(&mut SpacePlanner::new(1), level(free, ballast, 192), demand, Activity::default())
        };
        assert_eq!([check(32, 32, Running), check(31, 32, Lingering), check(31, 32, Idle)], [[]; 3]);
        assert_eq!(check(31, 32, Running), [ReleaseBallast]);
        assert_eq!([check(64, 0, Running), check(64, 0, Lingering)], [[]; 2]);
        assert_eq!([check(64, 0, Idle), check(999, 0, Running)], [[ResizeBallast { disk: 0, bytes: 32 << 20 }]; 2]);
    }

    #[test]
    fn a_commit_that_lasts_on_a_low_disk_gets_the_ballast() {
        let planner = &mut SpacePlanner::new(1);
        let mut check = |free, commit| {
            step(planner, level(free, 32, 192), Idle, Activity { running_commit: Some(commit), ..Activity::default() })
        };
        assert_eq!([check(9, 1), check(9, 2), check(999, 2)], [[]; 3]);
        assert_eq!(check(9, 2), [UnblockCommit]);
    }

    #[test]
    fn the_wal_shrinks_for_each_new_cause_and_after_a_pause_until_it_is_small() {
        let (planner, applied) = (&mut SpacePlanner::new(1), Index::new(7));
        let mut check = |now_ms, demand, wal_bytes| {
            step(planner, level(40, 32, 192), demand, Activity { now_ms, wal_bytes, applied, ..Activity::default() })
        };
        let large = SHRUNK_BYTES_MAX + 1;
        assert_eq!(check(0, Idle, large), []);
        assert_eq!(check(1, Running, large), [ShrinkWal(ShrinkCause::WorkRuns { applied })]);
        assert_eq!(check(2, Running, large), []);
        assert_eq!(check(3, Lingering, large), [ShrinkWal(ShrinkCause::WorkEnded { applied })]);
        assert_eq!(check(4, Idle, large), [ShrinkWal(ShrinkCause::Unfinished)]);
        assert_eq!(check(4 + RETRY_PAUSE_MS, Idle, large), []);
        assert_eq!(check(5 + RETRY_PAUSE_MS, Idle, large), [ShrinkWal(ShrinkCause::Unfinished)]);
        assert_eq!([check(90_000, Idle, SHRUNK_BYTES_MAX), check(99_000, Idle, large)], [[]; 2]);
    }

    #[test]
    fn a_failed_allocation_pauses_only_its_own_disk() {
        let mut planner = SpacePlanner::new(2);
        planner.allocated(0, Allocation::Failed { at_ms: 5 });
        let mut count = |now_ms| {
            let (levels, activity) = (&[Some(level(999, 0, 192)); 2], Activity { now_ms, ..Activity::default() });
            planner.step(Observation { levels, is_low: false, demand: Idle, activity }).len()
        };
        assert_eq!([count(4 + RETRY_PAUSE_MS), count(5 + RETRY_PAUSE_MS)], [1, 2]);
    }
}
