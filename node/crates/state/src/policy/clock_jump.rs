//! Notices that the wall clock has jumped ahead. A compaction plugin would then take recent history for old.
//!
//! A clock that was already wrong when the process started is not noticed, and neither is one that goes back.

use super::backup::{CLOCK_SKEW_MS_MAX, DISTRUST_MS};

/// Both clocks at one moment. With times of different moments, the time between them would look like a jump.
#[derive(Clone, Copy)]
pub struct ClockReading {
    pub monotonic_ms: u64,
    /// The wall clock, in Unix milliseconds.
    pub clock_ms: u64,
}

#[derive(Clone, Copy)]
pub struct ClockJump {
    /// The wall-clock time at which the monotonic clock was 0, by the last reading that was trusted.
    origin_ms: u64,
    /// The monotonic time since which the wall clock has been ahead.
    ahead_since_ms: Option<u64>,
}

impl ClockJump {
    pub fn new(reading: ClockReading) -> Self {
        Self { origin_ms: reading.clock_ms.saturating_sub(reading.monotonic_ms), ahead_since_ms: None }
    }

    /// Takes a reading of both clocks. A jump is trusted after [`DISTRUST_MS`], or once the store is near its quota.
    pub fn observe(&mut self, reading: ClockReading, is_near_quota: bool) {
        let ClockReading { monotonic_ms, clock_ms } = reading;
        let is_ahead = clock_ms.saturating_sub(monotonic_ms) > self.origin_ms.saturating_add(CLOCK_SKEW_MS_MAX);
        let since_ms = self.ahead_since_ms.unwrap_or(monotonic_ms);
        if is_ahead && !is_near_quota && monotonic_ms - since_ms < DISTRUST_MS {
            self.ahead_since_ms = Some(since_ms);
        } else {
            *self = Self::new(reading);
        }
    }

    /// Whether compactions must wait.
    pub fn is_distrusted(&self) -> bool {
        self.ahead_since_ms.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// A reading is the hour of the process, and the hours by which the wall clock is ahead.
    fn distrust(readings: &[(u64, u64)], is_near_quota: bool) -> Vec<bool> {
        let mut jump = ClockJump::new(ClockReading { monotonic_ms: 0, clock_ms: 1_000 * HOUR_MS });
        let read = |&(hour, ahead): &(u64, u64)| {
            let reading = ClockReading { monotonic_ms: hour * HOUR_MS, clock_ms: (1_000 + hour + ahead) * HOUR_MS };
            jump.observe(reading, is_near_quota);
            jump.is_distrusted()
        };
        readings.iter().map(read).collect()
    }

    #[test]
    fn a_jump_is_distrusted_until_the_clock_returns_or_for_twelve_hours() {
        assert_eq!(distrust(&[(1, 1), (2, 200), (3, 1), (4, 200)], false), [false, true, false, true]);
        assert_eq!(distrust(&[(1, 200), (12, 200), (13, 200), (14, 200)], false), [true, true, false, false]);
        assert_eq!(distrust(&[(1, 200)], true), [false]);
    }
}
