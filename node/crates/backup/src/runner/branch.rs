//! Finds and records the [branch](crate::history) that this member's backups belong to.

use kuorum_base::warn;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::context::Context;
use crate::history::Branches;
use crate::history::continuation::{Barrier, Continuation, Evidence, RecordedState, Relation};
use crate::history::origin::{BackupOrigin, lower_half};
use crate::history::segments::LogPoint;
use crate::state::{ForcePoint, Fork, LaterWrites};
use crate::writer::BackupError;

impl BackupRunner {
    /// Decides which line of backups (branch) in the target comes from this member's Raft log, or picks an id for a new
    /// one. Persists the choice once it is certain. `all` has the backups of every branch with this cluster's id.
    pub(super) fn choose_branch(&mut self, all: &[ExistingBackup]) -> Result<u64, BackupError> {
        if self.state.must_fork() {
            self.fork(all)?;
        }
        let deps = &self.deps;
        deps.handle.update(|status| status.later_writes = self.state.later_writes());

        let evidence = Evidence {
            member: deps.settings.member_id,
            members: &deps.env.members(),
            directories: &deps.members(),
            state: RecordedState {
                branch: self.state.branch(),
                is_forced: self.state.is_forced(),
                last_taken: self.state.last_taken().map(|backup| (backup.id.as_str(), backup.raft_index)),
                has_left: &|branch| self.state.has_left(branch),
                shares_log_with: &|full| self.state.shares_log_with(full),
            },
            objects: &self.listing.objects,
            segments: &self.listing.segments,
            compare: &|end, barrier| deps.compare_with_log(end, barrier),
        };
        let branch = match evidence.continuation(all) {
            Continuation::Known { branch, is_final: false } => return Ok(branch),
            Continuation::Known { branch, is_final: true } => branch,
            Continuation::First { taken } => {
                // Members that take their first backups at the same time must choose the same id.
                return Ok(match deps.data_dirs().first() {
                    Some(first) if !taken.contains(first) => *first,
                    Some(_) | None => deps.env.random(),
                });
            }
            Continuation::Forked { foreign } => {
                warn!(
                    "the newest backup is of another cluster with the same id; backups continue as a new history",
                    id = foreign.as_str()
                );
                if let Some(previous) = self.state.branch() {
                    self.record_later_writes(all, previous, |_| true)?;
                }
                self.deps.env.random()
            }
        };

        self.state.set_branch(branch)?;
        Ok(branch)
    }

    /// Starts a separate line of backups, after a rollback of the data directory or `--force-new-cluster`. Reports the
    /// writes that only the earlier backups have.
    fn fork(&mut self, all: &[ExistingBackup]) -> std::io::Result<()> {
        let child = self.deps.env.random();
        if let Some(point) = self.state.force_point().cloned() {
            self.record_forced_fork(all, point, child)?;
        } else if let Some(previous) = self.state.branch() {
            let wal_end = self.deps.settings.wal_end;
            self.record_later_writes(all, previous, |end| end > wal_end)?;
        }
        self.state.fork(child, all)
    }

    /// Records the branch that a forced start has left for the branch `child`, and the writes that stay behind. Does
    /// nothing if the target has no such branch.
    fn record_forced_fork(&mut self, all: &[ExistingBackup], point: ForcePoint, child: u64) -> std::io::Result<()> {
        let branches = Branches::of(&self.listing.objects, Some(self.deps.settings.cluster_id.0));
        let mut parent = self.state.branch().and_then(|id| branches.get(id));
        if parent.is_none() {
            // A standby may have been cut off before it listed any backup.
            let directories: Vec<u32> = point.directories.iter().copied().map(lower_half).collect();
            let related = branches.iter().filter(|branch| branch.has_any_of(&directories));
            parent = related.max_by_key(|branch| branch.first_ms());
        }
        let Some(parent) = parent else { return Ok(()) };
        self.record_later_writes(all, parent.id, |end| end.get() > point.index)?;

        // An operator who undoes a failover gives up the writes of the second site.
        let descendants = branches.iter().filter(|other| branches.descends_from(other.id, parent.id));
        if let Some(newest) = descendants.max_by_key(|descendant| descendant.newest.taken_ms) {
            self.record_later_writes(all, newest.id, |_| true)?;
        }

        self.state.set_forced_fork(Fork { point, parent: parent.id, child, seen_revision: parent.newest.revision })
    }

    /// Records and reports that `branch` has writes that this member does not have. `is_missing` gets the last Raft
    /// index of the branch, and says whether this member misses that entry. If not, nothing is recorded.
    pub(super) fn record_later_writes(
        &mut self,
        all: &[ExistingBackup],
        branch: u64,
        is_missing: impl Fn(Index) -> bool,
    ) -> std::io::Result<()> {
        let backups = all.iter().filter(|backup| backup.branch == branch);
        let backups_end = backups.map(|backup| (backup.index, backup.revision)).max();
        let tail_end = self.listing.segments.last(branch).map(|last| (last.end.index, last.revision));
        let Some((index, revision)) = backups_end.max(tail_end) else { return Ok(()) };
        if !is_missing(Index::new(index)) {
            return Ok(());
        }

        warn!(
            "the backups have writes that this member does not have: run `kuorum status` to see how to get them",
            "backup-revision" = revision,
            cluster = format!("{branch:x}")
        );
        self.state.set_later_writes(Some(LaterWrites { branch, revision }))?;
        self.deps.handle.update(|status| status.later_writes = self.state.later_writes());
        Ok(())
    }
}

impl Context {
    /// Returns the origin for a backup that this member takes.
    pub(super) fn origin(&self, branch: u64, last_checksum: Option<u32>) -> BackupOrigin {
        BackupOrigin { branch, last_checksum, members: self.members(), bootstrap: None, parent: None }
    }

    /// Works out whether a backup that ends at `end` comes from this member's Raft log.
    fn compare_with_log(&self, end: LogPoint, barrier: Barrier) -> Relation {
        let index = Index::new(end.index);
        let is_ahead = || index > self.env.raft().applied;
        // A backup holds only committed entries, and this member has applied all of those after a read index.
        if barrier == Barrier::ReadIndex && is_ahead() && self.env.read_index().is_ok() && is_ahead() {
            return Relation::Foreign;
        }

        let Some(backup_checksum) = end.checksum else { return Relation::Unknown };
        match self.checksum_at(index) {
            Some(own_checksum) if own_checksum == backup_checksum => Relation::Own,
            Some(_) => Relation::Foreign,
            None => Relation::Unknown,
        }
    }
}
