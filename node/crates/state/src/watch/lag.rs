//! The server's own lag behind its commits, and the backpressure on writers that bounds it.
//!
//! Only prefetches slow writers. There is at most one for each change, however many watch it. Unread responses, fan-out and
//! catching up depend on clients, and never count.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use parking_lot::Mutex;

/// A write waits for as long as the oldest prefetch has taken beyond this.
const TOLERATED: Duration = Duration::from_millis(5);
/// The longest wait, so that a read that hangs stops no writes.
const DELAY_MAX: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct WatchLag {
    /// Spares writers the lock while no prefetch runs.
    is_prefetching: AtomicBool,
    // A lock, since writers must see a prefetch age while the watch thread is busy or asleep.
    state: Mutex<LagState>,
}

#[derive(Default)]
struct LagState {
    prefetches: BTreeMap<u64, Stopwatch>,
    next: u64,
    /// The longest wait of a change since the last sweep, and between the last two.
    peaks: [Duration; 2],
}

/// Counts a prefetch as unfinished until it is dropped.
pub(super) struct PrefetchTimer(Arc<WatchLag>, u64);

impl WatchLag {
    pub(super) fn begin_prefetch(self: &Arc<Self>) -> PrefetchTimer {
        let state = &mut *self.state.lock();
        state.next += 1;
        state.prefetches.insert(state.next, Stopwatch::start());
        self.is_prefetching.store(true, Ordering::Relaxed);
        PrefetchTimer(Arc::clone(self), state.next)
    }

    pub(super) fn record(&self, waited: Duration) {
        let peak = &mut self.state.lock().peaks[0];
        *peak = waited.max(*peak);
    }

    pub(super) fn sweep(&self) {
        let peaks = &mut self.state.lock().peaks;
        *peaks = [Duration::ZERO, peaks[0]];
    }

    pub(super) fn recent(&self) -> Duration {
        let peaks = self.state.lock().peaks;
        peaks.into_iter().fold(self.oldest_prefetch(), Duration::max)
    }

    pub(super) fn write_delay(&self) -> Duration {
        delay_for(self.oldest_prefetch())
    }

    fn oldest_prefetch(&self) -> Duration {
        if !self.is_prefetching.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        self.state.lock().prefetches.first_key_value().map_or(Duration::ZERO, |(_, begun)| begun.elapsed())
    }
}

fn delay_for(lag: Duration) -> Duration {
    lag.saturating_sub(TOLERATED).min(DELAY_MAX)
}

impl Drop for PrefetchTimer {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        let begun = state.prefetches.remove(&self.1).expect("only its timer removes a prefetch");
        state.peaks[0] = state.peaks[0].max(begun.elapsed());
        self.0.is_prefetching.store(!state.prefetches.is_empty(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_only_for_an_unfinished_prefetch_and_within_a_bound() {
        assert_eq!([4, 6, 30, 9_000].map(|ms| delay_for(Duration::from_millis(ms)).as_millis()), [0, 1, 25, 50]);
        let lag = Arc::new(WatchLag::default());
        lag.record(Duration::from_secs(3));
        assert_eq!((lag.recent(), lag.write_delay()), (Duration::from_secs(3), Duration::ZERO));
        let (timer, begun) = (lag.begin_prefetch(), Stopwatch::start());
        while begun.elapsed() <= TOLERATED {
            std::thread::yield_now();
        }
        assert!(lag.write_delay() > Duration::ZERO);
        drop(timer);
        assert_eq!(lag.write_delay(), Duration::ZERO);
    }
}
