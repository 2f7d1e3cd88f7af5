//! Decides whether `--force-new-cluster` acts.
//!
//! The flag asks for one act, but it stays in the configuration, and a supervisor repeats the start. So the data
//! directory records what became of it. An operator asks anew by a start without the flag, or by deleting that record.
//!
//! The exception is a cluster of two voters, whose fencing agent passes the flag each time the other node is lost. Both
//! voters have every committed entry, so the flag applies again there, unless the other voter, the *partner*, runs.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::MemberId;
use serde::{Deserialize, Serialize};

use super::{
    ClusterView, Flags, Markers, MembershipStatus, OwnData, Peer, PeerAnswer, Plan, Situation, WaitReason, membership,
    plan_with_intact_data, related_peers, running_peers,
};
use crate::dropped::Dropped;

/// For how long the others must show no quorum. Voters that have just started elect a leader in this time.
const SILENCE_MS_MIN: u64 = 5_000;
/// For how long the others must show no quorum before a start that fences them. A link between sites may fail for
/// seconds.
const FENCING_SILENCE_MS_MIN: u64 = 10_000;
/// A voter that has dialled within this time counts as running. A member that runs dials twice a second.
const CALL_INTERVAL_MS_MAX: u64 = 2_000;

/// The outcome of `--force-new-cluster` since the last start without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ForceFlag {
    #[default]
    /// It has neither acted nor been refused.
    New,
    /// It was refused because other members were running, and stays refused.
    Refused,
    /// It has made this member a cluster of one, which it still is. So a repetition drops nobody.
    Used,
    /// It was used, and a repetition would drop other members. A start ignores it, unless the member has a partner.
    Spent,
    /// The member was rebuilt while the flag was set, so every start ignores it. Otherwise both of two voters could
    /// have a flag that applies again, and each could drop the other.
    Void,
}

/// The role of the member that is to be forced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForcedRole {
    /// It knows no other member.
    #[default]
    Alone,
    /// A copy of a member's directory at other peer URLs, as in a rehearsal. It disturbs nobody.
    Copy,
    /// It is one of several members, and not a standby.
    Member,
    /// It is a standby, so forcing it is a failover.
    Standby,
    /// Another forced start has excluded it, and the operator goes back.
    Excluded,
}

/// The place of a member in the member list of its own data.
#[derive(Clone, Copy, Debug)]
pub struct Seat {
    /// Whether none of the listed peer URLs leads to this process.
    pub is_copy: bool,
    pub is_standby: bool,
    pub has_others: bool,
}

/// The facts that a start with `--force-new-cluster` has gathered so far.
#[derive(Clone, Debug, Default)]
pub struct ForceAttempt {
    pub flag: ForceFlag,
    pub role: ForcedRole,
    /// The other voter, if this member is one of exactly two, and no forced start has dropped it.
    pub partner: Option<MemberId>,
    /// For how long this process has polled the others, and listened for their calls.
    pub listened_ms: u64,
    pub callers: Vec<Caller>,
    /// The result of [`Forcing::may_lose_bump`](super::Forcing::may_lose_bump).
    pub may_lose_bump: bool,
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
    /// Returns the state of the flag once the member is no longer the undisputed cluster of one that the flag has made.
    /// `Used` becomes `Spent`, and the other states stay.
    #[must_use]
    pub fn spent(self) -> Self {
        match self {
            Self::Used if is_enabled(Failpoint::ForceRepeated) => Self::New,
            Self::Used => Self::Spent,
            Self::New | Self::Refused | Self::Spent | Self::Void => self,
        }
    }

    /// Returns the state of the flag once the member is rebuilt. A flag that has acted becomes `Void`.
    #[must_use]
    pub fn after_rebuild(self) -> Self {
        match self.spent() {
            Self::Spent => Self::Void,
            other => other,
        }
    }

    /// Returns whether a start ignores the flag without asking the peers. `partner` is as in [`ForceAttempt`].
    pub fn is_ignored(self, partner: Option<MemberId>) -> bool {
        match self {
            Self::New | Self::Refused | Self::Used => false,
            Self::Spent => partner.is_none(),
            Self::Void => true,
        }
    }
}

impl ForcedRole {
    /// Returns the role of a member with this seat and these markers.
    pub fn of(seat: Seat, markers: &Markers) -> Self {
        if seat.is_copy {
            return Self::Copy;
        }
        // An interrupted start may have removed the other members already.
        if let Some(intent) = markers.forcing.intent()
            && !seat.has_others
        {
            return intent.role;
        }
        if seat.is_standby {
            return Self::Standby;
        }
        if markers.dropped == Some(Dropped::Excluded) {
            return Self::Excluded;
        }
        if seat.has_others { Self::Member } else { Self::Alone }
    }

    /// Returns whether a forced start in this role stops the dropped members, even if they have a quorum.
    pub(super) fn fences(self) -> bool {
        matches!(self, Self::Standby | Self::Excluded)
    }
}

/// Plans for a member that has data, and `--force-new-cluster`. The member is forced only if its peers show no sign of
/// a quorum for some seconds. Otherwise two clusters would serve the same clients.
pub(super) fn plan(situation: &Situation<'_>, own: &OwnData) -> Plan {
    let Situation { force, peers, .. } = *situation;
    assert!(!force.flag.is_ignored(force.partner), "a start does not plan with a flag that it ignores");

    if force.flag == ForceFlag::Spent {
        return plan_repetition(situation, own);
    }

    if force.flag == ForceFlag::Refused && !is_enabled(Failpoint::RefusalForgotten) {
        return Plan::Refuse(WaitReason::ForceWasRefused);
    }

    // The flag has made this member a cluster of one before, so a repetition drops nobody.
    if force.flag == ForceFlag::Used && force.role == ForcedRole::Alone {
        if membership(own, peers) == MembershipStatus::Fenced {
            return Plan::RecordDrop;
        }
        return Plan::Force;
    }

    for peer in related_peers(&own.history, peers) {
        if peer.cluster.has_quorum && would_split(peer.cluster, own, force.role) {
            return Plan::RefuseForce(WaitReason::QuorumServes { url: peer.url.to_owned() });
        }
    }

    if matches!(force.role, ForcedRole::Alone | ForcedRole::Copy) {
        return Plan::Force;
    }
    plan_by_silence(force, peers)
}

/// Plans for one of two voters whose flag has acted before. The member is forced again if its partner is gone.
/// Otherwise the flag is taken for a leftover, and the member starts as if it were not set. It is never refused.
fn plan_repetition(situation: &Situation<'_>, own: &OwnData) -> Plan {
    let Situation { force, peers, .. } = *situation;
    let without_flag = || {
        let flags = &Flags { force_new: false, ..situation.flags.clone() };
        plan_with_intact_data(&Situation { flags, ..*situation }, own)
    };

    // The partner has no quorum while this member starts, so its answer alone counts. An older build reports no id.
    let running = running_peers(peers);
    let may_be_partner = |cluster: &ClusterView| cluster.member.is_none() || cluster.member == force.partner;
    if running.iter().any(|peer| peer.cluster.has_quorum || may_be_partner(peer.cluster)) {
        return without_flag();
    }
    if membership(own, peers) != MembershipStatus::Member {
        return without_flag();
    }

    // The cluster may have failed over to a standby that does not answer.
    let has_answered = |standby: &MemberId| running.iter().any(|peer| peer.cluster.member == Some(*standby));
    match plan_by_silence(force, peers) {
        Plan::Force if own.standbys.iter().all(has_answered) => Plan::Force,
        Plan::Wait(keep_listening) => Plan::Wait(keep_listening),
        _ => without_flag(),
    }
}

/// Forces the member once the other voters have been silent for long enough, and waits until then. Refuses if a voter
/// still dials this member but answers no poll.
fn plan_by_silence(force: &ForceAttempt, peers: &[Peer]) -> Plan {
    let silence_ms_min = if force.role.fences() { FENCING_SILENCE_MS_MIN } else { SILENCE_MS_MIN };
    let keep_listening = Plan::Wait(WaitReason::ProbingQuorum { seconds: silence_ms_min / 1_000 });
    if force.listened_ms < silence_ms_min {
        return keep_listening;
    }

    let mut unanswering_callers = Vec::new();
    for caller in &force.callers {
        if let Some(url) = unanswered_url(caller, peers) {
            unanswering_callers.push((caller.silent_ms, url));
        }
    }
    let latest_call = unanswering_callers.into_iter().min();
    let Some((silent_ms, url)) = latest_call else { return Plan::Force };

    if silent_ms <= CALL_INTERVAL_MS_MAX {
        return Plan::RefuseForce(WaitReason::VoterCalls { url: url.to_owned() });
    }
    if silent_ms < silence_ms_min {
        return keep_listening;
    }
    Plan::Force
}

/// Returns whether the member with the data `own`, once it is forced, would serve the same clients as `cluster`.
fn would_split(cluster: &ClusterView, own: &OwnData, role: ForcedRole) -> bool {
    let is_listed = cluster.lists_own_url && !cluster.history.removed.contains(&own.member);
    let was_dropped = role == ForcedRole::Excluded || cluster.history.forced_out.contains(&own.member);

    is_listed || (was_dropped && role != ForcedRole::Copy)
}

/// Returns the peer URL at which a caller has not answered the poll. Such a caller runs, and may have a quorum. Returns
/// `None` if the caller has answered, or was not polled.
fn unanswered_url<'a>(caller: &Caller, peers: &'a [Peer]) -> Option<&'a str> {
    let has_answered = peers.iter().filter_map(Peer::cluster).any(|cluster| cluster.member == Some(caller.member));
    if has_answered {
        return None;
    }

    for peer in peers {
        if matches!(peer.answer, PeerAnswer::Silent(_)) && caller.peer_urls.contains(&peer.url) {
            return Some(&peer.url);
        }
    }
    None
}
