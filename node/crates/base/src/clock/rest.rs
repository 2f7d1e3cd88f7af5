//! Throttling of threads that do long background work in parallel with requests.
//!
//! A low priority alone does not protect requests. While such a thread runs, request threads wake up later and the disk is
//! busy with its writes. So it works in short time slices. If no caller waits for the result, the thread sleeps for longer than
//! each slice took. Otherwise it only yields the CPU.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Stopwatch;

/// The nice value of threads whose work is less urgent than requests and may occupy a core for seconds.
pub const NICENESS: i32 = 10;
/// The length of a time slice before a sleep, unless one step of the work takes longer.
const TURN: Duration = Duration::from_millis(1);
/// A sleep is this many times as long as the slice before it.
const REST_PER_TURN: u32 = 4;
/// The same factor after a slice in which clients wrote. Writes nearly stall during a slice, and must lose less than 10%.
const REST_PER_BUSY_TURN: u32 = 14;
/// The longest slice that counts toward a sleep. A thread that was blocked did not work all the time.
const TURN_MAX: Duration = Duration::from_millis(50);
/// The length of a time slice before a yield. The OS scheduler alone lets other threads wait for milliseconds.
const YIELDING_TURN: Duration = Duration::from_micros(200);

/// What a thread does when its time slice ends.
#[derive(Clone, Copy)]
enum Pause {
    Rest,
    Yield,
}

/// Whether the WAL was written since the last sleep. A process has only one thread that sleeps this way.
static IS_BUSY: AtomicBool = AtomicBool::new(false);

thread_local! {
    static TURN_UNDER_WAY: Cell<Option<(Pause, Stopwatch)>> = const { Cell::new(None) };
}

/// Lowers the calling thread's priority; on Linux the nice value is per thread. A failure is ignored, since it only makes
/// requests slower.
pub fn be_nice(niceness: i32) {
    rustix::process::setpriority_process(None, niceness).ok();
}

/// Records a WAL write, which means that clients are waiting for the disk.
pub fn note_write() {
    IS_BUSY.store(true, Ordering::Relaxed);
}

/// Makes the calling thread sleep after each time slice.
pub fn begin() {
    TURN_UNDER_WAY.set(Some((Pause::Rest, Stopwatch::start())));
}

/// Makes the calling thread yield after each time slice.
pub fn begin_yielding() {
    TURN_UNDER_WAY.set(Some((Pause::Yield, Stopwatch::start())));
}

/// Pauses if the calling thread is throttled and its time slice has ended. Long loops call this while they hold no lock.
pub fn if_due() {
    let Some((pause, began)) = TURN_UNDER_WAY.get() else { return };
    let turn = began.elapsed();
    match pause {
        Pause::Rest if turn >= TURN => {
            let times = if IS_BUSY.load(Ordering::Relaxed) { REST_PER_BUSY_TURN } else { REST_PER_TURN };
            std::thread::sleep(turn.min(TURN_MAX) * times);
            IS_BUSY.store(false, Ordering::Relaxed);
        }
        Pause::Yield if turn >= YIELDING_TURN => std::thread::yield_now(),
        Pause::Rest | Pause::Yield => return,
    }
    TURN_UNDER_WAY.set(Some((pause, Stopwatch::start())));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_threads_that_asked_for_it_rest() {
        let resting = |turn: Option<Duration>| {
            let rested = std::thread::spawn(move || {
                if let Some(turn) = turn {
                    begin();
                    std::thread::sleep(turn);
                }
                let rest = Stopwatch::start();
                if_due();
                rest.elapsed()
            });
            rested.join().unwrap()
        };
        assert!(resting(Some(TURN)) >= TURN * REST_PER_TURN);
        // A busy machine may delay some attempts, but not all.
        assert!((0..100).any(|_| resting(None) < TURN));
    }
}
