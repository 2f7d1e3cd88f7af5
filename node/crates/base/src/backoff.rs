//! Exponential backoff. It computes delays, and leaves the waiting and any jitter to the caller.

use std::time::Duration;

/// A delay that doubles with each use, up to a bound.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    pub fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, delay: first }
    }

    /// The delay that [`Self::advance`] returns next.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the current delay, and doubles the next one.
    pub fn advance(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = doubled(delay, 1, self.max);
        delay
    }

    pub fn reset(&mut self) {
        self.delay = self.first;
    }

    /// Caps the current delay. Later ones grow from there.
    pub fn shorten_to(&mut self, max: Duration) {
        self.delay = self.delay.min(max);
    }
}

/// The delay after so many doublings, for callers that count their failures.
pub fn doubled(first: Duration, times: u32, max: Duration) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(times)).min(max)
}

/// [`doubled`], in milliseconds.
pub fn doubled_ms(first_ms: u64, times: u32, max_ms: u64) -> u64 {
    let delay = doubled(Duration::from_millis(first_ms), times, Duration::from_millis(max_ms));
    u64::try_from(delay.as_millis()).expect("it is at most max_ms")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_bound() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.advance().as_secs()), [1, 2, 4, 5, 5]);
        backoff.shorten_to(Duration::from_secs(2));
        assert_eq!([(); 2].map(|()| backoff.advance().as_secs()), [2, 4]);
        backoff.reset();
        assert_eq!(backoff.delay().as_secs(), 1);
    }

    #[test]
    fn many_failures_do_not_overflow() {
        assert_eq!([0, 3, u32::MAX].map(|times| doubled_ms(10, times, 1_000)), [10, 80, 1_000]);
        assert_eq!(doubled_ms(u64::MAX, u32::MAX, u64::MAX), u64::MAX);
    }
}
