//! The clock of the suites. They use it to limit waits, never to assert speed.

use std::time::{Duration, Instant};

/// The usual interval at which a condition is polled.
pub const POLL: Duration = Duration::from_millis(20);

/// A fixed moment: the end of a load, or a time that a test asserts. A wait for something that must happen takes a
/// [`HangDeadline`](crate::hang::HangDeadline).
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    start: Instant,
    end: Instant,
}

impl Deadline {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of the suites: they wait for processes")]
    pub fn after(wait: Duration) -> Deadline {
        let start = Instant::now();
        Deadline { start, end: start + wait }
    }

    pub fn has_passed(&self) -> bool {
        self.left().is_zero()
    }

    #[expect(clippy::disallowed_methods, reason = "the clock seam of the suites: they wait for processes")]
    pub fn left(&self) -> Duration {
        self.end.saturating_duration_since(Instant::now())
    }

    /// The time since the deadline was set.
    #[expect(clippy::disallowed_methods, reason = "the clock seam of the suites: they wait for processes")]
    pub fn elapsed(&self) -> Duration {
        Instant::now().saturating_duration_since(self.start)
    }
}

/// Measures the time since its start.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of the suites: histories have times")]
    pub fn start() -> Stopwatch {
        Stopwatch(Instant::now())
    }

    #[expect(clippy::disallowed_methods, reason = "the clock seam of the suites: histories have times")]
    pub fn elapsed_us(&self) -> u64 {
        u64::try_from(Instant::now().saturating_duration_since(self.0).as_micros()).expect("a test ends within years")
    }
}

/// The current time, for programs that measure it.
#[expect(clippy::disallowed_methods, reason = "the clock seam of benchmark and soak")]
pub fn now() -> Instant {
    Instant::now()
}

/// The date and time in UTC, in the format of RFC 3339.
#[expect(clippy::disallowed_methods, reason = "the clock seam of benchmark and soak: the date of a report")]
pub fn date() -> String {
    humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string()
}

/// The time of day so long ago, in milliseconds and in the format of RFC 3339.
#[expect(clippy::disallowed_methods, reason = "the clock seam of the suites: a moment to restore")]
pub fn date_before(ago: Duration) -> String {
    humantime::format_rfc3339_millis(std::time::SystemTime::now() - ago).to_string()
}
