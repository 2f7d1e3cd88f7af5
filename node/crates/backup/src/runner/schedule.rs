//! The schedule in force: an enforced `backup-schedule` plugin, or else the flags.

use kuorum_plugin_host::PolicyKind;
use kuorum_policy::jobs::backup_plan::{BackupPlanner, PlanInput};
use kuorum_policy::loaded_plugins::Readiness;
use kuorum_state::policy::backup::{BackupPlan, BuiltinBackupSchedule};

use crate::catalog::Rule;

pub(super) struct Schedule {
    pub(super) of_flags: BuiltinBackupSchedule,
    /// `None` in the simulation, which has no plugins.
    pub(super) planner: Option<BackupPlanner>,
}

impl Schedule {
    pub(super) fn plan(&mut self, input: PlanInput<'_>) -> BackupPlan {
        match &mut self.planner {
            Some(planner) => planner.plan(input),
            None => input.native_plan(&self.of_flags),
        }
    }

    /// The rule of retention. `None` while a plugin that may be a schedule is being prepared.
    pub(super) fn rule(&self) -> Option<Rule> {
        let table = self.planner.as_ref().map(|planner| planner.plugins.table());
        match table.as_ref().and_then(|table| table.decider(PolicyKind::BackupSchedule)) {
            None => Some(Rule::Native { keep_ms: self.of_flags.keep_ms }),
            Some(plugin) if matches!(plugin.readiness(), Readiness::Preparing) => None,
            Some(plugin) => Some(Rule::Plugin(plugin.rule_digest())),
        }
    }

    pub(super) fn is_of_flags(&self) -> bool {
        matches!(self.rule(), Some(Rule::Native { .. }))
    }

    pub(super) fn failing_plugin(&self) -> Option<String> {
        self.planner.as_ref()?.failing_plugin()
    }

    pub(super) fn full_due_since_ms(&self) -> Option<u64> {
        self.planner.as_ref()?.full_due_since_ms()
    }

    pub(super) fn expire_plans(&mut self) {
        self.planner.iter_mut().for_each(BackupPlanner::expire_plans);
    }

    pub(super) fn remark(&self, text: &str) {
        self.planner.iter().for_each(|planner| planner.remark(text.to_owned()));
    }

    pub(super) fn record_no_input(&self) {
        self.planner.iter().for_each(BackupPlanner::record_no_input);
    }
}
