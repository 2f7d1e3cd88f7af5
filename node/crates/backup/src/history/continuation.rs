//! Decides which branch in the target a member continues.
//!
//! A member compares the newest backup and piece of each branch with its Raft log. If the entries differ, it leaves
//! that branch and starts a new one. If they match, it joins that branch. So the members of a cluster agree without
//! exchanging messages, and no chain mixes two branches. If several match, the one that began last counts: it has
//! forked from the others.

use std::collections::BTreeSet;

use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{ExistingBackup, newest_full, tip};

use super::origin::{BackupOrigin, lower_half};
use crate::cluster_view::Peer;
use crate::history::segments::{LogPoint, Segments};
use crate::target::{ListedObject, find};

/// The relation of a backup to this member's Raft log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Relation {
    Own,
    Foreign,
    /// The spool does not have the backup's last entry.
    Unknown,
}

/// A branch that this member may continue. The one whose first backup is the latest sorts last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    first_id: String,
    branch: u64,
    /// False if no backup names the branch. Its id is then derived, and may change.
    is_named: bool,
}

/// Whether a comparison first waits for a read index, if the member has not applied the entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Barrier {
    None,
    ReadIndex,
}

pub(crate) enum Continuation {
    /// `is_final` is false while the id is only derived.
    Known { branch: u64, is_final: bool },
    /// The member has no branch yet. `taken` are the ids in the target.
    First { taken: BTreeSet<u64> },
    /// The member's branch now ends with this backup of another cluster.
    Forked { foreign: String },
}

/// The facts that a member has recorded about its earlier backups.
pub(crate) struct RecordedState<'a> {
    /// The branch that the member has continued so far.
    pub(crate) branch: Option<u64>,
    /// True after `--force-new-cluster`.
    pub(crate) is_forced: bool,
    /// The id and the last Raft index of the last backup that the member took.
    pub(crate) last_taken: Option<(&'a str, u64)>,
    /// Returns true for a branch that the member has left.
    pub(crate) has_left: &'a dyn Fn(u64) -> bool,
    /// Returns true for the id of a full backup that is known to come from the member's Raft log.
    pub(crate) shares_log_with: &'a dyn Fn(&str) -> bool,
}

pub(crate) struct Evidence<'a> {
    pub(crate) member: MemberId,
    pub(crate) members: &'a [Peer],
    /// The members' data directories, as an origin names them.
    pub(crate) directories: &'a [u32],
    pub(crate) state: RecordedState<'a>,
    pub(crate) objects: &'a [ListedObject],
    pub(crate) segments: &'a Segments,
    /// Compares the end of a backup or a piece with this member's Raft log.
    pub(crate) compare: &'a dyn Fn(LogPoint, Barrier) -> Relation,
}

impl Evidence<'_> {
    /// `all` has the backups of every branch with this cluster's id.
    pub(crate) fn continuation(&self, all: &[ExistingBackup]) -> Continuation {
        let recorded = self.state.branch;
        let (mut best, mut left) = (None::<Candidate>, None);
        let branches: BTreeSet<u64> = all.iter().map(|backup| backup.branch).collect();
        for branch in branches.iter().copied().filter(|branch| !(self.state.has_left)(*branch)) {
            let backups: Vec<ExistingBackup> = all.iter().filter(|backup| backup.branch == branch).cloned().collect();
            let (Some(full), Some(newest)) = (newest_full(&backups), tip(&backups)) else { continue };
            let is_recorded = recorded == Some(branch);
            if recorded.is_some() && !is_recorded && self.is_of_another_lone_member(newest) {
                continue;
            }
            // Other branches need no read index: they count only if the spool has their last entry.
            let is_candidate = is_recorded || (recorded.is_none() && self.may_adopt(full, newest));
            let mut relation = self.relation(newest, if is_candidate { Barrier::ReadIndex } else { Barrier::None });
            if (relation == Relation::Own || is_candidate) && self.has_foreign_tail(newest) {
                relation = Relation::Foreign;
            }
            if relation == Relation::Own || (relation == Relation::Unknown && is_candidate) {
                let is_named = self.origin_of(&newest.id).is_some();
                best = best.max(Some(Candidate { first_id: backups[0].id.clone(), branch, is_named }));
            } else if is_recorded {
                left = Some(newest.id.clone());
            }
        }
        match (best, left, recorded) {
            (Some(best), ..) => Continuation::Known { branch: best.branch, is_final: best.is_named },
            (None, Some(foreign), _) => Continuation::Forked { foreign },
            (None, None, Some(branch)) => Continuation::Known { branch, is_final: true },
            (None, None, None) => Continuation::First { taken: branches },
        }
    }

    fn origin_of(&self, id: &str) -> Option<BackupOrigin> {
        BackupOrigin::of(&find(self.objects, id)?.meta)
    }

    /// Whether another member took a backup as the only one of its cluster. After `--force-new-cluster`, its first
    /// backup may still match the Raft log of the members that it has left.
    fn is_of_another_lone_member(&self, backup: &ExistingBackup) -> bool {
        let members = self.members;
        let own = members.iter().find(|member| member.id == self.member);
        let own = own.map(|member| lower_half(member.data_dir));
        self.origin_of(&backup.id).is_some_and(|origin| matches!(origin.members[..], [lone] if Some(lone) != own))
    }

    /// Whether a member that has no branch yet may adopt this one.
    fn may_adopt(&self, full: &ExistingBackup, newest: &ExistingBackup) -> bool {
        match self.origin_of(&newest.id) {
            Some(origin) => self.directories.iter().any(|member| origin.members.contains(member)),
            None => (self.state.shares_log_with)(&full.id),
        }
    }

    fn relation(&self, backup: &ExistingBackup, barrier: Barrier) -> Relation {
        let last_taken = self.state.last_taken;
        let origin = self.origin_of(&backup.id);
        let end = LogPoint { index: backup.index, checksum: origin.as_ref().and_then(|origin| origin.tail) };
        // A copy of this member may have chosen the same id, so the log counts for more.
        let has_own_id = last_taken.is_some_and(|(id, _)| id == backup.id);
        match (self.compare)(end, if has_own_id { Barrier::None } else { barrier }) {
            Relation::Unknown if has_own_id => return Relation::Own,
            Relation::Unknown => {}
            known @ (Relation::Own | Relation::Foreign) => return known,
        }
        // Only a copy of this single member's data directory can have taken the backup.
        let is_alone = self.members.len() == 1;
        let is_of_copy = is_alone && origin.is_none_or(|origin| origin.members == self.directories);
        let is_later = last_taken.is_none_or(|(_, index)| backup.index > index);
        let is_suspect = self.state.is_forced || (is_of_copy && self.state.branch.is_some());
        if is_later && is_suspect { Relation::Foreign } else { Relation::Unknown }
    }

    /// Whether the pieces after a backup have entries that are not in this member's Raft log, as after a rollback.
    fn has_foreign_tail(&self, newest: &ExistingBackup) -> bool {
        let last = self.segments.last(newest.branch).filter(|last| !last.is_covered_by(newest));
        last.is_some_and(|last| (self.compare)(last.end, Barrier::ReadIndex) == Relation::Foreign)
    }
}
