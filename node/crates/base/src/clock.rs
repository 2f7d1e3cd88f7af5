//! The two clocks that the node reads: monotonic time for leases and upkeep, the time of day for what people and plugins see.
//!
//! The core reads neither. Threads read the time here and hand it in as `now_ms`.

pub mod date;
pub mod duration;
pub mod rest;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Measures how long something takes, for metrics and patience alone.
#[derive(Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of metrics")]
    pub fn start() -> Stopwatch {
        Stopwatch(Instant::now())
    }

    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }

    /// Returns the time since the start or the last call.
    #[expect(clippy::disallowed_methods, reason = "the clock seam of metrics")]
    pub fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now - std::mem::replace(&mut self.0, now)
    }
}

/// Milliseconds of monotonic time since the process started: the `now` that the core is handed.
#[expect(clippy::disallowed_methods, reason = "the clock seam of leases and upkeep")]
pub fn now_ms(started: Instant) -> u64 {
    u64::try_from(Instant::now().duration_since(started).as_millis()).unwrap_or(u64::MAX)
}

/// Milliseconds since 1970 by the machine's clock, for plugins, the timeline that they are shown, and terms that can't be.
#[expect(clippy::disallowed_methods, reason = "the clock seam of the time of day")]
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
