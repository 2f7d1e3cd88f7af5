//! Finds and records the [branch](crate::history) that this member's backups belong to.

use kuorum_base::warn;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::context::Context;
use crate::history::Branches;
use crate::history::continuation::{Barrier, Continuation, Evidence, RecordedState, Relation};
use crate::history::origin::BackupOrigin;
use crate::state::{Fork, LaterWrites};
use crate::survey::lower_half;
use crate::tail::segments::LogPoint;
use crate::writer::BackupError;

impl BackupRunner {
    /// `all` has the backups of every branch with this cluster's id.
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
            compare: &|end, barrier| deps.compare(end, barrier),
        };
        let branch = match evidence.continuation(all) {
            Continuation::Known { branch, is_final: false } => return Ok(branch),
            Continuation::Known { branch, is_final: true } => branch,
            // Members that take their first backups at the same time choose the same id.
            Continuation::First { taken } => {
                let first = deps.data_dirs().into_iter().next().filter(|first| !taken.contains(first));
                return Ok(first.unwrap_or_else(|| deps.env.random()));
            }
            Continuation::Forked { foreign } => {
                let message =
                    "the newest backup is of another cluster with the same id; backups continue as a new history";
                warn!(message, id = foreign.as_str());
                if let Some(left) = self.state.branch() {
                    self.record_later_writes(all, left, |_| true)?;
                }
                self.deps.env.random()
            }
        };
        self.state.set_branch(branch)?;
        Ok(branch)
    }

    /// Begins a new branch, after a rollback or `--force-new-cluster`.
    fn fork(&mut self, all: &[ExistingBackup]) -> std::io::Result<()> {
        let child = self.deps.env.random();
        let Some(point) = self.state.force_point().cloned() else {
            let wal_end = self.deps.settings.wal_end;
            if let Some(left) = self.state.branch() {
                self.record_later_writes(all, left, |end| end > wal_end)?;
            }
            return self.state.fork(child, all);
        };

        let branches = Branches::of(&self.listing.objects, Some(self.deps.settings.cluster_id.0));
        let directories = Vec::from_iter(point.directories.iter().copied().map(lower_half));
        // A standby may have been cut off before it listed any backup.
        let related = branches.iter().filter(|branch| branch.has_any_of(&directories));
        let recorded = self.state.branch().and_then(|id| branches.get(id));
        if let Some(parent) = recorded.or_else(|| related.max_by_key(|branch| branch.first_ms())) {
            self.record_later_writes(all, parent.id, |end| end.get() > point.index)?;
            // An operator who undoes a failover gives up the writes of the second site.
            let heirs = branches.iter().filter(|other| branches.descends_from(other.id, parent.id));
            if let Some(heir) = heirs.max_by_key(|heir| heir.newest.taken_ms) {
                self.record_later_writes(all, heir.id, |_| true)?;
            }
            self.state.set_forced_fork(Fork {
                point,
                parent: parent.id,
                child,
                seen_revision: parent.newest.revision,
            })?;
        }
        self.state.fork(child, all)
    }

    /// Records the writes that this member leaves behind in a branch, if it `lacks` the entry that ends the branch.
    pub(super) fn record_later_writes(
        &mut self,
        all: &[ExistingBackup],
        branch: u64,
        lacks: impl Fn(Index) -> bool,
    ) -> std::io::Result<()> {
        let of_backups =
            all.iter().filter(|backup| backup.branch == branch).map(|backup| (backup.index, backup.revision));
        let of_tail = self.listing.segments.last(branch).map(|last| (last.end.index, last.revision));
        if let Some((_, revision)) = of_backups.chain(of_tail).max().filter(|(index, _)| lacks(Index::new(*index))) {
            warn!(
                "the backups have writes that this member lacks; `kuorum status` says how to get them",
                "backup-revision" = revision,
                cluster = format!("{branch:x}")
            );
            self.state.set_later_writes(Some(LaterWrites { branch, revision }))?;
            self.deps.handle.update(|status| status.later_writes = self.state.later_writes());
        }
        Ok(())
    }
}

impl Context {
    /// The origin of a backup that this member takes.
    pub(super) fn origin(&self, branch: u64, tail: Option<u32>) -> BackupOrigin {
        BackupOrigin { branch, tail, members: self.members(), bootstrap: None, parent: None }
    }

    fn compare(&self, end: LogPoint, barrier: Barrier) -> Relation {
        let index = Index::new(end.index);
        let is_ahead = || index > self.env.raft().applied;
        // A backup holds only committed entries, and this member has applied all of those after a read index.
        if barrier == Barrier::ReadIndex && is_ahead() && self.env.read_index().is_ok() && is_ahead() {
            return Relation::Foreign;
        }
        match end.checksum.and_then(|checksum| Some(self.checksum_at(index)? == checksum)) {
            Some(true) => Relation::Own,
            Some(false) => Relation::Foreign,
            None => Relation::Unknown,
        }
    }
}
