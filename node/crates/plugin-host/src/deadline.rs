//! The deadline of a call. It is wall-clock time, so on a busy machine it can pass before the plugin has run at all.
//! Such a call gets extensions. A call that did get the CPU is interrupted.

use std::time::Duration;

/// The number of extensions, and the limit on each. They add up to two seconds.
const EXTENSIONS_MAX: u32 = 20;
const EXTENSION_MS_MAX: u32 = 100;

#[derive(Default)]
pub(super) struct CallDeadline {
    /// The running time at which the deadline or its current extension ends.
    due: Duration,
    extension: Duration,
    extensions_left: u32,
    /// The thread's CPU time when the current extension began.
    cpu: Option<Duration>,
}

impl CallDeadline {
    pub(super) fn new(deadline_ms: u32) -> Self {
        let [due, extension] =
            [deadline_ms, deadline_ms.min(EXTENSION_MS_MAX)].map(|ms| Duration::from_millis(ms.into()));
        Self { due, extension, extensions_left: EXTENSIONS_MAX, cpu: None }
    }

    /// Returns the time until the next check, or `None` to interrupt the call. `running` is its time so far, without
    /// the host's network and disk I/O. `cpu` reads the thread's CPU time.
    pub(super) fn time_left(&mut self, running: Duration, cpu: impl FnOnce() -> Duration) -> Option<Duration> {
        if running < self.due {
            return Some(self.due - running);
        }
        let cpu = cpu();
        let was_running = self.cpu.is_some_and(|began| cpu.saturating_sub(began) >= self.extension / 2);
        if was_running || self.extensions_left == 0 {
            return None;
        }
        (self.due, self.cpu, self.extensions_left) = (running + self.extension, Some(cpu), self.extensions_left - 1);
        Some(self.extension)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left_ms(deadline: &mut CallDeadline, running_ms: u32, cpu_ms: u64) -> Option<u128> {
        let left = deadline.time_left(Duration::from_millis(running_ms.into()), || Duration::from_millis(cpu_ms));
        left.map(|left| left.as_millis())
    }

    #[test]
    fn an_early_tick_neither_ends_nor_extends_a_call() {
        let mut deadline = CallDeadline::new(20);
        assert_eq!(left_ms(&mut deadline, 0, 0), Some(20));
        assert_eq!(left_ms(&mut deadline, 19, 19), Some(1));
        assert_eq!(left_ms(&mut deadline, 20, 20), Some(20));
        assert_eq!(left_ms(&mut deadline, 39, 39), Some(1));
        assert_eq!(left_ms(&mut deadline, 40, 40), None);
    }

    #[test]
    fn only_an_unscheduled_call_gets_extensions() {
        let mut ran = CallDeadline::new(20);
        assert_eq!(left_ms(&mut ran, 20, 100), Some(20));
        assert_eq!(left_ms(&mut ran, 40, 105), Some(20));
        assert_eq!(left_ms(&mut ran, 60, 115), None);
        let mut waits = CallDeadline::new(20);
        assert!((1..=EXTENSIONS_MAX).all(|round| left_ms(&mut waits, 20 * round, 100) == Some(20)));
        assert_eq!(left_ms(&mut waits, 20 * (EXTENSIONS_MAX + 1), 100), None);
    }
}
