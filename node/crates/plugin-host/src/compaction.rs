//! Calls compaction plugins, which decide what to compact and which members to defragment.

use kuorum_base::text::one_line;

pub use super::bindings::exports::kuorum::policy::compaction::{Input, LastRun, Mark, MemberSpace, Plan};
use super::host_calls::diagnostics::Warning;
use super::instance::{self, CallCost, CallKind, CallResult, LiveInstance, PluginFailure};
use super::{PluginState, PolicyKind, PreparedPlugin};
use crate::host_calls::backup_status::{BackupStatus, LastBackup};

/// A plugin's plan, and the cost of making it.
#[derive(Debug)]
pub struct CompactionResult {
    /// The plan as the plugin made it. The caller applies the guard rails.
    pub plan: Plan,
    pub spent: CallCost,
}

/// Members that a plan may name.
const DEFRAGMENT_MAX: usize = 64;
const FUTURE_REVISION: &str = "it asks to compact to a revision that does not exist, which deletes all history but the \
    last minute: if that number is a time, look up its revision in the timeline";

impl PreparedPlugin {
    /// Calls the plugin for a plan, and updates `state`.
    pub fn compaction(
        &self,
        input: &Input<'_>,
        verified: Option<LastBackup>,
        state: &mut PluginState,
    ) -> CallResult<CompactionResult> {
        let calls = &self.counts().compactions.count;
        self.call_fresh(PolicyKind::Compaction, calls, |live| {
            live.with_state(state, |live| self.plan_in(live, input, verified))
                .inspect(|_| self.history().record_notices(PolicyKind::Compaction, live.notices(), 0))
        })
    }

    /// Calls this instance.
    pub(super) fn plan_in(
        &self,
        live: &mut LiveInstance,
        input: &Input<'_>,
        verified: Option<LastBackup>,
    ) -> CallResult<CompactionResult> {
        let template = &self.0.template;
        let indices = template.compaction.as_ref().ok_or(PluginFailure::NotImplemented)?;
        let LiveInstance { store, instance, .. } = live;
        instance::begin(store, CallKind::Periodic, Some(&input.ctx)).backups =
            Some(BackupStatus::at(verified, input.ctx.now_ms));
        let (mut input, revision) = (input.clone(), input.ctx.revision);
        input.ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let seconds = &template.plugin.counts.compactions.seconds;
        let (mut plan, spent) = template.invoke(store, seconds, |store| {
            let guest = indices.load(&mut *store, instance)?;
            guest.call_plan_compaction(store, input)
        })?;
        if plan.compact_to.is_some_and(|to| to > revision) {
            template.plugin.warnings.add(Warning { line: 0, text: FUTURE_REVISION.to_owned() });
        }
        plan.defragment.truncate(DEFRAGMENT_MAX);
        plan.reason = one_line(&plan.reason);
        store.data_mut().accept_state()?;
        Ok(CompactionResult { plan, spent })
    }
}
