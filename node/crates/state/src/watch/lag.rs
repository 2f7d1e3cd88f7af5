//! The server's own lag behind its commits, and the backpressure on writers that bounds it.
//!
//! Only prefetches slow writers. There is at most one for each change, however many watch it. Unread responses, fan-out
//! and catching up depend on clients, and never count.

use std::time::Duration;

use kuorum_base::clock::in_flight::InFlight;
use parking_lot::Mutex;

/// A write waits for as long as the oldest prefetch has taken beyond this.
const TOLERATED: Duration = Duration::from_millis(5);
/// The longest wait, so that a read that hangs stops no writes.
const DELAY_MAX: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct WatchLag {
    pub(super) prefetches: InFlight,
    /// The longest wait of a change since the last sweep, and between the last two.
    // A lock, since the watch thread and its pool record, and a scrape reads.
    peaks: Mutex<[Duration; 2]>,
}

impl WatchLag {
    pub(super) fn record(&self, waited: Duration) {
        let peak = &mut self.peaks.lock()[0];
        *peak = waited.max(*peak);
    }

    pub(super) fn sweep(&self) {
        let peaks = &mut *self.peaks.lock();
        *peaks = [Duration::ZERO, peaks[0]];
    }

    pub(super) fn recent(&self) -> Duration {
        let peaks = *self.peaks.lock();
        peaks.into_iter().fold(self.prefetches.oldest(), Duration::max)
    }

    pub(super) fn write_delay(&self) -> Duration {
        delay_for(self.prefetches.oldest())
    }
}

fn delay_for(lag: Duration) -> Duration {
    lag.saturating_sub(TOLERATED).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_only_for_an_unfinished_prefetch_and_within_a_bound() {
        assert_eq!([4, 6, 30, 9_000].map(|ms| delay_for(Duration::from_millis(ms)).as_millis()), [0, 1, 25, 50]);
        let lag = WatchLag::default();
        lag.record(Duration::from_secs(3));
        assert_eq!((lag.recent(), lag.write_delay()), (Duration::from_secs(3), Duration::ZERO));
        let timer = lag.prefetches.begin();
        while timer.begun.elapsed() <= TOLERATED {
            std::thread::yield_now();
        }
        assert!(lag.write_delay() > Duration::ZERO);
        drop(timer);
        assert_eq!(lag.write_delay(), Duration::ZERO);
    }
}
