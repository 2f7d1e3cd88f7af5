//! Lost restore points: gaps between backups, and backups that have vanished from the target.

use kuorum_base::clock::unix_ms;
use kuorum_base::{error, info, metrics};
use kuorum_plugin_host::Kind;
use kuorum_state::policy::backup::{Existing, chain, newest_full};
use kuorum_wal::Index;

use super::Host;
use crate::backup::gap::{Gap, gaps};
use crate::backup::notes::{Loss, Tip};
use crate::backup::place::Place;
use crate::backup::taking::Failure;
use crate::backup::target::Target;
use crate::backup::{Name, history};

impl Host {
    /// Checks for gaps before full backups that are new to this member. Fills those whose entries are in the spool, and reports
    /// each other gap once.
    pub(super) fn notice_gaps(&mut self, target: &mut dyn Target) -> Result<(), Failure> {
        let Some(newest) = newest_full(&self.backups).map(|full| full.revision) else { return Ok(()) };
        // Gaps older than this member's first listing are not reported.
        let noticed = self.notes.gaps_noticed().unwrap_or(newest);
        let new: Vec<Gap> = match newest > noticed {
            true => gaps(&self.backups).into_iter().filter(|gap| gap.after.revision > noticed).collect(),
            false => Vec::new(),
        };
        for gap in new {
            let reason = match self.fill(target, &gap) {
                Ok(()) => {
                    info!("filled a gap in the backups", revision = gap.after.revision);
                    continue;
                }
                Err(failure) => failure.to_string(),
            };
            metrics::get().backups().gaps.increment(1);
            error!("there is a gap in the backups", gap = gap.to_string(), reason = reason);
        }
        Ok(self.notes.set_gaps_noticed(newest)?)
    }

    /// Writes an increment over a gap. The member that took the full backup may have lacked what this one has.
    fn fill(&mut self, target: &mut dyn Target, gap: &Gap) -> Result<(), Failure> {
        if self.distrusted.is_some() {
            return Err(Failure::new("the backups before it failed their verification"));
        }
        self.collector.collect();
        let (first, last) = (Index::new(gap.before.index), Index::new(gap.after.index));
        let run = self.collector.spool.lock().run_behind(first).filter(|run| run.end.through >= last);
        let run = run.ok_or_else(|| Failure::new("this member does not have all changes between the two"))?;
        let run = run.until(last)?;
        let base = Tip { id: gap.before.id.clone(), raft_index: gap.before.index };
        let backup = Host::increment_of(&base, &run, 0);
        self.write_increment(target, (&base, &backup), &run, None).map(drop)
    }

    /// Checks that the target still has the newest backup that this member knew of, and all its bases. `all` covers every
    /// history.
    pub(super) fn notice_loss(&mut self, place: &Place, all: &[Existing]) -> Result<(), Failure> {
        self.notes.set_place(&place.name)?;
        let is_there = |id: &str| chain(all, id).is_some();
        match (self.notes.loss().cloned(), self.notes.newest().map(str::to_owned)) {
            (Some(loss), _) if is_there(&loss.id) => {
                info!("the lost backups are back", id = loss.id.as_str());
                self.notes.set_loss(None)?;
            }
            // The lost backups would have expired by now.
            (Some(loss), _) if self.ageing.time_ms > loss.until_ms => self.notes.set_loss(None)?,
            (None, Some(id)) if !is_there(&id) && !self.may_be_deleted(&id) => {
                let loss = Loss { id, until_ms: unix_ms().saturating_add(self.parts.schedule.keep_ms) };
                error!("the target has lost backups", reason = loss.to_string(), target = place.name.as_str());
                self.notes.set_loss(Some(loss))?;
            }
            (Some(_) | None, _) => {}
        }
        self.show_loss();
        self.note_newest()
    }

    pub(super) fn note_newest(&mut self) -> Result<(), Failure> {
        Ok(self.notes.set_newest(self.newest.as_ref().map(|newest| newest.id.as_str()))?)
    }

    /// Whether another member may have deleted a backup since the last listing.
    fn may_be_deleted(&self, id: &str) -> bool {
        let Some(name) = Name::parse(id) else { return true };
        // Members may differ a little in their clocks and flags.
        let is_old = name.taken_ms.saturating_add(self.parts.schedule.keep_ms / 2) < unix_ms();
        let is_planned = self.parts.roster.table().decider(Kind::BackupSchedule).is_some();
        self.newest.as_ref().is_some_and(|newest| newest.revision >= name.revision.0) && (is_old || is_planned)
    }

    /// Tells the metrics and `backup list` whether backups are lost.
    pub(super) fn show_loss(&self) {
        self.parts.handle.set_loss(self.notes.loss().map(Loss::to_string));
    }

    /// Reports a backup directory that has vanished. Nothing is persisted, since the next listing tells more.
    pub(super) fn notice_missing_dir(&self, place: &Place) {
        let is_known = self.notes.newest().is_some();
        if let Some(dir) = place.dir.as_ref().filter(|dir| is_known && matches!(dir.try_exists(), Ok(false))) {
            self.parts.handle.set_loss(Some(format!("{} is gone: mount its disk", dir.display())));
        }
    }

    /// The complete backups with this cluster's id, of every history.
    pub(super) fn of_all_histories(&self) -> Vec<Existing> {
        history::existing(&self.objects, Some(self.parts.facts.cluster_id.0))
    }
}
