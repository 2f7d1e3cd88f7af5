//! Counts the responses of each second of a run.

use std::time::{Duration, Instant};

use kuorum_tests::clock::now;

const MINUTE_SECONDS: usize = 60;

pub(crate) struct Rates {
    start: Instant,
    by_second: Vec<u64>,
}

impl Rates {
    pub(crate) fn start() -> Self {
        Self { start: now(), by_second: Vec::new() }
    }

    /// Counts a response that has come now.
    pub(crate) fn count(&mut self) {
        self.count_after(now() - self.start);
    }

    fn count_after(&mut self, elapsed: Duration) {
        let second = whole_seconds(elapsed);
        if self.by_second.len() <= second {
            self.by_second.resize(second + 1, 0);
        }
        self.by_second[second] += 1;
    }

    pub(crate) fn total(&self) -> u64 {
        self.by_second.iter().sum()
    }

    /// The minutes that had passed at the last response.
    pub(crate) fn whole_minutes(&self) -> usize {
        self.by_second.len().saturating_sub(1) / MINUTE_SECONDS
    }

    /// The fewest responses in any second of a run of this length.
    pub(crate) fn worst_second(&self, length: Duration) -> u64 {
        self.seconds(length).into_iter().min().unwrap_or(0)
    }

    /// The responses per second, in each whole minute of a run of this length.
    pub(crate) fn by_minute(&self, length: Duration) -> Vec<u64> {
        let mean = |minute: &[u64; MINUTE_SECONDS]| minute.iter().sum::<u64>() / MINUTE_SECONDS as u64;
        self.seconds(length).as_chunks().0.iter().map(mean).collect()
    }

    /// Leaves out the late responses, and has a zero for each second of a stall at the end.
    fn seconds(&self, length: Duration) -> Vec<u64> {
        let mut seconds = self.by_second.clone();
        seconds.resize(whole_seconds(length), 0);
        seconds
    }
}

fn whole_seconds(time: Duration) -> usize {
    usize::try_from(time.as_secs()).expect("a run is short")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_the_worst_second_and_a_late_response_is_not() {
        let mut rates = Rates::start();
        for millis in (0..=120_000).step_by(250) {
            rates.count_after(Duration::from_millis(millis));
        }
        assert_eq!(rates.worst_second(Duration::from_secs(120)), 4);
        assert_eq!(rates.worst_second(Duration::from_secs(122)), 0);
        assert_eq!(rates.by_minute(Duration::from_secs(150)), [4, 4]);
        assert_eq!(rates.whole_minutes(), 2);
    }
}
