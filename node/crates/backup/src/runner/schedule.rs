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
    /// Returns the backup to take and the backups to delete, as the schedule in force sees it.
    pub(super) fn plan(&mut self, input: PlanInput<'_>) -> BackupPlan {
        match &mut self.planner {
            Some(planner) => planner.plan(input),
            None => input.native_plan(&self.of_flags),
        }
    }

    /// Returns the retention rule in force. `None` while a plugin that may be a schedule is being prepared.
    pub(super) fn rule(&self) -> Option<Rule> {
        let rule_of_flags = Rule::Native { keep_ms: self.of_flags.keep_ms };
        let Some(planner) = &self.planner else { return Some(rule_of_flags) };

        let table = planner.plugins.table();
        match table.decider(PolicyKind::BackupSchedule) {
            None => Some(rule_of_flags),
            Some(plugin) if matches!(plugin.readiness(), Readiness::Preparing) => None,
            Some(plugin) => Some(Rule::Plugin(plugin.rule_digest())),
        }
    }

    /// Returns true if the flags set the schedule, and no plugin does.
    pub(super) fn follows_flags(&self) -> bool {
        matches!(self.rule(), Some(Rule::Native { .. }))
    }

    /// Returns the name of the schedule plugin, if its last call failed.
    pub(super) fn failing_plugin(&self) -> Option<String> {
        self.planner.as_ref()?.failing_plugin()
    }

    pub(super) fn full_due_since_ms(&self) -> Option<u64> {
        self.planner.as_ref()?.full_due_since_ms()
    }

    /// Makes the schedule plugin plan again, because the backups have changed.
    pub(super) fn expire_plans(&mut self) {
        if let Some(planner) = &mut self.planner {
            planner.expire_plans();
        }
    }

    /// Makes the schedule plugin plan again soon, because its mass deletion waits.
    pub(super) fn confirm_soon(&mut self, now_ms: u64) {
        if let Some(planner) = &mut self.planner {
            planner.confirm_soon(now_ms);
        }
    }

    /// Makes the schedule plugin plan again at once, because an operator is about to accept its deletions.
    pub(super) fn confirm_now(&mut self) {
        if let Some(planner) = &mut self.planner {
            planner.confirm_now();
        }
    }

    /// Adds a remark to the history of the schedule plugin, about what has become of its plan.
    pub(super) fn remark(&self, text: &str) {
        if let Some(planner) = &self.planner {
            planner.remark(text.to_owned());
        }
    }

    /// Records that the schedule plugin can't be called, because the target can't be listed.
    pub(super) fn record_no_input(&self) {
        if let Some(planner) = &self.planner {
            planner.record_no_input();
        }
    }
}
