//! Serves operators' requests, and publishes the outcome of each step.

use kuorum_base::clock::date;
use kuorum_base::{error, info, metrics};
use kuorum_policy::backup_id::BackupKind;
use kuorum_policy::jobs::backup_plan::{FailureStreak, NO_PLAN};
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
        (request.done)(Err(refusal));
    }

    fn serve_with(&mut self, mut chosen: ChosenTarget, request: BackupRequest) {
        // The target may be newer than the last step. The writes after this backup must reach the next one.
        self.deps.env.start_collecting();
        self.retry_marking();
        let outcome = self.list_with(&mut chosen, request.consent).and_then(|released| {
            let taken = self.take_now(&mut chosen, &request)?;
            Ok((self.check_listed(&mut chosen, taken)?, released))
        });
        match &outcome {
            Ok(_) => self.deps.handle.health.lock().succeeded(self.deps.unix_ms()),
            Err(_) => self.deps.handle.health.lock().attempted(),
        }
        let reply = outcome.clone().map_err(|failure| failure.to_string());
        self.record_outcome(outcome.map(drop));
        (request.done)(reply);
    }

    /// Lists the target, and records what an operator agrees to. Returns the number of backups that are no longer held.
    fn list_with(&mut self, chosen: &mut ChosenTarget, consent: Consent) -> Result<u32, BackupError> {
        if let Some(dir) = chosen.dir.as_ref().filter(|_| consent.loss) {
            dir.forget();
        }
        for _ in 0..CONSENT_ATTEMPTS_MAX {
            self.list(chosen)?;
            if consent.loss {
                self.give_up_marking()?;
                self.state.set_later_writes(None)?;
                self.deps.handle.update(|status| status.later_writes = None);
            }
            if !consent.loss && !consent.retention {
                return Ok(0);
            }
            if consent.retention && self.record.rule.is_none() {
                return Err(BackupError::new("the schedule is not ready on this member: see kuorum plugin list"));
            }
            self.plan();
            let held = if consent.retention { self.deps.handle.held() } else { 0 };
            if self.record.failures == 0 && self.update_catalog(consent)? {
                // The new backup may need the space.
                let plan = self.plan();
                self.remove_replaced(chosen, &plan.delete);
                return Ok(held);
            }
        }
        Err(BackupError::new("the catalog of backups can't be changed now: check `kuorum status`, and try again"))
    }

    fn take_now(&mut self, chosen: &mut ChosenTarget, request: &BackupRequest) -> Result<TakenBackup, BackupError> {
        // An entry that was just acknowledged may not be in the spool yet.
        self.deps.env.collect();
        if request.consent.new_history {
            self.own_bootstrap.accept();
        }
        let is_full = request.is_full || request.consent.new_history;
        let Some(newest) = self.listing.newest.clone().filter(|_| !is_full) else {
            return self.take(&mut *chosen.target, Kind::Full);
        };
        let is_fresh = self.deps.unix_ms().checked_sub(newest.taken_ms).is_some_and(|age_ms| age_ms < FRESH_MS);
        if is_fresh && self.owns_newest() && self.chain_end().is_none() && !self.has_changes() {
            // The newest backup is recent and lacks nothing.
            let ExistingBackup { id, revision, bytes, .. } = newest;
            let kind = if newest.base.is_none() { BackupKind::Full } else { BackupKind::Increment };
            return Ok(TakenBackup { location: id.clone(), id, kind, revision, bytes });
        }
        self.take(&mut *chosen.target, Kind::Increment)
    }

    /// Refreshes the listing, since another member may have taken backups.
    pub(crate) fn list_for_operator(&mut self) {
        let Some(mut chosen) =
            self.deps.env.target().ready().filter(|_| self.now_ms() >= self.listing.operator_list_at_ms)
        else {
            return;
        };
        // A plan counts the held backups.
        let outcome = self.list(&mut chosen).map(|()| drop(self.plan()));
        // A successful listing says nothing about writes, so it clears no error. A known error is not counted again.
        if outcome.is_err() && self.deps.handle.problem().is_none() {
            self.record_outcome(outcome);
        }
    }

    /// Checks that the target lists a backup that it has accepted. An operator may rely on the backup before it is
    /// verified.
    pub(super) fn check_listed(
        &mut self,
        chosen: &mut ChosenTarget,
        taken: TakenBackup,
    ) -> Result<TakenBackup, BackupError> {
        let list_failed = |failure| {
            BackupError::new(format!("the target accepted {}, but listing it failed: {failure}", taken.location))
        };
        self.list(chosen).map_err(list_failed)?;
        if self.listing.object(&taken.id).is_some_and(|listed| listed.is_complete) {
            return Ok(taken);
        }
        Err(BackupError::new(format!("the target accepted {}, but does not list it: check the target", taken.location)))
    }

    /// Publishes the outcome of a step, and backs off after a failure.
    pub(super) fn record_outcome(&mut self, outcome: Result<(), BackupError>) {
        let now_ms = self.now_ms();
        let (unusable, plugin) = match self.deps.env.target() {
            TargetChoice::None | TargetChoice::Preparing => (None, None),
            TargetChoice::Unusable { problem, plugin } => (Some(problem), plugin),
            TargetChoice::Ready(chosen) => (None, chosen.plugin),
        };
        let problem = match &outcome {
            Ok(()) => {
                let corrupt = self.corruption.first.as_ref().map(|id| format!("backup {id} is corrupt in the target"));
                unusable.or(corrupt).or_else(|| self.overdue(now_ms))
            }
            Err(failure) => Some(failure.to_string()),
        };
        let target_failure = plugin.zip(problem.clone()).map(|(plugin, cause)| TargetFailure { plugin, cause });
        self.deps.handle.health.lock().record(target_failure, self.deps.unix_ms());
        let problem = problem.or_else(|| {
            let plugin = self.schedule.failing_plugin()?;
            Some(format!("the plugin {plugin} {NO_PLAN}"))
        });
        self.deps.handle.update(|status| status.has_failed = outcome.is_err());
        match outcome {
            Ok(()) => self.pace.backoff = FailureStreak::default(),
            Err(failure) => {
                metrics::get().backups().failures.increment(1);
                self.pace.retry_at_ms = now_ms + self.pace.backoff.next_ms(failure.retry_ms);
                // The failed step may have changed the target, so list it again.
                self.listing.list_at_ms = 0;
            }
        }
        if problem != self.deps.handle.problem() {
            match &problem {
                Some(reason) => error!("there is no new backup", reason = reason.as_str()),
                None => info!("backups have resumed"),
            }
            self.deps.handle.set_problem(problem);
        }
    }

    fn overdue(&self, now_ms: u64) -> Option<String> {
        let due_ms = self.pace.due_since_ms?;
        let last = self.listing.newest.as_ref().map_or("there is none".to_owned(), |last| date::exact(last.taken_ms));
        (now_ms - due_ms > OVERDUE_MS).then(|| format!("a backup is overdue, the last one: {last}"))
    }
}
