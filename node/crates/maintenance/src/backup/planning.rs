//! Plans the next backup and the deletions, by the active `backup-schedule` plugin or else by the native schedule.
//!
//! The first enforced plugin by name decides. Plugins in shadow mode are called too, and their plans are only logged. Each plugin
//! says when to call it again, within bounds, and its plan holds until then. If the enforced plugin fails, the native schedule
//! takes over but deletes nothing, since the plugin may want to keep those backups.

use std::collections::BTreeMap;
use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_base::{info, warn};
use kuorum_plugin_host::{PolicyKind, backups, with_cpu_ms};
use kuorum_raft::consensus;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{
    BackupAction, BackupAges, BackupPlan, BuiltinBackupSchedule, ExistingBackup, RetentionClock, tip,
};
use kuorum_state::policy::plan;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;

use crate::loaded_plugins::{self, ActivePlugin, Enforcement, LoadedPlugins, Readiness, ScheduleKey};

pub(super) struct BackupPlanner {
    pub(super) schedule: BuiltinBackupSchedule,
    pub(super) plugins: LoadedPlugins,
    pub(super) registry: PluginRegistry,
    pub(super) member: MemberId,
    pub(super) consensus: consensus::RaftHandle,
    pub(super) store: CurrentStore,
    pub(super) plans: BTreeMap<ScheduleKey, CachedPlan>,
}

/// A plugin's last answer.
pub(super) struct CachedPlan {
    /// `None` if the call failed.
    plan: Option<BackupPlan>,
    /// When to call the plugin again.
    until_ms: u64,
}

/// The state that a plan is made for.
#[derive(Clone, Copy)]
pub(super) struct PlanInput<'a> {
    pub(super) now_ms: u64,
    pub(super) retention: &'a RetentionClock,
    pub(super) ages: BackupAges,
    pub(super) has_changes: bool,
    /// True if restore points would be lost by waiting for the interval.
    pub(super) is_urgent: bool,
    pub(super) backups: &'a [ExistingBackup],
}

impl BackupPlanner {
    pub(super) fn plan(&mut self, state: PlanInput<'_>) -> BackupPlan {
        let table = self.plugins.table();
        let decider = table.decider(PolicyKind::BackupSchedule);
        let shadow = table.in_mode(PolicyKind::BackupSchedule, Enforcement::Shadow);
        let plugins: Vec<&Arc<ActivePlugin>> = shadow.chain(decider).collect();
        self.plans.retain(|key, _| plugins.iter().any(|active| active.schedule_key() == *key));
        for active in plugins {
            self.call_if_due(active, state);
        }
        let decided = decider.and_then(|decider| self.plans.get(&decider.schedule_key())?.plan.clone());
        if let Some(plan) = decided {
            return plan.clamp(state.ages, state.retention);
        }
        let ages = if state.is_urgent { BackupAges { tip_ms: u64::MAX, ..state.ages } } else { state.ages };
        let mut native = self.schedule.plan(ages, state.retention, state.has_changes, state.backups);
        if decider.is_some() {
            native.delete.clear();
        }
        native
    }

    /// The name of the enforced plugin, if its last call failed.
    pub(super) fn failing_plugin(&self) -> Option<String> {
        let table = self.plugins.table();
        let decider = table.decider(PolicyKind::BackupSchedule)?;
        let cached = self.plans.get(&decider.schedule_key())?;
        cached.plan.is_none().then(|| decider.name.clone())
    }

    /// Expires the plans that call for a backup, since the set of backups has changed.
    pub(super) fn expire_plans(&mut self) {
        for cached in self.plans.values_mut() {
            if cached.plan.as_ref().is_some_and(|plan| plan.action != BackupAction::Nothing) {
                cached.until_ms = 0;
            }
        }
    }

    fn call_if_due(&mut self, active: &ActivePlugin, state: PlanInput<'_>) {
        let key = active.schedule_key();
        let is_cached = self.plans.get(&key).is_some_and(|cached| state.now_ms < cached.until_ms);
        if is_cached || matches!(active.readiness(), Readiness::Preparing) {
            return;
        }
        let (outcome, cpu_ms) = with_cpu_ms(|| self.call(active, state));
        let next_ms = outcome.as_ref().map_or(plan::RETRY_MS, |plan| plan::next_call_ms(plan.next_call_in_ms));
        let before = self.plans.get(&key).and_then(|cached| cached.plan.as_ref());
        match &outcome {
            Ok(plan) if before.is_none_or(|before| before.action != plan.action) => {
                let (plugin, action, reason) = (active.name.as_str(), plan.action.as_str(), plan.reason.as_str());
                let message = if key.2 { "a plugin plans backups" } else { "a plugin in shadow would plan backups" };
                info!(message, plugin = plugin, action = action, reason = reason);
            }
            Err(reason) if before.is_some() || !self.plans.contains_key(&key) => {
                warn!("a plugin returned no backup plan", plugin = active.name.as_str(), reason = reason.as_str());
            }
            Ok(_) | Err(_) => {}
        }
        let until_ms = state.now_ms + cpu_ms + next_ms.max(plan::throttle_ms(cpu_ms));
        self.plans.insert(key, CachedPlan { plan: outcome.ok(), until_ms });
    }

    fn call(&self, active: &ActivePlugin, state: PlanInput<'_>) -> Result<BackupPlan, String> {
        let prepared = match active.readiness() {
            Readiness::Ready(prepared) => prepared,
            Readiness::Failed(reason) | Readiness::Retrying(reason) => return Err(reason.to_owned()),
            Readiness::Preparing => unreachable!("the caller skips a plugin that is being prepared"),
        };
        let store = self.store.get();
        let status = self.consensus.status();
        let newest = tip(state.backups).map_or(0, |newest| newest.revision);
        // A plugin uses the wall clock. Given a backup dated in the future, it would wait for that date.
        let clock_ms = unix_ms();
        let dated = state.backups.iter().filter(|backup| !backup.is_misdated(clock_ms));
        let existing: Vec<backups::Backup<'_>> = dated.map(to_input).collect();
        let input = backups::Input {
            ctx: loaded_plugins::call_context(&store, &status, self.member, &self.registry, rand::random()),
            db_bytes: store.sizes().allocated_bytes,
            writes_since_last: store.revision().0.abs_diff(newest),
            existing: &existing,
        };
        let outcome = prepared.backup_schedule(&input);
        let answer = outcome.as_ref().map(|(plan, _)| plan);
        self.plugins.recorders().record_call(PolicyKind::BackupSchedule, active, &input, answer);
        let broadcaster = self.plugins.broadcaster();
        match outcome {
            Ok((plan, spent)) => {
                let plan = plan_of(plan);
                let text = format!("{}, delete {}: {}", plan.action.as_str(), plan.delete.len(), plan.reason);
                broadcaster.send_plan(PolicyKind::BackupSchedule, active, Ok((&text, spent)));
                Ok(plan)
            }
            Err(failure) => {
                let reason = failure.to_string();
                broadcaster.send_plan(PolicyKind::BackupSchedule, active, Err(&reason));
                Err(reason)
            }
        }
    }
}

fn to_input(backup: &ExistingBackup) -> backups::Backup<'_> {
    backups::Backup {
        id: &backup.id,
        base: backup.base.as_deref(),
        revision: backup.revision,
        taken_ms: backup.taken_ms,
        bytes: backup.bytes,
        verified: backup.is_verified,
    }
}

fn plan_of(plan: backups::Plan) -> BackupPlan {
    let action = match plan.action {
        backups::Action::Full => BackupAction::Full,
        backups::Action::Incremental(base) => BackupAction::Increment(base),
        backups::Action::None => BackupAction::Nothing,
    };
    BackupPlan { action, delete: plan.delete, next_call_in_ms: plan.next_call_in_ms, reason: plan.reason }
}
