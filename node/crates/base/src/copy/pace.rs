//! Makes backups, their verification and Raft snapshots rest while they harm clients.
//!
//! All paced threads of a process rest at the same time, so that the controller can compare work with rest. Their long
//! loops call [`throttle::pause_if_due`]. They keep their priority: a lower one would defeat their minimum rate.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use super::controller::{Controller, Span};
use crate::clock::{Stopwatch, throttle};
use crate::machine;

/// The least work between two decisions. A CPU quota applies to periods of 100 ms.
const SLICE: Duration = Duration::from_millis(10);
/// How often the CPU quota is read. Kubernetes changes it when it resizes a pod in place.
const QUOTA_INTERVAL: Duration = Duration::from_secs(5);

static WAL_ENTRIES: AtomicU64 = AtomicU64::new(0);
static WAL_BYTES: AtomicU64 = AtomicU64::new(0);
/// The squared microseconds of the WAL writes that began during work, and during a rest.
static WORK_WAL_SQUARES: AtomicU64 = AtomicU64::new(0);
static REST_WAL_SQUARES: AtomicU64 = AtomicU64::new(0);
static IS_RESTING: AtomicBool = AtomicBool::new(false);
// A lock, since any paced thread may end a slice. Each takes it once a millisecond at most.
static STATE: LazyLock<Mutex<State>> = LazyLock::new(|| Mutex::new(State::new()));

thread_local! {
    /// The thread takes no rest while [`WAL_BYTES`] is above this.
    static RESTS_UNTIL: Cell<u64> = const { Cell::new(u64::MAX) };
    static STEPS: RefCell<Option<Steps>> = const { RefCell::new(None) };
}

/// Counts the steps of some work. It stands still while that work hangs. Cheap to clone.
#[derive(Clone, Default)]
pub struct Steps(Arc<AtomicU64>);

/// A write to the WAL that has begun.
pub struct WalWrite {
    began: Stopwatch,
    squares: &'static AtomicU64,
}

type CallCounter = Box<dyn Fn() -> u64 + Send>;

struct State {
    controller: Controller,
    /// The time since the CPU quota was read, up to the present span.
    quota_age: Duration,
    /// The calls of [`run`] that have not returned.
    running: usize,
    /// The clocks and counters when the present span began.
    began: Stopwatch,
    requests: u64,
    cpu: Duration,
    /// The CPU time of a child in the present span.
    child_cpu: Duration,
    /// The length of that span, if it is a rest.
    rest: Option<Duration>,
    /// Whether a copy below its minimum rate has worked in that rest. It is then no measure of a time without copies.
    is_rest_broken: bool,
    calls: Option<CallCounter>,
}

/// Runs work at the controller's pace, and counts its steps in `steps`.
pub fn run<T>(steps: Option<&Steps>, work: impl FnOnce() -> T) -> T {
    STATE.lock().enter();
    let outer = STEPS.replace(steps.cloned());
    let outcome = throttle::paced(pause, work);
    STEPS.set(outer);
    STATE.lock().running -= 1;
    outcome
}

/// Names the counter of the clients' calls. Without one, only writes are seen.
pub fn count_calls_with(calls: impl Fn() -> u64 + Send + 'static) {
    STATE.lock().calls = Some(Box::new(calls));
}

/// The rest that a child process must take now. It has kept a core busy for `ran` since the last call.
pub fn rest_of_child(ran: Duration) -> Option<Duration> {
    let mut state = STATE.lock();
    state.child_cpu += ran;
    state.rest_to_take(is_behind())
}

/// Sleeps through the present rest, or one that is due.
fn pause() {
    STEPS.with_borrow(|steps| steps.iter().for_each(Steps::add));
    let left = STATE.lock().rest_to_take(is_behind());
    if let Some(left) = left {
        std::thread::sleep(left);
        // Ends the rest before any work is done.
        STATE.lock().rest_left();
    }
}

/// Whether the calling thread's copy is below its minimum rate.
fn is_behind() -> bool {
    wal_bytes() > RESTS_UNTIL.get()
}

pub(crate) fn wal_entries() -> u64 {
    WAL_ENTRIES.load(Ordering::Relaxed)
}

pub(super) fn wal_bytes() -> u64 {
    WAL_BYTES.load(Ordering::Relaxed)
}

pub(super) fn rest_until(wal_bytes: u64) {
    RESTS_UNTIL.set(wal_bytes);
}

impl Steps {
    pub fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl WalWrite {
    /// A write counts for the span in which it begins. A stall that work has caused often ends in the next rest.
    pub fn begin() -> Self {
        let squares = if IS_RESTING.load(Ordering::Relaxed) { &REST_WAL_SQUARES } else { &WORK_WAL_SQUARES };
        Self { began: Stopwatch::start(), squares }
    }

    /// Returns its duration.
    pub fn end(self, entries: usize, bytes: u64) -> Duration {
        let took = self.began.elapsed();
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        self.squares.fetch_add(u64::from(micros).pow(2), Ordering::Relaxed);
        WAL_ENTRIES.fetch_add(entries as u64, Ordering::Relaxed);
        WAL_BYTES.fetch_add(bytes, Ordering::Relaxed);
        took
    }
}

impl State {
    fn new() -> Self {
        Self {
            controller: Controller::new(machine::cpu_quota()),
            quota_age: Duration::ZERO,
            running: 0,
            began: Stopwatch::start(),
            requests: 0,
            cpu: Duration::ZERO,
            child_cpu: Duration::ZERO,
            rest: None,
            is_rest_broken: false,
            calls: None,
        }
    }

    fn enter(&mut self) {
        if self.running == 0 {
            let idle = self.end_span();
            self.controller.idled(idle);
            [&WORK_WAL_SQUARES, &REST_WAL_SQUARES].iter().for_each(|squares| squares.store(0, Ordering::Relaxed));
        }
        self.running += 1;
    }

    fn rest_to_take(&mut self, is_behind: bool) -> Option<Duration> {
        let left = self.rest_left();
        self.is_rest_broken |= is_behind && left.is_some();
        left.filter(|_| !is_behind)
    }

    /// Ends the present span if it is over. Returns what is left of a rest.
    fn rest_left(&mut self) -> Option<Duration> {
        let elapsed = self.began.elapsed();
        match self.rest {
            Some(length) if elapsed < length => Some(length - elapsed),
            Some(_) => {
                let (is_broken, span) = (self.is_rest_broken, self.end_span());
                if !is_broken {
                    self.controller.rested(span);
                }
                None
            }
            None if elapsed < SLICE => None,
            None => {
                let span = self.end_span();
                let rest = self.controller.worked(span);
                self.set_rest(Some(rest).filter(|rest| !rest.is_zero()));
                self.rest
            }
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "these are estimates")]
    fn end_span(&mut self) -> Span {
        let requests = wal_entries() + self.calls.as_ref().map_or(0, |calls| calls());
        let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("CPU time is not negative");
        let squares = if self.rest.is_some() { &REST_WAL_SQUARES } else { &WORK_WAL_SQUARES };
        let length = self.began.lap();
        let span = Span {
            seconds: length.as_secs_f64(),
            requests: requests.saturating_sub(self.requests) as f64,
            // During a write of length d, a new entry waits d/2 on average.
            wal_wait: squares.swap(0, Ordering::Relaxed) as f64 / 2e12,
            cpu_seconds: (cpu.saturating_sub(self.cpu) + std::mem::take(&mut self.child_cpu)).as_secs_f64(),
        };
        (self.requests, self.cpu) = (requests.max(self.requests), cpu);
        self.set_rest(None);
        self.refresh_quota(length);
        span
    }

    fn refresh_quota(&mut self, elapsed: Duration) {
        self.quota_age += elapsed;
        if self.quota_age >= QUOTA_INTERVAL {
            self.controller.quota = machine::cpu_quota();
            self.quota_age = Duration::ZERO;
        }
    }

    fn set_rest(&mut self, rest: Option<Duration>) {
        (self.rest, self.is_rest_broken) = (rest, false);
        IS_RESTING.store(rest.is_some(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paced_work_counts_its_steps() {
        let steps = Steps::default();
        let step = || {
            std::thread::sleep(Duration::from_millis(2));
            throttle::pause_if_due();
        };
        run(Some(&steps), || (step(), run(None, step), step()));
        step();
        assert_eq!((steps.get(), throttle::is_enabled()), (2, false));
    }

    #[test]
    fn a_changed_cpu_quota_is_noticed() {
        let mut state = State { controller: Controller::new(Some(0.123)), quota_age: QUOTA_INTERVAL, ..State::new() };
        state.end_span();
        assert_eq!(state.controller.quota, machine::cpu_quota());
    }

    #[test]
    fn a_thread_rests_beside_clients() {
        let calls = AtomicU64::new(0);
        count_calls_with(move || calls.fetch_add(100, Ordering::Relaxed));
        run(None, || {
            // A decision is due after each slice, so a rest is soon owed.
            while STATE.lock().rest_to_take(false).is_none() {
                std::thread::sleep(SLICE);
            }
            pause();
            assert_eq!(STATE.lock().rest, None, "the thread goes on in its rest");
        });
    }

    #[test]
    fn a_rest_that_a_late_copy_works_through_ends_and_is_not_measured() {
        let is_measured = |is_behind| {
            let mut state = State { rest: Some(Duration::MAX), ..State::new() };
            assert_eq!(state.rest_to_take(is_behind).is_none(), is_behind);
            state.rest = Some(Duration::ZERO);
            assert_eq!((state.rest_to_take(is_behind), state.rest), (None, None));
            state.controller.has_rested()
        };
        assert_eq!([false, true].map(is_measured), [true, false]);
    }
}
