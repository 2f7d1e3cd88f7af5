//! The epoch ticker: the thread that makes running plugins check their deadlines.
//!
//! A call runs until the next tick without a look at the clock. Nearly all calls end long before that, so ticks are
//! rare, and the thread parks as soon as a period has passed without a call. A call that does see a tick takes a
//! [`TickerHold`], and gets a tick each millisecond until it ends.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Duration;

pub(super) const TICK: Duration = Duration::from_millis(1);
/// The period while calls are short. A tenth of the default deadline.
const SLOW_TICK_MS: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TickRate {
    Parked,
    Slow,
    /// Each [`TICK`].
    Fast,
}

impl TickRate {
    const ALL: [Self; 3] = [Self::Parked, Self::Slow, Self::Fast];
}

/// All accesses are sequentially consistent. So either the thread sees a call before it waits, or the call sees its
/// pace.
#[derive(Default)]
pub(super) struct EpochTicker {
    /// The fastest pace that a call has asked for in this period.
    wanted: AtomicU8,
    /// The pace of this period.
    pace: AtomicU8,
    holds: AtomicUsize,
    stopped: AtomicBool,
    thread: OnceLock<Thread>,
}

/// Keeps the ticker at its fast pace until it is dropped.
pub(super) struct TickerHold(Arc<EpochTicker>);

impl Drop for TickerHold {
    fn drop(&mut self) {
        self.0.holds.fetch_sub(1, Ordering::SeqCst);
    }
}

impl EpochTicker {
    /// Asks for a tick within this deadline. The call must have set its epoch deadline before.
    #[inline]
    pub(super) fn request_tick(&self, deadline_ms: u32) {
        self.request(if deadline_ms < SLOW_TICK_MS { TickRate::Fast } else { TickRate::Slow });
    }

    pub(super) fn hold(self: &Arc<Self>) -> TickerHold {
        self.holds.fetch_add(1, Ordering::SeqCst);
        self.request(TickRate::Fast);
        TickerHold(Arc::clone(self))
    }

    #[inline]
    fn request(&self, pace: TickRate) {
        // Only the first call of a period writes, so that I/O workers share the cache line.
        if self.wanted.load(Ordering::SeqCst) < pace as u8 {
            self.wanted.fetch_max(pace as u8, Ordering::SeqCst);
            if self.pace.load(Ordering::SeqCst) < pace as u8 {
                self.unpark();
            }
        }
    }

    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.unpark();
    }

    #[cold]
    fn unpark(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Names the thread that calls [`EpochTicker::run`]. Must precede the first request.
    pub(super) fn set_thread(&self, thread: &Thread) {
        self.thread.get_or_init(|| thread.clone());
    }

    pub(super) fn run(&self, tick: impl Fn()) {
        while !self.stopped.load(Ordering::SeqCst) {
            match self.begin_period() {
                TickRate::Parked => {
                    std::thread::park();
                    continue;
                }
                TickRate::Slow => std::thread::park_timeout(SLOW_TICK_MS * TICK),
                TickRate::Fast => std::thread::sleep(TICK),
            }
            tick();
        }
    }

    /// Takes the requests so far, and returns the pace that serves them.
    fn begin_period(&self) -> TickRate {
        let wanted = self.wanted.swap(TickRate::Parked as u8, Ordering::SeqCst);
        let pace = if self.holds.load(Ordering::SeqCst) > 0 { TickRate::Fast as u8 } else { wanted };
        self.pace.store(pace, Ordering::SeqCst);
        // A request since the swap may have seen the pace of the last period.
        TickRate::ALL[usize::from(pace.max(self.wanted.load(Ordering::SeqCst)))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_parks_after_one_period_without_a_call() {
        let ticker = EpochTicker::default();
        assert_eq!(ticker.begin_period(), TickRate::Parked);
        (0..3).for_each(|_| ticker.request_tick(100));
        assert_eq!([ticker.begin_period(), ticker.begin_period()], [TickRate::Slow, TickRate::Parked]);
    }

    #[test]
    fn a_short_deadline_gets_a_fast_tick() {
        let ticker = EpochTicker::default();
        [100, SLOW_TICK_MS - 1, 100].into_iter().for_each(|deadline_ms| ticker.request_tick(deadline_ms));
        assert_eq!([ticker.begin_period(), ticker.begin_period()], [TickRate::Fast, TickRate::Parked]);
    }

    #[test]
    fn it_ticks_fast_until_the_last_hold_ends() {
        let ticker = Arc::new(EpochTicker::default());
        for hold in [ticker.hold(), ticker.hold()] {
            assert_eq!([ticker.begin_period(), ticker.begin_period()], [TickRate::Fast; 2]);
            drop(hold);
        }
        assert_eq!(ticker.begin_period(), TickRate::Parked);
    }

    #[test]
    fn each_request_is_followed_by_a_tick() {
        let (ticker, (ticked, ticks)) = (EpochTicker::default(), crossbeam_channel::unbounded());
        std::thread::scope(|scope| {
            ticker.set_thread(scope.spawn(|| ticker.run(|| ticked.send(()).unwrap())).thread());
            let is_ticked = [1, 100, 1, 1].into_iter().cycle().take(40).all(|deadline_ms| {
                ticks.try_iter().for_each(drop);
                ticker.request_tick(deadline_ms);
                ticks.recv_timeout(Duration::from_secs(60)).is_ok()
            });
            ticker.stop();
            assert!(is_ticked);
        });
    }
}
