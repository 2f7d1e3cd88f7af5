//! Decides whom a failover, or the way back from one, stops even with a quorum.

use kuorum_member::history::{History, Relation};
use kuorum_state::cluster::MemberId;

use super::{OwnData, Peer};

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
    if overrules(told, &own.history) {
        return true;
    }
    let Some(force) = told.last_force.filter(|force| force.fences) else { return false };
    // An operator has removed that member here, so it no longer speaks for this cluster.
    if own.history.removed.contains(&force.survivor) && !own.history.forced_out.contains(&force.survivor) {
        return false;
    }
    // The standby has not dropped a member that joined while it was cut off.
    if own.standbys.contains(&force.survivor) {
        return true;
    }
    is_dropped && force.generation > own.history.generation()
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

/// Whether an operator has gone back to a member that the earlier side had dropped, and one of the two must stop.
pub(super) fn overrules(later: &History, earlier: &History) -> bool {
    let Some(force) = later.last_force else { return false };
    // A voter that has never heard of a failover undoes it too.
    let undoes_failover =
        earlier.last_force.is_some_and(|failover| failover.fences && later.forced_out.contains(&failover.survivor));
    let is_later = later.last_force > earlier.last_force;
    is_later && earlier.forced_out.contains(&force.survivor) && (force.fences || undoes_failover)
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::ForcedStart;
    use kuorum_state::cluster::ClusterId;

    use super::*;

    const VOTER: MemberId = MemberId(1);
    const STANDBY: MemberId = MemberId(2);

    fn forced(member: MemberId, dropped: MemberId, generation: u64) -> OwnData {
        let last_force = Some(ForcedStart { generation, survivor: member, fences: member == STANDBY });
        let history =
            History { removed: vec![dropped], forced_out: vec![dropped], last_force, ..History::new(ClusterId(1)) };
        OwnData { member, history, standbys: Vec::new() }
    }

    fn stops(own: &OwnData, teller: &OwnData) -> bool {
        is_fenced(own, Some(teller.member), &teller.history)
    }

    #[test]
    fn of_two_sites_that_were_forced_apart_only_the_earlier_stops() {
        let standby = forced(STANDBY, VOTER, 20);
        for generation in [10, 20, 30] {
            let voter = forced(VOTER, STANDBY, generation);
            assert_eq!((stops(&voter, &standby), stops(&standby, &voter)), (generation <= 20, generation > 20));
        }
    }

    #[test]
    fn a_standby_that_was_removed_stops_nobody() {
        let mut voter = OwnData { member: VOTER, history: History::new(ClusterId(1)), standbys: Vec::new() };
        assert!(stops(&voter, &forced(STANDBY, VOTER, 1)));
        voter.history.removed.push(STANDBY);
        assert!(!stops(&voter, &forced(STANDBY, VOTER, 1)));
    }
}
