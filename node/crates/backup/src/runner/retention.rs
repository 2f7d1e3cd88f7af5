//! Removes old backups and pieces, as [decided](crate::decision::removal), and reads back what replaces them.

use std::collections::BTreeSet;

use kuorum_base::copy::pace::Steps;
use kuorum_base::{info, warn};
use kuorum_policy::jobs::backup_plan::BACKOFF_MS_MAX;
use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::catalog::{self, Deletions, Rule};
use crate::content_check::find_corruption;
use crate::decision::removal::{Evidence, Remains, Removals, Situation};
use crate::decision::upload::patience;
use crate::selection::ChosenTarget;
use crate::state::ReadBack;
use crate::target::{Target, TargetError};
use crate::writer::BackupError;

/// The backoff after a target refused to delete an old backup, to remove a piece, or to hand out a backup.
const DELETE_RETRY_MS: u64 = 3_600_000;
const REMOVE_RETRY_MS: u64 = 300_000;
const READ_RETRY_MS: u64 = 30_000;
/// The longest time that a piece stays after a backup has replaced it.
const GRACE_MS_MAX: u64 = 600_000;
/// The most backups that are read back in one step, so that a due backup does not wait for more.
const READS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Retention {
    /// True if the last listing may have something to remove, besides expired backups.
    may_have_old: bool,
    /// The earliest times to delete old backups, to remove pieces, and to read back.
    delete_at_ms: u64,
    remove_at_ms: u64,
    read_at_ms: u64,
    /// Why old pieces stay.
    pub(super) refusal: Option<String>,
}

impl Retention {
    pub(super) fn follow_listing(&mut self) {
        self.may_have_old = true;
    }
}

impl BackupRunner {
    /// Reduces the deletions that a rule requests to those that the catalog allows, and publishes how many backups are
    /// held.
    pub(super) fn allowed(&self, rule: Option<Rule>, requested: &[String]) -> Vec<String> {
        let is_current = rule == self.record.rule && rule == self.schedule.rule() && self.record.failures == 0;
        let Some(rule) = rule.filter(|_| is_current) else { return Vec::new() };
        let time_ms = self.clocks.retention.time_ms;
        let Deletions { ids, held } =
            catalog::deletions(&self.record.target.chains, &self.listing.backups, requested, rule, time_ms);
        if self.deps.handle.set_held(held) == 0 && held > 0 {
            let message = "backups that an earlier schedule has kept are not deleted until `kuorum backup now \
                --accept-retention`";
            warn!(message, count = u64::from(held));
            self.schedule.remark(&format!("{held} {message}"));
        }
        ids
    }

    /// Removes what other backups have replaced. `expired` are the backups that the catalog allows to delete.
    pub(super) fn remove_replaced(&mut self, chosen: &mut ChosenTarget, expired: &[String]) {
        let expired = if self.now_ms() >= self.retention.delete_at_ms { expired } else { &[] };
        if !std::mem::take(&mut self.retention.may_have_old) && expired.is_empty() {
            return;
        }
        let mut removals = self.read_replacements(chosen, expired.to_vec());
        let target = &mut *chosen.target;
        let since_ms = self.own_bootstrap.own_since_ms;
        let remains = self.owns_newest().then_some(Remains { since_ms, now_ms: self.clocks.retention.time_ms });
        if self.now_ms() >= self.retention.delete_at_ms {
            self.delete_backups(target, removals.backups, remains);
        }
        if self.now_ms() >= self.retention.remove_at_ms {
            removals.segments.extend(remains.iter().flat_map(|remains| remains.of_segments(&self.listing.objects)));
            self.remove_segments(target, &removals.segments);
        }
        if removals.to_read.is_empty() && self.now_ms() >= self.retention.remove_at_ms {
            self.retention.refusal = None;
        }
        self.publish_tail();
    }

    /// Reads some backups back, and returns what may be removed then.
    fn read_replacements(&mut self, chosen: &mut ChosenTarget, mut expired: Vec<String>) -> Removals {
        let mut removals = self.removals(chosen, &expired);
        for _ in 0..READS_MAX {
            let next = removals.next_read().filter(|_| self.now_ms() >= self.retention.read_at_ms);
            let Some(id) = next.cloned() else { break };
            let attempts = self.interim.attempts;
            let outcome = self.read_back(&mut *chosen.target, &id);
            let was_interrupted = self.interim.attempts != attempts;
            if was_interrupted {
                // An increment has changed the listing, so the schedule must confirm the deletions.
                let confirmed = self.plan().delete;
                expired.retain(|id| confirmed.contains(id));
            }
            removals = self.removals(chosen, &expired);
            if let Err(failure) = outcome {
                let reason = format!("backup {id} can't be read back: {failure}");
                warn!("nothing that a backup replaces is removed yet", reason = reason.as_str());
                self.retention.read_at_ms = self.now_ms() + READ_RETRY_MS;
                self.retention.refusal = Some(reason).filter(|_| failure.is_permanent);
                break;
            }
            self.retention.may_have_old = !removals.to_read.is_empty();
            if was_interrupted && removals.awaited.is_none() {
                // Reading is slow, and a full backup may be due. The next step reads on.
                break;
            }
        }
        removals
    }

    fn removals(&self, chosen: &ChosenTarget, expired: &[String]) -> Removals {
        let evidence = |backup: &ExistingBackup| {
            let is_plain = || self.listing.object(&backup.id).is_some_and(|object| !object.is_encrypted());
            let has_hash = || self.listing.markers.sha256(&backup.id).is_some();
            match self.state.read_back(&backup.id) {
                Some(ReadBack::Corrupt) => Evidence::Corrupt,
                _ if self.is_corrupt(&backup.id) => Evidence::Corrupt,
                Some(ReadBack::Sound) => Evidence::Sound,
                // An increment is small. It is read right before its pieces go, however long ago it was verified.
                _ if backup.is_verified && backup.base.is_none() => Evidence::Sound,
                Some(ReadBack::Written(_)) => Evidence::Written,
                None if chosen.dir.is_some() || is_plain() || has_hash() => Evidence::Checkable,
                None if backup.is_verified => Evidence::Sound,
                None => Evidence::Unknowable,
            }
        };
        let grace_ms =
            self.deps.settings.schedule.increment_interval_ms.min(GRACE_MS_MAX) * patience(self.owns_newest());
        let situation = Situation {
            backups: &self.listing.backups,
            segments: &self.listing.segments,
            expired,
            evidence: &evidence,
            // The retention clock lags after an outage. A wrong wall clock only shortens the grace.
            settled_ms: self.deps.unix_ms().saturating_sub(grace_ms),
            kept_since_ms: match self.schedule.rule() {
                Some(Rule::Plugin(_)) => None,
                Some(Rule::Native { keep_ms }) => Some(self.clocks.retention.time_ms.saturating_sub(keep_ms)),
                None => Some(0),
            },
            is_in_doubt: self.verifier.suspects_corruption() || self.needs_full() || self.tailing.has_hole(),
            owns_newest: self.owns_newest(),
        };
        situation.decide()
    }

    /// Reads a backup, and records whether it is sound.
    fn read_back(&mut self, target: &mut dyn Target, id: &str) -> Result<(), BackupError> {
        let object = &self.listing.object(id).expect("the backups come from the listing").clone();
        let expected = self.expected_hash(target, object);
        if expected.is_none() && object.is_encrypted() {
            return Err(BackupError::new("its SHA-256 is not known"));
        }

        let read = || find_corruption(target, object, expected.as_deref());
        if let Some(reason) = self.beside_increments(&Steps::default(), read)? {
            return Ok(self.record_corrupt(target, id, &reason)?);
        }
        self.state.note_read_back(id, ReadBack::Sound);
        Ok(self.state.write()?)
    }

    fn remove_segments(&mut self, target: &mut dyn Target, ids: &[String]) {
        if ids.len() as u64 > self.listing.pages() {
            target.expect_removals();
        }
        // One piece shows whether the target allows it. A target that does not would refuse thousands.
        let (first, rest) = ids.split_at(ids.len().min(1));
        if let Some(refusal) = self.remove(target, first).or_else(|| self.remove(target, rest)) {
            self.retention.remove_at_ms = self.now_ms() + REMOVE_RETRY_MS;
            self.retention.refusal = Some(refusal.to_string());
        }
    }

    /// Takes backups out of the catalog. Returns whether they may be deleted now.
    fn release(&mut self, ids: &[String]) -> bool {
        let mut chains = self.record.target.chains.clone();
        catalog::trim(&mut chains, &self.listing.backups, ids);
        let confirmed = self.record.confirm(&self.deps);
        if self.schedule.rule() != self.record.rule {
            return false;
        }
        let written = confirmed.and_then(|()| self.record.write(&self.deps, chains));
        written.inspect_err(|refusal| self.retry_catalog(refusal)).is_ok()
    }

    /// Deletes old backups, and what is left of unfinished ones.
    fn delete_backups(&mut self, target: &mut dyn Target, mut expired: Vec<String>, remains: Option<Remains>) {
        if !expired.is_empty() && !self.release(&expired) {
            return;
        }
        let count = self.listing.backups.len();
        if let Some(remains) = remains.filter(|_| self.state.loss().is_none() && self.record.failures == 0) {
            expired.extend(remains.of_backups(&self.listing.objects, self.deps.settings.schedule.keep_ms));
            expired.extend(remains.of_markers(&self.listing.objects, self.deps.settings.cluster_id.0));
        }
        let mut refusal = self.remove(target, &expired);
        // A backup that stays keeps its markers, one of which may say that it is corrupt.
        let gone = expired.iter().filter(|id| self.listing.object(id).is_none());
        let markers = gone.flat_map(|id| self.listing.markers.of_backup(id));
        let markers = Vec::from_iter(markers.map(|marker| marker.id.to_string()));
        refusal = refusal.or(self.remove(target, &markers));
        if self.listing.backups.len() < count {
            info!("deleted old backups", count = count - self.listing.backups.len());
        }
        self.deps.handle.update(|status| status.delete_refusal = refusal.as_ref().map(ToString::to_string));
        if let Some(refusal) = refusal {
            warn!("old backups can't be deleted", reason = refusal.to_string());
            let is_transient = matches!(refusal, TargetError::Transient { .. });
            self.retention.delete_at_ms = self.now_ms() + if is_transient { BACKOFF_MS_MAX } else { DELETE_RETRY_MS };
        }
    }

    /// Removes backups and markers in the given order, dependents first. Returns the first refusal. A target may
    /// enforce a retention period for a backup. Then all bases of that backup stay too.
    pub(super) fn remove(&mut self, target: &mut dyn Target, ids: &[String]) -> Option<TargetError> {
        let (mut removed, mut retained) = (BTreeSet::new(), BTreeSet::new());
        let mut refusal = None;
        let policy_epoch = self.deps.env.policy_epoch();
        for id in ids {
            if self.deps.env.policy_epoch() != policy_epoch {
                // The plugin that planned the deletion may have been disabled.
                break;
            }
            let outcome = if retained.contains(id) { Ok(false) } else { target.remove(id).map(|()| true) };
            if let Ok(true) = outcome {
                removed.insert(id);
                continue;
            }
            retained.extend(self.listing.object(id).and_then(|object| object.meta.base.clone()));
            if let Err(error) = outcome {
                // A transient error would hit the remaining backups too.
                let is_transient = matches!(error, TargetError::Transient { .. });
                refusal.get_or_insert(error);
                if is_transient {
                    break;
                }
            }
        }
        if !removed.is_empty() {
            self.listing.objects.retain(|object| !removed.contains(&object.meta.id));
            self.refresh_backups();
        }
        refusal
    }
}
