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
use crate::gap::{self, ChainBreak};
use crate::own_directory::BackupDir;
use crate::selection::ChosenTarget;
use crate::state::{BackupRef, LostBackups};
use crate::status::Consent;
use crate::target::Target;
use crate::writer::BackupError;

/// How long another member's new backup may be absent from a listing. NFS caches a directory for up to a minute.
const LISTING_LAG_MS_MAX: u64 = 120_000;
/// Bounds on the time that the other members get to fill a gap, for each page of the listing. They are twice the bounds
/// on the listing interval.
const GAP_PATIENCE_MS_MIN: u64 = 10_000;
const GAP_PATIENCE_MS_MAX: u64 = 120_000;
/// The pause before the next listing, for each failed update of the catalog.
const CATALOG_RETRY_MS: u64 = 1_000;
/// The failed updates in a row that are reported. Fewer are usual, since members race.
const CATALOG_FAILURES_MAX: u32 = 5;

/// Returns true if both reports name the same lost backups, or both are `None`.
fn is_same_loss(one: Option<&LostBackups>, other: Option<&LostBackups>) -> bool {
    one.map(|loss| (&loss.id, loss.count)) == other.map(|loss| (&loss.id, loss.count))
}

impl BackupRunner {
    /// Checks for breaks before full backups that are new to this member. Fills each break whose entries are in the
    /// spool. Reports each gap once, if neither the tail nor another member fills it.
    pub(super) fn check_gaps(&mut self, target: &mut dyn Target) -> Result<(), BackupError> {
        let Some(newest_full) = newest_full(&self.listing.backups) else { return Ok(()) };
        let newest_revision = newest_full.revision;
        // Gaps older than this member's first listing are not reported.
        let checked_revision = self.state.gaps_checked().unwrap_or(newest_revision);

        let mut unfilled = Vec::new();
        for chain_break in self.chain_breaks() {
            if chain_break.full.revision <= checked_revision || self.may_segments_expire(&chain_break) {
                continue;
            }
            if !self.gap_watch.has(&chain_break) {
                let Err(failure) = self.fill_break(target, &chain_break) else {
                    info!("filled a gap in the backups", revision = chain_break.full.revision);
                    continue;
                };
                self.gap_watch.add(&chain_break, failure.to_string());
            }
            unfilled.push(chain_break);
        }
        self.report_gaps(&unfilled);

        // A break stays unchecked until its gap is reported, so that a restart does not hide the gap.
        let unreported = unfilled.iter().find(|chain_break| !self.gap_watch.has_reported(chain_break));
        let checked_revision = unreported.map_or(newest_revision, |chain_break| chain_break.full.revision - 1);
        Ok(self.state.set_gaps_checked(checked_revision)?)
    }

    /// Logs and counts the gaps that the other members have not filled in time.
    fn report_gaps(&mut self, unfilled: &[ChainBreak]) {
        let listed_ms = self.listing.listed_ms.unwrap_or(0);
        let patience_ms = self.gap_patience_ms();
        for (gap, reason) in self.gap_watch.review(unfilled, listed_ms, patience_ms) {
            metrics::get().backups().gaps.increment(1);
            error!("there is a gap in the backups", gap = gap.to_string(), reason = reason);
        }

        // The status shows a gap until a listing has the increment that fills it.
        if self.gap_watch.is_waiting() {
            self.listing.repeat_soon();
        }
    }

    /// Returns the time that the other members get to fill a gap: one listing interval to notice it, and one to upload.
    fn gap_patience_ms(&self) -> u64 {
        if self.deps.is_alone() {
            return 0;
        }
        let two_intervals_ms = self.deps.settings.schedule.increment_interval_ms.saturating_mul(2);
        two_intervals_ms.clamp(GAP_PATIENCE_MS_MIN, GAP_PATIENCE_MS_MAX) * self.listing.pages()
    }

    /// Returns true if tail segments covered a break, and the flags' retention may now remove them. That is not a loss.
    fn may_segments_expire(&self, chain_break: &ChainBreak) -> bool {
        let expiry_ms = chain_break.full.taken_ms.saturating_add(self.deps.settings.schedule.keep_ms);
        // Another member may have removed them since the previous listing.
        let was_covered = chain_break.gap().is_none() || self.gap_watch.was_covered(chain_break);
        was_covered && self.schedule.follows_flags() && expiry_ms <= self.deps.unix_ms()
    }

    /// Publishes the gaps that the cached listing shows. Call it when the backups have changed.
    pub(super) fn publish_gaps(&self) {
        let gaps = self.chain_breaks().iter().filter_map(ChainBreak::gap).collect();
        self.deps.handle.update(|status| status.gaps = gaps);
    }

    /// Returns the breaks in the cached listing, without the tail segments that known corruption puts out of reach.
    fn chain_breaks(&self) -> Vec<ChainBreak> {
        let mut breaks = gap::breaks(&self.listing.backups, &self.listing.objects, &self.listing.segments);
        for ChainBreak { before, segments, .. } in &mut breaks {
            if self.is_in_corrupt_chain(&before.id) {
                segments.clear();
            } else if let Some(corrupt) = segments.iter().position(|segment| self.tailing.is_corrupt(&segment.id)) {
                segments.truncate(corrupt);
            }
        }
        breaks
    }

    /// Writes an increment that covers a break. This member may have entries that the member which took the full backup
    /// did not have.
    fn fill_break(&mut self, target: &mut dyn Target, chain_break: &ChainBreak) -> Result<(), BackupError> {
        let ChainBreak { before, full, .. } = chain_break;
        if self.is_in_corrupt_chain(&before.id) {
            return Err(BackupError::new("a backup before the gap is corrupt"));
        }

        self.deps.env.collect();
        let gap_end = Index::new(full.index);
        let spooled = self.deps.spool.lock().run_after(Index::new(before.index));
        let Some(run) = spooled.filter(|run| run.end.through >= gap_end) else {
            return Err(BackupError::new("this member does not have all the changes that were made during the gap"));
        };
        let run = run.until(gap_end)?;

        let base = BackupRef { id: before.id.clone(), raft_index: before.index };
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

    /// Reports a loss if the backup directory had backups and no longer exists, and stops showing those backups.
    /// Nothing is persisted or forgotten, since the next listing shows more.
    pub(super) fn report_missing_dir(&self, chosen: &ChosenTarget) {
        let Some(dir) = chosen.dir.as_ref().map(BackupDir::name) else { return };
        if self.state.newest().is_none() {
            return;
        }
        if matches!(dir.try_exists(), Ok(false)) {
            self.deps.handle.set_target_gone();
            self.deps.handle.set_loss(Some(format!("{} is gone: mount its disk", dir.display())));
        } else if dir.is_file() {
            self.deps.handle.set_target_gone();
        }
    }

    /// Returns the complete backups with this cluster's id, of every branch.
    pub(super) fn all_backups(&self) -> Vec<ExistingBackup> {
        crate::history::listing::complete_backups(&self.listing.objects, Some(self.deps.settings.cluster_id.0))
    }
}
