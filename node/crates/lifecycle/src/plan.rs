//! Decides what a starting member does. [`plan`] is a pure function, which the server and the simulation share.
//! [`classify`] finds the state of the directory.
//!
//! | directory | plan |
//! |---|---|
//! | intact | serve; with `--force-new-cluster`, see `forcing` |
//! | intact, of a member at other peer URLs | wait while another cluster lists this machine; else as if it had not moved |
//! | empty | bootstrap, restore or join; wait if a member lists this one, or if there are later backups |
//! | a restore was interrupted, and the flags name no source | with `--auto-join`, join a cluster that runs; else refuse |
//! | excluded by `--force-new-cluster` elsewhere | wait; with `--force-new-cluster`, see `forcing` |
//! | intact, and the other site has become the cluster | record that it was dropped |
//! | removed from its cluster | leave; with `--auto-join`, rebuild if an operator has asked for it again |
//! | intact or removed, of the cluster that the peers were restored from | with `--auto-join`, rebuild if this member is desired |
//! | corrupt | rebuild, if the flags allow it and a cluster of the same history answers |
//! | in conflict with a leader | rebuild, if the flags allow it and a quorum serves; wait while the other side runs; else serve |
//! | unreadable | wait, and read again |
//!
//! No plan deletes data. The caller executes a plan, inspects the directory again, and asks for the next plan.
//!
//! # Terms
//!
//! - An *initial member* is one that `--initial-cluster` lists. To *bootstrap* is to start as an initial member of a
//!   new cluster, with the ids that the flags imply.
//! - A *history* is the line of data that began with one bootstrap or restore. Two bootstraps with the same flags have
//!   the same cluster id, but different histories. Members are *related* unless their histories are known to differ.
//! - A *rebuild* sets a member's data aside, gives the member a new id, and gets the data of the other members.
//! - A *forced start* is a start with `--force-new-cluster`. It *drops* all other members.
//! - A *poll* asks each peer URL once for its state.

pub(crate) mod agreement;
mod bootstrap;
#[cfg(test)]
mod bootstrap_tests;
pub mod fencing;
mod force_intent;
mod forcing;
mod former_cluster;
mod markers;
mod membership_status;
mod rebuilding;
mod situation;
#[cfg(test)]
mod tests;
mod wait_reason;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_member::history::{History, Relation};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

pub use self::force_intent::{BumpRequest, ForceFacts, ForceIntent, Forcing, high_water_of};
pub use self::forcing::{Caller, ForceAttempt, ForceFlag, ForcedRole, Seat};
pub use self::markers::{Content, Markers, OpeningFlags, Rebuilding, classify};
pub use self::membership_status::{MembershipStatus, beside_callers, membership};
pub(crate) use self::rebuilding::join_as_learner;
pub use self::situation::{
    Backups, ClusterView, Directory, Flags, FoundBackups, InitialSlot, OwnData, Peer, PeerAnswer, Shortage, Situation,
};
pub use self::wait_reason::{DirNames, WaitReason};

/// How often in a row the data may be unreadable before it counts as corrupt. The server tries once a second.
pub const UNREADABLE_ATTEMPTS_MAX: u32 = 15;

/// The next step of a starting member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Plan {
    /// Serve the data as it is.
    Serve,
    /// Drop all other members, and serve.
    Force,
    /// Record durably that this member was dropped, before it can elect a leader with the others that were.
    RecordDrop,
    /// Record durably that no initial member has data, and report that to the peers that ask.
    Agree,
    /// Bootstrap: take an initial member's id, with an empty store.
    Bootstrap,
    /// Take an initial member's id, with the data of `--restore-from`.
    Restore {
        /// The cluster that the peers already run, if any. The restore must result in this cluster id.
        running: Option<ClusterId>,
    },
    /// Take the id of `member add`, which the others list at this member's peer URLs.
    JoinAsAdded,
    /// Take an initial member's id in a cluster that the others have restored, and get the data from them.
    JoinRestored(ClusterId),
    /// Get a new id, set any data aside, and get the data of the others.
    Rebuild(Rebuild),
    /// An interrupted rebuild already got this id: set aside what is left of the data.
    FinishRebuild(MemberIdentity),
    /// The cluster has removed this member: exit without an error, so that no supervisor starts it again.
    Leave(MemberId),
    /// Change nothing, and plan again after a pause.
    Wait(WaitReason),
    /// Change nothing, and exit with an error.
    Refuse(WaitReason),
    /// Record durably that `--force-new-cluster` was refused, and exit with an error.
    RefuseForce(WaitReason),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rebuild {
    /// Why the member can't use its data. `None` if it has no data.
    pub reason: Option<String>,
    pub request: RebuildRequest,
}

/// How a member that is rebuilt asks the cluster for its new id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RebuildRequest {
    /// Ask the members at these URLs, one of which may lead, to add this member as a learner (`--auto-join`).
    AsLearner { cluster: ClusterId, urls: Vec<String> },
    /// Ask any member for the same role again (`--rebuild-if-damaged`).
    InPlace,
}

impl Plan {
    /// Returns the cluster ids of this member and of its peers, in that order, if the member can't start because they
    /// differ. Returns `None` for any other plan.
    pub(crate) fn cluster_mismatch(&self, directory: &Directory) -> Option<(ClusterId, ClusterId)> {
        let (local, others) = match self {
            Self::Refuse(
                WaitReason::OtherData { others, local } | WaitReason::OtherInitialMembers { others, local, .. },
            )
            | Self::Wait(WaitReason::ListedElsewhere { others, local, .. }) => (*local, *others),
            Self::Wait(WaitReason::OtherHistory { cluster, .. } | WaitReason::ForeignVolume { cluster, .. }) => {
                (directory.history()?.cluster, *cluster)
            }
            _ => return None,
        };

        // A cluster that was bootstrapped again with the same flags has another history, but the same id.
        if local == others {
            return None;
        }
        Some((local, others))
    }
}

/// Returns whether the plan for this directory depends on the peers' answers. If not, the caller can skip the poll.
pub fn needs_peers(directory: &Directory, flags: &Flags) -> bool {
    match directory {
        Directory::Empty { .. } => flags.auto_join || !flags.joins_existing,
        Directory::Intact(_) => flags.auto_join || flags.force_new,
        Directory::Moved(_) | Directory::InConflict(..) => true,
        // A dropped member tracks the revision of the other side, so that a later forced start here can bump past it.
        Directory::Dropped(_) => true,
        Directory::ForceInterrupted(_) => flags.force_new,
        Directory::Removed(_) | Directory::Corrupt { .. } | Directory::Unreadable { .. } => flags.allows_rebuild(),
        Directory::RestoreInterrupted => flags.joins_by_itself(),
        Directory::Replaced(_) | Directory::SecondCluster { .. } => false,
    }
}

/// Returns whether the plan depends on what the backup target holds. That is so if this member may create a new cluster
/// by `--auto-join` or by a restore, while no peer runs.
pub fn needs_backups(directory: &Directory, flags: &Flags, peers: &[Peer]) -> bool {
    let is_empty = matches!(directory, Directory::Empty { .. });
    let may_create_cluster = (flags.auto_join || flags.restores) && !flags.joins_existing;
    let has_running_peer = peers.iter().any(|peer| peer.member().is_some());

    is_empty && may_create_cluster && !has_running_peer
}

/// Returns the next step of a starting member. The module comment has a table of the cases.
pub fn plan(situation: &Situation<'_>) -> Plan {
    let plan = plan_by_directory(situation);
    if let Some(wait_reason) = former_cluster::blocks_restore(situation, &plan) {
        return Plan::Wait(wait_reason);
    }

    // After a failover, only an operator brings a former voter back. If that voter joined by itself and failed again,
    // the second site would lose its quorum.
    if matches!(plan, Plan::Rebuild(_))
        && let Some(url) = standby_that_took_over(situation.peers)
    {
        return Plan::Wait(WaitReason::FormerVoter { url: url.to_owned() });
    }
    plan
}

/// Returns the URL of a former standby that took over from this member in a failover, and whose cluster has not added
/// this member again. Returns `None` if no such peer answers.
fn standby_that_took_over(peers: &[Peer]) -> Option<&str> {
    if is_enabled(Failpoint::FormerVoterReturns) {
        return None;
    }

    for RunningPeer { url, cluster } in running_peers(peers) {
        if cluster.has_failed_over_from_own_url && !cluster.lists_own_url {
            return Some(url);
        }
    }
    None
}

/// Chooses the plan by the state of the data directory.
fn plan_by_directory(situation: &Situation<'_>) -> Plan {
    let flags = situation.flags;
    match situation.directory {
        Directory::Intact(own) => plan_with_intact_data(situation, own),
        Directory::Moved(own) => plan_after_move(situation, own),

        Directory::InConflict(own, _) | Directory::Dropped(own) if flags.force_new => forcing::plan(situation, own),
        Directory::InConflict(own, conflict) => plan_after_log_conflict(situation, own, *conflict),
        Directory::Dropped(_) => Plan::Wait(WaitReason::Dropped),

        Directory::ForceInterrupted(own) => plan_after_interrupted_force(situation, own),
        Directory::RestoreInterrupted => plan_after_interrupted_restore(situation),
        Directory::Replaced(identity) => Plan::FinishRebuild(*identity),

        Directory::Empty { has_agreed } if flags.joins_by_itself() => {
            bootstrap::plan_with_auto_join(situation, *has_agreed)
        }
        Directory::Empty { .. } => bootstrap::plan_without_auto_join(situation),

        Directory::SecondCluster { finding } => Plan::Refuse(WaitReason::SecondCluster { finding: finding.clone() }),
        Directory::Removed(own) => plan_after_removal(situation, own),

        Directory::Unreadable { finding, attempts, .. } if *attempts < UNREADABLE_ATTEMPTS_MAX => {
            Plan::Wait(WaitReason::Unreadable { finding: finding.clone() })
        }
        Directory::Corrupt { finding, history } | Directory::Unreadable { finding, history, .. } => {
            plan_with_corrupt_data(situation, history.as_ref(), finding.clone())
        }
    }
}

/// Plans for a member whose data is intact. It serves, unless it is forced, or its peers say that it is no longer a
/// member.
fn plan_with_intact_data(situation: &Situation<'_>, own: &OwnData) -> Plan {
    if situation.flags.force_new {
        return forcing::plan(situation, own);
    }

    if let Some(plan) = plan_beside_restored_cluster(situation, own) {
        return plan;
    }

    match membership(own, situation.peers) {
        MembershipStatus::Removed | MembershipStatus::Replaced if situation.flags.auto_join => {
            plan_after_removal(situation, own)
        }
        MembershipStatus::Fenced => Plan::RecordDrop,
        MembershipStatus::Member
        | MembershipStatus::Removed
        | MembershipStatus::Replaced
        | MembershipStatus::Disputed(_) => Plan::Serve,
    }
}

/// Plans for intact data that belongs to a member at other peer URLs. The member waits if a cluster of another history
/// lists this machine. Then the volume is on the wrong machine, and that cluster's clients would write into it.
fn plan_after_move(situation: &Situation<'_>, own: &OwnData) -> Plan {
    for RunningPeer { url, cluster } in running_peers(situation.peers) {
        let is_other_history = own.history.relation(&cluster.history) == Relation::Other;
        if is_other_history && cluster.lists_own_url {
            return Plan::Wait(WaitReason::ForeignVolume { url: url.to_owned(), cluster: cluster.history.cluster });
        }
    }

    plan_with_intact_data(situation, own)
}

/// Plans for a member that its cluster has removed. A removal is an operator's decision, so the member joins again only
/// if an operator has asked for that: by `--desired-members`, or by adding a member at the same peer URLs.
fn plan_after_removal(situation: &Situation<'_>, own: &OwnData) -> Plan {
    let Situation { flags, peers, .. } = *situation;

    if let Some(plan) = plan_beside_restored_cluster(situation, own) {
        return plan;
    }

    let is_wanted_again = flags.is_desired || membership(own, peers) == MembershipStatus::Replaced;
    if flags.joins_by_itself() && (is_wanted_again || is_enabled(Failpoint::RemovedMemberReturns)) {
        return rebuilding::plan(situation, Some(&own.history), format!("member {} was removed", own.member));
    }

    // With --force-new-cluster the operator expects a running cluster, so the exit must be an error.
    if flags.force_new {
        return Plan::Refuse(WaitReason::Removed(own.member));
    }
    Plan::Leave(own.member)
}

/// Plans to join a cluster that was restored from the cluster of this member's data, as when a scale-up finds the
/// volume that a scale-down has left. The data is set aside. Returns `None` if the peers run no such cluster.
///
/// The operator has replaced this member's cluster by the restore, and has asked for this member in
/// `--desired-members`. A member that the restored cluster lists has kept its data by mistake, and is not moved.
fn plan_beside_restored_cluster(situation: &Situation<'_>, own: &OwnData) -> Option<Plan> {
    let Situation { flags, peers, .. } = *situation;
    if !flags.joins_by_itself() || !flags.is_desired {
        return None;
    }

    let mut restored = running_peers(peers);
    // Other former members may be in Raft too. As long as they have no quorum, they write nothing.
    restored.retain(|peer| peer.cluster.has_quorum || peer.cluster.history.cluster != own.history.cluster);
    let is_successor = |cluster: &ClusterView| {
        let is_child = cluster.history.ancestry.as_ref().is_some_and(|from| from.includes(own.member, &own.history));
        is_child && cluster.history.cluster != own.history.cluster && cluster.has_served && !cluster.lists_own_url
    };
    if restored.is_empty() || !restored.iter().all(|peer| is_successor(peer.cluster)) {
        return None;
    }

    let reason = "the data is from before the cluster was restored".to_owned();
    if let Some(shortage) = situation.shortage {
        return Some(Plan::Wait(WaitReason::NoDiskSpace { finding: reason, shortage: shortage.clone() }));
    }
    Some(rebuilding::plan_join(peers, &restored, Some(reason)))
}

/// Plans for a member whose last process exited because its Raft log contradicted a leader's.
///
/// Either side may be the one that was rolled back. So the member gives up its data only to a quorum, and serves again
/// once the operator has stopped the other side.
fn plan_after_log_conflict(situation: &Situation<'_>, own: &OwnData, conflict: LogConflict) -> Plan {
    let related = related_peers(&own.history, situation.peers);

    // An older build reports neither its id nor its quorum, so it counts as serving.
    let serving_peer = related.iter().find(|peer| peer.cluster.has_quorum || peer.cluster.member.is_none());
    if serving_peer.is_some() && situation.flags.allows_rebuild() {
        let reason = "the Raft log contradicts the leader's, as after a rollback of this disk or of the others";
        return rebuilding::plan(situation, Some(&own.history), reason.to_owned());
    }

    if let LogConflict::Fork(leader) = conflict {
        let former_leader = related.iter().find(|peer| peer.cluster.member == Some(leader));
        if let Some(other_side) = serving_peer.or(former_leader) {
            return Plan::Wait(WaitReason::Fork { url: other_side.url.to_owned() });
        }
    }

    plan_with_intact_data(situation, own)
}

/// Plans for a member whose forced start was interrupted. Its store and its WAL may disagree about the members, so it
/// serves only after another forced start.
fn plan_after_interrupted_force(situation: &Situation<'_>, own: &OwnData) -> Plan {
    if !situation.flags.force_new {
        return Plan::Refuse(WaitReason::ForceInterrupted { running_url: None });
    }

    match forcing::plan(situation, own) {
        // The usual refusal advises a start without the flag, which this member would refuse too.
        Plan::RefuseForce(WaitReason::QuorumServes { url } | WaitReason::VoterCalls { url }) => {
            Plan::RefuseForce(WaitReason::ForceInterrupted { running_url: Some(url) })
        }
        Plan::Refuse(WaitReason::ForceWasRefused) => Plan::Refuse(WaitReason::ForceInterrupted { running_url: None }),
        Plan::Force if situation.force.may_lose_bump => Plan::Refuse(WaitReason::ForceRecordCorrupt),
        plan => plan,
    }
}

/// Plans for a member whose restore was interrupted, and whose flags no longer name a source. The member never
/// bootstraps, since it was meant to have data. But it may join the others, which may have completed their restores.
fn plan_after_interrupted_restore(situation: &Situation<'_>) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    let running = running_peers(peers);

    let has_cluster_to_join = flags.has_others && (flags.joins_existing || !running.is_empty());
    if flags.joins_by_itself() && has_cluster_to_join {
        return rebuilding::plan_join(peers, &running, None);
    }
    Plan::Refuse(WaitReason::RestoreInterrupted)
}

/// Plans for a member whose data is corrupt, or has stayed unreadable. It is rebuilt if there are other members and the
/// flags allow it. Otherwise it refuses to start.
fn plan_with_corrupt_data(situation: &Situation<'_>, history: Option<&History>, finding: String) -> Plan {
    if !situation.flags.has_others {
        return Plan::Refuse(WaitReason::CorruptAlone { finding });
    }
    if !situation.flags.allows_rebuild() {
        return Plan::Refuse(WaitReason::Corrupt { finding });
    }
    rebuilding::plan(situation, history, finding)
}

/// A peer that takes part in Raft.
#[derive(Clone, Copy)]
struct RunningPeer<'a> {
    /// The peer URL at which it has answered.
    url: &'a str,
    /// Its view of its cluster.
    cluster: &'a ClusterView,
}

/// Returns the peers that take part in Raft, in a cluster that lists the URL at which they were asked.
fn running_peers(peers: &[Peer]) -> Vec<RunningPeer<'_>> {
    let mut running = Vec::new();
    for peer in peers {
        if let Some(cluster) = peer.member() {
            running.push(RunningPeer { url: &peer.url, cluster });
        }
    }
    running
}

/// Returns the running peers whose history is, or may be, the same as `own`.
fn related_peers<'a>(own: &History, peers: &'a [Peer]) -> Vec<RunningPeer<'a>> {
    let mut related = running_peers(peers);
    related.retain(|peer| own.relation(&peer.cluster.history) != Relation::Other);
    related
}

/// Returns a wait reason that names the first running peer whose history differs from `own`. Returns `None` if all
/// running peers are related.
fn find_other_history(own: &History, peers: &[Peer]) -> Option<WaitReason> {
    for RunningPeer { url, cluster } in running_peers(peers) {
        if own.relation(&cluster.history) == Relation::Other {
            return Some(WaitReason::OtherHistory {
                url: url.to_owned(),
                cluster: cluster.history.cluster,
                revision: cluster.revision,
            });
        }
    }
    None
}

/// Describes, for a wait reason, why each of these peers is of no help to this member. The result is one line.
fn describe_answers<'a>(peers: impl IntoIterator<Item = &'a Peer>) -> String {
    let mut descriptions = Vec::new();
    for Peer { url, answer } in peers {
        descriptions.push(match answer {
            PeerAnswer::Silent(reason) => format!("{url}: {reason}"),
            PeerAnswer::Waiting { .. } => format!("{url}: it has no data"),
            PeerAnswer::Holding(cluster, _) => {
                format!("{url}: it waits with data of cluster {cluster}, and its own log says why")
            }
            PeerAnswer::Member(cluster) => {
                format!("{url}: it is in cluster {}, and lists no member at this URL", cluster.history.cluster)
            }
        });
    }
    descriptions.join("; ")
}
