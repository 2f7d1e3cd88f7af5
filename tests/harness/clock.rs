//! The clock of the suites. They use it to limit waits, never to assert speed.

use std::time::{Duration, Instant};

/// A wait that takes this long counts as a hang, even on a busy machine.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The usual interval at which a condition is polled.
pub const POLL: Duration = Duration::from_millis(20);

/// Like `assert!`, but polls the condition for up to [`HANG_TIMEOUT`]. `every = INTERVAL` in front replaces [`POLL`].
///
/// It is a macro so that the message can show the state at the time of the failure.
#[macro_export]
macro_rules! eventually {
    (every = $interval:expr, $condition:expr, $($message:tt)+) => {{
        let deadline = $crate::clock::Deadline::after($crate::clock::HANG_TIMEOUT);
        while !$condition {
            assert!(!deadline.has_passed(), $($message)+);
            tokio::time::sleep($interval).await;
        }
    }};
    ($condition:expr, $($message:tt)+) => {
        $crate::eventually!(every = $crate::clock::POLL, $condition, $($message)+)
    };
}

/// The moment at which waiting becomes a failure.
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
