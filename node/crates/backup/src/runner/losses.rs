//! Lost restore points: gaps between backups, and backups that have vanished from the target.

use std::io;

use kuorum_base::{error, info, metrics, warn};
use kuorum_proto::kuorum::v1::CatalogChain;
use kuorum_state::policy::backup::{ExistingBackup, newest_full};
use kuorum_state::refusal::Refusal;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::BackupId;
use crate::catalog::{NO_SCHEDULE, Restorable, Rule};
use crate::gap::{BackupGap, gaps};
use crate::own_directory::BackupDir;
use crate::selection::ChosenTarget;
use crate::state::{BackupRef, LostBackups};
use crate::status::Consent;
use crate::target::Target;
use crate::writer::BackupError;

/// How long another member's new backup may be absent from a listing. NFS caches a directory for up to a minute.
const LISTING_LAG_MS_MAX: u64 = 120_000;
/// The pause before the next listing, for each failed update of the catalog.
const CATALOG_RETRY_MS: u64 = 1_000;
/// The failed updates in a row that are reported. Fewer are usual, since members race.
const CATALOG_FAILURES_MAX: u32 = 5;

/// Returns true if both reports name the same lost backups, or both are `None`.
fn is_same_loss(one: Option<&LostBackups>, other: Option<&LostBackups>) -> bool {
    one.map(|loss| (&loss.id, loss.count)) == other.map(|loss| (&loss.id, loss.count))
}

impl BackupRunner {
    /// Checks for gaps before full backups that are new to this member. Fills each gap whose entries are in the spool,
    /// and reports each other gap once.
    pub(super) fn check_gaps(&mut self, target: &mut dyn Target) -> Result<(), BackupError> {
        let Some(newest_full) = newest_full(&self.listing.backups) else { return Ok(()) };
        let newest_revision = newest_full.revision;
        // Gaps older than this member's first listing are not reported.
        let checked_revision = self.state.gaps_checked().unwrap_or(newest_revision);

        if newest_revision > checked_revision {
            for gap in gaps(&self.listing.backups) {
                if gap.after.revision <= checked_revision {
                    continue;
                }
                match self.fill_gap(target, &gap) {
                    Ok(()) => info!("filled a gap in the backups", revision = gap.after.revision),
                    Err(failure) => {
                        metrics::get().backups().gaps.increment(1);
                        error!("there is a gap in the backups", gap = gap.to_string(), reason = failure.to_string());
                    }
                }
            }
        }
        Ok(self.state.set_gaps_checked(newest_revision)?)
    }

    /// Writes an increment that covers a gap. This member may have entries that the member which took the full backup
    /// did not have.
    fn fill_gap(&mut self, target: &mut dyn Target, gap: &BackupGap) -> Result<(), BackupError> {
        if self.is_in_corrupt_chain(&gap.before.id) {
            return Err(BackupError::new("a backup before the gap is corrupt"));
        }

        self.deps.env.collect();
        let gap_end = Index::new(gap.after.index);
        let spooled = self.deps.spool.lock().run_after(Index::new(gap.before.index));
        let Some(run) = spooled.filter(|run| run.end.through >= gap_end) else {
            return Err(BackupError::new("this member does not have all the changes that were made during the gap"));
        };
        let run = run.until(gap_end)?;

        let base = BackupRef { id: gap.before.id.clone(), raft_index: gap.before.index };
        let backup = self.name_increment(&base, &run, 0);
        self.write_increment(target, &base, &backup, &run, None)?;
        Ok(())
    }

    /// Compares the listing with the catalog, reports lost backups, and records new ones. Returns false if the catalog
    /// could not be updated. The target is then listed again soon.
    pub(super) fn update_catalog(&mut self, consent: Consent) -> Result<bool, BackupError> {
        let all = self.all_backups();
        let listed = Restorable::of(&all);
        let chains = self.next_chains(&listed, consent);

        let lost_chains: Vec<&CatalogChain> =
            chains.iter().filter(|chain| listed.lost(chain) > 0 && !self.may_be_unlisted(&chain.last)).collect();
        let count = lost_chains.iter().map(|chain| listed.lost(chain)).sum();
        let until_ms = self.deps.unix_ms().saturating_add(self.deps.settings.schedule.keep_ms);
        let loss = lost_chains.last().map(|chain| LostBackups { id: chain.last.clone(), until_ms, count });
        let has_loss_changed = !is_same_loss(loss.as_ref(), self.state.loss());

        // A member that lags may not know yet that another member has deleted a backup on purpose.
        let confirmed = if has_loss_changed { self.record.confirm(&self.deps) } else { Ok(()) };
        let is_loss_certain = confirmed.is_ok() || lost_chains.iter().any(|chain| !self.may_be_deleted(&chain.last));

        let written = confirmed.and_then(|()| self.record.write(&self.deps, chains));
        if let Err(refusal) = written {
            // Backups matter most when there is no quorum, so a certain loss is reported at once. It is persisted once
            // the catalog can be updated.
            match loss {
                Some(loss) if is_loss_certain && refusal != Refusal::StaleReads => {
                    self.deps.handle.set_loss(Some(loss.to_string()));
                }
                Some(_) | None => self.publish_loss(),
            }
            self.retry_catalog(&refusal);
            return Ok(false);
        }

        self.record.failures = 0;
        let catalog_id = self.record.target.id;
        self.state.set_catalog(catalog_id)?;
        let is_shared = self.deps.env.catalog().is_some() && self.listing.newest.is_some();
        self.deps.handle.update(|status| status.catalog = is_shared.then_some(catalog_id));

        if has_loss_changed {
            self.record_loss(loss, &listed)?;
        }
        self.publish_loss();
        self.state.set_newest(self.listing.newest.as_ref().map(|newest| newest.id.as_str()))?;
        Ok(true)
    }

    /// Logs and persists a change in the lost backups. `loss` is `None` if none are lost any longer.
    fn record_loss(&mut self, loss: Option<LostBackups>, listed: &Restorable<'_>) -> io::Result<()> {
        if let Some(loss) = &loss {
            let target = self.state.target().unwrap_or_default();
            error!("the target has lost backups", reason = loss.to_string(), target = target);
        } else if let Some(previous) = self.state.loss()
            && listed.has(&previous.id)
        {
            info!("the lost backups are back", id = previous.id.as_str());
        }
        self.state.set_loss(loss)
    }

    /// Selects this target's catalog, and returns the chains that it should have after this listing.
    fn next_chains(&mut self, listed: &Restorable<'_>, consent: Consent) -> Vec<CatalogChain> {
        let records_all_deletions = self.record.select(&self.deps, listed, self.state.catalog());
        self.record.rule = self.schedule.rule();

        let mut chains = self.record.target.chains.clone();
        if self.state.catalog().is_none() && chains.is_empty() {
            // A release without a catalog remembered only one backup.
            let lost_id = self.state.loss().map(|loss| loss.id.as_str());
            if let Some(id) = lost_id.or(self.state.newest()) {
                chains.push(CatalogChain { full: id.into(), last: id.into(), length: 1, ..Default::default() });
            }
        }
        self.drop_hidden_chains(&mut chains, listed);

        let mut is_loss_accepted = false;
        for chain in &mut chains {
            if listed.lost(chain) == 0 {
                continue;
            }
            if consent.loss {
                is_loss_accepted = true;
            }
            let is_deleted = !records_all_deletions && self.seems_deleted_by_peer(chain);
            if consent.loss || is_deleted || self.has_lost_chain_expired(chain) {
                listed.adopt(chain);
            }
        }

        listed.update(&mut chains, &self.listing.backups);
        self.record.inherit_rules(&self.deps, &mut chains);
        if is_loss_accepted {
            self.record.fork(&self.deps);
        }

        if let Some(rule) = self.record.rule {
            for chain in &mut chains {
                if consent.retention {
                    // The operator gives up the rule under which the chain was kept.
                    chain.schedule = NO_SCHEDULE;
                    chain.keep_ms = 0;
                }
                rule.stamp(chain);
            }
        }
        chains
    }

    /// Drops the chains that vanished when the lost backups came back. They were taken while the disk was not mounted,
    /// and are now hidden below its mount point.
    fn drop_hidden_chains(&self, chains: &mut Vec<CatalogChain>, listed: &Restorable<'_>) {
        let Some(loss) = self.state.loss() else { return };
        if !listed.has(&loss.id) {
            return;
        }

        let hidden =
            chains.extract_if(.., |chain| chain.full > loss.id && chain.length > 0 && !listed.has(&chain.full));
        let hidden_count: u32 = hidden.map(|chain| chain.length).sum();
        if hidden_count > 0 {
            warn!(
                "the backups that were taken while the backup disk was missing are gone: look below the mount point",
                count = u64::from(hidden_count)
            );
        }
    }

    /// Returns true if the flags' retention would have deleted a lost chain by now, so that its loss no longer matters.
    fn has_lost_chain_expired(&self, chain: &CatalogChain) -> bool {
        let follows_flags = matches!(self.record.rule, Some(Rule::Native { .. })) && chain.schedule == NO_SCHEDULE;
        let time_ms = self.clocks.retention.time_ms;
        let has_report_expired = self.state.loss().is_some_and(|loss| time_ms > loss.until_ms);
        let expiry_ms = BackupId::parse(&chain.last).map_or(0, |id| id.taken_ms.saturating_add(chain.keep_ms));
        follows_flags && has_report_expired && time_ms > expiry_ms
    }

    /// Returns true if another member's retention explains why backups of a chain are missing.
    fn seems_deleted_by_peer(&self, chain: &CatalogChain) -> bool {
        let is_reported_lost = self.state.loss().is_some_and(|loss| loss.id == chain.last);
        // Retention deletes a chain from its end.
        let is_last_gone = self.listing.object(&chain.last).is_none();
        !is_reported_lost && is_last_gone && self.may_be_deleted(&chain.last)
    }

    /// Counts a failed update of the catalog, and brings the next listing forward, which tries again.
    pub(super) fn retry_catalog(&mut self, refusal: &Refusal) {
        self.record.failures += 1;
        let retry_at_ms = self.now_ms() + CATALOG_RETRY_MS * u64::from(self.record.failures);
        self.listing.list_at_ms = self.listing.list_at_ms.min(retry_at_ms);

        if self.record.failures == CATALOG_FAILURES_MAX {
            warn!("the catalog of backups can't be updated, so no old backup is deleted", error = refusal.to_string());
        }
    }

    /// Returns true if a backup is another member's, and so new that the listing may not show it yet.
    fn may_be_unlisted(&self, id: &str) -> bool {
        if self.state.loss().is_some() {
            return false;
        }
        let Some(last_seen) = self.state.newest() else { return false };
        if id <= last_seen || self.listing.object(last_seen).is_none() {
            return false;
        }

        BackupId::parse(id).is_some_and(|id| id.taken_ms.abs_diff(self.deps.unix_ms()) < LISTING_LAG_MS_MAX)
    }

    /// Returns true if another member's retention may have deleted a backup without recording that in the catalog.
    fn may_be_deleted(&self, id: &str) -> bool {
        let Some(id) = BackupId::parse(id) else { return true };
        let is_replaced = self.listing.newest.as_ref().is_some_and(|newest| newest.revision >= id.revision.0);

        // Half the retention time counts as old, because members may differ in their clocks and flags.
        let is_old = id.taken_ms.saturating_add(self.deps.settings.schedule.keep_ms / 2) < self.deps.unix_ms();
        // A schedule plugin may delete a backup of any age.
        let follows_plugin = !self.schedule.follows_flags();
        is_replaced && (is_old || follows_plugin)
    }

    /// Publishes the recorded loss of backups, or its absence, in the metrics and the status.
    pub(super) fn publish_loss(&self) {
        self.deps.handle.set_loss(self.state.loss().map(LostBackups::to_string));
    }

    /// Reports a loss if the backup directory had backups and no longer exists. Nothing is persisted, since the next
    /// listing shows more.
    pub(super) fn report_missing_dir(&self, chosen: &ChosenTarget) {
        let Some(dir) = chosen.dir.as_ref().map(BackupDir::name) else { return };
        let had_backups = self.state.newest().is_some();
        if had_backups && matches!(dir.try_exists(), Ok(false)) {
            self.deps.handle.set_loss(Some(format!("{} is gone: mount its disk", dir.display())));
        }
    }

    /// Returns the complete backups with this cluster's id, of every branch.
    pub(super) fn all_backups(&self) -> Vec<ExistingBackup> {
        crate::history::listing::complete_backups(&self.listing.objects, Some(self.deps.settings.cluster_id.0))
    }
}
