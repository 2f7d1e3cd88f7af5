//! Decides what a member does when it learns that `--force-new-cluster` elsewhere has dropped it.
//!
//! The operator has taken it for lost, and clients write to the forced cluster. If the dropped members return one by
//! one, they must not elect a leader. But a majority that was serving all along may be the right side, and serves on.
//! That does not hold after a failover to a standby, or after the way back: a site that was only cut off has a majority
//! too. These forced starts *fence* the other side. The decision is recorded, since the forced member may be down at
//! the next start.

use kuorum_base::failpoint::{Failpoint, is_enabled};

use crate::replacement::quorum;

/// For how long connected voters may be electing a leader, and still count as serving.
const ELECTION_MS_MAX: u64 = 10_000;

/// The decision of a dropped member: to go on serving, or not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dropped {
    /// The member had a quorum, and stays in Raft.
    Serving,
    /// The member keeps its data, and stays out of Raft until an operator rebuilds or forces it.
    Excluded,
}

/// A member's side of the cluster, when the member learns that it was dropped.
#[derive(Clone, Copy, Debug)]
pub struct Side {
    pub voters: usize,
    /// The voters that it is connected to, and itself if it is one.
    pub connected_voters: usize,
    /// The time since it last had a leader. `None` if this process never had one.
    pub leaderless_ms: Option<u64>,
    /// Whether the forced start stops this side, whatever its quorum.
    pub is_fenced: bool,
    /// Whether it has decided before that it serves on.
    pub has_served_on: bool,
}

/// Decides whether a dropped member goes on serving. It does so only if its side is not fenced, and either has a
/// working quorum or has decided before to serve on.
pub fn decide(side: Side) -> Dropped {
    if is_enabled(Failpoint::DroppedMemberVotes) || (side.voters == 1 && is_enabled(Failpoint::LoneVoterServes)) {
        return Dropped::Serving;
    }
    if side.is_fenced {
        return Dropped::Excluded;
    }

    let has_quorum = side.connected_voters >= quorum(side.voters);
    let had_leader_lately = side.leaderless_ms.is_some_and(|leaderless_ms| leaderless_ms <= ELECTION_MS_MAX);
    let is_serving = has_quorum && had_leader_lately;
    if is_serving || side.has_served_on { Dropped::Serving } else { Dropped::Excluded }
}

impl Dropped {
    /// Returns the text that the marker file holds for this decision.
    pub(crate) fn to_record(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Excluded => "excluded",
        }
    }

    /// Parses the text of the marker file. A corrupt text keeps the member excluded.
    pub(crate) fn from_record(record: &str) -> Self {
        if record == Self::Serving.to_record() { Self::Serving } else { Self::Excluded }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_that_was_serving_stays_in_raft() {
        let electing = Side {
            voters: 3,
            connected_voters: 2,
            leaderless_ms: Some(ELECTION_MS_MAX),
            is_fenced: false,
            has_served_on: false,
        };
        assert_eq!(decide(electing), Dropped::Serving);
        for side in [
            Side { connected_voters: 1, leaderless_ms: Some(0), ..electing },
            Side { leaderless_ms: Some(ELECTION_MS_MAX + 1), ..electing },
            Side { leaderless_ms: None, ..electing },
            Side { connected_voters: 3, leaderless_ms: Some(0), is_fenced: true, ..electing },
            Side { voters: 1, connected_voters: 1, is_fenced: true, has_served_on: true, ..electing },
        ] {
            assert_eq!(decide(side), Dropped::Excluded, "{side:?}");
        }
    }
}
