//! Limits the CPU share of a long scan, and the disk time of a long copy, while clients write.
//!
//! On a small machine a scan at full speed takes a quarter of the writes, whatever its priority. So once it has used a
//! second of CPU, it sleeps between time slices. A slice counts with its CPU time, so a thread that waits for a core is
//! not slowed further.

use std::cell::RefCell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::clock::Stopwatch;
use crate::copy::pace;

/// Work that needs less CPU time than this is never paused.
const UNPACED_CPU: Duration = Duration::from_secs(1);
/// The share of all cores that longer work gets while clients write.
const CPU_PERCENT: u32 = 6;
const SLICE: Duration = Duration::from_millis(2);
/// The longest sleep. One step of the work may take far longer than a slice.
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// How often the work is asked whether it has become urgent.
const URGENCY_POLL: Duration = Duration::from_millis(200);

thread_local! {
    static PACER: RefCell<Option<Pacer>> = const { RefCell::new(None) };
}

struct Pacer {
    cores: u32,
    /// The thread's CPU time when the work began.
    cpu_at_start: Duration,
    slice: Slice,
    is_urgent: Box<dyn Fn() -> bool>,
    urgency_polled: Option<Stopwatch>,
}

/// The clocks and the WAL at the start of a time slice.
struct Slice {
    wall: Stopwatch,
    cpu: Duration,
    wal_entries: u64,
}

/// Runs work that calls [`pause_if_due`]. Once `is_urgent` returns true, the rest runs at full speed.
pub fn paced<T>(is_urgent: impl Fn() -> bool + 'static, work: impl FnOnce() -> T) -> T {
    let cores = u32::try_from(crate::machine::cores()).unwrap_or(u32::MAX);
    let slice = Slice::start();
    PACER.set(Some(Pacer {
        cores,
        cpu_at_start: slice.cpu,
        slice,
        is_urgent: Box::new(is_urgent),
        urgency_polled: None,
    }));
    let outcome = work();
    PACER.set(None);
    outcome
}

/// Sleeps if the calling thread runs [`paced`] work that is above its share.
pub fn pause_if_due() {
    PACER.with_borrow_mut(|slot| {
        let Some(pacer) = slot.as_mut().filter(|pacer| pacer.slice.wall.elapsed() >= SLICE) else { return };
        let (wall, next) = (pacer.slice.wall.elapsed(), Slice::start());
        let has_writes = next.wal_entries != pacer.slice.wal_entries;
        if !has_writes || next.cpu - pacer.cpu_at_start < UNPACED_CPU {
            pacer.slice = next;
        } else if pacer.has_become_urgent() {
            *slot = None;
        } else {
            std::thread::sleep(sleep_after(next.cpu - pacer.slice.cpu, wall, pacer.cores));
            pacer.slice = Slice::start();
        }
    });
}

/// Leaves the disk to the WAL for as long as a write of [`paced`] work has taken, if clients write.
pub fn rest_after_write(took: Duration) {
    PACER.with_borrow_mut(|slot| {
        let Some(pacer) = slot.as_mut().filter(|pacer| pacer.slice.wal_entries != pace::wal_entries()) else { return };
        if pacer.has_become_urgent() {
            *slot = None;
        } else {
            std::thread::sleep(took.min(SLEEP_MAX));
        }
    });
}

impl Pacer {
    fn has_become_urgent(&mut self) -> bool {
        if self.urgency_polled.is_some_and(|polled| polled.elapsed() < URGENCY_POLL) {
            return false;
        }
        self.urgency_polled = Some(Stopwatch::start());
        (self.is_urgent)()
    }
}

impl Slice {
    fn start() -> Self {
        let cpu = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative");
        Self { wall: Stopwatch::start(), cpu, wal_entries: pace::wal_entries() }
    }
}

/// The sleep that brings a slice down to the share.
fn sleep_after(cpu: Duration, wall: Duration, cores: u32) -> Duration {
    (cpu * 100 / CPU_PERCENT.saturating_mul(cores)).saturating_sub(wall).min(SLEEP_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_above_its_share_of_all_cores_sleeps() {
        let sleep_ms = |cpu_ms, wall_ms, cores| {
            sleep_after(Duration::from_millis(cpu_ms), Duration::from_millis(wall_ms), cores).as_millis()
        };
        assert_eq!([sleep_ms(1, 1, 2), sleep_ms(1, 4, 2), sleep_ms(1, 1, 4)], [7, 4, 3]);
        // It was starved already, or the machine has cores to spare.
        assert_eq!([sleep_ms(1, 10, 2), sleep_ms(1, 1, 32)], [0, 0]);
        assert_eq!(sleep_ms(900, 900, 2), SLEEP_MAX.as_millis());
    }
}
