//! Decides what a starting member does. [`plan`] is a pure function, which the server and the simulation share.
//!
//! | directory | plan |
//! |---|---|
//! | intact | serve; with `--force-new-cluster`, see `forcing` |
//! | intact, of a member at other peer URLs | wait while another cluster lists this machine; else as if it had not moved |
//! | empty | found, restore or join; wait beside a member that lists this one, or beside later backups |
//! | a restore was cut short, and the flags name no source | with `--auto-join`, join a cluster that runs; else refuse |
//! | excluded by `--force-new-cluster` elsewhere | wait; with `--force-new-cluster`, see `forcing` |
//! | intact, and the other site has become the cluster | record that it was dropped |
//! | removed from its cluster | leave; with `--auto-join`, rebuild if an operator has asked for it again |
//! | corrupt | rebuild, if the flags allow it and a cluster of the same history answers |
//! | in conflict with a leader | rebuild, if the flags allow it and a quorum serves; wait while the other side runs; else serve |
//! | unreadable | wait, and read again |
//!
//! No plan deletes data: a rebuild sets it aside. The caller executes a plan, looks again, and asks for the next one.
//!
//! A member without data can't know whether it has voted before. So with `--auto-join` it joins a running cluster under
//! a new id. It takes a founder's id only after a moment at which no founder had data. Two equal polls in a row prove
//! such a moment, since a process that has stopped waiting never waits again. The member records that *agreement* in
//! its data directory, and loses it with the directory. It goes on waiting until all have agreed, because they need its
//! answers.

#[cfg(test)]
mod bootstrap_tests;
pub mod fencing;
mod forced_bump;
mod forcing;
mod situation;
#[cfg(test)]
mod tests;
mod wait_reason;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_member::history::{History, Relation};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

pub use self::forced_bump::{ForcedBump, high_water_of};
pub use self::forcing::{Caller, ForceAttempt, ForceFlag, ForcedRole};
pub use self::situation::{
    Backups, ClusterView, Directory, Flags, FoundBackups, InitialSlot, OwnData, Peer, PeerAnswer, Shortage, Situation,
};
pub use self::wait_reason::{DirNames, WaitReason};

/// How often in a row the data may be unreadable before it counts as corrupt. The server tries once a second.
pub const UNREADABLE_ATTEMPTS_MAX: u32 = 15;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Plan {
    Serve,
    /// Drop all other members, and serve.
    Force,
    /// Record durably that this member was dropped, before it can elect a leader with the others that were.
    RecordDrop,
    /// Record durably that no founder has data, and tell it to those who ask.
    Agree,
    /// Take a founder's id, with an empty store.
    Found,
    /// Take a founder's id, with the data of `--restore-from`. The result must be the cluster that is `running`, if one
    /// is.
    Restore {
        running: Option<ClusterId>,
    },
    /// Take the id of `member add`, which the others list at this member's peer URLs.
    JoinAsAdded,
    /// Take a founder's id in a cluster that the others have restored, and get the data from them.
    JoinRestored(ClusterId),
    /// Get a new id, set any data aside, and get that of the others.
    Rebuild(Rebuild),
    /// The others have given this id: set aside what is left of the data.
    FinishRebuild(MemberIdentity),
    /// Its cluster has removed this member: exit without an error, so that no supervisor starts it again.
    Leave(MemberId),
    Wait(WaitReason),
    Refuse(WaitReason),
    /// Record durably that `--force-new-cluster` was refused, and refuse.
    RefuseForce(WaitReason),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rebuild {
    /// Why the data is of no use to this member. `None` if it has none.
    pub reason: Option<String>,
    pub request: RebuildRequest,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RebuildRequest {
    /// Ask the members at these URLs, one of which may lead, for a place as a learner (`--auto-join`).
    AsLearner { cluster: ClusterId, urls: Vec<String> },
    /// Ask any member for the same role again (`--rebuild-if-damaged`).
    InPlace,
}

/// The place of a member that has data, by its peers' answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipStatus {
    /// Nobody disputes its place.
    Member,
    /// Its own cluster has removed it.
    Removed,
    /// The same, and that cluster has another member at its peer URLs: it was added again, or has joined while its
    /// volume was not mounted.
    Replaced,
    /// A failover, or the way back from one, has excluded it.
    Fenced,
    /// It keeps its data, and goes on in Raft: its side may be the right one.
    Disputed(WaitReason),
}

impl Plan {
    /// The ids of this member's cluster and of its peers', if their difference is what keeps it from starting.
    pub(crate) fn cluster_mismatch(&self, directory: &Directory) -> Option<(ClusterId, ClusterId)> {
        let own = match directory {
            Directory::Corrupt { history, .. } | Directory::Unreadable { history, .. } => history.as_ref(),
            other => other.own_data().map(|own| &own.history),
        };
        let ids = match self {
            Self::Refuse(
                WaitReason::OtherData { others, local } | WaitReason::OtherInitialMembers { others, local, .. },
            )
            | Self::Wait(WaitReason::ListedElsewhere { others, local, .. }) => (*local, *others),
            Self::Wait(WaitReason::OtherHistory { cluster, .. } | WaitReason::ForeignVolume { cluster, .. }) => {
                (own?.cluster, *cluster)
            }
            _ => return None,
        };
        // A cluster that was founded anew with the same flags has the same id.
        (ids.0 != ids.1).then_some(ids)
    }
}

/// Whether the plan depends on the peers' answers.
pub fn needs_peers(directory: &Directory, flags: &Flags) -> bool {
    match directory {
        Directory::Empty { .. } => flags.auto_join || !flags.joins_existing,
        Directory::Intact(_) => flags.auto_join || flags.force_new,
        // An excluded member follows the revision of the other side, for the way back.
        Directory::Moved(_) | Directory::InConflict(..) | Directory::Dropped(_) => true,
        Directory::ForceInterrupted(_) => flags.force_new,
        Directory::Removed(_) | Directory::Corrupt { .. } | Directory::Unreadable { .. } => flags.heals(),
        Directory::RestoreInterrupted => flags.joins_by_itself(),
        Directory::Replaced(_) | Directory::SecondCluster { .. } => false,
    }
}

/// Whether the plan depends on what the backup target holds. For a restore that is so only once its source is known.
pub fn needs_backups(directory: &Directory, flags: &Flags, peers: &[Peer]) -> bool {
    matches!(directory, Directory::Empty { .. })
        && (flags.auto_join || flags.restores)
        && !flags.joins_existing
        && peers.iter().all(|peer| peer.member().is_none())
}

pub fn plan(situation: &Situation<'_>) -> Plan {
    let plan = by_directory(situation);
    if matches!(plan, Plan::Rebuild(_))
        && let Some(wait_reason) = as_former_voter(situation.peers)
    {
        return Plan::Wait(wait_reason);
    }
    plan
}

/// After a failover, only an operator brings a former voter back. If it failed again, the second site would lose its
/// quorum.
fn as_former_voter(peers: &[Peer]) -> Option<WaitReason> {
    if is_enabled(Failpoint::FormerVoterReturns) {
        return None;
    }
    let keeps_it_out = |cluster: &ClusterView| cluster.has_failed_over_from_own_url && !cluster.lists_own_url;
    let (url, _) = members(peers).into_iter().find(|(_, cluster)| keeps_it_out(cluster))?;
    Some(WaitReason::FormerVoter { url: url.to_owned() })
}

fn by_directory(situation: &Situation<'_>) -> Plan {
    let flags = situation.flags;
    match situation.directory {
        Directory::Intact(own) => with_data(situation, own),
        Directory::Moved(own) => after_move(situation, own),
        Directory::InConflict(own, _) | Directory::Dropped(own) if flags.force_new => with_data(situation, own),
        Directory::Dropped(_) => Plan::Wait(WaitReason::Dropped),
        Directory::InConflict(own, conflict) => in_conflict(situation, own, *conflict),
        Directory::ForceInterrupted(own) if flags.force_new => match forcing::plan(situation, own) {
            Plan::RefuseForce(_) => Plan::RefuseForce(WaitReason::ForceInterrupted),
            plan => plan,
        },
        Directory::ForceInterrupted(_) => Plan::Refuse(WaitReason::ForceInterrupted),
        Directory::Empty { has_agreed } if flags.joins_by_itself() => join_by_itself(situation, *has_agreed),
        Directory::Empty { .. } => as_the_flags_say(situation),
        Directory::Replaced(identity) => Plan::FinishRebuild(*identity),
        Directory::RestoreInterrupted => after_interrupted_restore(situation),
        Directory::SecondCluster { finding } => Plan::Refuse(WaitReason::SecondCluster { finding: finding.clone() }),
        Directory::Removed(own) => after_removal(situation, own),
        Directory::Unreadable { finding, attempts, .. } if *attempts < UNREADABLE_ATTEMPTS_MAX => {
            Plan::Wait(WaitReason::Unreadable { finding: finding.clone() })
        }
        Directory::Corrupt { finding, history } | Directory::Unreadable { finding, history, .. } => match flags {
            Flags { has_others: false, .. } => Plan::Refuse(WaitReason::CorruptAlone { finding: finding.clone() }),
            flags if !flags.heals() => Plan::Refuse(WaitReason::Corrupt { finding: finding.clone() }),
            _ => rebuild(situation, history.as_ref(), finding.clone()),
        },
    }
}

/// Only members of the same history count. And one that `--force-new-cluster` has dropped may have the only copy of
/// writes.
pub fn membership(own: &OwnData, peers: &[Peer]) -> MembershipStatus {
    let Sides { related, other } = sides(&own.history, peers);
    if related.iter().any(|(_, cluster)| fencing::is_fenced(own, cluster.member, &cluster.history)) {
        return MembershipStatus::Fenced;
    }
    let has_dropped_it =
        |told: &History| told.forced_out.contains(&own.member) && !fencing::overrules(&own.history, told);
    if let Some((url, _)) = related.iter().find(|(_, cluster)| has_dropped_it(&cluster.history)) {
        return MembershipStatus::Disputed(WaitReason::ForcedOut { url: (*url).to_owned() });
    }
    let has_removed = |cluster: &ClusterView| cluster.history.removed.contains(&own.member);
    let (dropped, related): (Vec<_>, Vec<_>) =
        related.into_iter().partition(|(_, cluster)| fencing::is_left_behind(&own.history, &cluster.history));
    // A copy of the directory at other peer URLs disturbs nobody.
    let is_rival = |cluster: &ClusterView| cluster.has_quorum && (cluster.lists_own_url || has_removed(cluster));
    if let Some((url, _)) = dropped.into_iter().find(|(_, cluster)| is_rival(cluster)) {
        return MembershipStatus::Disputed(WaitReason::DroppedQuorum { url: url.to_owned() });
    }
    let is_counted_on = related.iter().any(|(_, cluster)| cluster.has_quorum && !has_removed(cluster));
    if related.iter().any(|(_, cluster)| has_removed(cluster)) && !is_counted_on {
        let is_replaced = related.iter().any(|(_, cluster)| has_removed(cluster) && cluster.lists_own_url);
        return if is_replaced { MembershipStatus::Replaced } else { MembershipStatus::Removed };
    }
    other.map_or(MembershipStatus::Member, MembershipStatus::Disputed)
}

/// The standing of a member whose own cluster is whole, by the answers of callers from another one. As after a restore,
/// the former members may have elected a leader again.
pub fn beside_callers(own: &OwnData, callers: &[Peer]) -> MembershipStatus {
    let is_rival = |cluster: &ClusterView| {
        cluster.has_quorum && cluster.lists_own_url && cluster.history.cluster != own.history.cluster
    };
    match members(callers).into_iter().find(|(_, cluster)| is_rival(cluster)) {
        Some((url, cluster)) => MembershipStatus::Disputed(WaitReason::RivalQuorum {
            url: url.to_owned(),
            cluster: cluster.history.cluster,
        }),
        None => MembershipStatus::Member,
    }
}

fn with_data(situation: &Situation<'_>, own: &OwnData) -> Plan {
    if situation.flags.force_new {
        return forcing::plan(situation, own);
    }
    match membership(own, situation.peers) {
        MembershipStatus::Removed | MembershipStatus::Replaced if situation.flags.auto_join => {
            after_removal(situation, own)
        }
        MembershipStatus::Fenced => Plan::RecordDrop,
        MembershipStatus::Member
        | MembershipStatus::Removed
        | MembershipStatus::Replaced
        | MembershipStatus::Disputed(_) => Plan::Serve,
    }
}

/// On the wrong machine, clients of another cluster would write into this volume.
fn after_move(situation: &Situation<'_>, own: &OwnData) -> Plan {
    let is_foreign =
        |cluster: &ClusterView| cluster.lists_own_url && own.history.relation(&cluster.history) == Relation::Other;
    match members(situation.peers).into_iter().find(|(_, cluster)| is_foreign(cluster)) {
        Some((url, cluster)) => {
            Plan::Wait(WaitReason::ForeignVolume { url: url.to_owned(), cluster: cluster.history.cluster })
        }
        None => with_data(situation, own),
    }
}

/// A removal is an operator's decision. Only another one undoes it.
fn after_removal(situation: &Situation<'_>, own: &OwnData) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    let is_wanted = flags.is_desired || membership(own, peers) == MembershipStatus::Replaced;
    if flags.joins_by_itself() && (is_wanted || is_enabled(Failpoint::RemovedMemberReturns)) {
        return rebuild(situation, Some(&own.history), format!("member {} was removed", own.member));
    }
    // The flag asks for a cluster, so its failure is an error.
    if flags.force_new { Plan::Refuse(WaitReason::Removed(own.member)) } else { Plan::Leave(own.member) }
}

/// Either side may be the one that was rolled back. So a member gives way only to a quorum, and serves again once the
/// operator has stopped the other side.
fn in_conflict(situation: &Situation<'_>, own: &OwnData, conflict: LogConflict) -> Plan {
    let related = sides(&own.history, situation.peers).related;
    let serving = related.iter().find(|(_, cluster)| cluster.has_quorum || cluster.member.is_none());
    if serving.is_some() && situation.flags.heals() {
        let reason = "the Raft log contradicts the leader's, as after a rollback of this disk or of the others";
        return rebuild(situation, Some(&own.history), reason.to_owned());
    }
    let LogConflict::Fork(leader) = conflict else { return with_data(situation, own) };
    match serving.or_else(|| related.iter().find(|(_, cluster)| cluster.member == Some(leader))) {
        Some((url, _)) => Plan::Wait(WaitReason::Fork { url: (*url).to_owned() }),
        None => with_data(situation, own),
    }
}

/// Replaces data, but only by that of its own history, and only if both fit on the disk.
fn rebuild(situation: &Situation<'_>, history: Option<&History>, reason: String) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    if !flags.has_others {
        return Plan::Refuse(WaitReason::CorruptAlone { finding: reason });
    }
    let related = match history.map(|history| sides(history, peers)) {
        // Without --auto-join the request may go to any member, so none may be of another history.
        Some(Sides { related, other: Some(other) }) if related.is_empty() || !flags.auto_join => {
            return Plan::Wait(other);
        }
        Some(Sides { related, .. }) => related,
        None => members(peers),
    };
    if let Some(shortage) = situation.shortage {
        return Plan::Wait(WaitReason::NoRoom { finding: reason, shortage: shortage.clone() });
    }
    if !flags.auto_join {
        return Plan::Rebuild(Rebuild { reason: Some(reason), request: RebuildRequest::InPlace });
    }
    ask_for_place(peers, &related, Some(reason))
}

/// The plan of an operator's rebuild that brings the member back as a learner.
pub(crate) fn join_as_learner(peers: &[Peer]) -> Plan {
    ask_for_place(peers, &members(peers), None)
}

fn ask_for_place(peers: &[Peer], running: &[Running<'_>], reason: Option<String>) -> Plan {
    let Some((_, first)) = running.first() else { return Plan::Wait(WaitReason::NoLeader { answers: answers(peers) }) };
    for (url, cluster) in running {
        if let Some((other_url, _)) = running.iter().find(|(_, other)| cluster.is_apart_from(other)) {
            return Plan::Wait(WaitReason::TwoClusters { urls: [(*url).to_owned(), (*other_url).to_owned()] });
        }
    }
    let urls = running.iter().map(|(url, _)| (*url).to_owned()).collect();
    Plan::Rebuild(Rebuild { reason, request: RebuildRequest::AsLearner { cluster: first.history.cluster, urls } })
}

/// The member founds nothing, since it was meant to have data. But the others may have completed their restores.
fn after_interrupted_restore(situation: &Situation<'_>) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    let running = members(peers);
    if flags.joins_by_itself() && flags.has_others && (flags.joins_existing || !running.is_empty()) {
        return ask_for_place(peers, &running, None);
    }
    Plan::Refuse(WaitReason::RestoreInterrupted)
}

/// An empty directory with `--auto-join`.
fn join_by_itself(situation: &Situation<'_>, has_agreed: bool) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    let running = members(peers);
    if flags.joins_existing && !flags.has_others {
        return Plan::Refuse(WaitReason::NothingToJoin);
    }
    if !running.is_empty() || flags.joins_existing {
        let is_awaited = running.iter().all(|(_, cluster)| cluster.initial_member == InitialSlot::Unstarted);
        let may_bootstrap = has_agreed && is_awaited && !flags.joins_existing;
        return if may_bootstrap { found(flags, &running) } else { ask_for_place(peers, &running, None) };
    }
    if let Some(wait_reason) = beside_backups(situation.backups) {
        return Plan::Wait(wait_reason);
    }
    let have_agreed = peers.iter().all(|peer| matches!(peer.answer, PeerAnswer::Waiting { has_agreed: true, .. }));
    if has_agreed && have_agreed {
        return found(flags, &[]);
    }
    let caller = situation.caller.filter(|_| !has_agreed);
    let have_waited = nonces(peers).is_some() && situation.earlier_peers.and_then(nonces) == nonces(peers);
    if !has_agreed && have_waited && caller.is_none() {
        return Plan::Agree;
    }
    let silent = peers.iter().filter(|peer| !matches!(peer.answer, PeerAnswer::Waiting { .. }));
    Plan::Wait(WaitReason::InitialMembers { answers: answers(silent), caller: caller.map(str::to_owned) })
}

/// The reason to found no empty or outdated cluster.
fn beside_backups(backups: &Backups) -> Option<WaitReason> {
    match backups {
        _ if is_enabled(Failpoint::BootstrapBesideBackups) => None,
        Backups::Own(found) => Some(WaitReason::OwnBackups(found.clone())),
        Backups::AheadOfRestore(found) => Some(WaitReason::StaleRestore(found.clone())),
        Backups::Unreadable(reason) => Some(WaitReason::UnreadableBackups { reason: reason.clone() }),
        Backups::None => None,
    }
}

/// An empty directory without `--auto-join`, as in etcd. If no member answers, the cluster does not exist, or is
/// starting too.
fn as_the_flags_say(situation: &Situation<'_>) -> Plan {
    let flags = situation.flags;
    if flags.force_new && flags.initial_member_count > 1 && !flags.restores {
        return Plan::Refuse(WaitReason::NothingToForce);
    }
    if flags.joins_existing {
        return Plan::JoinAsAdded;
    }
    // A --force-new-cluster that was left in the flags does not ask for an empty cluster.
    if let Some(wait_reason) = beside_backups(situation.backups) {
        return Plan::Wait(wait_reason);
    }
    let answering = situation.peers.iter().filter_map(|peer| Some((peer.url.as_str(), peer.cluster()?)));
    let running: Vec<Running<'_>> = answering.filter(|_| flags.initial_member_count > 1).collect();
    let MemberIdentity { cluster_id, member_id } = flags.initial_member;
    for (_, cluster) in &running {
        match cluster.initial_member {
            // An empty start could lose writes that this member has acknowledged.
            InitialSlot::Started => return Plan::Refuse(WaitReason::AlreadyBootstrapped(member_id)),
            InitialSlot::Absent if cluster.history.cluster == cluster_id => {
                return Plan::Refuse(WaitReason::NotListed(flags.initial_member));
            }
            InitialSlot::Absent | InitialSlot::Unstarted => {}
        }
    }
    beside_other_cluster(situation).unwrap_or_else(|| found(flags, &running))
}

/// The plan for a founder whose peers belong to a cluster that does not await it.
fn beside_other_cluster(situation: &Situation<'_>) -> Option<Plan> {
    let local = situation.flags.initial_member.cluster_id;
    situation.peers.iter().find_map(|peer| {
        let url = peer.url.clone();
        let (others, lists_it) = match &peer.answer {
            PeerAnswer::Holding(cluster, _) => (*cluster, true),
            PeerAnswer::Member(cluster) if cluster.initial_member == InitialSlot::Absent && cluster.lists_asked_url => {
                (cluster.history.cluster, cluster.lists_own_url)
            }
            PeerAnswer::Member(_) | PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } => return None,
        };
        if lists_it {
            return Some(Plan::Wait(WaitReason::ListedElsewhere { url, others, local }));
        }
        // That peer has restored with another list, and will never be part of this cluster.
        situation.flags.restores.then_some(Plan::Refuse(WaitReason::OtherInitialMembers { url, others, local }))
    })
}

/// Takes a founder's id. Members that run already must have begun with the same data.
fn found(flags: &Flags, running: &[Running<'_>]) -> Plan {
    let awaiting =
        running.iter().map(|(_, cluster)| *cluster).filter(|cluster| cluster.initial_member == InitialSlot::Unstarted);
    let awaiting = awaiting.max_by_key(|cluster| cluster.has_served);
    let local = flags.initial_member.cluster_id;
    match awaiting.map(|cluster| (cluster.history.cluster, cluster.has_served)) {
        // The others may have added their own backups since they were restored, or deleted the old ones.
        Some((others, true)) if flags.restores_backups && others != local => Plan::JoinRestored(others),
        running if flags.restores => Plan::Restore { running: running.map(|(cluster, _)| cluster) },
        Some((others, _)) if others != local => Plan::Refuse(WaitReason::OtherData { others, local }),
        Some(_) | None => Plan::Found,
    }
}

/// A peer URL, and the cluster of the member that answers there.
type Running<'a> = (&'a str, &'a ClusterView);

/// The running members, by whether they may be of one history.
struct Sides<'a> {
    related: Vec<Running<'a>>,
    /// Names one that is not.
    other: Option<WaitReason>,
}

fn sides<'a>(own: &History, peers: &'a [Peer]) -> Sides<'a> {
    let (related, other): (Vec<_>, Vec<_>) =
        members(peers).into_iter().partition(|(_, cluster)| own.relation(&cluster.history) != Relation::Other);
    let other = other.first().map(|(url, cluster)| WaitReason::OtherHistory {
        url: (*url).to_owned(),
        cluster: cluster.history.cluster,
        revision: cluster.revision,
    });
    Sides { related, other }
}

fn members(peers: &[Peer]) -> Vec<Running<'_>> {
    peers.iter().filter_map(|peer| Some((peer.url.as_str(), peer.member()?))).collect()
}

/// The processes that answer, if all wait without data.
fn nonces(peers: &[Peer]) -> Option<Vec<u64>> {
    let nonce = |peer: &Peer| match peer.answer {
        PeerAnswer::Waiting { nonce, .. } => Some(nonce),
        PeerAnswer::Silent(_) | PeerAnswer::Holding(..) | PeerAnswer::Member(_) => None,
    };
    peers.iter().map(nonce).collect()
}

/// Says of each peer why it is of no help.
fn answers<'a>(peers: impl IntoIterator<Item = &'a Peer>) -> String {
    let answer = |Peer { url, answer }: &Peer| match answer {
        PeerAnswer::Silent(reason) => format!("{url}: {reason}"),
        PeerAnswer::Waiting { .. } => format!("{url}: it has no data"),
        PeerAnswer::Holding(cluster, _) => format!("{url}: it waits with data of cluster {cluster}"),
        PeerAnswer::Member(cluster) => {
            format!("{url}: it is in cluster {}, and lists no member at this URL", cluster.history.cluster)
        }
    };
    Vec::from_iter(peers.into_iter().map(answer)).join("; ")
}
