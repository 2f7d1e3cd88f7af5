//! Deletes old backups and tail segments, as [decided](crate::decision::removal).
//!
//! Two steps come before a deletion. The backup that replaces the object is read back: downloaded, and checked against
//! its SHA-256. And an expired backup is removed from the catalog, so that no member reports it as lost. Remains are
//! what unfinished uploads have left in the target.

use std::collections::BTreeSet;

use kuorum_base::copy::pace::Steps;
use kuorum_base::{info, warn};
use kuorum_policy::backup_id::BackupId;
use kuorum_policy::jobs::backup_plan::BACKOFF_MS_MAX;
use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::catalog::{self, Rule};
use crate::content_check::find_corruption;
use crate::decision::removal::{Evidence, Remains, Removals, Situation};
use crate::decision::upload::patience;
use crate::selection::ChosenTarget;
use crate::state::ReadBack;
use crate::target::{Target, TargetError};
use crate::writer::BackupError;

/// The backoffs after a target refused to delete an old backup, to delete a tail segment, or to serve a download.
const DELETE_RETRY_MS: u64 = 3_600_000;
const REMOVE_RETRY_MS: u64 = 300_000;
const READ_RETRY_MS: u64 = 30_000;
/// The longest time that a tail segment stays after a backup has replaced it.
const GRACE_MS_MAX: u64 = 600_000;
/// The most backups that are read back in one step, so that a due backup does not wait for more.
const READS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Retention {
    /// True if the last listing may have something to remove, besides expired backups.
    may_have_old: bool,
    /// The earliest times to delete old backups, to delete tail segments, and to read back.
    delete_at_ms: u64,
    remove_at_ms: u64,
    read_at_ms: u64,
    /// Why old tail segments stay.
    pub(super) refusal: Option<String>,
}

impl Retention {
    /// Records that a new listing may show something to delete.
    pub(super) fn follow_listing(&mut self) {
        self.may_have_old = true;
    }
}

impl BackupRunner {
    /// Deletes the backups and tail segments that newer backups have replaced, and the remains of unfinished uploads.
    /// `expired` are the backups that the catalog allows to delete.
    pub(super) fn remove_replaced(&mut self, chosen: &mut ChosenTarget, expired: &[String]) {
        let expired = if self.now_ms() >= self.retention.delete_at_ms { expired } else { &[] };
        let may_have_old = std::mem::take(&mut self.retention.may_have_old);
        if !may_have_old && expired.is_empty() {
            return;
        }

        let mut removals = self.read_replacements(chosen, expired.to_vec());
        let target = &mut *chosen.target;
        let remains = if self.owns_newest() {
            Some(Remains { since_ms: self.own_bootstrap.own_since_ms, now_ms: self.clocks.retention.time_ms })
        } else {
            None
        };

        if self.now_ms() >= self.retention.delete_at_ms {
            self.delete_backups(target, removals.backups, remains);
        }
        if self.now_ms() >= self.retention.remove_at_ms {
            if let Some(remains) = remains {
                removals.segments.extend(remains.of_segments(&self.listing.objects));
            }
            self.delete_segments(target, &removals.segments);
        }

        // A refusal just now has moved `remove_at_ms` into the future, and so stays on record.
        if removals.to_read.is_empty() && self.now_ms() >= self.retention.remove_at_ms {
            self.retention.refusal = None;
        }
        self.publish_tail();
    }

    /// Reads back up to [`READS_MAX`] of the backups that replace older objects, and returns what may then be deleted.
    fn read_replacements(&mut self, chosen: &mut ChosenTarget, mut expired: Vec<String>) -> Removals {
        let mut removals = self.decide_removals(chosen, &expired);
        for _ in 0..READS_MAX {
            let Some(id) = removals.next_read().cloned() else { break };
            if self.now_ms() < self.retention.read_at_ms {
                break;
            }

            let attempts_before = self.interim.attempts;
            let outcome = self.read_back(&mut *chosen.target, &id);
            let was_interrupted = self.interim.attempts != attempts_before;
            if was_interrupted {
                // An increment has changed the listing, so the schedule must confirm the deletions.
                let confirmed = self.plan().delete;
                expired.retain(|id| confirmed.contains(id));
            }
            removals = self.decide_removals(chosen, &expired);

            if let Err(failure) = outcome {
                let reason = format!("backup {id} can't be read back: {failure}");
                warn!(
                    "old backups and tail segments are kept until the backup that replaces them can be read",
                    reason = reason.as_str()
                );
                self.retention.read_at_ms = self.now_ms() + READ_RETRY_MS;
                self.retention.refusal = if failure.is_permanent() { Some(reason) } else { None };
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

    /// Gathers the facts, and decides what may be deleted now and what must be read back first.
    fn decide_removals(&self, chosen: &ChosenTarget, expired: &[String]) -> Removals {
        let interval_ms = self.deps.settings.schedule.increment_interval_ms;
        let grace_ms = interval_ms.min(GRACE_MS_MAX) * patience(self.owns_newest());
        let situation = Situation {
            backups: &self.listing.backups,
            segments: &self.listing.segments,
            expired,
            evidence: &|backup| self.evidence_for(chosen, backup),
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

    /// Returns what this member knows about whether a backup is intact, or whether a read could show that.
    fn evidence_for(&self, chosen: &ChosenTarget, backup: &ExistingBackup) -> Evidence {
        if self.is_corrupt(&backup.id) {
            return Evidence::Corrupt;
        }

        // An increment is small. It is read right before its tail segments are deleted, even if it was verified.
        let is_verified_full = backup.is_verified && backup.base.is_none();
        let read_back = self.state.read_back(&backup.id);
        if is_verified_full || read_back == Some(&ReadBack::Sound) {
            return Evidence::Sound;
        }
        if let Some(ReadBack::Written(_)) = read_back {
            return Evidence::Written;
        }

        // A read needs a hash to compare with. A directory records one, and an unencrypted backup ends with its own.
        let is_plain = self.listing.object(&backup.id).is_some_and(|object| !object.is_encrypted());
        if chosen.dir.is_some() || is_plain || self.listing.markers.sha256(&backup.id).is_some() {
            Evidence::Checkable
        } else if backup.is_verified {
            Evidence::Sound
        } else {
            Evidence::Unknowable
        }
    }

    /// Downloads a backup, and records whether it is sound or corrupt. Corruption is a result, and not an error.
    fn read_back(&mut self, target: &mut dyn Target, id: &str) -> Result<(), BackupError> {
        let object = &self.listing.object(id).expect("the backups come from the listing").clone();
        let expected = self.expected_hash(target, object);
        if expected.is_none() && object.is_encrypted() {
            return Err(BackupError::new("the file is encrypted, and its SHA-256 is not known"));
        }

        let corruption =
            self.beside_increments(&Steps::default(), || find_corruption(target, object, expected.as_deref()))?;
        if let Some(reason) = corruption {
            return Ok(self.record_corrupt(target, id, &reason.to_string())?);
        }
        self.state.note_read_back(id, ReadBack::Sound);
        Ok(self.state.write()?)
    }

    /// Deletes these tail segments. After a refusal, no segment is deleted for [`REMOVE_RETRY_MS`].
    fn delete_segments(&mut self, target: &mut dyn Target, ids: &[String]) {
        for id in ids {
            // A backup must leave the catalog before it is deleted, which this path skips.
            assert!(BackupId::parse(id).is_none(), "backup {id} was about to be deleted as a tail segment");
        }
        if ids.len() as u64 > self.listing.pages() {
            target.expect_removals();
        }

        // The first segment shows whether the target allows deletions. Otherwise it would refuse thousands of them.
        let (first, rest) = ids.split_at(ids.len().min(1));
        let mut refusal = self.delete_objects(target, first);
        if refusal.is_none() {
            refusal = self.delete_objects(target, rest);
        }

        if let Some(refusal) = refusal {
            self.retention.remove_at_ms = self.now_ms() + REMOVE_RETRY_MS;
            self.retention.refusal = Some(refusal.to_string());
        }
    }

    /// Removes backups from the catalog. Returns true if that worked, so that they may be deleted now.
    fn remove_from_catalog(&mut self, ids: &[String]) -> bool {
        let mut chains = self.record.target.chains.clone();
        catalog::trim(&mut chains, &self.listing.backups, ids);

        // The confirmation also applies any new policy, which may replace the rule that has requested the deletions.
        let confirmed = self.record.confirm(&self.deps);
        if self.schedule.rule() != self.record.rule {
            return false;
        }

        let written = confirmed.and_then(|()| self.record.write(&self.deps, chains));
        if let Err(refusal) = written {
            self.retry_catalog(&refusal);
            return false;
        }
        true
    }

    /// Deletes the `expired` backups with their markers, and the `remains` of unfinished uploads. Deletes nothing if
    /// the expired backups can't be removed from the catalog first.
    fn delete_backups(&mut self, target: &mut dyn Target, expired: Vec<String>, remains: Option<Remains>) {
        if !expired.is_empty() && !self.remove_from_catalog(&expired) {
            return;
        }
        let expired_ids: BTreeSet<&String> = expired.iter().collect();
        for chain in &self.record.target.chains {
            assert!(
                chain.is_trimmed || !expired_ids.contains(&chain.last),
                "backup {} was about to be deleted while the catalog still expects it in the chain of {}",
                chain.last,
                chain.full
            );
        }

        let inherited = self.inherited_markers(&expired);
        let unwritten = self.write_inherited(target, inherited);

        let mut ids = expired;
        if let Some(remains) = remains
            && self.state.loss().is_none()
            && self.record.failures == 0
        {
            ids.extend(remains.of_backups(&self.listing.objects, self.deps.settings.schedule.keep_ms));
            ids.extend(remains.of_markers(&self.listing.objects, self.deps.settings.cluster_id.0));
        }
        let count_before = self.listing.backups.len();
        let backup_refusal = self.delete_objects(target, &ids);

        // A backup that stays keeps its markers, one of which may say that it is corrupt.
        let mut marker_ids = Vec::new();
        for id in &ids {
            if self.listing.object(id).is_none() {
                marker_ids.extend(self.listing.markers.of_backup(id).iter().map(|marker| marker.id.to_string()));
            }
        }
        let marker_refusal = self.delete_objects(target, &marker_ids);
        // A target that was full has space now.
        self.write_inherited(target, unwritten);

        if self.listing.backups.len() < count_before {
            info!("deleted old backups", count = count_before - self.listing.backups.len());
        }
        let refusal = backup_refusal.or(marker_refusal);
        self.deps.handle.update(|status| status.delete_refusal = refusal.as_ref().map(ToString::to_string));
        if let Some(refusal) = refusal {
            warn!("old backups can't be deleted", reason = refusal.to_string());
            let backoff_ms = match refusal {
                TargetError::Transient { .. } => BACKOFF_MS_MAX,
                TargetError::Permanent(_) => DELETE_RETRY_MS,
            };
            self.retention.delete_at_ms = self.now_ms() + backoff_ms;
        }
    }

    /// Deletes objects from the target and from the cached listing, in the given order. A backup must come before its
    /// base. If the target refuses to delete a backup, such as a locked one, all its bases stay too. Returns the first
    /// refusal, or `None` if there was none.
    pub(super) fn delete_objects(&mut self, target: &mut dyn Target, ids: &[String]) -> Option<TargetError> {
        // The previous chain gets increments until the full backup is complete, so its end is not known yet.
        let full_after = self.interim.full_after;
        assert!(full_after.is_none(), "{ids:?} were about to be deleted during the full backup after {full_after:?}");

        let mut deleted = BTreeSet::new();
        let mut needed_bases = BTreeSet::new();
        let mut first_refusal = None;
        let policy_epoch = self.deps.env.policy_epoch();
        for id in ids {
            if self.deps.env.policy_epoch() != policy_epoch {
                // The plugin that planned the deletion may have been disabled.
                break;
            }

            if !needed_bases.contains(id) {
                let Err(refusal) = target.remove(id) else {
                    deleted.insert(id);
                    continue;
                };
                let is_transient = matches!(refusal, TargetError::Transient { .. });
                first_refusal.get_or_insert(refusal);
                if is_transient {
                    // The same error would hit the remaining objects too.
                    break;
                }
            }

            // This backup stays, so its base must stay too.
            if let Some(base) = self.listing.object(id).and_then(|object| object.meta.base.clone()) {
                needed_bases.insert(base);
            }
        }

        if !deleted.is_empty() {
            self.listing.objects.retain(|object| !deleted.contains(&object.meta.id));
            self.refresh_backups();
        }
        first_refusal
    }
}
