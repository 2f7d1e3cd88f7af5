//! Slows commits down while flushes or merges are behind.
//!
//! Two things have a bound: the write buffer, and the runs in L0. Each leaves headroom for some more bytes. Below a
//! threshold, commits get a rate in proportion to that headroom. So the delay grows smoothly, and a commit stops only
//! if the disk does.

use std::time::Duration;

/// From this many runs in L0 on, merges count as behind. Each run costs a scan one more seek.
pub(super) const L0_RUNS_MANY: usize = 16;
/// Commits stop at this many runs. Earlier releases stop at 30, and must be able to continue with the store.
const L0_RUNS_MAX: usize = 28;
/// This many more runs are allowed while no merge can run, so that deletes and compactions go on. A manifest holds 255.
pub(super) const L0_RUNS_BLOCKED: usize = 200;
/// The time for which the headroom should last: some flushes, or a merge of L0.
const BUFFER_HORIZON: Duration = Duration::from_millis(250);
const L0_HORIZON: Duration = Duration::from_secs(4);
/// The longest delay of one commit. A very large batch would otherwise wait for longer than the work ahead of it takes.
const DELAY_MAX: Duration = Duration::from_millis(50);

/// How much is waiting for a flush or a merge.
#[derive(Clone, Copy)]
pub(super) struct Backlog {
    /// The weight of the active buffer. It may reach twice that of a full one.
    pub(super) buffer_bytes: u64,
    /// The weight of a full buffer.
    pub(super) full_bytes: u64,
    pub(super) l0_runs: usize,
}

impl Backlog {
    /// Whether commits must wait.
    pub(super) fn is_full(self) -> bool {
        self.buffer_headroom() == 0 || self.l0_headroom() == 0
    }

    /// The pause after a commit that has added this weight.
    pub(super) fn delay(self, added_bytes: u64) -> Duration {
        let l0_threshold = (L0_RUNS_MAX - L0_RUNS_MANY) as u64 * self.full_bytes;
        let delay = |headroom: u64, threshold: u64, horizon: Duration| {
            let at = |headroom: u64| horizon.as_nanos() * u128::from(added_bytes) / u128::from(headroom.max(1));
            Duration::from_nanos(u64::try_from(at(headroom).saturating_sub(at(threshold))).unwrap_or(u64::MAX))
        };
        let for_buffer = delay(self.buffer_headroom(), self.full_bytes, BUFFER_HORIZON);
        for_buffer.max(delay(self.l0_headroom(), l0_threshold, L0_HORIZON)).min(DELAY_MAX)
    }

    fn buffer_headroom(self) -> u64 {
        (2 * self.full_bytes).saturating_sub(self.buffer_bytes)
    }

    fn l0_headroom(self) -> u64 {
        (L0_RUNS_MAX.saturating_sub(self.l0_runs) as u64 * self.full_bytes).saturating_sub(self.buffer_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::StorageLimits;

    #[test]
    fn the_delay_grows_from_zero_with_either_backlog() {
        let full_bytes = StorageLimits::SMALL.full_buffer_bytes;
        let delay = |eighths: u64, l0_runs| {
            let backlog = Backlog { buffer_bytes: full_bytes / 8 * eighths, full_bytes, l0_runs };
            (!backlog.is_full()).then(|| backlog.delay(full_bytes / 1_000))
        };
        assert_eq!([delay(8, L0_RUNS_MANY - 1), delay(0, L0_RUNS_MANY)], [Some(Duration::ZERO); 2]);
        let by_buffer: Vec<_> = (8..16).map(|eighths| delay(eighths, 0).unwrap()).collect();
        let by_l0: Vec<_> = (L0_RUNS_MANY..L0_RUNS_MAX).map(|runs| delay(0, runs).unwrap()).collect();
        for delays in [by_buffer, by_l0] {
            assert!(delays.is_sorted_by(|a, b| a < b) && delays[1] < delays[delays.len() - 1] / 20, "{delays:?}");
        }
        assert_eq!([delay(16, 0), delay(0, L0_RUNS_MAX)], [None; 2]);
    }
}
