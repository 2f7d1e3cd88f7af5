//! Throttling of threads that do long background work in parallel with requests.
//!
//! A low priority alone does not protect requests. While such a thread runs, request threads wake up later and the disk
//! is busy with its writes. So it works in short time slices. A copy of the store then follows its
//! [pace](crate::copy::pace). Other work only yields the CPU.
//!
//! In Kuorum's own tests, work at a low priority would starve beside other tests. So they [`keep_normal_priority`].
//! The pace stays as it is, since its rests end on any machine.

use std::cell::Cell;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Stopwatch;

/// The nice value of threads whose work is less urgent than requests and may occupy a core for seconds.
pub const NICENESS: i32 = 10;
/// The length of a paced thread's time slice, unless one step of the work takes longer.
const SLICE: Duration = Duration::from_millis(1);
/// The usual length of a time slice before a yield. The OS scheduler alone lets other threads wait for milliseconds.
const YIELDING_SLICE: Duration = Duration::from_micros(200);
/// After a long yield, the next slice is the yield's duration divided by this.
const YIELD_PER_SLICE: u32 = 8;
/// The longest slice before a yield. The OS scheduler preempts the thread sooner.
const YIELDING_SLICE_MAX: Duration = Duration::from_millis(10);

/// The action of a thread when its time slice ends.
#[derive(Clone, Copy)]
enum Pause {
    Call(fn()),
    Yield { after: Duration },
}

static KEEPS_NORMAL_PRIORITY: LazyLock<AtomicBool> = LazyLock::new(|| {
    let value = normal_priority_variable().and_then(std::env::var_os);
    AtomicBool::new(value.is_some_and(|value| value == "1"))
});

thread_local! {
    static CURRENT_SLICE: Cell<Option<(Pause, Stopwatch)>> = const { Cell::new(None) };
}

/// Names the variable that, at `1`, makes a process begin with [`keep_normal_priority`]. It is for child processes and
/// unit tests, which have no flag.
#[cfg(any(test, feature = "testing"))]
fn normal_priority_variable() -> Option<&'static str> {
    Some("KUORUM_TEST_NORMAL_PRIORITY")
}

/// A release obeys no test variable.
#[cfg(not(any(test, feature = "testing")))]
fn normal_priority_variable() -> Option<&'static str> {
    None
}

/// Makes all later background work of this process run at normal priority, without yields. Only for tests.
pub fn keep_normal_priority() {
    KEEPS_NORMAL_PRIORITY.store(true, Ordering::Relaxed);
}

pub fn keeps_normal_priority() -> bool {
    KEEPS_NORMAL_PRIORITY.load(Ordering::Relaxed)
}

/// Returns the variable that passes [`keep_normal_priority`] on to a child process. It is `None` at the shipped
/// priorities, and in a release.
pub fn child_environment() -> Option<(&'static str, &'static str)> {
    let name = normal_priority_variable()?;
    keeps_normal_priority().then_some((name, "1"))
}

/// Lowers the calling thread's priority; on Linux the nice value is per thread. A failure is ignored, since it only
/// makes requests slower.
pub fn lower_priority(niceness: i32) {
    if !keeps_normal_priority() {
        rustix::process::setpriority_process(None, niceness).ok();
    }
}

/// Adds to the calling thread's nice value.
pub fn lower_priority_by(increment: i32) -> io::Result<()> {
    if !keeps_normal_priority() {
        rustix::process::nice(increment)?;
    }
    Ok(())
}

/// Runs work on the calling thread, and calls `pause` after each time slice.
pub(crate) fn paced<T>(pause: fn(), work: impl FnOnce() -> T) -> T {
    let outer = CURRENT_SLICE.replace(Some((Pause::Call(pause), Stopwatch::start())));
    let outcome = work();
    CURRENT_SLICE.set(outer);
    outcome
}

/// Makes the calling thread yield after each time slice.
pub fn enable_yielding() {
    CURRENT_SLICE.set(Some((Pause::Yield { after: YIELDING_SLICE }, Stopwatch::start())));
}

/// Whether the calling thread is throttled.
pub fn is_enabled() -> bool {
    CURRENT_SLICE.get().is_some()
}

/// Pauses if the calling thread is throttled and its time slice has ended. Long loops call this while they hold no
/// lock.
pub fn pause_if_due() {
    let Some((pause, began)) = CURRENT_SLICE.get() else { return };
    let slice = began.elapsed();
    let next = match pause {
        Pause::Call(call) if slice >= SLICE => {
            call();
            pause
        }
        Pause::Yield { after } if slice >= after && !keeps_normal_priority() => {
            let yielded = Stopwatch::start();
            std::thread::yield_now();
            Pause::Yield { after: slice_after_yield(yielded.elapsed()) }
        }
        Pause::Call(_) | Pause::Yield { .. } => return,
    };
    CURRENT_SLICE.set(Some((next, Stopwatch::start())));
}

/// The length of the slice after a yield of this duration.
///
/// Linux charges a thread that yields for its whole turn. Beside threads that never block, a thread with short slices
/// would get a fifth of the CPU that its priority grants, and its caller would time out. Request threads block soon, so
/// beside them a yield is short and so is the slice.
fn slice_after_yield(yielded: Duration) -> Duration {
    (yielded / YIELD_PER_SLICE).clamp(YIELDING_SLICE, YIELDING_SLICE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_yield_earns_a_longer_slice() {
        let slice_us = |yielded_us| slice_after_yield(Duration::from_micros(yielded_us)).as_micros();
        assert_eq!([0, 1_600, 4_000, 72_000, 60_000_000].map(slice_us), [200, 200, 500, 9_000, 10_000]);
    }
}
