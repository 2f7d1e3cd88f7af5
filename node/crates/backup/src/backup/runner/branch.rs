//! Finds and records the [branch](crate::backup::history) that this member's backups belong to.

use kuorum_base::warn;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::backup::context::Context;
use crate::backup::history::continuation::{Barrier, Continuation, Evidence, Relation};
use crate::backup::history::origin::BackupOrigin;
use crate::backup::state::LaterWrites;
use crate::backup::tail::pieces::LogPoint;
use crate::backup::writer::BackupError;

impl BackupRunner {
    /// `all` has the backups of every branch with this cluster's id.
    pub(super) fn choose_branch(&mut self, all: &[ExistingBackup]) -> Result<u64, BackupError> {
        if self.state.must_fork() {
            let wal_end = self.deps.settings.wal_end;
            self.record_later_writes(all, |end| end > wal_end)?;
            self.state.fork(self.deps.env.random(), all)?;
        }
        let deps = &self.deps;
        deps.handle.update(|status| status.later_writes = self.state.later_writes());
        let evidence = Evidence {
            member: deps.settings.member_id,
            members: &deps.env.members(),
            directories: &deps.members(),
            state: &self.state,
            objects: &self.listing.objects,
            pieces: &self.listing.pieces,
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
                self.record_later_writes(all, |_| true)?;
                self.deps.env.random()
            }
        };
        self.state.set_branch(branch)?;
        Ok(branch)
    }

    /// Records the writes that this member leaves behind in its branch, if it `lacks` the entry that ends the branch.
    fn record_later_writes(&mut self, all: &[ExistingBackup], lacks: impl Fn(Index) -> bool) -> std::io::Result<()> {
        let Some(branch) = self.state.branch() else { return Ok(()) };
        let of_backups =
            all.iter().filter(|backup| backup.branch == branch).map(|backup| (backup.index, backup.revision));
        let of_tail = self.listing.pieces.last(branch).map(|last| (last.end.index, last.revision));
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
        BackupOrigin { branch, tail, members: self.members(), founding: None }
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
