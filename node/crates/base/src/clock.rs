//! The two clocks that the node reads: monotonic time for leases and background jobs, wall-clock time for people and
//! plugins.
//!
//! The state machine reads neither. Threads read the time here and pass it in as `now_ms`.

pub mod date;
pub mod duration;
pub mod in_flight;
pub mod throttle;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Measures elapsed time, for metrics and timeouts only.
#[derive(Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of metrics")]
    pub fn start() -> Self {
        Self(Instant::now())
    }

    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }

    pub fn elapsed_ms(self) -> u64 {
        u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the time since the start or the last call.
    #[expect(clippy::disallowed_methods, reason = "the clock seam of metrics")]
    pub fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now - std::mem::replace(&mut self.0, now)
    }
}

/// Milliseconds of monotonic time since the process started: the `now_ms` that the state machine is passed.
#[expect(clippy::disallowed_methods, reason = "the clock seam of leases and background jobs")]
pub fn now_ms(started: Instant) -> u64 {
    u64::try_from(Instant::now().duration_since(started).as_millis()).unwrap_or(u64::MAX)
}

/// Wall-clock time in Unix milliseconds, for plugins, their revision timeline, and plausibility checks of Raft terms.
#[expect(clippy::disallowed_methods, reason = "the clock seam of wall-clock time")]
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
