//! Pauses of threads that have long work to do beside requests.
//!
//! A low priority alone does not help requests enough. Wherever such a thread works, those of requests wake up later, and
//! the disk is busy with what it writes. So it works in short turns. If nobody waits for it, it rests for longer than each turn
//! took. If somebody does, it only lets others go first.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Stopwatch;

/// The nice value of threads whose work can wait for requests, also where it takes a core for seconds.
pub const NICENESS: i32 = 10;
/// The length of a turn before a rest, unless one step of the work takes longer.
const TURN: Duration = Duration::from_millis(1);
/// Rests are so many times as long as the turn before.
const REST_PER_TURN: u32 = 4;
/// The same after a turn in which clients wrote. Their writes all but stand still during a turn, and are to lose less than a tenth.
const REST_PER_BUSY_TURN: u32 = 14;
/// The longest turn that is rested for. A thread that waited for something did not work all the time.
const TURN_MAX: Duration = Duration::from_millis(50);
/// The length of a turn before others go first. By itself the system lets them wait for milliseconds.
const YIELDING_TURN: Duration = Duration::from_micros(200);

/// The pause that a thread makes when its turn is over.
#[derive(Clone, Copy)]
enum Pause {
    Rest,
    Yield,
}

/// Whether the log was written since the last rest. A process has one thread that rests.
static IS_BUSY: AtomicBool = AtomicBool::new(false);

thread_local! {
    static TURN_UNDER_WAY: Cell<Option<(Pause, Stopwatch)>> = const { Cell::new(None) };
}

/// Lets the threads of requests go first. On Linux this sets the nice value of this thread alone. Without the permission all
/// works, but requests get slower meanwhile.
pub fn be_nice(niceness: i32) {
    rustix::process::setpriority_process(None, niceness).ok();
}

/// Notes that the log is written, so that clients wait for the disk.
pub fn note_write() {
    IS_BUSY.store(true, Ordering::Relaxed);
}

/// Makes this thread one that rests.
pub fn begin() {
    TURN_UNDER_WAY.set(Some((Pause::Rest, Stopwatch::start())));
}

/// Makes this thread one that lets others go first.
pub fn begin_yielding() {
    TURN_UNDER_WAY.set(Some((Pause::Yield, Stopwatch::start())));
}

/// Pauses if this thread is one that does, and its turn is over. Long loops call this where they hold no lock.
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
        // The machine may be busy, but not each time.
        assert!((0..100).any(|_| resting(None) < TURN));
    }
}
