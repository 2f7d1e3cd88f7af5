//! Retention: deletes old backups.

use std::collections::BTreeSet;

use kuorum_base::{info, warn};
use kuorum_policy::backup_id::BackupId;
use kuorum_policy::jobs::backup_plan::BACKOFF_MS_MAX;
use kuorum_state::policy::backup::BackupPlan;

use super::BackupRunner;
use crate::backup::catalog::{self, Deletions, Rule};
use crate::backup::restore;
use crate::backup::target::{ListedObject, Target, TargetError, UNFINISHED_MS_MIN};

/// The backoff after a target refused to delete an old backup.
const DELETE_RETRY_MS: u64 = 3_600_000;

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
        }
        ids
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
    pub(super) fn delete(&mut self, target: &mut dyn Target, plan: &BackupPlan) {
        let mut expired = plan.delete.clone();
        if !expired.is_empty() && !self.release(&expired) {
            return;
        }
        let count = self.listing.backups.len();
        let old_ms =
            self.clocks.retention.time_ms.saturating_sub(self.deps.settings.schedule.keep_ms.max(UNFINISHED_MS_MIN));
        // A lost backup may only lack its metadata. No catalog of this cluster knows those of earlier histories.
        let expired_ms = self.own_founding.own_since_ms..old_ms;
        let has_no_loss = self.state.loss().is_none() && self.record.failures == 0;
        let is_abandoned = |object: &&ListedObject| {
            has_no_loss
                && !object.is_complete
                && BackupId::parse(&object.meta.id).is_some_and(|name| expired_ms.contains(&name.taken_ms))
        };
        expired.extend(self.listing.objects.iter().filter(is_abandoned).map(|object| object.meta.id.clone()));
        let markers: Vec<String> = restore::markers(&self.listing.objects)
            .filter(|(_, base)| expired.iter().any(|id| id == base))
            .map(|(id, _)| id.to_owned())
            .collect();
        expired.extend(markers);
        let refusal = self.remove(target, &expired);
        if self.listing.backups.len() < count {
            info!("deleted old backups", count = count - self.listing.backups.len());
        }
        if let Some(refusal) = refusal {
            warn!("old backups can't be deleted", reason = refusal.to_string());
            let is_transient = matches!(refusal, TargetError::Transient { .. });
            self.pace.delete_at_ms = self.now_ms() + if is_transient { BACKOFF_MS_MAX } else { DELETE_RETRY_MS };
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
