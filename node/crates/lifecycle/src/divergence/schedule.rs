//! Decides when a leader compares whole stores without a flag that asks for it.
//!
//! A member comes by other data while it is away: its disk is rolled back or restored, or those of the others are. So the leader
//! compares each member once after it has connected. That reads all stores, so it is rare, and its retries are bounded.

use std::collections::BTreeMap;

use kuorum_state::cluster::MemberId;

/// How long a connection must have lasted under this leader. The member has caught up by then, and one that crashes in a loop
/// costs nothing.
pub const SETTLED_MS_MIN: u64 = 10_000;
/// How often a member that lags is tried for one connection. The checks after compactions still cover it.
const ATTEMPTS_MAX: u32 = 5;

#[derive(Default)]
pub struct Schedule {
    /// One entry for each connected member.
    connections: BTreeMap<MemberId, Connection>,
    compared_at_ms: Option<u64>,
}

struct Connection {
    age_ms: u64,
    seen_at_ms: u64,
    attempts_left: u32,
}

impl Schedule {
    /// Takes the age of the connection to each connected member. A member that does not lead passes none.
    pub fn observe(&mut self, ages_ms: &BTreeMap<MemberId, u64>, now_ms: u64) {
        self.connections.retain(|id, known| ages_ms.get(id).is_some_and(|age_ms| *age_ms >= known.age_ms));
        for (id, &age_ms) in ages_ms {
            let new = Connection { age_ms, seen_at_ms: now_ms, attempts_left: ATTEMPTS_MAX };
            self.connections.entry(*id).or_insert(new).age_ms = age_ms;
        }
    }

    /// Whether no member has connected just now. The comparison for its connection comes first.
    pub fn is_settled(&self, now_ms: u64) -> bool {
        self.connections.values().all(|connection| connection.is_settled(now_ms))
    }

    /// Whether to compare now. Two comparisons are at least `pause_ms` apart.
    pub fn is_due(&self, pause_ms: u64, now_ms: u64) -> bool {
        self.compared_at_ms.is_none_or(|at_ms| now_ms.saturating_sub(at_ms) >= pause_ms)
            && self.connections.values().any(|connection| connection.is_due(now_ms))
    }

    /// Records a comparison that began at `begun_ms`, and the members whose current data it has covered.
    pub fn record(&mut self, covered: &[MemberId], begun_ms: u64) {
        self.compared_at_ms = Some(begun_ms);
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
    fn is_due(&self, now_ms: u64) -> bool {
        self.attempts_left > 0 && self.is_settled(now_ms)
    }

    fn is_settled(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.seen_at_ms) >= SETTLED_MS_MIN
    }
}
