//! Decides which restored state a new cluster begins with.
//!
//! All initial members restore at once, each by itself. While the source is still being written, as in a rehearsal,
//! they get different states. So the first member that is done keeps its state. A member with another state discards
//! that, and gets the data of the first.
//!
//! A member publishes its [claim](RestoreClaim) before it reads those of the others. So of two members that are done at
//! the same time, at least one sees the other. The one with the greater name then withdraws its claim, until the other
//! has made its own final. This is the mutual exclusion of Burns and Lynch. Members that can't reach each other may
//! still differ, and then refuse each other by their cluster ids.

use kuorum_member::member_state::RestoreClaim;

/// How long after its last write a tail segment may appear in a listing, with the skew of the clocks.
const UPLOAD_LAG_MS_MAX: u64 = 60_000;

/// A member that has built its store, and has not made it its data yet.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) name: &'a str,
    pub(crate) claim: RestoreClaim,
    /// Whether its claim was published before the other members were asked for theirs.
    pub(crate) has_claimed: bool,
    /// The Unix time of the state that it has restored.
    pub(crate) state_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Agreement {
    /// Make the restored state this member's data.
    Keep,
    /// Discard the restored state, and join the cluster of this claim.
    Join(RestoreClaim),
    /// Publish the claim, and ask the others again.
    Claim,
    /// Withdraw the claim, and ask the others again.
    Withdraw,
}

/// Returns a candidate's next step. `others` has the name and the claim of each other member that has made one.
pub(crate) fn next_step(own: Candidate<'_>, others: &[(&str, RestoreClaim)]) -> Agreement {
    // Members with different restore flags must refuse each other, since only the operator knows which are right.
    let rivals = || others.iter().filter(|(_, claim)| claim.source == own.claim.source);

    if let Some((_, first)) = rivals().find(|(_, claim)| claim.is_final) {
        let differs = first.cluster != own.claim.cluster;
        return if differs && may_give_way(own, *first) { Agreement::Join(*first) } else { Agreement::Keep };
    }
    if rivals().any(|(name, _)| *name < own.name) {
        return Agreement::Withdraw;
    }
    if !own.has_claimed || rivals().next().is_some() {
        return Agreement::Claim;
    }
    Agreement::Keep
}

/// Returns true if the state of `first` has all writes of the candidate's, apart from those that reached the source
/// after `first` had listed it. Otherwise the two have read different copies of the backups, and `first` the older.
fn may_give_way(own: Candidate<'_>, first: RestoreClaim) -> bool {
    let is_source_alive = own.state_ms.saturating_add(UPLOAD_LAG_MS_MAX) >= first.began_ms;
    first.revision >= own.claim.revision || is_source_alive
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::ClusterId;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    fn claim(revision: i64) -> RestoreClaim {
        let cluster = ClusterId(revision.unsigned_abs());
        RestoreClaim { source: 1, cluster, revision, began_ms: 1_000_000, is_final: false }
    }

    /// A member that reads the claims of the others one by one, at any pace.
    #[derive(Default)]
    struct Restorer {
        published: Option<RestoreClaim>,
        has_started: bool,
        seen: Vec<(&'static str, RestoreClaim)>,
        next_read: usize,
        cluster: Option<ClusterId>,
    }

    #[test]
    fn members_begin_with_one_state_in_any_order_of_their_steps() {
        for seed in 0..2_000 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut members: [Restorer; 4] = Default::default();
            for _ in 0..10_000 {
                let number = random.random_range(0..members.len());
                let own = claim(i64::try_from(number).unwrap() + 10);
                let read = members.get(members[number].next_read).and_then(|other| other.published);
                let member = &mut members[number];

                if let Some(cluster) = member.cluster {
                    member.published = (cluster == own.cluster).then_some(RestoreClaim { is_final: true, ..own });
                } else if !member.has_started {
                    (member.has_started, member.published) = (true, Some(own));
                } else if let Some(name) = NAMES.get(member.next_read) {
                    member.seen.extend(read.filter(|_| member.next_read != number).map(|claim| (*name, claim)));
                    member.next_read += 1;
                } else {
                    let has_claimed = member.published.is_some();
                    let candidate = Candidate { name: NAMES[number], claim: own, has_claimed, state_ms: 1_000_000 };
                    match next_step(candidate, &std::mem::take(&mut member.seen)) {
                        Agreement::Keep => member.cluster = Some(own.cluster),
                        Agreement::Join(first) => member.cluster = Some(first.cluster),
                        Agreement::Claim => member.published = Some(own),
                        Agreement::Withdraw => member.published = None,
                    }
                    member.next_read = 0;
                }
                if members.iter().all(|member| member.cluster.is_some()) {
                    break;
                }
            }
            let first = members[0].cluster;
            assert!(first.is_some() && members.iter().all(|member| member.cluster == first), "seed {seed}");
        }
    }

    #[test]
    fn no_member_gives_way_to_other_flags_or_to_an_older_copy_of_the_backups() {
        let step = |first: RestoreClaim, state_ms| {
            let own = Candidate { name: "b", claim: claim(50), has_claimed: true, state_ms };
            next_step(own, &[("a", RestoreClaim { is_final: true, ..first })])
        };
        assert!(matches!(step(claim(40), 999_000), Agreement::Join(_)));
        assert!(matches!(step(claim(60), 1_000), Agreement::Join(_)));
        assert_eq!(step(claim(40), 1_000), Agreement::Keep);
        assert_eq!(step(RestoreClaim { source: 2, ..claim(60) }, 999_000), Agreement::Keep);
    }
}
