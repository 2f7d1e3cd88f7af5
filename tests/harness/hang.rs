//! Waits that detect hangs, on a machine of any speed.
//!
//! A [`HangDeadline`] passes after its limit without progress. Time does not count while the test's processes wait for
//! a CPU, or while a plugin is compiled. An idle member and a busy loop both use up the limit. Whatever happens, the
//! deadline passes after [`STRETCH_MAX`] times its limit.
//!
//! For a duration of load, or a time that is itself the assertion, use [`Deadline`](crate::clock::Deadline).

mod delay;

use std::pin::pin;
use std::time::{Duration, Instant};

use self::delay::DelayMeter;
use crate::clock::now;

/// The usual limit of a wait.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// With the usual limit, a wait then fails with its message before the runner kills the test.
pub const STRETCH_MAX: u32 = 8;
/// How often a wait that does not poll checks its deadline.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Like `assert!`, but polls the condition until a [`HangDeadline`] of [`HANG_TIMEOUT`] passes. `every = INTERVAL` in
/// front replaces [`POLL`](crate::clock::POLL).
///
/// It is a macro so that the message can show the state at the time of the failure.
#[macro_export]
macro_rules! eventually {
    (every = $interval:expr, $condition:expr, $($message:tt)+) => {{
        let deadline = $crate::hang::HangDeadline::after($crate::hang::HANG_TIMEOUT);
        while !$condition {
            assert!(!deadline.has_passed(), $($message)+);
            tokio::time::sleep($interval).await;
        }
    }};
    ($condition:expr, $($message:tt)+) => {
        $crate::eventually!(every = $crate::clock::POLL, $condition, $($message)+)
    };
}

/// The moment at which a wait counts as a hang.
#[derive(Debug)]
pub struct HangDeadline {
    start: Instant,
    meter: DelayMeter,
    budget: Budget,
}

impl HangDeadline {
    pub fn after(limit: Duration) -> HangDeadline {
        HangDeadline { start: now(), meter: DelayMeter::start(), budget: Budget::new(limit) }
    }

    /// Restarts the limit if `value` is the highest so far. Negate a value that falls as the work advances.
    pub fn observe(&mut self, value: impl Into<i128>) {
        self.budget.observe(value.into(), self.elapsed());
    }

    pub fn has_passed(&self) -> bool {
        self.budget.is_spent(self.elapsed())
    }

    /// Awaits `work`, unless this deadline passes first.
    pub async fn limit<T>(&self, work: impl Future<Output = T>) -> Result<T, Hung> {
        let mut work = pin!(work);
        loop {
            match tokio::time::timeout(CHECK_INTERVAL.min(self.budget.limit), &mut work).await {
                Ok(outcome) => return Ok(outcome),
                Err(_) if self.has_passed() => return Err(Hung),
                Err(_) => {}
            }
        }
    }

    fn elapsed(&self) -> Elapsed {
        Elapsed { wall: now() - self.start, delay: self.meter.delay() }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Hung;

/// Like `tokio::time::timeout`, with a [`HangDeadline`].
pub async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, Hung> {
    HangDeadline::after(limit).limit(work).await
}

/// The time since the start of a wait, and the part of it that does not count.
#[derive(Clone, Copy, Debug, Default)]
struct Elapsed {
    wall: Duration,
    delay: Duration,
}

/// The rule of a [`HangDeadline`], without its clocks.
#[derive(Debug)]
struct Budget {
    limit: Duration,
    highest: Option<i128>,
    last_progress: Elapsed,
}

impl Budget {
    fn new(limit: Duration) -> Budget {
        Budget { limit, highest: None, last_progress: Elapsed::default() }
    }

    fn observe(&mut self, value: i128, now: Elapsed) {
        if Some(value) > self.highest {
            self.highest = Some(value);
            self.last_progress = now;
        }
    }

    fn is_spent(&self, now: Elapsed) -> bool {
        let counted = (now.wall - self.last_progress.wall).saturating_sub(now.delay - self.last_progress.delay);
        counted >= self.limit || now.wall >= self.limit.saturating_mul(STRETCH_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a limit of 10 s is spent, if this share of the time is delay, and a value is observed.
    fn spent_at(delay_percent: u32, value_at: impl Fn(u64) -> u64) -> u64 {
        let mut budget = Budget::new(Duration::from_secs(10));
        let is_spent = |second: &u64| {
            let wall = Duration::from_secs(*second);
            let now = Elapsed { wall, delay: wall * delay_percent / 100 };
            budget.observe(value_at(*second).into(), now);
            budget.is_spent(now)
        };
        (0..1_000).find(is_spent).unwrap()
    }

    #[test]
    fn time_without_a_cpu_does_not_count() {
        assert_eq!([0, 50, 75].map(|percent| spent_at(percent, |_| 0)), [10, 20, 40]);
    }

    #[test]
    fn only_a_new_highest_value_restarts_the_limit() {
        assert_eq!(spent_at(0, |second| second.min(25)), 35);
        assert_eq!(spent_at(50, |second| second.min(25)), 45);
        assert_eq!(spent_at(0, |second| second % 2), 11);
    }

    #[test]
    fn endless_progress_and_endless_starvation_fail_too() {
        assert_eq!([spent_at(0, |second| second), spent_at(100, |_| 0)], [80, 80]);
    }

    #[test]
    fn an_idle_wait_and_a_busy_loop_end() {
        let limit = Duration::from_millis(20);
        assert_eq!(crate::block_on(timeout(limit, std::future::pending::<()>())), Err(Hung));
        assert_eq!(crate::block_on(timeout(limit, async { 1 })), Ok(1));
        let start = now();
        let deadline = HangDeadline::after(limit);
        while !deadline.has_passed() {}
        assert!(now() - start >= limit);
    }
}
