//! Decides when the member stops waiting for a message.
//!
//! It counts ticks instead of reading a clock. So a pause of the member itself counts as one tick, and fails no client.

use std::time::Duration;

use crate::service::request_budget::Outcomes;

pub(super) const TICK: Duration = Duration::from_secs(1);
/// Bytes that count as progress: one frame of HTTP/2.
const PROGRESS_BYTES: usize = 16 << 10;
/// How long a large message may go without progress. On the slowest links a frame takes a few seconds.
const STALL_TICKS_MAX: u64 = 20;
/// How long its whole connection may, while others wait for its memory. TCP repeats a lost segment four times in this.
const CONTENDED_TICKS_MAX: u64 = 4;
/// The time for a whole message, to which its transfer time on a slow link is added.
const MESSAGE_TICKS_MAX: u64 = 60;
const SLOW_LINK_BYTES_PER_TICK: usize = 16 << 10;
/// How long a message waits for memory while no other of its connection gets through.
const WAIT_TICKS_MAX: u64 = 60;

/// The state of a message at one tick.
#[derive(Clone, Copy)]
pub(super) enum Observation {
    /// It waits for memory.
    Waiting { is_whole: bool, others: Outcomes },
    /// Its client may send it.
    Arriving { received: usize, expected: usize, is_large: bool, connection_received: usize },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Continue,
    /// It ends if another connection waits for its memory.
    Dispensable,
    Stalled,
    Starved,
}

#[derive(Default)]
pub(super) struct Watchdog {
    /// The ticks since the outcomes of the connection's messages were last noted.
    waiting_ticks: u64,
    others: Outcomes,
    arriving_ticks: u64,
    message: Progress,
    connection: Progress,
}

#[derive(Default)]
struct Progress {
    /// The count of bytes at the last progress.
    bytes: usize,
    idle_ticks: u64,
}

impl Watchdog {
    pub(super) fn begin_to_wait(&mut self, others: Outcomes) {
        self.waiting_ticks = 0;
        self.others = others;
    }

    pub(super) fn tick(&mut self, observation: Observation) -> Verdict {
        match observation {
            Observation::Waiting { is_whole, others } => {
                self.waiting_ticks += 1;
                if others.completed != self.others.completed {
                    self.begin_to_wait(others);
                }
                if !is_whole && others.stalled != self.others.stalled {
                    // Its client sends nothing at all. Each of its messages would otherwise take a turn and a timeout.
                    Verdict::Stalled
                } else if self.waiting_ticks >= WAIT_TICKS_MAX {
                    Verdict::Starved
                } else {
                    Verdict::Continue
                }
            }
            Observation::Arriving { received, expected, is_large, connection_received } => {
                self.arriving_ticks += 1;
                let message_idle_ticks = self.message.tick(received);
                let connection_idle_ticks = self.connection.tick(connection_received);
                let is_overdue =
                    self.arriving_ticks >= MESSAGE_TICKS_MAX + (expected / SLOW_LINK_BYTES_PER_TICK) as u64;
                if is_overdue || is_large && message_idle_ticks >= STALL_TICKS_MAX {
                    Verdict::Stalled
                } else if is_large && connection_idle_ticks.min(message_idle_ticks) >= CONTENDED_TICKS_MAX {
                    Verdict::Dispensable
                } else {
                    Verdict::Continue
                }
            }
        }
    }
}

impl Progress {
    /// Returns the ticks since the last progress.
    fn tick(&mut self, bytes: usize) -> u64 {
        if bytes.abs_diff(self.bytes) >= PROGRESS_BYTES {
            *self = Self { bytes, idle_ticks: 0 };
        } else {
            self.idle_ticks += 1;
        }
        self.idle_ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first tick, from 1 on, with this verdict.
    fn first(verdict: Verdict, at: impl Fn(usize) -> Observation) -> Option<usize> {
        let mut watchdog = Watchdog::default();
        (1..1_000).find(|tick| watchdog.tick(at(*tick)) == verdict)
    }

    fn large(received: usize, connection_received: usize) -> Observation {
        Observation::Arriving { received, expected: 2 << 20, is_large: true, connection_received }
    }

    #[test]
    fn a_trickle_is_a_stall_and_a_slow_link_is_not() {
        assert_eq!(first(Verdict::Stalled, |tick| large(tick * 500, tick * 500)), Some(20));
        assert_eq!(first(Verdict::Stalled, |tick| large(tick * 1_000, tick * 1_000)), Some(60 + 128));
        let small = Observation::Arriving { received: 1, expected: 9, is_large: false, connection_received: 1 };
        assert_eq!([Verdict::Dispensable, Verdict::Stalled].map(|verdict| first(verdict, |_| small)), [None, Some(60)]);
    }

    #[test]
    fn a_message_makes_way_only_if_its_whole_connection_is_silent() {
        assert_eq!(first(Verdict::Dispensable, |_| large(5, 5)), Some(4));
        assert_eq!(first(Verdict::Dispensable, |tick| large(5, tick * 6_000)), None);
    }

    #[test]
    fn a_message_waits_for_as_long_as_its_connection_gets_through() {
        let waiting = |is_whole, completed: usize, stalled: usize| Observation::Waiting {
            is_whole,
            others: Outcomes { completed: completed as u64, stalled: stalled as u64 },
        };
        assert_eq!(first(Verdict::Starved, |tick| waiting(false, tick / 59, 0)), None);
        assert_eq!(first(Verdict::Starved, |_| waiting(false, 0, 0)), Some(60));
        assert_eq!(first(Verdict::Stalled, |tick| waiting(false, 0, tick / 20)), Some(20));
        assert_eq!(first(Verdict::Stalled, |tick| waiting(false, tick, tick / 20)), None);
        assert_eq!(first(Verdict::Stalled, |tick| waiting(true, 0, tick / 20)), None);
    }
}
