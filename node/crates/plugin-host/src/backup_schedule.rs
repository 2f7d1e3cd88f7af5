//! Calls backup schedule plugins, which decide when to back up and what to delete. Each call gets a new instance.

use kuorum_base::text::one_line;

pub use super::bindings::exports::kuorum::policy::backup_schedule::{Action, Backup, Input, Plan};
use super::host_calls::backup_rules::ScheduleInput;
use super::instance::{self, CallCost, CallKind, CallResult, LiveInstance, PluginFailure};
use super::{ClusterMember, PluginState, PolicyKind, PreparedPlugin};

/// The size limit of a plan, which may name every existing backup.
const PLAN_BYTES_MAX: usize = 8 << 20;

impl PreparedPlugin {
    /// Calls the plugin for a plan, and updates `state`. The caller applies the guard rails.
    pub fn backup_schedule(
        &self,
        input: &Input<'_>,
        members: &[ClusterMember],
        state: &mut PluginState,
    ) -> CallResult<(Plan, CallCost)> {
        if self.0.template.backup_schedule.is_none() {
            return Err(PluginFailure::NotImplemented);
        }
        let calls = &self.counts().backup_schedules;
        let newest_ms = input.existing.iter().map(|backup| backup.taken_ms).max().unwrap_or(0);
        self.call_fresh(PolicyKind::BackupSchedule, calls, |live| {
            live.store.data_mut().members = members.to_vec();
            live.with_state(state, |live| self.plan_backup_in(live, input))
                .inspect(|_| self.history().record_notices(PolicyKind::BackupSchedule, live.notices(), newest_ms))
        })
    }

    /// Calls this instance.
    pub(super) fn plan_backup_in(&self, live: &mut LiveInstance, input: &Input<'_>) -> CallResult<(Plan, CallCost)> {
        let template = &self.0.template;
        let indices = template.backup_schedule.as_ref().ok_or(PluginFailure::NotImplemented)?;
        let LiveInstance { store, instance, .. } = live;
        let call = instance::begin(store, CallKind::Periodic, Some(&input.ctx));
        call.is_schedule = true;
        call.schedule_input = self.0.plans_by_rules.then(|| ScheduleInput::of(input));
        store.set_hostcall_fuel(PLAN_BYTES_MAX);
        let mut input = input.clone();
        input.ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let seconds = &template.plugin.counts.backup_schedule_seconds;
        let (mut plan, spent) = template.invoke(store, seconds, |store| {
            let guest = indices.load(&mut *store, instance)?;
            guest.call_plan_backup(store, input)
        })?;
        plan.reason = one_line(&plan.reason);
        store.data_mut().accept_state()?;
        Ok((plan, spent))
    }
}
