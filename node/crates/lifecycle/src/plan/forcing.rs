//! Decides whether `--force-new-cluster` acts.
//!
//! The flag asks for one act, but it stays in the configuration, and a supervisor repeats the start. So the data
//! directory records what became of it. An operator asks anew by a start without the flag, or by deleting that record.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_member::high_water::HighWater;
use kuorum_member::history::ForcedStart;
use kuorum_state::cluster::MemberId;

use super::{ClusterView, MembershipStatus, OwnData, Peer, PeerAnswer, Plan, Situation, WaitReason, membership, sides};

/// For how long the others must show no quorum. Voters that have just started elect a leader in this time.
const SILENCE_MS_MIN: u64 = 5_000;
/// The same before a start that fences them, since a link between sites may fail for seconds.
const FENCING_SILENCE_MS_MIN: u64 = 10_000;
/// A member that runs dials twice a second.
const CALL_INTERVAL_MS_MAX: u64 = 2_000;

/// The outcome of `--force-new-cluster` since the last start without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ForceFlag {
    #[default]
    New,
    Refused,
    /// It has made this member a cluster of one, which it still is. So a repetition drops nobody.
    Used,
    /// It was used, and a repetition would drop other members. A start ignores it.
    Spent,
}

/// The member that is to be forced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ForcedRole {
    /// It knows no other member.
    #[default]
    Alone,
    /// A copy of a member's directory at other peer URLs, as in a rehearsal. It disturbs nobody.
    Copy,
    Member,
    Standby,
    /// Another forced start has excluded it, and the operator goes back.
    Excluded,
}

#[derive(Clone, Debug, Default)]
pub struct ForceAttempt {
    pub flag: ForceFlag,
    pub role: ForcedRole,
    /// For how long this process has polled the others, and listened for their calls.
    pub listened_ms: u64,
    pub callers: Vec<Caller>,
}

/// A voter that has dialled this process.
#[derive(Clone, Debug)]
pub struct Caller {
    pub member: MemberId,
    pub peer_urls: Vec<String>,
    /// The time since its last call.
    pub silent_ms: u64,
}

impl ForceFlag {
    /// The state once the member is no longer the undisputed cluster of one that the flag has made.
    #[must_use]
    pub fn spent(self) -> Self {
        match self {
            Self::Used if is_enabled(Failpoint::ForceRepeated) => Self::New,
            Self::Used => Self::Spent,
            Self::New | Self::Refused | Self::Spent => self,
        }
    }
}

impl ForcedRole {
    fn fences(self) -> bool {
        matches!(self, Self::Standby | Self::Excluded)
    }

    /// The last forced start of the history once this member is forced.
    pub fn forced_start(self, own: &OwnData, known: HighWater, unix_ms: u64) -> Option<ForcedStart> {
        if self == Self::Alone {
            return own.history.last_force;
        }
        let generation = known.generation.max(own.history.generation()).saturating_add(1).max(unix_ms);
        Some(ForcedStart { generation, survivor: own.member, fences: self.fences() })
    }
}

/// The plan of a member that has data, and `--force-new-cluster`.
pub(super) fn plan(situation: &Situation<'_>, own: &OwnData) -> Plan {
    let Situation { force, peers, .. } = *situation;
    assert_ne!(force.flag, ForceFlag::Spent, "a start ignores a spent flag");
    if force.flag == ForceFlag::Refused && !is_enabled(Failpoint::RefusalForgotten) {
        return Plan::Refuse(WaitReason::ForceWasRefused);
    }
    if force.flag == ForceFlag::Used && force.role == ForcedRole::Alone {
        return if membership(own, peers) == MembershipStatus::Fenced { Plan::RecordDrop } else { Plan::Force };
    }

    for (url, cluster) in sides(&own.history, peers).related {
        if cluster.has_quorum && would_split(cluster, own, force.role) {
            return Plan::RefuseForce(WaitReason::QuorumServes { url: url.to_owned() });
        }
    }
    if matches!(force.role, ForcedRole::Alone | ForcedRole::Copy) {
        return Plan::Force;
    }

    let silence_ms = if force.role.fences() { FENCING_SILENCE_MS_MIN } else { SILENCE_MS_MIN };
    let wait = Plan::Wait(WaitReason::ProbingQuorum { seconds: silence_ms / 1_000 });
    if force.listened_ms < silence_ms {
        return wait;
    }
    let one_way = force.callers.iter().filter_map(|caller| Some((caller.silent_ms, unanswered_url(caller, peers)?)));
    match one_way.min() {
        Some((..=CALL_INTERVAL_MS_MAX, url)) => Plan::RefuseForce(WaitReason::VoterCalls { url: url.to_owned() }),
        Some((silent_ms, _)) if silent_ms < silence_ms => wait,
        Some(_) | None => Plan::Force,
    }
}

/// Whether the forced member would serve the same clients as this cluster.
fn would_split(cluster: &ClusterView, own: &OwnData, role: ForcedRole) -> bool {
    let counts_on_it = cluster.lists_own_url && !cluster.history.removed.contains(&own.member);
    let has_dropped_it = role == ForcedRole::Excluded || cluster.history.forced_out.contains(&own.member);
    counts_on_it || (has_dropped_it && role != ForcedRole::Copy)
}

/// The URL of a caller that answers no poll. It runs, and may have a quorum.
fn unanswered_url<'a>(caller: &Caller, peers: &'a [Peer]) -> Option<&'a str> {
    if peers.iter().filter_map(Peer::cluster).any(|cluster| cluster.member == Some(caller.member)) {
        return None;
    }
    let mut silent = peers.iter().filter(|peer| matches!(peer.answer, PeerAnswer::Silent(_)));
    Some(&silent.find(|peer| caller.peer_urls.contains(&peer.url))?.url)
}
