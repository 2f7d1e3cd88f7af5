//! Plans the next backup and the deletions, by the active `backup-schedule` plugin or else by the native schedule.
//!
//! The first enforced plugin by name decides. Plugins in shadow mode are called too, and their plans are only logged.
//! Each plugin says when to call it again, within bounds, and its plan holds until then. If the enforced plugin fails,
//! the native schedule takes over but deletes nothing, since the plugin may want to keep those backups.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::error_text::BackupTrouble;
use kuorum_base::{backoff, info, warn};
use kuorum_plugin_host::{
    CallCost, ClusterMember, Ctx, PluginFailure, PluginState, PolicyKind, PreparedPlugin, backups, notices_text,
    with_cpu_ms,
};
use kuorum_proto::kuorum::v1::StoredPluginState;
use kuorum_raft::consensus;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_state::policy::backup::{
    BackupAction, BackupAge, BackupAges, BackupPlan, BuiltinBackupSchedule, ExistingBackup, RetentionClock,
    newest_full, tip,
};
use kuorum_state::policy::held_back::HeldBack;
use kuorum_state::policy::plan;
use kuorum_state::policy::plugins::{PluginChangeError, PluginRegistry};
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;

use super::plugin_state::{self, CommitError, WithState};
use crate::loaded_plugins::tail::PlanLine;
use crate::loaded_plugins::{self, ActivePlugin, Enforcement, LoadedPlugins, Readiness, ScheduleKey, tail};

/// How often the backup thread checks whether anything is due.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The backoff after the first failure. It doubles with each further failure, up to the bound.
const BACKOFF_MS: u64 = 2_000;
pub const BACKOFF_MS_MAX: u64 = 300_000;
/// Bytes that may wait for a backup. Past that a full one is cheaper. A larger store may have its own size waiting.
pub const SPOOL_BYTES_MAX: u64 = 1 << 30;
/// A backlog of this size is backed up without waiting for the interval, so that the spool never has to drop entries.
pub const URGENT_BYTES: u64 = SPOOL_BYTES_MAX / 4;
/// The calls for one plan, while other members change the state. Each conflict is another member's success.
const ATTEMPTS_MAX: u32 = 16;
/// While a mass deletion waits, its plugin is called this often. So a correction ends the warning soon, and stops the
/// deletion even in its last minutes.
const CONFIRM_MS: u64 = 60_000;
/// The ids of deleted backups in one line of `plugin tail`.
const SHOWN_IDS_MAX: usize = 64;

/// Returns true if the `trouble` in a member's backup report says that the schedule plugin fails.
///
/// The report has no typed field for this, and members of older releases send the same text.
pub fn is_schedule_failure(trouble: &str) -> bool {
    BackupTrouble::classify(trouble) == BackupTrouble::ScheduleFails
}

pub struct BackupPlanner {
    pub schedule: BuiltinBackupSchedule,
    pub plugins: LoadedPlugins,
    pub registry: PluginRegistry,
    pub member: MemberId,
    pub members: Members,
    pub consensus: consensus::RaftHandle,
    pub store: CurrentStore,
    pub plans: BTreeMap<ScheduleKey, CachedPlan>,
}

/// A plugin's plan and its cost, or why there is none.
type Answer = Result<(BackupPlan, CallCost), String>;

#[derive(serde::Serialize)]
struct RecordedInput<'a> {
    #[serde(flatten)]
    input: &'a backups::Input<'a>,
    members: &'a [ClusterMember],
}

/// A plugin's last answer.
#[derive(Default)]
pub struct CachedPlan {
    /// The plan. `None` if the call failed.
    pub(crate) plan: Option<BackupPlan>,
    /// When to call the plugin again.
    pub(crate) until_ms: u64,
    /// The wall-clock time since which every answer has asked for a full backup.
    full_since_ms: Option<u64>,
    owed: Option<OwedBackup>,
    /// The wall-clock time since which a full backup that came with the state is due.
    pending_since_ms: Option<u64>,
    /// The state of a plugin in shadow mode, once it differs from the stored one.
    shadow_state: Option<PluginState>,
}

/// A full backup that the plugin has asked for, and that no member has taken yet. It stays due whatever the plugin says
/// later: a plugin may ask only at 02:00, and a takeover or an outage of the target lasts longer.
#[derive(PartialEq)]
struct OwedBackup {
    /// The id of the newest full backup at that time.
    after: Option<String>,
}

impl CachedPlan {
    /// Takes the answer to a call that was made for this state and took `cpu_ms`. A backup that comes too soon after
    /// the last is not kept for later. The plugin is asked again, since it may want none by then.
    pub(crate) fn update(&mut self, mut plan: Option<BackupPlan>, state: PlanInput<'_>, cpu_ms: u64) {
        let pause_ms = plan.as_ref().map_or(plan::RETRY_MS, |plan| plan::next_call_ms(plan.next_call_in_ms));
        let mut pause_ms = plan::on_grid_ms(pause_ms, state.clock_ms);
        let wait_ms = state.ages.wait_ms(state.clock_ms);
        let next = OwedBackup { after: newest_full(state.backups).map(|newest| newest.id.clone()) };
        self.owed.take_if(|owed| *owed != next);
        if let Some(plan) = plan.as_mut().filter(|_| self.owed.is_some()) {
            plan.action = BackupAction::Full;
        }
        let is_full = plan.as_ref().is_some_and(|plan| plan.action == BackupAction::Full);
        if is_full && wait_ms == 0 {
            self.owed = Some(next);
        }
        self.full_since_ms = is_full.then(|| self.full_since_ms.unwrap_or(state.clock_ms));
        if let Some(plan) = plan.as_mut().filter(|plan| plan.action != BackupAction::Nothing && wait_ms > 0) {
            plan.action = BackupAction::Nothing;
            pause_ms = pause_ms.min(wait_ms);
        }
        self.plan = plan;
        self.until_ms = state.now_ms + pause_ms.max(cpu_ms + plan::throttle_ms(cpu_ms));
    }

    /// Returns the last plan, with a pending backup in place of a lesser one.
    pub(crate) fn with_pending(&mut self, pending: BackupAction, clock_ms: u64) -> Option<BackupPlan> {
        let is_full = pending == BackupAction::Full;
        self.pending_since_ms = is_full.then(|| self.pending_since_ms.unwrap_or(clock_ms));
        let mut plan = self.plan.clone()?;
        if is_full || plan.action == BackupAction::Nothing {
            plan.action = pending;
        }
        Some(plan)
    }

    /// Makes the plugin due within [`CONFIRM_MS`]. Call it while its mass deletion waits.
    pub(crate) fn confirm_soon(&mut self, now_ms: u64) {
        self.until_ms = self.until_ms.min(now_ms + CONFIRM_MS);
    }

    /// Makes the plugin due if its plan calls for a backup. Call it when the set of backups has changed.
    pub(crate) fn expire(&mut self) {
        if self.plan.as_ref().is_some_and(|plan| plan.action != BackupAction::Nothing) {
            self.until_ms = 0;
        }
    }
}

/// The state that a plan is made for.
#[derive(Clone, Copy)]
pub struct PlanInput<'a> {
    pub now_ms: u64,
    /// The wall clock.
    pub clock_ms: u64,
    pub retention: &'a RetentionClock,
    pub ages: BackupAges,
    pub has_changes: bool,
    /// True if restore points would be lost by waiting for the interval.
    pub is_urgent: bool,
    pub backups: &'a [ExistingBackup],
}

/// The clocks of a schedule, on a member and in the simulator.
#[derive(Default)]
pub struct ScheduleClocks {
    /// The ages of the newest full backup and of the newest of all.
    full_age: BackupAge,
    tip_age: BackupAge,
    pub retention: RetentionClock,
}

impl ScheduleClocks {
    /// Resumes from the retention time that an earlier process reached.
    pub fn resume(time_ms: u64) -> Self {
        Self { retention: RetentionClock::resume(time_ms), ..Self::default() }
    }

    /// Follows a change of the backups. The times are those of [`BackupAge::track`].
    pub fn track(&mut self, backups: &[ExistingBackup], now_ms: u64, clock_ms: u64, since_ms: Option<u64>) {
        self.full_age.track(newest_full(backups), now_ms, clock_ms, since_ms);
        self.tip_age.track(tip(backups), now_ms, clock_ms, since_ms);
    }

    pub fn ages(&self, now_ms: u64) -> BackupAges {
        BackupAges { full_ms: self.full_age.at(now_ms), tip_ms: self.tip_age.at(now_ms) }
    }

    /// Advances to a monotonic and a wall-clock time. Returns the input for a store that has not changed.
    pub fn step<'a>(
        &'a mut self,
        (now_ms, clock_ms): (u64, u64),
        keep_ms: u64,
        backups: &'a [ExistingBackup],
    ) -> PlanInput<'a> {
        self.retention.advance(now_ms, clock_ms, keep_ms, backups);
        let retention = &self.retention;
        let ages = self.ages(now_ms);
        PlanInput { now_ms, clock_ms, retention, ages, has_changes: false, is_urgent: false, backups }
    }
}

impl PlanInput<'_> {
    /// Returns the plan to execute while a plugin is enforced. `planned` is `None` if the plugin has no plan.
    pub(crate) fn enforced_plan(self, planned: Option<&BackupPlan>, schedule: &BuiltinBackupSchedule) -> BackupPlan {
        match planned {
            Some(plan) => plan.clone().clamp(self.ages, self.clock_ms),
            // By a retention clock that has not started, no backup is old enough to be deleted.
            None => PlanInput { retention: &RetentionClock::default(), ..self }.native_plan(schedule),
        }
    }

    /// Returns the backup that came with a state, unless it has been taken.
    pub(crate) fn pending_action(self, stored: &StoredPluginState) -> BackupAction {
        let is_missing = |newest: Option<&ExistingBackup>, index| newest.is_none_or(|newest| newest.index <= index);
        if stored.full_after_index > 0 && is_missing(newest_full(self.backups), stored.full_after_index) {
            return BackupAction::Full;
        }
        if stored.backup_after_index > 0 && is_missing(tip(self.backups), stored.backup_after_index) {
            return self.increment();
        }
        BackupAction::Nothing
    }

    fn increment(self) -> BackupAction {
        BackupAction::Increment(tip(self.backups).map(|tip| tip.id.clone()).unwrap_or_default())
    }

    pub fn native_plan(self, schedule: &BuiltinBackupSchedule) -> BackupPlan {
        let ages = if self.is_urgent { BackupAges { tip_ms: u64::MAX, ..self.ages } } else { self.ages };
        schedule.plan(ages, self.retention, self.has_changes, self.backups)
    }

    /// Returns the parts of a plugin's plan that are not executed now.
    pub(crate) fn held_back(self, plan: &BackupPlan, cpu_ms: u64) -> Vec<HeldBack> {
        let mut held_back = plan.held_back(self.ages, self.retention, self.backups, self.clock_ms);
        held_back.extend(plan::pause_ms(plan.next_call_in_ms, cpu_ms).1);
        held_back
    }

    /// Reads a plugin's answer. Only one backup can be the base of an increment, so the plugin's choice does not count.
    pub(crate) fn plan_of(self, plan: backups::Plan) -> BackupPlan {
        let action = match plan.action {
            backups::Action::Full => BackupAction::Full,
            backups::Action::Incremental(_) => self.increment(),
            backups::Action::None => BackupAction::Nothing,
        };
        BackupPlan { action, delete: plan.delete, next_call_in_ms: plan.next_call_in_ms, reason: plan.reason }
    }

    /// Returns the main inputs, for the plugin's history.
    fn text(self, revision: Revision) -> String {
        let newest = tip(self.backups).map(|newest| format!(", the newest {}", newest.id)).unwrap_or_default();
        let verified = self.backups.iter().filter(|backup| backup.is_verified).count();
        format!("revision {}, {} backups, {verified} verified{newest}", revision.0, self.backups.len())
    }

    /// Makes a plugin's input, and passes it to `call`.
    pub(crate) fn with_input<R>(self, ctx: Ctx, db_bytes: u64, call: impl FnOnce(&backups::Input<'_>) -> R) -> R {
        let newest = tip(self.backups).map_or(0, |newest| newest.revision);
        // A plugin uses the wall clock. Given a backup dated in the future, it would wait for that date.
        let dated = self.backups.iter().filter(|backup| !backup.is_misdated(ctx.now_ms));
        let existing: Vec<backups::Backup<'_>> = dated.map(to_input).collect();
        // Users, leases and policies change without a new revision.
        let writes_since_last = ctx.revision.abs_diff(newest).max(u64::from(self.has_changes));
        call(&backups::Input { ctx, db_bytes, writes_since_last, existing: &existing })
    }
}

impl BackupPlanner {
    pub fn plan(&mut self, state: PlanInput<'_>) -> BackupPlan {
        let table = self.plugins.table();
        let decider = table.decider(PolicyKind::BackupSchedule);
        let shadow = table.in_mode(PolicyKind::BackupSchedule, Enforcement::Shadow);
        let plugins: Vec<&Arc<ActivePlugin>> = shadow.chain(decider).collect();
        self.plans.retain(|key, _| plugins.iter().any(|active| active.schedule_key() == *key));
        table
            .in_mode(PolicyKind::BackupSchedule, Enforcement::Enforced)
            .skip(1)
            .for_each(|idle| idle.suspend(PolicyKind::BackupSchedule));
        for active in plugins {
            self.call_if_due(active, state);
        }
        let Some(decider) = decider else { return state.native_plan(&self.schedule) };
        let Some(cached) = self.plans.get_mut(&decider.schedule_key()) else {
            return state.enforced_plan(None, &self.schedule);
        };
        let stored = self.registry.stored_state(&decider.name, decider.revision, PolicyKind::BackupSchedule.as_str());
        let planned = cached.with_pending(state.pending_action(&stored), state.clock_ms);
        state.enforced_plan(planned.as_ref(), &self.schedule)
    }

    /// Returns the wall-clock time since which the enforced plugin asks for a full backup.
    pub fn full_due_since_ms(&self) -> Option<u64> {
        let cached = self.plans.get(&self.plugins.table().decider(PolicyKind::BackupSchedule)?.schedule_key())?;
        cached.pending_since_ms.or(cached.full_since_ms)
    }

    /// Returns the name of the enforced plugin, if its last call failed.
    pub fn failing_plugin(&self) -> Option<String> {
        let table = self.plugins.table();
        let decider = table.decider(PolicyKind::BackupSchedule)?;
        let cached = self.plans.get(&decider.schedule_key())?;
        cached.plan.is_none().then(|| decider.name.clone())
    }

    /// Records that the enforced plugin can't be called. Otherwise its silence would pass for "no notice".
    pub fn record_no_input(&self) {
        if let Some(prepared) =
            self.plugins.table().decider(PolicyKind::BackupSchedule).and_then(|plugin| plugin.prepared())
        {
            let text = "the plugin is not called, since the backup target can't be listed: check the target";
            prepared.history().record_failure(PolicyKind::BackupSchedule.as_str(), text.to_owned());
        }
    }

    /// Adds to the history of the enforced plugin what has become of its plan.
    pub fn remark(&self, text: String) {
        if let Some(decider) = self.plugins.table().decider(PolicyKind::BackupSchedule) {
            self.plugins.broadcaster().remark(decider, PolicyKind::BackupSchedule, text);
        }
    }

    /// Expires the plans that call for a backup, since the set of backups has changed.
    pub fn expire_plans(&mut self) {
        for cached in self.plans.values_mut() {
            cached.expire();
        }
    }

    /// Has the enforced plugin called again soon, because its mass deletion waits.
    pub fn confirm_soon(&mut self, now_ms: u64) {
        if let Some(cached) = self.enforced_plan_mut() {
            cached.confirm_soon(now_ms);
        }
    }

    /// Has the enforced plugin called again for the next plan, if its last one deletes backups.
    pub fn confirm_now(&mut self) {
        let Some(cached) = self.enforced_plan_mut() else { return };
        if cached.plan.as_ref().is_some_and(|plan| !plan.delete.is_empty()) {
            cached.until_ms = 0;
        }
    }

    fn enforced_plan_mut(&mut self) -> Option<&mut CachedPlan> {
        let key = self.plugins.table().decider(PolicyKind::BackupSchedule)?.schedule_key();
        self.plans.get_mut(&key)
    }

    fn call_if_due(&mut self, active: &ActivePlugin, state: PlanInput<'_>) {
        let key = active.schedule_key();
        let is_cached = self.plans.get(&key).is_some_and(|cached| state.now_ms < cached.until_ms);
        if is_cached || matches!(active.readiness(), Readiness::Preparing) {
            return;
        }
        let is_first = !self.plans.contains_key(&key);
        let (outcome, cpu_ms) = with_cpu_ms(|| self.call(active, state));
        let reported = outcome.clone().map(|(plan, spent)| (plan_text(active, &plan, state, cpu_ms), spent));
        let plugin = active.name.as_str();
        let cached = self.plans.entry(key).or_default();
        let before = cached.plan.take();
        if let Some(reason) = outcome.as_ref().err().filter(|_| is_first || before.is_some()) {
            warn!("a plugin returned no backup plan", plugin = plugin, reason = reason.as_str());
        }
        cached.update(outcome.ok().map(|(plan, _)| plan), state, cpu_ms);
        let (inputs, pause_ms) =
            (state.text(self.store.get().revision()), cached.until_ms.saturating_sub(state.now_ms));
        self.plugins.broadcaster().send_plan(
            PolicyKind::BackupSchedule,
            active,
            PlanLine { inputs, outcome: reported, pause_ms },
        );
        if let Some(plan) = cached.plan.as_ref().filter(|plan| before.is_none_or(|before| before.action != plan.action))
        {
            let message =
                if active.is_enforced() { "a plugin plans backups" } else { "a plugin in shadow would plan backups" };
            info!(message, plugin = plugin, action = plan.action.as_str(), reason = plan.reason.as_str());
        }
    }

    fn call(&mut self, active: &ActivePlugin, state: PlanInput<'_>) -> Answer {
        let prepared = match active.readiness() {
            Readiness::Ready(prepared) => prepared,
            Readiness::Failed(reason) | Readiness::Retrying(reason) => return Err(reason.to_owned()),
            Readiness::Preparing => unreachable!("the caller skips a plugin that is being prepared"),
        };
        for _ in 0..ATTEMPTS_MAX {
            let store = self.store.get();
            let status = self.consensus.status();
            let ctx = loaded_plugins::call_context(&store, &status, self.member, &self.registry, rand::random());
            let ctx = Ctx { now_ms: state.clock_ms, ..ctx };
            match state.with_input(ctx, store.sizes().allocated_bytes, |input| self.call_once(active, prepared, input))
            {
                Ok((plan, spent)) => return Ok((state.plan_of(plan), spent)),
                Err(CommitError::Failed(failure)) => return Err(failure.to_string()),
                Err(CommitError::Conflict)
                    if self.registry.enforced_revision(&active.name) == Some(active.revision) => {}
                Err(CommitError::Conflict) => break,
            }
        }
        Err(PluginChangeError::StaleState.to_string())
    }

    /// Calls a plugin, and stores its state.
    fn call_once(
        &mut self,
        active: &ActivePlugin,
        prepared: &PreparedPlugin,
        input: &backups::Input<'_>,
    ) -> Result<(backups::Plan, CallCost), CommitError> {
        let kind = PolicyKind::BackupSchedule;
        // The state is read first, so the members are at least as new as those that it was computed from.
        let stored = self.registry.stored_state(&active.name, active.revision, kind.as_str());
        let members = plugin_state::membership(&self.members, &self.registry, &active.name);
        let cached = self.plans.entry(active.schedule_key()).or_default();
        let mut state = cached.shadow_state.clone().unwrap_or_else(|| PluginState(stored.json.clone()));

        let recorded = WithState::new(RecordedInput { input, members: &members }, &state);
        let outcome = prepared.backup_schedule(input, &members, &mut state);
        self.plugins.recorders().record_call(kind, active, &recorded, outcome.as_ref().map(|(plan, _)| plan));
        let (plan, spent) = outcome.map_err(CommitError::Failed)?;

        let is_changed = state.0 != stored.json;
        if !active.is_enforced() {
            cached.shadow_state = is_changed.then_some(state);
        } else if is_changed {
            // A plugin that asks until it sees the backup needs no record. Each member's call would add another backup.
            let asks_again = || -> Result<bool, PluginFailure> {
                let mut instance = prepared.preflight_instance()?;
                instance.set_state(state.clone());
                instance.set_members(members);
                Ok(discriminant(&instance.backup_schedule(input)?.0.action) == discriminant(&plan.action))
            };
            let mut record = plugin_state::next_record(stored, active.revision, state.clone());
            if !matches!(plan.action, backups::Action::None) && asks_again() != Ok(true) {
                add_pending(&mut record, &plan.action, input.ctx.raft_index);
            }
            plugin_state::commit(&self.consensus, &self.members, (active, kind), record)?;
        }
        Ok((plan, spent))
    }
}

/// Adds to a state the backup that a call at this Raft index has asked for.
pub(crate) fn add_pending(record: &mut StoredPluginState, action: &backups::Action, index: u64) {
    match action {
        backups::Action::Full => record.full_after_index = index,
        backups::Action::Incremental(_) => record.backup_after_index = index,
        backups::Action::None => {}
    }
}

/// The consecutive failures of a backup or a notice.
#[derive(Default)]
pub struct FailureStreak(u32);

impl FailureStreak {
    /// Returns the delay after one more failure. The hint comes from a plugin or a server, so it is capped.
    pub fn next_ms(&mut self, hint_ms: u32) -> u64 {
        let delay_ms = backoff::doubled_ms(BACKOFF_MS, self.0, BACKOFF_MS_MAX);
        self.0 = self.0.saturating_add(1);
        delay_ms.max(hint_ms.into()).min(BACKOFF_MS_MAX)
    }
}

/// Returns a plan, what is held back of it, and the plugin's notices.
fn plan_text(active: &ActivePlugin, plan: &BackupPlan, state: PlanInput<'_>, cpu_ms: u64) -> String {
    tail::with_held_back(&describe(plan, state.backups), state.held_back(plan, cpu_ms))
        + &notices_text(&active.notices(PolicyKind::BackupSchedule))
}

/// Returns a plan as `plugin tail` shows it, with the backups that it deletes.
fn describe(plan: &BackupPlan, backups: &[ExistingBackup]) -> String {
    let text = format!("{}, delete {}: {}", plan.action.as_str(), plan.delete.len(), plan.reason);
    let deleted: BTreeSet<&str> = plan.delete.iter().map(String::as_str).collect();
    let ids: Vec<&str> = backups.iter().map(|backup| backup.id.as_str()).filter(|id| deleted.contains(id)).collect();
    if ids.is_empty() { text } else { format!("{text}; deletes {}", ids_text(&ids)) }
}

pub(super) fn ids_text(ids: &[&str]) -> String {
    match ids.len() {
        0..=SHOWN_IDS_MAX => ids.join(" "),
        count => format!("{} and {} more", ids[..SHOWN_IDS_MAX].join(" "), count - SHOWN_IDS_MAX),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn full(id: &str) -> ExistingBackup {
        let id = id.to_owned();
        ExistingBackup { id, base: None, revision: 7, index: 9, branch: 0, taken_ms: 0, bytes: 1, is_verified: true }
    }

    #[test]
    fn a_change_without_a_revision_counts_as_a_write() {
        let retention = &RetentionClock::default();
        let backups = &[full("a")];
        let writes = |revision, has_changes| {
            let ctx = Ctx {
                now_ms: 1,
                seed: 0,
                revision,
                compact_revision: -1,
                raft_term: 1,
                raft_index: 9,
                member: 1,
                leader: true,
                policy_epoch: 1,
                deadline_ms: 0,
            };
            let ages = BackupAges { full_ms: 0, tip_ms: 0 };
            let state = PlanInput { now_ms: 0, clock_ms: 1, retention, ages, has_changes, is_urgent: false, backups };
            state.with_input(ctx, 0, |input| input.writes_since_last)
        };
        assert_eq!([writes(7, false), writes(7, true), writes(10, true)], [0, 1, 3]);
    }

    #[test]
    fn a_full_backup_stays_due_until_one_is_taken() {
        use BackupAction::{Full, Nothing};
        let mut cached = CachedPlan::default();
        let retention = &RetentionClock::default();
        let mut answer = |action, tip_ms, newest| {
            let ages = BackupAges { full_ms: tip_ms, tip_ms };
            let backups = &[full(newest)];
            let state =
                PlanInput { now_ms: 0, clock_ms: 0, retention, ages, has_changes: true, is_urgent: false, backups };
            cached.update(
                Some(BackupPlan { action, delete: Vec::new(), next_call_in_ms: 0, reason: String::new() }),
                state,
                0,
            );
            cached.plan.take().unwrap().action
        };
        assert_eq!([answer(Full, 900_000, "a"), answer(Nothing, 960_000, "a")], [Full, Full]);
        assert_eq!([answer(Full, 1_000, "b"), answer(Nothing, 60_000, "b")], [Nothing, Nothing]);
    }

    #[test]
    fn tail_names_the_backups_that_a_plan_deletes() {
        let delete = vec!["b".to_owned(), "\x1b no such".to_owned()];
        let plan = BackupPlan { action: BackupAction::Nothing, delete, next_call_in_ms: 0, reason: "old".to_owned() };
        assert!(describe(&plan, &[full("a"), full("b")]).ends_with("delete 2: old; deletes b"));
    }

    #[test]
    fn a_retry_hint_is_capped() {
        assert_eq!(
            [0, 30_000, u32::MAX].map(|hint_ms| FailureStreak::default().next_ms(hint_ms)),
            [BACKOFF_MS, 30_000, BACKOFF_MS_MAX]
        );
    }
}
