//! Lost restore points: gaps between backups, and backups that have vanished from the target.

use kuorum_base::{error, info, metrics, warn};
use kuorum_proto::kuorum::v1::CatalogChain;
use kuorum_state::policy::backup::{ExistingBackup, newest_full};
use kuorum_state::refusal::Refusal;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::catalog::{NO_SCHEDULE, Restorable, Rule};
use crate::gap::{BackupGap, gaps};
use crate::own_directory::BackupDir;
use crate::selection::ChosenTarget;
use crate::state::{BackupRef, LostBackups};
use crate::status::Consent;
use crate::target::Target;
use crate::writer::BackupError;
use crate::{BackupId, restore};

/// How long another member's new backup may be absent from a listing. NFS caches a directory for up to a minute.
const LISTING_LAG_MS_MAX: u64 = 120_000;
/// The pause before the next listing, for each failed update of the catalog.
const CATALOG_RETRY_MS: u64 = 1_000;
/// The failed updates in a row that are reported. Fewer are usual, since members race.
const CATALOG_FAILURES_MAX: u32 = 5;

impl BackupRunner {
    /// Checks for gaps before full backups that are new to this member. Fills those whose entries are in the spool, and
    /// reports each other gap once.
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
        if self.is_in_corrupt_chain(&gap.before.id) {
            return Err(BackupError::new("a backup before it is corrupt"));
        }
        self.deps.env.collect();
        let (first, last) = (Index::new(gap.before.index), Index::new(gap.after.index));
        let run = self.deps.spool.lock().run_after(first).filter(|run| run.end.through >= last);
        let run = run.ok_or_else(|| BackupError::new("this member does not have all changes between the two"))?;
        let run = run.until(last)?;
        let base = BackupRef { id: gap.before.id.clone(), raft_index: gap.before.index };
        let backup = self.increment_of(&base, &run, 0);
        self.write_increment(target, (&base, &backup), &run, None).map(drop)
    }

    /// Compares the listing with the catalog, reports what is lost, and records what is new. Returns false if the
    /// catalog could not be updated. The target is then listed again soon.
    pub(super) fn update_catalog(&mut self, consent: Consent) -> Result<bool, BackupError> {
        let all = self.all_backups();
        let listed = Restorable::of(&all);
        let chains = self.next_chains(&listed, consent);
        let lost = || chains.iter().filter(|chain| listed.lost(chain) > 0 && !self.may_be_unlisted(&chain.last));
        let count = lost().map(|chain| listed.lost(chain)).sum();
        let until_ms = self.deps.unix_ms().saturating_add(self.deps.settings.schedule.keep_ms);
        let loss = lost().next_back().map(|chain| LostBackups { id: chain.last.clone(), until_ms, count });
        let is_news =
            loss.as_ref().map(|loss| (&loss.id, loss.count)) != self.state.loss().map(|loss| (&loss.id, loss.count));
        // A member that lags may not know of a deletion yet.
        let confirmed = if is_news { self.record.confirm(&self.deps) } else { Ok(()) };
        let is_certain = confirmed.is_ok() || lost().any(|chain| !self.may_be_deleted(&chain.last));
        if let Err(refusal) = confirmed.and_then(|()| self.record.write(&self.deps, chains)) {
            // Without a quorum the backups matter most. The loss is persisted once the catalog can be updated.
            match loss.filter(|_| is_certain && refusal != Refusal::StaleReads) {
                Some(loss) => self.deps.handle.set_loss(Some(loss.to_string())),
                None => self.publish_loss(),
            }
            self.retry_catalog(&refusal);
            return Ok(false);
        }
        self.record.failures = 0;
        self.state.set_catalog(self.record.target.id)?;
        let is_shared = self.deps.env.catalog().is_some() && self.listing.newest.is_some();
        self.deps.handle.update(|status| status.catalog = is_shared.then_some(self.record.target.id));
        if is_news {
            match (&loss, self.state.loss()) {
                (Some(loss), _) => {
                    let target = self.state.target().unwrap_or_default();
                    error!("the target has lost backups", reason = loss.to_string(), target = target);
                }
                (None, Some(old)) if listed.has(&old.id) => info!("the lost backups are back", id = old.id.as_str()),
                (None, _) => {}
            }
            self.state.set_loss(loss)?;
        }
        self.publish_loss();
        self.state.set_newest(self.listing.newest.as_ref().map(|newest| newest.id.as_str()))?;
        Ok(true)
    }

    /// The chains that the catalog should have after this listing.
    fn next_chains(&mut self, listed: &Restorable<'_>, consent: Consent) -> Vec<CatalogChain> {
        let is_complete = self.record.select(&self.deps, listed, self.state.catalog());
        self.record.rule = self.schedule.rule();
        let (mut chains, reported) = (self.record.target.chains.clone(), self.state.loss());
        if self.state.catalog().is_none() && chains.is_empty() {
            // A release without a catalog has remembered one backup.
            let id = reported.map(|loss| loss.id.as_str()).or(self.state.newest());
            chains.extend(id.map(|id| CatalogChain {
                full: id.into(),
                last: id.into(),
                length: 1,
                ..Default::default()
            }));
        }
        let time_ms = self.clocks.retention.time_ms;
        let is_over = matches!(self.record.rule, Some(Rule::Native { .. }))
            && reported.is_some_and(|loss| time_ms > loss.until_ms);
        // Backups that were taken while the disk was not mounted are now below its mount point.
        let back = reported.filter(|loss| listed.has(&loss.id));
        let is_hidden = |chain: &mut CatalogChain| {
            back.is_some_and(|back| chain.full > back.id && chain.length > 0 && !listed.has(&chain.full))
        };
        let hidden: u32 = chains.extract_if(.., is_hidden).map(|chain| chain.length).sum();
        if hidden > 0 {
            warn!(
                "the backups from the time of the loss are gone; look below the mount point",
                count = u64::from(hidden)
            );
        }
        let mut is_given_up = false;
        for chain in chains.iter_mut().filter(|chain| listed.lost(chain) > 0) {
            let expiry_ms = BackupId::parse(&chain.last).map_or(0, |id| id.taken_ms.saturating_add(chain.keep_ms));
            let has_expired = is_over && chain.schedule == NO_SCHEDULE && time_ms > expiry_ms;
            let is_reported = reported.is_some_and(|loss| loss.id == chain.last);
            // Retention deletes a chain from its end.
            let is_deleted = !is_complete
                && !is_reported
                && self.listing.object(&chain.last).is_none()
                && self.may_be_deleted(&chain.last);
            is_given_up |= consent.loss;
            if consent.loss || has_expired || is_deleted {
                listed.adopt(chain);
            }
        }
        listed.update(&mut chains, &self.listing.backups);
        self.record.inherit_rules(&self.deps, &mut chains);
        if is_given_up {
            self.record.fork(&self.deps);
        }
        if let Some(rule) = self.record.rule {
            for chain in &mut chains {
                if consent.retention {
                    (chain.schedule, chain.keep_ms) = (NO_SCHEDULE, 0);
                }
                rule.stamp(chain);
            }
        }
        chains
    }

    pub(super) fn retry_catalog(&mut self, refusal: &Refusal) {
        self.record.failures += 1;
        let retry_at_ms = self.now_ms() + CATALOG_RETRY_MS * u64::from(self.record.failures);
        self.listing.list_at_ms = self.listing.list_at_ms.min(retry_at_ms);
        if self.record.failures == CATALOG_FAILURES_MAX {
            warn!("the catalog of backups can't be updated, so no old backup is deleted", error = refusal.to_string());
        }
    }

    /// Whether a backup is another member's, and too new to be missed.
    fn may_be_unlisted(&self, id: &str) -> bool {
        let is_unseen = self.state.loss().is_none()
            && self.state.newest().is_some_and(|seen| id > seen && self.listing.object(seen).is_some());
        is_unseen
            && BackupId::parse(id).is_some_and(|name| name.taken_ms.abs_diff(self.deps.unix_ms()) < LISTING_LAG_MS_MAX)
    }

    /// Whether another member may have deleted a backup without a note in the catalog.
    fn may_be_deleted(&self, id: &str) -> bool {
        let Some(name) = BackupId::parse(id) else { return true };
        // Members may differ a little in their clocks and flags.
        let is_old = name.taken_ms.saturating_add(self.deps.settings.schedule.keep_ms / 2) < self.deps.unix_ms();
        let is_planned = !self.schedule.is_of_flags();
        self.listing.newest.as_ref().is_some_and(|newest| newest.revision >= name.revision.0) && (is_old || is_planned)
    }

    /// Tells the metrics and `backup list` whether backups are lost.
    pub(super) fn publish_loss(&self) {
        self.deps.handle.set_loss(self.state.loss().map(LostBackups::to_string));
    }

    /// Reports a backup directory that has vanished. Nothing is persisted, since the next listing tells more.
    pub(super) fn check_missing_dir(&self, chosen: &ChosenTarget) {
        let is_known = self.state.newest().is_some();
        if let Some(dir) =
            chosen.dir.as_ref().map(BackupDir::name).filter(|dir| is_known && matches!(dir.try_exists(), Ok(false)))
        {
            self.deps.handle.set_loss(Some(format!("{} is gone: mount its disk", dir.display())));
        }
    }

    /// The complete backups with this cluster's id, of every branch.
    pub(super) fn all_backups(&self) -> Vec<ExistingBackup> {
        restore::complete_backups(&self.listing.objects, Some(self.deps.settings.cluster_id.0))
    }
}
