//! Decides whether members hold different data, and which of them. It does no I/O.
//!
//! Members that have applied the same entries are in the same state. There are three ways to prove that they are not:
//!
//! - Their hashes differ at a revision that both have (HashKV).
//! - Their [`Position`]s contradict each other: one has applied at least as many entries, and has a lower revision.
//! - Their [`LogFingerprint`]s contradict each other. That also shows other users, leases or plugins, which HashKV does
//!   not cover.
//!
//! A member that lags, restarts or installs a snapshot is only at an earlier point of the same history, and gives no
//! such proof.
//!
//! If a quorum agrees, the others are named. They are not always wrong: after a rollback of two machines, the third
//! alone has the acknowledged writes. So a comparison never justifies a deletion.

pub mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::MemberId;
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use crate::replacement::quorum;

/// The member in an alarm if no quorum agrees, as in etcd.
pub const UNKNOWN_MEMBER: MemberId = MemberId(0);

/// A member's answer to a hash request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HashReply {
    /// The hash, and the compacted revision at which it was computed.
    Hash { hash: u32, compacted: i64 },
    /// The member can't read its own data.
    Corrupt(String),
    /// The member did not answer, or has not reached the revision.
    Nothing,
}

/// A member's state at some applied index in a range. A report does not read the index and the revision at the same
/// instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Position {
    pub member: MemberId,
    pub applied_min: Index,
    pub applied_max: Index,
    pub revision: Revision,
    /// `None` from a build that does not report it.
    pub compacted: Option<Revision>,
    pub log: LogFingerprint,
}

/// The result of comparing the members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Agreement {
    /// Nothing proves a difference. `all` says whether every member could be compared.
    Agree { all: bool },
    /// The members that differ from a quorum, sorted.
    Minority(Vec<MemberId>),
    /// Some members differ, and no quorum agrees.
    Unclear,
}

impl HashReply {
    /// Returns whether both replies are hashes at the same compacted revision. Only such hashes are equal for the same
    /// data.
    pub fn is_comparable(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Hash { compacted: own, .. }, Self::Hash { compacted, .. }) if own == compacted)
    }
}

impl Position {
    /// Returns whether the two positions prove different data. That is so if this one has applied at least as much as
    /// `earlier` and is still behind it, or if the log fingerprints contradict each other.
    fn contradicts(&self, earlier: &Self) -> bool {
        let is_compacted_less = match (self.compacted, earlier.compacted) {
            (Some(own), Some(other)) => own < other,
            _ => false,
        };
        let is_behind = self.revision < earlier.revision || is_compacted_less;
        let has_applied_as_much = self.applied_min >= earlier.applied_max;

        (has_applied_as_much && is_behind) || self.log.contradicts(&earlier.log)
    }
}

/// Compares the positions in a cluster that has `members` members, and names those that differ from a quorum. A member
/// may have several positions, or none.
pub fn compare_positions(positions: &[Position], members: usize) -> Agreement {
    let mut opponents = find_opponents(positions);
    if opponents.values().all(BTreeSet::is_empty) || is_enabled(Failpoint::LowerRevisionEscapes) {
        return Agreement::Agree { all: opponents.len() == members };
    }

    // A member is in the minority if a whole quorum contradicts it.
    let mut minority = BTreeSet::new();
    for (member, others) in &opponents {
        if others.len() >= quorum(members) {
            minority.insert(*member);
        }
    }

    // The remaining members must be a quorum, and must agree with each other.
    opponents.retain(|member, _| !minority.contains(member));
    let rest_is_quorum = opponents.len() >= quorum(members);
    let rest_agrees = opponents.values().all(|others| others.is_subset(&minority));
    if rest_is_quorum && rest_agrees { Agreement::Minority(Vec::from_iter(minority)) } else { Agreement::Unclear }
}

/// Returns, for each member that has a position, the other members whose positions contradict one of its own.
fn find_opponents(positions: &[Position]) -> BTreeMap<MemberId, BTreeSet<MemberId>> {
    let mut opponents: BTreeMap<MemberId, BTreeSet<MemberId>> = BTreeMap::new();
    for own in positions {
        let own_opponents = opponents.entry(own.member).or_default();
        for other in positions {
            if other.member != own.member && (own.contradicts(other) || other.contradicts(own)) {
                own_opponents.insert(other.member);
            }
        }
    }
    opponents
}

/// Returns up to two revisions at which to compare hashes. The first is the newest revision of all members that have
/// applied the index `caught_up`. The second is the newest that the lagging members have too. `positions` has one
/// position for each member.
pub fn common_revisions(positions: &[Position], caught_up: Index) -> Vec<Revision> {
    if is_enabled(Failpoint::LowerRevisionEscapes) {
        return Vec::from_iter(positions.iter().map(|position| position.revision).max());
    }

    // An empty store has nothing to compare, and no member can hash a revision that it has compacted.
    let compacted = positions.iter().filter_map(|position| position.compacted).max().unwrap_or(Revision::INITIAL);
    let usable =
        positions.iter().filter(|position| position.revision > Revision::INITIAL && position.revision >= compacted);
    let current = usable.clone().filter(|position| position.applied_min >= caught_up);

    let mut revisions = Vec::new();
    if let Some(common_to_current) = current.map(|position| position.revision).min() {
        revisions.push(common_to_current);
    }
    if let Some(common_to_all) = usable.map(|position| position.revision).min() {
        revisions.push(common_to_all);
    }
    revisions.dedup();
    revisions
}

/// Compares the hashes at one revision, given the replies of all members. It names the members whose hash differs from
/// a quorum's, and those that can't read their data.
pub fn compare_hashes(replies: &[(MemberId, HashReply)]) -> Agreement {
    let quorum = quorum(replies.len());
    let mut minority: Vec<MemberId> = Vec::new();

    // Hashes can be compared only where the compacted revision is the same.
    let mut by_compacted: BTreeMap<i64, BTreeMap<u32, Vec<MemberId>>> = BTreeMap::new();
    let mut hash_count = 0;
    for (member, reply) in replies {
        match reply {
            HashReply::Hash { hash, compacted } => {
                by_compacted.entry(*compacted).or_default().entry(*hash).or_default().push(*member);
                hash_count += 1;
            }
            HashReply::Corrupt(_) => minority.push(*member),
            HashReply::Nothing => {}
        }
    }
    let are_all_comparable = by_compacted.len() == 1 && hash_count == replies.len();

    for by_hash in by_compacted.into_values() {
        if by_hash.len() == 1 {
            continue;
        }
        if !by_hash.values().any(|members| members.len() >= quorum) {
            return Agreement::Unclear;
        }
        for members in by_hash.into_values() {
            if members.len() < quorum {
                minority.extend(members);
            }
        }
    }

    minority.sort();
    if minority.is_empty() { Agreement::Agree { all: are_all_comparable } } else { Agreement::Minority(minority) }
}

impl Agreement {
    pub fn agrees(&self) -> bool {
        matches!(self, Self::Agree { .. })
    }

    /// Joins the results of two comparisons. A result that names members wins over an unclear one, and an unclear one
    /// over agreement.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Minority(members), _) | (_, Self::Minority(members)) => Self::Minority(members),
            (Self::Unclear, _) | (_, Self::Unclear) => Self::Unclear,
            (Self::Agree { all: first }, Self::Agree { all: second }) => Self::Agree { all: first && second },
        }
    }
}

/// Returns the members for which two comparisons in a row raise the CORRUPT alarm. The alarm stops all writes, so both
/// must show the same difference.
pub fn alarmed_members(first: &Agreement, second: &Agreement) -> Vec<MemberId> {
    match second {
        Agreement::Minority(members) if first == second => members.clone(),
        Agreement::Unclear if first == second => vec![UNKNOWN_MEMBER],
        Agreement::Agree { .. } | Agreement::Minority(_) | Agreement::Unclear => Vec::new(),
    }
}
