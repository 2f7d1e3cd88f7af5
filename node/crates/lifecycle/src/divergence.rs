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
    /// `None` from a build that does not tell it.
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
    /// Whether both are hashes, and would be equal for the same data.
    pub fn is_comparable(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Hash { compacted: own, .. }, Self::Hash { compacted, .. }) if own == compacted)
    }
}

impl Position {
    /// Whether no history has both this position and, no later, the other.
    fn contradicts(&self, earlier: &Self) -> bool {
        let is_compacted_less = self.compacted.zip(earlier.compacted).is_some_and(|(own, other)| own < other);
        let is_behind = self.revision < earlier.revision || is_compacted_less;
        (self.applied_min >= earlier.applied_max && is_behind) || self.log.contradicts(&earlier.log)
    }
}

/// Compares the positions in a cluster of so many members. A member may have several positions, or none.
pub fn compare_positions(positions: &[Position], members: usize) -> Agreement {
    let mut opponents: BTreeMap<MemberId, BTreeSet<MemberId>> = BTreeMap::new();
    for own in positions {
        let differs =
            |other: &&Position| other.member != own.member && (own.contradicts(other) || other.contradicts(own));
        opponents.entry(own.member).or_default().extend(positions.iter().filter(differs).map(|other| other.member));
    }
    if opponents.values().all(BTreeSet::is_empty) || is_enabled(Failpoint::LowerRevisionEscapes) {
        return Agreement::Agree { all: opponents.len() == members };
    }
    let minority = BTreeSet::from_iter(opponents.keys().copied().filter(|id| opponents[id].len() >= quorum(members)));
    opponents.retain(|id, _| !minority.contains(id));
    if opponents.len() < quorum(members) || opponents.values().any(|others| !others.is_subset(&minority)) {
        return Agreement::Unclear;
    }
    Agreement::Minority(Vec::from_iter(minority))
}

/// The revisions at which to compare hashes, the newest first: the last that all members have which have applied
/// `caught_up`, and the last that the lagging ones have too. `positions` has one for each member.
pub fn common_revisions(positions: &[Position], caught_up: Index) -> Vec<Revision> {
    if is_enabled(Failpoint::LowerRevisionEscapes) {
        return Vec::from_iter(positions.iter().map(|position| position.revision).max());
    }
    let compacted = positions.iter().filter_map(|position| position.compacted).max().unwrap_or(Revision::INITIAL);
    let usable =
        || positions.iter().filter(|position| position.revision > Revision::INITIAL && position.revision >= compacted);
    let current = usable().filter(|position| position.applied_min >= caught_up).map(|position| position.revision).min();
    let mut revisions = Vec::from_iter(current.into_iter().chain(usable().map(|position| position.revision).min()));
    revisions.dedup();
    revisions
}

/// Compares the hashes at one revision, given the answers of all members.
pub fn compare_hashes(replies: &[(MemberId, HashReply)]) -> Agreement {
    let quorum = quorum(replies.len());
    let mut minority: Vec<MemberId> = Vec::new();
    // Hashes can be compared only where the compacted revision is the same.
    let mut by_compacted: BTreeMap<i64, BTreeMap<u32, Vec<MemberId>>> = BTreeMap::new();
    for (member, reply) in replies {
        match reply {
            HashReply::Hash { hash, compacted } => {
                by_compacted.entry(*compacted).or_default().entry(*hash).or_default().push(*member);
            }
            HashReply::Corrupt(_) => minority.push(*member),
            HashReply::Nothing => {}
        }
    }
    let all =
        by_compacted.len() == 1 && by_compacted.values().flat_map(BTreeMap::values).flatten().count() == replies.len();
    for hashes in by_compacted.into_values().filter(|hashes| hashes.len() > 1) {
        if !hashes.values().any(|members| members.len() >= quorum) {
            return Agreement::Unclear;
        }
        minority.extend(hashes.into_values().filter(|members| members.len() < quorum).flatten());
    }
    minority.sort();
    if minority.is_empty() { Agreement::Agree { all } } else { Agreement::Minority(minority) }
}

impl Agreement {
    pub fn agrees(&self) -> bool {
        matches!(self, Self::Agree { .. })
    }

    /// Joins the results of two proofs. One that names members counts most.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Minority(members), _) | (_, Self::Minority(members)) => Self::Minority(members),
            (Self::Unclear, _) | (_, Self::Unclear) => Self::Unclear,
            (Self::Agree { all: first }, Self::Agree { all: second }) => Self::Agree { all: first && second },
        }
    }
}

/// The members for which two comparisons in a row raise the alarm CORRUPT. The alarm stops all writes, so both must
/// show the same difference.
pub fn alarmed_members(first: &Agreement, second: &Agreement) -> Vec<MemberId> {
    match second {
        Agreement::Minority(members) if first == second => members.clone(),
        Agreement::Unclear if first == second => vec![UNKNOWN_MEMBER],
        Agreement::Agree { .. } | Agreement::Minority(_) | Agreement::Unclear => Vec::new(),
    }
}
