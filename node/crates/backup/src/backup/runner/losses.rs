//! Lost restore points: gaps between backups, and backups that have vanished from the target.

use kuorum_base::clock::unix_ms;
use kuorum_base::{error, info, metrics};
use kuorum_plugin_host::PolicyKind;
use kuorum_state::policy::backup::{ExistingBackup, chain, newest_full};
use kuorum_wal::Index;

use super::BackupRunner;
use crate::backup::gap::{BackupGap, gaps};
use crate::backup::selection::ChosenTarget;
use crate::backup::state::{BackupRef, LostBackups};
use crate::backup::target::Target;
use crate::backup::writer::BackupError;
use crate::backup::{BackupId, restore};

impl BackupRunner {
    /// Checks for gaps before full backups that are new to this member. Fills those whose entries are in the spool, and reports
    /// each other gap once.
    pub(super) fn check_gaps(&mut self, target: &mut dyn Target) -> Result<(), BackupError> {
        let Some(newest) = newest_full(&self.listing.backups).map(|full| full.revision) else { return Ok(()) };
        // Gaps older than this member's first listing are not reported.
        let checked = self.state.gaps_checked().unwrap_or(newest);
        let new: Vec<BackupGap> = match newest > checked {
            true => gaps(&self.listing.backups).into_iter().filter(|gap| gap.after.revision > checked).collect(),
            false => Vec::new(),
        };
        for gap in new {
            let reason = match self.fill_gap(target, &gap) {
                Ok(()) => {
                    info!("filled a gap in the backups", revision = gap.after.revision);
                    continue;
                }
                Err(failure) => failure.to_string(),
            };
            metrics::get().backups().gaps.increment(1);
            error!("there is a gap in the backups", gap = gap.to_string(), reason = reason);
        }
        Ok(self.state.set_gaps_checked(newest)?)
    }

    /// Writes an increment over a gap. The member that took the full backup may have lacked what this one has.
    fn fill_gap(&mut self, target: &mut dyn Target, gap: &BackupGap) -> Result<(), BackupError> {
        if self.verifier.failure.is_some() {
            return Err(BackupError::new("the backups before it failed their verification"));
        }
        self.collector.collect();
        let (first, last) = (Index::new(gap.before.index), Index::new(gap.after.index));
        let run = self.collector.spool.lock().run_after(first).filter(|run| run.end.through >= last);
        let run = run.ok_or_else(|| BackupError::new("this member does not have all changes between the two"))?;
        let run = run.until(last)?;
        let base = BackupRef { id: gap.before.id.clone(), raft_index: gap.before.index };
        let backup = Self::increment_of(&base, &run, 0);
        self.write_increment(target, (&base, &backup), &run, None).map(drop)
    }

    /// Checks that the target still has the newest backup that this member knew of, and all its bases. `all` covers every
    /// history.
    pub(super) fn check_loss(&mut self, chosen: &ChosenTarget, all: &[ExistingBackup]) -> Result<(), BackupError> {
        self.state.set_target(&chosen.name)?;
        let is_there = |id: &str| chain(all, id).is_some();
        match (self.state.loss().cloned(), self.state.newest().map(str::to_owned)) {
            (Some(loss), _) if is_there(&loss.id) => {
                info!("the lost backups are back", id = loss.id.as_str());
                self.state.set_loss(None)?;
            }
            // The lost backups would have expired by now.
            (Some(loss), _) if self.clocks.retention.time_ms > loss.until_ms => self.state.set_loss(None)?,
            (None, Some(id)) if !is_there(&id) && !self.may_be_deleted(&id) => {
                let loss = LostBackups { id, until_ms: unix_ms().saturating_add(self.deps.schedule.keep_ms) };
                error!("the target has lost backups", reason = loss.to_string(), target = chosen.name.as_str());
                self.state.set_loss(Some(loss))?;
            }
            (Some(_) | None, _) => {}
        }
        self.publish_loss();
        self.record_newest()
    }

    pub(super) fn record_newest(&mut self) -> Result<(), BackupError> {
        Ok(self.state.set_newest(self.listing.newest.as_ref().map(|newest| newest.id.as_str()))?)
    }

    /// Whether another member may have deleted a backup since the last listing.
    fn may_be_deleted(&self, id: &str) -> bool {
        let Some(name) = BackupId::parse(id) else { return true };
        // Members may differ a little in their clocks and flags.
        let is_old = name.taken_ms.saturating_add(self.deps.schedule.keep_ms / 2) < unix_ms();
        let is_planned = self.deps.plugins.table().decider(PolicyKind::BackupSchedule).is_some();
        self.listing.newest.as_ref().is_some_and(|newest| newest.revision >= name.revision.0) && (is_old || is_planned)
    }

    /// Tells the metrics and `backup list` whether backups are lost.
    pub(super) fn publish_loss(&self) {
        self.deps.handle.set_loss(self.state.loss().map(LostBackups::to_string));
    }

    /// Reports a backup directory that has vanished. Nothing is persisted, since the next listing tells more.
    pub(super) fn check_missing_dir(&self, chosen: &ChosenTarget) {
        let is_known = self.state.newest().is_some();
        if let Some(dir) = chosen.dir.as_ref().filter(|dir| is_known && matches!(dir.try_exists(), Ok(false))) {
            self.deps.handle.set_loss(Some(format!("{} is gone: mount its disk", dir.display())));
        }
    }

    /// The complete backups with this cluster's id, of every history.
    pub(super) fn all_backups(&self) -> Vec<ExistingBackup> {
        restore::complete_backups(&self.listing.objects, Some(self.deps.header.cluster_id.0))
    }
}
