//! Serves operators' requests, and publishes the outcome of each step.

use kuorum_base::clock::date;
use kuorum_base::error_text::NO_PLAN;
use kuorum_base::{error, info, metrics};
use kuorum_policy::backup_id::BackupKind;
use kuorum_policy::jobs::backup_plan::FailureStreak;
use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::decision::upload::Kind;
use crate::health::TargetFailure;
use crate::selection::{ChosenTarget, TargetChoice};
use crate::status::Consent;
use crate::writer::BackupError;
use crate::{BackupRequest, TakenBackup};

/// A backup younger than this satisfies an operator's request, if nothing has changed since.
const FRESH_MS: u64 = 10_000;
/// How long a backup may be due before it is reported as overdue.
pub(super) const OVERDUE_MS: u64 = 1_800_000;
/// The attempts to record an operator's consent, while other members change the catalog.
const CONSENT_ATTEMPTS_MAX: u32 = 5;

impl BackupRunner {
    /// Takes a backup for an operator, whoever's turn it is.
    pub(crate) fn serve(&mut self, request: BackupRequest) {
        let refusal = match self.deps.env.target() {
            TargetChoice::Ready(chosen) => return self.serve_with(chosen, request),
            TargetChoice::None => "this member takes no backups: start it with --backup-to".to_owned(),
            TargetChoice::Unusable { problem, plugin: None } => problem,
            TargetChoice::Preparing | TargetChoice::Unusable { .. } => {
                "the backup-target plugin is not ready on this member: see kuorum plugin list".to_owned()
            }
        };
        (request.done)(Err(BackupError::new(refusal)));
    }

    /// Serves an operator's request with a target that is ready, and publishes the outcome.
    fn serve_with(&mut self, mut chosen: ChosenTarget, request: BackupRequest) {
        // The target may be newer than the last step. The writes after this backup must reach the next one.
        self.deps.env.start_collecting();
        self.retry_marking();

        let outcome = self.fulfil(&mut chosen, &request);
        match &outcome {
            Ok(_) => self.deps.handle.health.lock().record_success(self.deps.unix_ms()),
            Err(_) => self.deps.handle.health.lock().record_attempt(),
        }
        self.record_outcome(outcome.as_ref().err());
        (request.done)(outcome);
    }

    /// Applies the request's consent, and takes its backup. Returns the backup, and the number of backups that are no
    /// longer held.
    fn fulfil(
        &mut self,
        chosen: &mut ChosenTarget,
        request: &BackupRequest,
    ) -> Result<(TakenBackup, u32), BackupError> {
        if self.listing.newest.is_none() {
            // An operator gets a backup even without a quorum, so the result does not matter. A listing follows anyway.
            self.confirm_first_branch();
        }

        let gives_up_later_writes = request.consent.loss && self.state.later_writes().is_some();
        let released = self.list_with_consent(chosen, request.consent)?;

        // Only a full backup can record the operator's choice.
        let mut wants_full = request.is_full;
        if request.consent.new_history {
            self.own_bootstrap.accept();
            wants_full = true;
        }
        if request.consent.new_history || gives_up_later_writes {
            wants_full |= self.own_bootstrap.supersede_others();
        }

        let taken = self.take_now(chosen, if wants_full { Kind::Full } else { Kind::Increment })?;
        let taken = self.check_listed(chosen, taken)?;
        Ok((taken, released))
    }

    /// Lists the target, and records what an operator agrees to. Returns the number of backups that are no longer held.
    fn list_with_consent(&mut self, chosen: &mut ChosenTarget, consent: Consent) -> Result<u32, BackupError> {
        if consent.loss
            && let Some(dir) = &chosen.dir
        {
            dir.forget();
        }

        for _ in 0..CONSENT_ATTEMPTS_MAX {
            self.list(chosen)?;
            if !consent.loss && !consent.retention {
                return Ok(0);
            }

            if consent.loss {
                self.give_up_marking()?;
                self.state.set_later_writes(None)?;
                self.deps.handle.update(|status| status.later_writes = None);
            }
            if consent.retention && self.record.rule.is_none() {
                return Err(BackupError::new("the schedule is not ready on this member: see kuorum plugin list"));
            }

            if consent.retention {
                // The operator may have corrected the schedule's input since its last call.
                self.schedule.confirm_now();
            }
            // Planning counts the held backups.
            self.plan();
            let held = if consent.retention { self.deps.handle.held() } else { 0 };
            if self.record.failures == 0 && self.update_catalog(consent)? {
                if consent.retention {
                    self.holding.hold.accept();
                }
                // The new backup may need the space.
                let plan = self.plan();
                self.remove_replaced(chosen, &plan.delete);
                return Ok(held);
            }
        }
        Err(BackupError::new("the catalog of backups can't be changed now: check `kuorum status`, and try again"))
    }

    /// Takes the backup that an operator asks for: an incremental one, unless a full one is wanted or needed. Returns
    /// the newest backup in place of an increment if this member took it seconds ago, it can be built on, and it has
    /// all changes.
    fn take_now(&mut self, chosen: &mut ChosenTarget, wanted: Kind) -> Result<TakenBackup, BackupError> {
        // An entry that was just acknowledged may not be in the spool yet.
        self.deps.env.collect();

        let newest = match &self.listing.newest {
            Some(newest) if wanted == Kind::Increment => newest.clone(),
            Some(_) | None => return self.take(&mut *chosen.target, Kind::Full),
        };

        let is_fresh = self.deps.unix_ms().checked_sub(newest.taken_ms).is_some_and(|age_ms| age_ms < FRESH_MS);
        if is_fresh && self.owns_newest() && self.chain_end().is_none() && !self.has_changes() {
            let kind = if newest.base.is_none() { BackupKind::Full } else { BackupKind::Increment };
            let ExistingBackup { id, revision, bytes, .. } = newest;
            return Ok(TakenBackup { location: id.clone(), id, kind, revision, bytes });
        }
        self.take(&mut *chosen.target, Kind::Increment)
    }

    /// Refreshes the listing for an operator, since another member may have taken backups. Does nothing if the target
    /// is not ready, or was listed too recently.
    pub(crate) fn list_for_operator(&mut self) {
        let Some(mut chosen) = self.deps.env.target().ready() else { return };
        if self.now_ms() < self.listing.operator_list_at_ms {
            return;
        }

        match self.list(&mut chosen) {
            Ok(()) => {
                // Planning counts the held backups. A listing says nothing about uploads, so it clears no problem.
                self.plan();
            }
            // A problem that is already reported is not counted again.
            Err(_) if self.deps.handle.problem().is_some() => {}
            Err(failure) => self.record_outcome(Some(&failure)),
        }
    }

    /// Checks that the target lists a backup that it has accepted, and returns that backup. An operator may rely on the
    /// backup before it is verified.
    pub(super) fn check_listed(
        &mut self,
        chosen: &mut ChosenTarget,
        taken: TakenBackup,
    ) -> Result<TakenBackup, BackupError> {
        let location = &taken.location;
        if let Err(failure) = self.list(chosen) {
            return Err(BackupError::new(format!("the target accepted {location}, but listing it failed: {failure}")));
        }

        let is_listed = self.listing.object(&taken.id).is_some_and(|listed| listed.is_complete);
        if !is_listed {
            let text = format!("the target accepted {location}, but does not list it: check the target");
            return Err(BackupError::new(text));
        }
        Ok(taken)
    }

    /// Publishes the outcome of a step, and backs off after a failure. `failure` is `None` if the step worked.
    pub(super) fn record_outcome(&mut self, failure: Option<&BackupError>) {
        let now_ms = self.now_ms();
        let (target_problem, target_plugin) = match self.deps.env.target() {
            TargetChoice::None | TargetChoice::Preparing => (None, None),
            TargetChoice::Unusable { problem, plugin } => (Some(problem), plugin),
            TargetChoice::Ready(chosen) => (None, chosen.plugin),
        };
        let mut problem = match failure {
            Some(failure) => Some(failure.to_string()),
            None => target_problem.or_else(|| self.chain_problem(now_ms)),
        };

        let target_failure = target_plugin.zip(problem.clone()).map(|(plugin, cause)| TargetFailure { plugin, cause });
        self.deps.handle.health.lock().record_step(target_failure, self.deps.unix_ms());

        // A failing schedule is not the fault of the target plugin, so it is added only now.
        if problem.is_none()
            && let Some(plugin) = self.schedule.failing_plugin()
        {
            problem = Some(format!("the plugin {plugin} {NO_PLAN}"));
        }

        self.deps.handle.update(|status| status.has_failed = failure.is_some());
        if let Some(failure) = failure {
            metrics::get().backups().failures.increment(1);
            self.pace.retry_at_ms = now_ms + self.pace.backoff.next_ms(failure.retry_ms());
            // The failed step may have changed the target, so list it again.
            self.listing.list_at_ms = 0;
        } else {
            self.pace.backoff = FailureStreak::default();
        }

        if problem != self.deps.handle.problem() {
            match &problem {
                Some(reason) => error!("there is no new backup", reason = reason.as_str()),
                None => info!("backups have resumed"),
            }
            self.deps.handle.set_problem(problem);
        }
    }

    /// Returns a message if the newest chain is corrupt, or a backup has been due for too long.
    fn chain_problem(&self, now_ms: u64) -> Option<String> {
        if let Some(id) = &self.corruption.first {
            return Some(format!("backup {id} is corrupt in the target"));
        }

        let due_since_ms = self.pace.due_since_ms?;
        if now_ms - due_since_ms <= OVERDUE_MS {
            return None;
        }
        Some(match &self.listing.newest {
            Some(newest) => {
                format!("a backup is overdue: the last backup was taken at {}", date::exact(newest.taken_ms))
            }
            None => "a backup is overdue, and the target has no backup yet".to_owned(),
        })
    }
}
