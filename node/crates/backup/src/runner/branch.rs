//! Finds and records the [branch](crate::history) that this member's backups belong to.

use kuorum_base::warn;
use kuorum_member::history::lower_half;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::context::Context;
use crate::history::Branches;
use crate::history::continuation::{Barrier, Continuation, Evidence, RecordedState, Relation};
use crate::history::listing::complete_backups;
use crate::history::origin::BackupOrigin;
use crate::history::record::Renewal;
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
        self.deps.handle.update(|status| status.later_writes = self.state.later_writes());
        self.record_history();

        let mut continuation = self.continuation(all);
        if self.has_history_changed() {
            // The comparison has waited for a read index, and this member has caught up with a new history ID.
            continuation = self.continuation(all);
        }

        let branch = match continuation {
            Continuation::Known { branch, is_final: false } => return Ok(branch),
            Continuation::Known { branch, is_final: true } => branch,
            Continuation::First { taken } => {
                // Members that take their first backups at the same time must choose the same id.
                return Ok(match self.deps.data_dirs().first() {
                    Some(first) if !taken.contains(first) => *first,
                    Some(_) | None => self.deps.env.random(),
                });
            }
            Continuation::Forked { branch, foreign } => return self.leave_branch(all, branch, &foreign),
        };

        self.state.set_branch(branch)?;
        Ok(branch)
    }

    /// Gathers the evidence, and returns the branch that follows from it. Remembers the history ID that it has used.
    fn continuation(&mut self, all: &[ExistingBackup]) -> Continuation {
        let history = self.settled_history();
        self.listing.history_id = history.as_ref().map(|record| record.id);

        let deps = &self.deps;
        let evidence = Evidence {
            member: deps.settings.member_id,
            members: &deps.env.members(),
            directories: &deps.members(),
            known_directories: &deps.known_directories(),
            history: history.as_ref(),
            state: RecordedState {
                branch: self.state.branch(),
                is_forced: self.state.is_forced(),
                last_taken: self.state.last_taken().map(|backup| (backup.id.as_str(), backup.raft_index)),
                first_found: self.state.first_found(),
                has_left: &|branch| self.state.has_left(branch),
                shares_log_with: &|full| self.state.shares_log_with(full),
            },
            objects: &self.listing.objects,
            segments: &self.listing.segments,
            compare: &|end, barrier| deps.compare_with_log(end, barrier),
        };
        evidence.continuation(all)
    }

    /// Leaves a branch that ends with the backup `foreign` of another Raft log. Returns the id of the new branch.
    fn leave_branch(&mut self, all: &[ExistingBackup], left: u64, foreign: &str) -> Result<u64, BackupError> {
        warn!(
            "the newest backup is of another cluster with the same id; backups continue as a new history",
            id = foreign
        );
        self.record_later_writes(all, left, |_| true)?;

        let replaces = self.listing.history_id;
        let mut branch = self.deps.env.random();
        self.state.set_renewal(Renewal { id: branch, replaces: replaces.or(Some(left)) })?;
        self.state.set_branch(branch)?;

        // Another member may have been the first to renew the ID.
        self.record_history();
        if let Some(record) = self.settled_history().filter(|record| Some(record.id) != replaces) {
            branch = record.id;
            self.listing.history_id = Some(branch);
            self.state.set_branch(branch)?;
        }
        Ok(branch)
    }

    /// Starts a separate line of backups, after a rollback of the data directory or `--force-new-cluster`. Reports the
    /// writes that only the earlier backups have.
    fn fork(&mut self, all: &[ExistingBackup]) -> std::io::Result<()> {
        let child = self.draw_renewal()?;
        if let Some(point) = self.state.force_point().cloned() {
            self.record_forced_fork(all, point, child)?;
        } else if let Some(previous) = self.state.branch() {
            let wal_end = self.deps.settings.wal_end;
            self.record_later_writes(all, previous, |end| end > wal_end)?;
        }
        self.state.fork(child, all)
    }

    /// Reports the writes that a restore of a snapshot or of the newest backups has missed, because its source did not
    /// have them and this member's target does. A member looks for them once, and only before its cluster has a
    /// backup there.
    pub(super) fn compare_with_parent(&mut self) -> std::io::Result<()> {
        let Some(restored) = self.deps.history().and_then(|record| record.restored) else { return Ok(()) };
        if self.state.has_compared_parent() {
            return Ok(());
        }

        let branches = Branches::of(&self.listing.objects, None);
        let parent = match restored.history {
            Some(parent) if restored.was_newest_wanted => Some(parent),
            Some(_) => None,
            // A snapshot has no history ID. It most likely comes from the cluster that has used this target last.
            None => branches.latest(self.deps.unix_ms()),
        };
        if let Some(parent) = parent.and_then(|id| branches.get(id))
            && parent.has_writes_after(restored.revision)
            && self.listing.newest.is_none()
        {
            let of_parent = complete_backups(&self.listing.objects, Some(parent.id));
            self.record_later_writes(&of_parent, parent.id, |_| true)?;
        }
        self.state.set_parent_compared()
    }

    /// Returns the last Raft index and the last revision in the backups and tail segments of a branch.
    fn end_of(&self, all: &[ExistingBackup], branch: u64) -> Option<(u64, i64)> {
        let backups = all.iter().filter(|backup| backup.branch == branch);
        let backups_end = backups.map(|backup| (backup.index, backup.revision)).max();
        let tail_end = self.listing.segments.last(branch).map(|last| (last.end.index, last.revision));
        backups_end.max(tail_end)
    }

    /// Records the branch that a forced start has left for the branch `child`, and the writes that stay behind. Does
    /// nothing if the target has no such branch.
    fn record_forced_fork(&mut self, all: &[ExistingBackup], point: ForcePoint, child: u64) -> std::io::Result<()> {
        let branches = Branches::of(&self.listing.objects, Some(self.deps.settings.cluster_id.0));
        let mut parent = self.state.branch().and_then(|id| branches.get(id));
        if parent.is_none() {
            // A standby may have been cut off before it listed any backup.
            let directories: Vec<u32> = point.directories.iter().copied().map(lower_half).collect();
            let related = branches.iter().filter(|branch| branch.id != child && branch.has_any_of(&directories));
            parent = related.max_by_key(|branch| branch.first_ms());
        }
        let Some(parent) = parent else { return Ok(()) };
        self.record_later_writes(all, parent.id, |end| end.get() > point.index)?;

        // Another member may have been forced before this one, as when an operator undoes a failover.
        let record = self.deps.history().unwrap_or_default();
        let is_own = |id: u64| id == child || id == record.id || record.earlier_ids.contains(&id);
        let descendants = branches.iter().filter(|other| branches.descends_from(other.id, parent.id));
        let rivals = descendants.chain(branches.written_forks(parent)).filter(|other| !is_own(other.id));
        if let Some(newest) = rivals.max_by_key(|rival| rival.newest.taken_ms) {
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
        let Some((index, revision)) = self.end_of(all, branch) else { return Ok(()) };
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
