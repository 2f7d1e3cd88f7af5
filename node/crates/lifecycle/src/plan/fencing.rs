//! Decides which members must stop serving after a failover, or after the way back from one.
//!
//! A *failover* is a forced start of a standby. It *fences* the former voters: they stop serving when they learn of it,
//! even if they have a quorum. The way back, a forced start of a member that was dropped, fences the other side too.
//! The *survivor* of a forced start is the member that was forced. Its *generation* orders it among forced starts.

use kuorum_member::history::{History, Relation};
use kuorum_state::cluster::MemberId;

use super::{OwnData, Peer};

/// Returns whether the member with the data `own` must stop serving, even with a quorum, because of the history that a
/// peer has reported. `reporter` is that peer's id, if it is known.
pub fn is_fenced(own: &OwnData, reporter: Option<MemberId>, reported: &History) -> bool {
    if own.history.relation(reported) == Relation::Other {
        return false;
    }

    // An older build does not report its last forced start. But a standby that has dropped this member has taken over.
    let is_dropped = reported.forced_out.contains(&own.member);
    let is_from_standby = reporter.is_some_and(|reporter| own.standbys.contains(&reporter));
    if is_dropped && is_from_standby {
        return true;
    }
    if overrules(reported, &own.history) {
        return true;
    }

    let Some(force) = reported.last_force else { return false };
    if !force.fences {
        return false;
    }

    // A survivor that an operator has removed here no longer speaks for this cluster.
    let is_survivor_removed =
        own.history.removed.contains(&force.survivor) && !own.history.forced_out.contains(&force.survivor);
    if is_survivor_removed {
        return false;
    }
    // A standby fences all members. It can't have dropped one that joined while the standby was cut off.
    if own.standbys.contains(&force.survivor) {
        return true;
    }
    is_dropped && force.generation > own.history.generation()
}

/// Returns the URLs of the peers that must be notified of this side's forced start, because it fences them. Each peer
/// then decides for itself whether to stop. There are none if the last forced start in `own` does not fence.
pub fn to_fence<'a>(own: &'a History, peers: &'a [Peer]) -> impl Iterator<Item = &'a str> {
    let mut urls = Vec::new();
    if own.last_force.is_some_and(|force| force.fences) {
        for peer in peers {
            if peer.member().is_some_and(|cluster| is_left_behind(own, &cluster.history)) {
                urls.push(peer.url.as_str());
            }
        }
    }
    urls.into_iter()
}

/// Returns whether `other` is the history of a side that a forced start in `own` has replaced.
pub(super) fn is_left_behind(own: &History, other: &History) -> bool {
    own.has_left_behind(other) || overrules(own, other)
}

/// Returns whether the last forced start in `later` stops the side with the history `earlier`.
///
/// That is so if an operator has gone back to a member that the earlier side had dropped, and either of the two forced
/// starts fences.
pub(super) fn overrules(later: &History, earlier: &History) -> bool {
    let Some(force) = later.last_force else { return false };

    let is_later = later.last_force > earlier.last_force;
    let was_survivor_dropped = earlier.forced_out.contains(&force.survivor);
    // A voter that has never heard of a failover undoes it too, if it is forced and drops the standby.
    let undoes_failover =
        earlier.last_force.is_some_and(|failover| failover.fences && later.forced_out.contains(&failover.survivor));

    is_later && was_survivor_dropped && (force.fences || undoes_failover)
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

    fn stops(own: &OwnData, reporter: &OwnData) -> bool {
        is_fenced(own, Some(reporter.member), &reporter.history)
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
