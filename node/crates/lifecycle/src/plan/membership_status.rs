//! Decides from the peers' answers whether a member with data still belongs to its cluster.

use kuorum_member::history::History;

use super::{
    ClusterView, OwnData, Peer, RunningPeer, WaitReason, fencing, find_other_history, related_peers, running_peers,
};

/// Whether a member with data still belongs to its cluster, according to its peers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipStatus {
    /// No peer disputes its membership.
    Member,
    /// Its own cluster has removed it.
    Removed,
    /// Its own cluster has removed it, and has another member at its peer URLs. It was added again, or it joined while
    /// its volume was not mounted.
    Replaced,
    /// A failover, or the way back from one, has excluded it.
    Fenced,
    /// A peer contradicts it. It keeps its data and stays in Raft, since its side may be the right one.
    Disputed(WaitReason),
}

/// Returns the membership status of the member that has the data `own`.
///
/// Only a peer of the same history can say that the member was removed. Being dropped by `--force-new-cluster` is a
/// dispute and not a removal, since the dropped member may have the only copy of some writes.
pub fn membership(own: &OwnData, peers: &[Peer]) -> MembershipStatus {
    let related = related_peers(&own.history, peers);

    if related.iter().any(|peer| fencing::is_fenced(own, peer.cluster.member, &peer.cluster.history)) {
        return MembershipStatus::Fenced;
    }
    if let Some(peer) = related.iter().find(|peer| has_forced_out(&peer.cluster.history, own)) {
        return MembershipStatus::Disputed(WaitReason::ForcedOut { url: peer.url.to_owned() });
    }

    // Peers that a forced start on this side has dropped can't remove this member. They matter only with a quorum.
    let mut same_side = Vec::new();
    for RunningPeer { url, cluster } in related {
        if !fencing::is_left_behind(&own.history, &cluster.history) {
            same_side.push(cluster);
            continue;
        }
        // If that cluster neither lists nor has removed this member, this is a copy of a directory at other peer URLs,
        // which disturbs nobody.
        let knows_this_member = cluster.lists_own_url || has_removed(cluster, own);
        if cluster.has_quorum && knows_this_member {
            return MembershipStatus::Disputed(WaitReason::DroppedQuorum { url: url.to_owned() });
        }
    }

    let is_reported_removed = same_side.iter().any(|cluster| has_removed(cluster, own));
    let is_kept_by_quorum = same_side.iter().any(|cluster| cluster.has_quorum && !has_removed(cluster, own));
    if is_reported_removed && !is_kept_by_quorum {
        let is_replaced = same_side.iter().any(|cluster| has_removed(cluster, own) && cluster.lists_own_url);
        return if is_replaced { MembershipStatus::Replaced } else { MembershipStatus::Removed };
    }

    match find_other_history(&own.history, peers) {
        Some(wait_reason) => MembershipStatus::Disputed(wait_reason),
        None => MembershipStatus::Member,
    }
}

/// Returns the membership status of a member that is dialled by `callers` from outside its own cluster.
///
/// The status is disputed if a caller's cluster has another id, has a quorum, and lists this member's peer URL. That
/// happens after a restore, if the former members elect a leader again.
pub fn beside_callers(own: &OwnData, callers: &[Peer]) -> MembershipStatus {
    for RunningPeer { url, cluster } in running_peers(callers) {
        let is_other_cluster = cluster.history.cluster != own.history.cluster;
        if is_other_cluster && cluster.has_quorum && cluster.lists_own_url {
            let wait_reason = WaitReason::RivalQuorum { url: url.to_owned(), cluster: cluster.history.cluster };
            return MembershipStatus::Disputed(wait_reason);
        }
    }
    MembershipStatus::Member
}

/// Returns whether a forced start in a peer's history has dropped the member with the data `own`, and no later forced
/// start on that member's side overrules it.
fn has_forced_out(peer_history: &History, own: &OwnData) -> bool {
    peer_history.forced_out.contains(&own.member) && !fencing::overrules(&own.history, peer_history)
}

/// Returns whether `cluster` has removed the member with the data `own`.
fn has_removed(cluster: &ClusterView, own: &OwnData) -> bool {
    cluster.history.removed.contains(&own.member)
}
