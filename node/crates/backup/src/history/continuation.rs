//! Decides which branch in the target a member continues.
//!
//! That is the branch with the ID in the cluster's [history record](super::record). A rollback or a copy of the data
//! keeps that ID. So the member also compares the branch's newest backup and tail segment with its Raft log, and starts
//! a new branch if the entries differ. No chain mixes two branches.
//!
//! Backups from before the record are *inferred* to be the member's own: by their entries, and by the data directories
//! that they name. If several branches match, the one that began last counts: it has forked from the others.

use std::collections::BTreeSet;

use kuorum_member::history::lower_half;
use kuorum_proto::kuorum::v1::HistoryRecord;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{ExistingBackup, newest_full, tip};

use super::origin::BackupOrigin;
use super::record;
use crate::cluster_view::Peer;
use crate::history::segments::{LogPoint, Segments};
use crate::target::{ListedObject, find};

/// The relation of a backup to this member's Raft log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Relation {
    /// The backup has this member's entries.
    Own,
    /// The backup comes from another Raft log.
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

/// The branch that a member's next backup belongs to.
pub(crate) enum Continuation {
    /// `is_final` is false while the id is only derived.
    Known { branch: u64, is_final: bool },
    /// The member has no branch yet. `taken` are the ids in the target.
    First { taken: BTreeSet<u64> },
    /// The member's branch now ends with the backup `foreign` of another cluster.
    Forked { branch: u64, foreign: String },
}

/// The facts that a member has recorded about its earlier backups.
pub(crate) struct RecordedState<'a> {
    /// The branch that the member has continued so far.
    pub(crate) branch: Option<u64>,
    /// True after `--force-new-cluster`.
    pub(crate) is_forced: bool,
    /// The id and the last Raft index of the last backup that the member took.
    pub(crate) last_taken: Option<(&'a str, u64)>,
    /// The id of the newest backup in the member's first listing.
    pub(crate) first_found: Option<&'a str>,
    /// Returns true for a branch that the member has left.
    pub(crate) has_left: &'a dyn Fn(u64) -> bool,
    /// Returns true for the id of a full backup that is known to come from the member's Raft log.
    pub(crate) shares_log_with: &'a dyn Fn(&str) -> bool,
}

/// The facts from which a member finds its branch.
pub(crate) struct Evidence<'a> {
    pub(crate) member: MemberId,
    pub(crate) members: &'a [Peer],
    /// The members' data directories, as an origin names them.
    pub(crate) directories: &'a [u32],
    /// The same, with those of former members.
    pub(crate) known_directories: &'a [u32],
    /// `None` if the cluster has no record, or if this member has forked and has yet to renew the ID.
    pub(crate) history: Option<&'a HistoryRecord>,
    pub(crate) state: RecordedState<'a>,
    pub(crate) objects: &'a [ListedObject],
    pub(crate) segments: &'a Segments,
    /// Compares the end of a backup or a tail segment with this member's Raft log.
    pub(crate) compare: &'a dyn Fn(LogPoint, Barrier) -> Relation,
}

impl Evidence<'_> {
    /// Decides which branch this member continues. `all` has the backups of every branch with this cluster's id.
    pub(crate) fn continuation(&self, all: &[ExistingBackup]) -> Continuation {
        let Some(history) = self.history else { return self.infer(all) };
        let recorded = Continuation::Known { branch: history.id, is_final: true };

        if let Some(newest) = tip(&of_branch(all, history.id)) {
            if self.has_forked_from(newest) {
                return Continuation::Forked { branch: history.id, foreign: newest.id.clone() };
            }
            return recorded;
        }
        if !record::may_have_older_backups(history) {
            return recorded;
        }

        match self.infer(all) {
            Continuation::Known { branch, .. } if of_branch(all, branch).is_empty() => recorded,
            Continuation::First { .. } => recorded,
            older @ (Continuation::Known { .. } | Continuation::Forked { .. }) => older,
        }
    }

    /// Returns true if the branch that ends with `newest` is known to have entries that this member's Raft log lacks.
    fn has_forked_from(&self, newest: &ExistingBackup) -> bool {
        self.relation(newest, Barrier::ReadIndex) == Relation::Foreign || self.has_foreign_tail(newest)
    }

    /// Infers this member's branch from the listing and from the member's own records.
    fn infer(&self, all: &[ExistingBackup]) -> Continuation {
        let recorded = self.state.branch;
        let branches: BTreeSet<u64> = all.iter().map(|backup| backup.branch).collect();

        let mut best: Option<Candidate> = None;
        // The newest backup of the recorded branch, if it comes from another Raft log.
        let mut foreign_backup = None;
        for &branch in &branches {
            if (self.state.has_left)(branch) {
                continue;
            }
            let backups = of_branch(all, branch);
            let Some(full) = newest_full(&backups) else { continue };
            let Some(newest) = tip(&backups) else { continue };

            if self.may_continue(full, newest) {
                let is_named = self.origin_of(&newest.id).is_some();
                let candidate = Candidate { first_id: backups[0].id.clone(), branch, is_named };
                best = best.max(Some(candidate));
            } else if recorded == Some(branch) {
                foreign_backup = Some(newest.id.clone());
            }
        }

        if let Some(best) = best {
            return Continuation::Known { branch: best.branch, is_final: best.is_named };
        }
        match (recorded, foreign_backup) {
            (Some(branch), Some(foreign)) => Continuation::Forked { branch, foreign },
            (Some(branch), None) => Continuation::Known { branch, is_final: true },
            (None, _) => Continuation::First { taken: branches },
        }
    }

    /// Returns true if this member may continue the branch whose newest chain leads from `full` to `newest`.
    fn may_continue(&self, full: &ExistingBackup, newest: &ExistingBackup) -> bool {
        // A branch that is presumed to be the member's own counts until its Raft log is found to differ.
        let is_presumed_own = match self.state.branch {
            Some(recorded) if recorded == newest.branch => true,
            Some(_) if self.is_of_another_lone_member(newest) => return false,
            Some(_) => false,
            None => self.may_adopt(full, newest),
        };
        if is_presumed_own {
            return !self.has_forked_from(newest);
        }

        // Other branches need no read index: they count only if the spool has their last entry.
        self.relation(newest, Barrier::None) == Relation::Own && !self.has_foreign_tail(newest)
    }

    /// Returns the origin of a listed backup, or `None` if an older build took it.
    fn origin_of(&self, id: &str) -> Option<BackupOrigin> {
        let object = find(self.objects, id)?;
        BackupOrigin::of(&object.meta)
    }

    /// Returns true if another member took this backup as the only member of its cluster. After `--force-new-cluster`,
    /// its first backup may still match the Raft log of the members that it has left.
    fn is_of_another_lone_member(&self, backup: &ExistingBackup) -> bool {
        let Some(origin) = self.origin_of(&backup.id) else { return false };
        let [lone_directory] = origin.members[..] else { return false };

        let this_member = self.members.iter().find(|member| member.id == self.member);
        this_member.is_none_or(|member| lower_half(member.data_dir) != lone_directory)
    }

    /// Returns true if a member that has no branch yet may adopt the one whose newest chain leads from `full` to
    /// `newest`. The backups must name a data directory of this cluster, unless an older build took them.
    fn may_adopt(&self, full: &ExistingBackup, newest: &ExistingBackup) -> bool {
        match self.origin_of(&newest.id) {
            Some(origin) => self.known_directories.iter().any(|directory| origin.members.contains(directory)),
            None => (self.state.shares_log_with)(&full.id),
        }
    }

    /// Finds out whether a backup comes from this member's Raft log. If the spool does not have the backup's last
    /// entry, the member's own records decide.
    fn relation(&self, backup: &ExistingBackup, barrier: Barrier) -> Relation {
        let origin = self.origin_of(&backup.id);
        let end = LogPoint { index: backup.index, checksum: origin.as_ref().and_then(|origin| origin.last_checksum) };
        let is_last_taken = self.state.last_taken.is_some_and(|(id, _)| id == backup.id);

        // A copy of this member may have chosen the same id, so the log counts for more than the id.
        let barrier = if is_last_taken { Barrier::None } else { barrier };
        let by_log = (self.compare)(end, barrier);
        if by_log != Relation::Unknown {
            return by_log;
        }
        if is_last_taken {
            return Relation::Own;
        }

        // In a cluster of one member, only a copy of its data directory can have taken the backup.
        let is_alone = self.members.len() == 1;
        let is_of_copy = is_alone && origin.is_none_or(|origin| origin.members == self.directories);
        let may_be_of_dropped_member = self.state.is_forced && self.history.is_none();
        // A member that has lost its records finds its own backups in its first listing, and has taken none since.
        let predates_records = self.state.last_taken.is_none() && self.state.first_found >= Some(backup.id.as_str());
        let is_suspect = may_be_of_dropped_member || (is_of_copy && self.state.branch.is_some() && !predates_records);
        let is_after_last_taken = self.state.last_taken.is_none_or(|(_, index)| backup.index > index);
        if is_suspect && is_after_last_taken { Relation::Foreign } else { Relation::Unknown }
    }

    /// Returns true if the tail segments after a backup have entries that are not in this member's Raft log, as after a
    /// rollback.
    fn has_foreign_tail(&self, newest: &ExistingBackup) -> bool {
        let Some(last) = self.segments.last(newest.branch) else { return false };
        !last.is_covered_by(newest) && (self.compare)(last.end, Barrier::ReadIndex) == Relation::Foreign
    }
}

fn of_branch(all: &[ExistingBackup], branch: u64) -> Vec<ExistingBackup> {
    all.iter().filter(|backup| backup.branch == branch).cloned().collect()
}
