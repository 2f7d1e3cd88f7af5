//! Decides whom a failover, or the way back from one, stops even with a quorum.

use kuorum_state::cluster::MemberId;

use super::{OwnData, Peer};
use crate::history::{History, Relation};

/// Whether the history that another member tells excludes this one, whatever its quorum.
pub fn is_fenced(own: &OwnData, teller: Option<MemberId>, told: &History) -> bool {
    if own.history.relation(told) == Relation::Other {
        return false;
    }
    let is_dropped = told.forced_out.contains(&own.member);
    // An older build tells no more than this.
    if is_dropped && teller.is_some_and(|teller| own.standbys.contains(&teller)) {
        return true;
    }
    let Some(force) = told.last_force.filter(|force| force.fences) else { return false };
    // The standby has not dropped a member that joined while it was cut off.
    if own.standbys.contains(&force.survivor) {
        return true;
    }
    (is_dropped && force.generation > own.history.generation()) || overrules(told, &own.history)
}

/// The URLs of the members that must be told of this side's forced start. Each decides for itself.
pub fn to_fence<'a>(own: &'a History, peers: &'a [Peer]) -> impl Iterator<Item = &'a str> {
    let fences = own.last_force.is_some_and(|force| force.fences);
    let is_fenced =
        move |peer: &&Peer| fences && peer.member().is_some_and(|cluster| is_left_behind(own, &cluster.history));
    peers.iter().filter(is_fenced).map(|peer| peer.url.as_str())
}

/// Whether the other history is that of a side which a forced start here has replaced.
pub(super) fn is_left_behind(own: &History, other: &History) -> bool {
    own.has_left_behind(other) || overrules(own, other)
}

/// Whether an operator has gone back to a member that the earlier side had excluded.
pub(super) fn overrules(later: &History, earlier: &History) -> bool {
    let Some(force) = later.last_force.filter(|force| force.fences) else { return false };
    force.generation > earlier.generation() && earlier.forced_out.contains(&force.survivor)
}
