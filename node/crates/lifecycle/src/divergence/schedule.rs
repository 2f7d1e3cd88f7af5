//! Decides when a leader compares whole stores without a flag that asks for it.
//!
//! A member comes by other data while it is away: its disk is rolled back or restored, or those of the others are. So
//! the leader compares each member once after it has connected. That reads all stores, so it is rare, and its retries
//! are bounded.

use std::collections::BTreeMap;
use std::ops::Range;

use kuorum_state::cluster::MemberId;

/// How long a connection must have lasted under this leader. The member has caught up by then, and one that crashes in
/// a loop costs nothing.
pub const SETTLED_MS_MIN: u64 = 10_000;
/// How often a member that lags is tried for one connection. The checks after compactions still cover it.
const ATTEMPTS_MAX: u32 = 5;
/// After a comparison, the next waits so many times as long. It bounds the cost of a connection that comes and goes.
const REST_FACTOR: u64 = 4;

/// Tracks which connected members the leader has yet to compare.
#[derive(Default)]
pub struct Schedule {
    /// One entry for each connected member.
    connections: BTreeMap<MemberId, Connection>,
    /// The times of the last comparison.
    last_ms: Range<u64>,
}

struct Connection {
    age_ms: u64,
    /// When this leader first saw the connection.
    seen_at_ms: u64,
    /// Zero once a comparison has covered the member.
    attempts_left: u32,
}

impl Schedule {
    /// Updates the connections, given the age of the connection to each connected member. A member that does not lead
    /// passes none.
    pub fn observe(&mut self, ages_ms: &BTreeMap<MemberId, u64>, now_ms: u64) {
        // A connection that is younger than last time is a new one.
        self.connections.retain(|id, known| ages_ms.get(id).is_some_and(|age_ms| *age_ms >= known.age_ms));

        for (id, &age_ms) in ages_ms {
            let new = Connection { age_ms, seen_at_ms: now_ms, attempts_left: ATTEMPTS_MAX };
            let connection = self.connections.entry(*id).or_insert(new);
            connection.age_ms = age_ms;
        }
    }

    /// Returns false if a member has connected just now. The comparison for its connection comes before any other.
    pub fn is_settled(&self, now_ms: u64) -> bool {
        self.connections.values().all(|connection| connection.is_settled(now_ms))
    }

    /// Returns whether the leader should compare the stores now. After the last comparison, a retry waits for
    /// `pause_ms`, and a new connection for that long at most.
    pub fn is_due(&self, pause_ms: u64, now_ms: u64) -> bool {
        let last_duration_ms = self.last_ms.end - self.last_ms.start;
        let rest_ms = last_duration_ms.saturating_mul(REST_FACTOR).min(pause_ms);
        let since_last_ms = now_ms.saturating_sub(self.last_ms.end);

        for connection in self.connections.values().filter(|connection| connection.is_due(now_ms)) {
            let is_first_attempt = connection.attempts_left == ATTEMPTS_MAX;
            let wait_ms = if is_first_attempt { rest_ms } else { pause_ms };
            if since_last_ms >= wait_ms {
                return true;
            }
        }
        false
    }

    /// Records the times of a comparison, and the members whose current data it has covered.
    pub fn record(&mut self, covered: &[MemberId], times_ms: Range<u64>) {
        let begun_ms = times_ms.start;
        self.last_ms = times_ms;
        for (id, connection) in &mut self.connections {
            if covered.contains(id) {
                connection.attempts_left = 0;
            } else if connection.is_due(begun_ms) {
                connection.attempts_left -= 1;
            }
        }
    }
}

impl Connection {
    /// Returns whether the member has yet to be compared, and has been connected long enough for that.
    fn is_due(&self, now_ms: u64) -> bool {
        self.attempts_left > 0 && self.is_settled(now_ms)
    }

    fn is_settled(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.seen_at_ms) >= SETTLED_MS_MIN
    }
}
