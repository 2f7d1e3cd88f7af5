//! Decides which backups in the target belong to this member's branch.
//!
//! A member compares the newest backup and piece of each branch with its Raft log. If the entries differ, it leaves
//! that branch and starts a new one. If they match, it joins that branch. So the members of a cluster agree without
//! exchanging messages, and no chain mixes two branches. If several match, the one that began last counts: it has
//! forked from the others.

use std::collections::BTreeSet;

use kuorum_base::warn;
use kuorum_state::policy::backup::{ExistingBackup, newest_full, tip};
use kuorum_wal::Index;

use super::listing::Listing;

use crate::backup::context::Context;
use crate::backup::history::origin::BackupOrigin;
use crate::backup::state::BackupState;
use crate::backup::survey::lower_half;
use crate::backup::tail::pieces::LogPoint;
use crate::backup::writer::BackupError;

/// The relation of a backup to this member's Raft log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Relation {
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

/// The evidence for the choice of a branch.
pub(super) struct BranchChoice<'a> {
    pub(super) deps: &'a Context,
    pub(super) state: &'a mut BackupState,
    pub(super) listing: &'a Listing,
}

impl BranchChoice<'_> {
    /// Chooses this member's branch. `all` has the backups of every branch with this cluster's id.
    pub(super) fn choose_branch(&mut self, all: &[ExistingBackup]) -> Result<u64, BackupError> {
        if self.state.must_fork() {
            self.warn_of_later_writes(all);
            self.state.fork(self.deps.env.random(), all)?;
        }
        let recorded = self.state.branch();
        let (mut best, mut has_left) = (None::<Candidate>, false);
        let branches: BTreeSet<u64> = all.iter().map(|backup| backup.branch).collect();
        for branch in branches.iter().copied().filter(|branch| !self.state.has_left(*branch)) {
            let backups: Vec<ExistingBackup> = all.iter().filter(|backup| backup.branch == branch).cloned().collect();
            let (Some(full), Some(newest)) = (newest_full(&backups), tip(&backups)) else { continue };
            let is_recorded = recorded == Some(branch);
            if recorded.is_some() && !is_recorded && self.is_of_another_lone_member(newest) {
                continue;
            }
            // Other branches need no read index: they count only if the spool has their last entry.
            let is_candidate = is_recorded || (recorded.is_none() && self.may_adopt(full, newest));
            let mut relation = self.relation(newest, is_candidate);
            if (relation == Relation::Own || is_candidate) && self.has_foreign_tail(newest) {
                relation = Relation::Foreign;
            }
            if relation == Relation::Own || (relation == Relation::Unknown && is_candidate) {
                let is_named = self.origin_of(&newest.id).is_some();
                best = best.max(Some(Candidate { first_id: backups[0].id.clone(), branch, is_named }));
            } else if is_recorded {
                let message =
                    "the newest backup is of another cluster with the same id; backups continue as a new history";
                warn!(message, id = newest.id.as_str());
                has_left = true;
            }
        }
        let (branch, is_final) = match (&best, recorded) {
            (Some(best), _) => (best.branch, best.is_named),
            (None, Some(recorded)) if !has_left => (recorded, true),
            // Members that take their first backups at the same time choose the same id.
            (None, _) => {
                let first =
                    self.deps.data_dirs().into_iter().next().filter(|first| !has_left && !branches.contains(first));
                (first.unwrap_or_else(|| self.deps.env.random()), has_left)
            }
        };
        if is_final {
            self.state.set_branch(branch)?;
        }
        Ok(branch)
    }

    /// Names the writes that a forced or rolled back member leaves behind in its former branch.
    fn warn_of_later_writes(&self, all: &[ExistingBackup]) {
        let Some(branch) = self.state.branch() else { return };
        let of_backups =
            all.iter().filter(|backup| backup.branch == branch).map(|backup| (backup.index, backup.revision));
        let of_tail = self.listing.pieces.last(branch).map(|last| (last.end.index, last.revision));
        if let Some((_, revision)) =
            of_backups.chain(of_tail).max().filter(|(index, _)| *index > self.deps.settings.wal_end.get())
        {
            warn!(
                "the backups have writes that this member lacks; `kuorum keys diff --from` shows them, until retention \
                 deletes those backups",
                "backup-revision" = revision,
                cluster = format!("{branch:x}")
            );
        }
    }

    fn origin_of(&self, id: &str) -> Option<BackupOrigin> {
        BackupOrigin::of(&self.listing.object(id)?.meta)
    }

    /// Whether another member took a backup as the only one of its cluster. After `--force-new-cluster`, its first
    /// backup may still match the Raft log of the members that it has left.
    fn is_of_another_lone_member(&self, backup: &ExistingBackup) -> bool {
        let members = self.deps.env.members();
        let own = members.iter().find(|member| member.id == self.deps.settings.member_id);
        let own = own.map(|member| lower_half(member.data_dir));
        self.origin_of(&backup.id).is_some_and(|origin| matches!(origin.members[..], [lone] if Some(lone) != own))
    }

    /// Whether a member that has no branch yet may adopt this one.
    fn may_adopt(&self, full: &ExistingBackup, newest: &ExistingBackup) -> bool {
        match self.origin_of(&newest.id) {
            Some(origin) => self.deps.members().iter().any(|member| origin.members.contains(member)),
            None => self.state.shares_log_with(&full.id),
        }
    }

    fn relation(&self, backup: &ExistingBackup, uses_read_index: bool) -> Relation {
        let last_taken = self.state.last_taken();
        if last_taken.is_some_and(|last_taken| last_taken.id == backup.id) {
            return Relation::Own;
        }
        let origin = self.origin_of(&backup.id);
        let end = LogPoint { index: backup.index, checksum: origin.as_ref().and_then(|origin| origin.tail) };
        match self.compare(end, uses_read_index) {
            Relation::Unknown => {}
            known @ (Relation::Own | Relation::Foreign) => return known,
        }
        // Only a copy of this single member's data directory can have taken the backup.
        let is_alone = self.deps.is_alone();
        let is_of_copy = is_alone && origin.is_none_or(|origin| origin.members == self.deps.members());
        let is_later = last_taken.is_none_or(|last_taken| backup.index > last_taken.raft_index);
        let is_suspect = self.state.is_forced() || (is_of_copy && self.state.branch().is_some());
        if is_later && is_suspect { Relation::Foreign } else { Relation::Unknown }
    }

    /// Whether the pieces after a backup have entries that are not in this member's Raft log, as after a rollback.
    fn has_foreign_tail(&self, newest: &ExistingBackup) -> bool {
        let last = self.listing.pieces.last(newest.branch).filter(|last| !last.is_covered_by(newest));
        last.is_some_and(|last| self.compare(last.end, true) == Relation::Foreign)
    }

    /// Compares the end of a backup or a piece with this member's Raft log.
    fn compare(&self, end: LogPoint, uses_read_index: bool) -> Relation {
        let (index, env) = (Index::new(end.index), &self.deps.env);
        let is_ahead = || index > env.raft().applied;
        // A backup holds only committed entries, and this member has applied all of those after a read index.
        if uses_read_index && is_ahead() && env.read_index().is_ok() && is_ahead() {
            return Relation::Foreign;
        }
        match end.checksum.and_then(|checksum| Some(self.deps.checksum_at(index)? == checksum)) {
            Some(true) => Relation::Own,
            Some(false) => Relation::Foreign,
            None => Relation::Unknown,
        }
    }
}

impl Context {
    /// The origin of a backup that this member takes.
    pub(super) fn origin(&self, branch: u64, tail: Option<u32>) -> BackupOrigin {
        BackupOrigin { branch, tail, members: self.members(), founding: None }
    }
}
