//! Decides what a member with an empty data directory does: bootstrap, restore, join or wait.
//!
//! A member without data can't know whether it has voted before. So with `--auto-join` it joins a running cluster under
//! a new id. It takes an initial member's id only after a point in time at which no initial member had data.
//!
//! Two equal polls in a row prove such a point in time, since a process that has stopped waiting never waits again. The
//! member then *agrees* to the bootstrap. It records the agreement in its data directory, and loses it with the
//! directory. It goes on waiting until all initial members have agreed, because they need its answers.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::MemberIdentity;

use super::{
    Backups, ClusterView, Flags, InitialSlot, Peer, PeerAnswer, Plan, Situation, WaitReason, describe_answers,
    rebuilding, running_peers,
};

/// Plans for an empty directory with `--auto-join`. The member joins a cluster that runs. If none runs, it bootstraps
/// once all initial members have agreed. `has_agreed` says whether this member has recorded its agreement.
pub(super) fn plan_with_auto_join(situation: &Situation<'_>, has_agreed: bool) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    let running = running_peers(peers);

    if flags.joins_existing {
        if !flags.has_others {
            return Plan::Refuse(WaitReason::NothingToJoin);
        }
        return rebuilding::plan_join(peers, &running, None);
    }

    if !running.is_empty() {
        // The other initial members may have bootstrapped just before this one.
        let is_awaited = running.iter().all(|peer| peer.cluster.initial_member == InitialSlot::Unstarted);
        if has_agreed && is_awaited {
            return plan_as_initial_member(flags, running.iter().map(|peer| peer.cluster));
        }
        return rebuilding::plan_join(peers, &running, None);
    }

    if let Some(wait_reason) = backups_forbid_bootstrap(situation.backups) {
        return Plan::Wait(wait_reason);
    }

    if has_agreed {
        let have_all_agreed =
            peers.iter().all(|peer| matches!(peer.answer, PeerAnswer::Waiting { has_agreed: true, .. }));
        if have_all_agreed {
            return plan_as_initial_member(flags, []);
        }
        return wait_for_initial_members(peers, None);
    }

    // A caller is a member of a running cluster, even if the flags do not name it.
    if situation.caller.is_none() && have_all_waited_for_two_polls(situation) {
        return Plan::Agree;
    }
    wait_for_initial_members(peers, situation.caller)
}

/// Returns whether all peers waited without data in the last two polls, and none of them restarted in between.
fn have_all_waited_for_two_polls(situation: &Situation<'_>) -> bool {
    let Some(earlier_peers) = situation.earlier_peers else { return false };
    let Some(nonces) = waiting_nonces(situation.peers) else { return false };

    waiting_nonces(earlier_peers) == Some(nonces)
}

/// Returns the nonce of each peer, which identifies its process. Returns `None` unless all peers wait without data.
fn waiting_nonces(peers: &[Peer]) -> Option<Vec<u64>> {
    let mut nonces = Vec::new();
    for peer in peers {
        match peer.answer {
            PeerAnswer::Waiting { nonce, .. } => nonces.push(nonce),
            PeerAnswer::Silent(_) | PeerAnswer::Holding(..) | PeerAnswer::Member(_) => return None,
        }
    }
    Some(nonces)
}

/// Returns a plan to wait, whose reason names the `caller` and each peer that has not said that it is without data.
fn wait_for_initial_members(peers: &[Peer], caller: Option<&str>) -> Plan {
    let missing = peers.iter().filter(|peer| !matches!(peer.answer, PeerAnswer::Waiting { .. }));
    Plan::Wait(WaitReason::InitialMembers { answers: describe_answers(missing), caller: caller.map(str::to_owned) })
}

/// Returns a reason to wait if a new cluster would be, or might be, behind its own backups. Returns `None` if the
/// backup target has no such backups.
fn backups_forbid_bootstrap(backups: &Backups) -> Option<WaitReason> {
    if is_enabled(Failpoint::BootstrapBesideBackups) {
        return None;
    }

    match backups {
        Backups::Own(found) => Some(WaitReason::OwnBackups(found.clone())),
        Backups::AheadOfRestore(found) => Some(WaitReason::StaleRestore(found.clone())),
        Backups::AheadOfSource { found, revision } => {
            Some(WaitReason::OlderSource { found: found.clone(), revision: *revision })
        }
        Backups::Unreadable(reason) => Some(WaitReason::UnreadableBackups { reason: reason.clone() }),
        Backups::None => None,
    }
}

/// Plans for an empty directory without `--auto-join`. As in etcd, the flags say whether to join or to bootstrap. If no
/// peer answers, the cluster does not exist yet, or is starting too.
pub(super) fn plan_without_auto_join(situation: &Situation<'_>) -> Plan {
    let flags = situation.flags;
    let has_other_initial_members = flags.initial_member_count > 1;

    if flags.force_new && has_other_initial_members && !flags.restores {
        return Plan::Refuse(WaitReason::NothingToForce);
    }
    if flags.joins_existing {
        return Plan::JoinAsAdded;
    }
    // This holds with --force-new-cluster too: a flag that was left behind does not ask for an empty cluster.
    if let Some(wait_reason) = backups_forbid_bootstrap(situation.backups) {
        return Plan::Wait(wait_reason);
    }

    let mut clusters: Vec<&ClusterView> = Vec::new();
    if has_other_initial_members {
        clusters.extend(situation.peers.iter().filter_map(Peer::cluster));
    }
    let MemberIdentity { cluster_id, member_id } = flags.initial_member;
    for cluster in &clusters {
        match cluster.initial_member {
            // An empty start could lose writes that this member has acknowledged.
            InitialSlot::Started => return Plan::Refuse(WaitReason::AlreadyBootstrapped(member_id)),
            InitialSlot::Absent if cluster.history.cluster == cluster_id => {
                return Plan::Refuse(WaitReason::NotListed(flags.initial_member));
            }
            InitialSlot::Absent | InitialSlot::Unstarted => {}
        }
    }

    if let Some(plan) = plan_beside_other_cluster(situation) {
        return plan;
    }
    plan_as_initial_member(flags, clusters)
}

/// Returns a plan to wait or to refuse, if a peer is in a cluster that does not expect this member to bootstrap.
/// Returns `None` if no such peer prevents the bootstrap.
fn plan_beside_other_cluster(situation: &Situation<'_>) -> Option<Plan> {
    let local = situation.flags.initial_member.cluster_id;

    for peer in situation.peers {
        let url = peer.url.clone();
        match &peer.answer {
            PeerAnswer::Holding(others, _) => {
                return Some(Plan::Wait(WaitReason::ListedElsewhere { url, others: *others, local }));
            }
            PeerAnswer::Member(cluster) if cluster.initial_member == InitialSlot::Absent && cluster.lists_asked_url => {
                let others = cluster.history.cluster;
                if cluster.lists_own_url {
                    return Some(Plan::Wait(WaitReason::ListedElsewhere { url, others, local }));
                }
                // That peer has restored with another member list, and will never be part of this cluster.
                if situation.flags.restores {
                    return Some(Plan::Refuse(WaitReason::OtherInitialMembers { url, others, local }));
                }
            }
            PeerAnswer::Member(_) | PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } => {}
        }
    }
    None
}

/// Plans to take an initial member's id: with an empty store, by a restore, or with the data of the others. `clusters`
/// are the views of the peers that already run. Those that wait for this member must have begun with the same data.
fn plan_as_initial_member<'a>(flags: &Flags, clusters: impl IntoIterator<Item = &'a ClusterView>) -> Plan {
    let awaiting = clusters.into_iter().filter(|cluster| cluster.initial_member == InitialSlot::Unstarted);
    let Some(running) = awaiting.max_by_key(|cluster| cluster.has_served) else {
        return if flags.restores { Plan::Restore { running: None } } else { Plan::Bootstrap };
    };
    let local = flags.initial_member.cluster_id;
    let others = running.history.cluster;

    // Another restore could give other data: the others may have added their own backups, or deleted the old ones.
    if flags.restores_backups && running.has_served && others != local {
        return Plan::JoinRestored(others);
    }
    if flags.restores {
        return Plan::Restore { running: Some(others) };
    }
    if others != local {
        return Plan::Refuse(WaitReason::OtherData { others, local });
    }
    Plan::Bootstrap
}
