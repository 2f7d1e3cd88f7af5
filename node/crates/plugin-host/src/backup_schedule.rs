//! Calls backup schedule plugins, which decide when to back up and what to delete. Each call gets a new instance.

use super::engine;
use super::instance::{self, CallKind, Failure, Spent, Started};
use super::limits::SETUP;
use super::{Kind, Prepared};

pub use super::bindings::exports::kuorum::policy::backup_schedule::{Action, Backup, Input, Plan};

/// Backups that a plan may delete at a time.
const DELETE_MAX: usize = 1_024;
/// The size limit of a plan, which may name every existing backup.
const PLAN_BYTES_MAX: usize = 8 << 20;

impl Prepared {
    /// Calls the plugin for a plan. The caller applies the guard rails.
    pub fn backup_schedule(&self, input: &Input<'_>) -> Result<(Plan, Spent), Failure> {
        let inner = &*self.0;
        if inner.template.backup_schedule.is_none() {
            return Err(Failure::NotAsked);
        }
        if !self.breaker(Kind::BackupSchedule).permits(engine::now) {
            return Err(Failure::Quarantined);
        }
        let started = inner.template.start(SETUP);
        let outcome = started.and_then(|mut started| self.plan_backup_in(&mut started, input));
        self.settle(Kind::BackupSchedule, outcome.as_ref().err());
        inner.template.plugin.counts.backup_schedules.increment(1);
        outcome
    }

    /// Calls this instance.
    pub(super) fn plan_backup_in(&self, started: &mut Started, input: &Input<'_>) -> Result<(Plan, Spent), Failure> {
        let template = &self.0.template;
        let indices = template.backup_schedule.as_ref().ok_or(Failure::NotAsked)?;
        let Started { store, instance, .. } = started;
        instance::begin(store, CallKind::Rare, input.ctx.revision);
        store.set_hostcall_fuel(PLAN_BYTES_MAX);
        let mut input = input.clone();
        input.ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let seconds = &template.plugin.counts.backup_schedule_seconds;
        let (mut plan, spent) = template.ask(store, seconds, |store| {
            let guest = indices.load(&mut *store, instance)?;
            guest.call_plan_backup(store, input)
        })?;
        plan.delete.truncate(DELETE_MAX);
        plan.reason = super::compile::one_line(&plan.reason);
        Ok((plan, spent))
    }
}
