//! Tries a revision before it is enforced: on the cluster's present input, and on generated input. Nothing is executed.
//!
//! A failure on the real input is an objection. Generated input may never occur, so a failure on it is a warning,
//! unless a guard answers no request at all.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, date};
use kuorum_plugin_host::quota::{Alarm, MemberUsage};
use kuorum_plugin_host::{
    Ctx, PluginFailure, PolicyKind, PreparedPlugin, Space, Surroundings, TestInstance, notices_text,
};
use kuorum_proto::kuorum::v1::{PluginTrialPlan, PluginTrialResponse};
use kuorum_state::lease::Leases;
use kuorum_state::policy::backup::{BackupAction, ExistingBackup, deletable};
use kuorum_store::mvcc::revision::Revision;

use super::backup_plan::{ScheduleClocks, ids_text};
use super::compaction_plan::{MemberRpcs, PlanningStats};
use super::keys_trial::KeysTrial;
use super::{JobContext, quota};
use crate::backup_id::{BackupId, BackupKind};
use crate::loaded_plugins::call_context;

/// No call with generated input begins after this time.
const GENERATED_TIME_MAX: Duration = Duration::from_secs(2);
const HOUR_MS: u64 = 3_600_000;
/// A schedule that has fewer backups is also tried with this many daily ones.
const GENERATED_BACKUPS: u64 = 10;

pub struct Trial {
    context: JobContext,
    plugin: PreparedPlugin,
    /// Only for a plugin of their kind, since all members are asked.
    stats: Option<PlanningStats>,
    usage: Vec<MemberUsage>,
    backups: Vec<ExistingBackup>,
}

type Planned = Result<PluginTrialPlan, PluginFailure>;

impl Trial {
    /// Collects the input.
    pub async fn of(
        context: JobContext,
        rpcs: &Arc<impl MemberRpcs>,
        plugin: PreparedPlugin,
        backups: Vec<ExistingBackup>,
    ) -> Self {
        let has = |kind| plugin.kinds().contains(&kind);
        let stats = if has(PolicyKind::Compaction) { Some(PlanningStats::collect(&context, rpcs).await) } else { None };
        let usage = if has(PolicyKind::Quota) { quota::usage(&context, rpcs).await } else { Vec::new() };
        Self { context, plugin, stats, usage, backups }
    }

    /// Makes the calls. It may block for seconds.
    pub fn run(&self, leases: &Leases) -> PluginTrialResponse {
        let JobContext { store, consensus, member, registry, .. } = &self.context;
        let (raft, mut response) = (consensus.status(), PluginTrialResponse::default());
        let own = call_context(&store.get(), &raft, *member, registry, rand::random());
        for &kind in self.plugin.kinds().iter().filter(|kind| kind.is_periodic()) {
            let leaders = Ctx { member: raft.leader.unwrap_or(*member).0, leader: true, ..own };
            let ctx = if kind == PolicyKind::BackupSchedule { own } else { leaders };
            match self.plan(kind, ctx, &self.backups) {
                Ok(plan) => {
                    response.plans.push(plan);
                    response.warnings.extend(self.failure_in_a_week(kind, ctx));
                }
                Err(failure @ (PluginFailure::Transient { .. } | PluginFailure::OutOfMemory { .. })) => {
                    response.warnings.push(format!("it could not be tried: {failure}"));
                }
                Err(failure) => {
                    response.objections.push(format!("it fails on this cluster's input: {}", failure.reason()))
                }
            }
        }
        response.objections.extend(self.plugin.receiver_problems());
        response.may_load = response.objections.is_empty();
        self.try_guard(own, leases, &mut response);
        response.warnings.extend(self.idle_notices().map(str::to_owned));
        response.warnings.extend(self.plugin.warnings());
        response
    }

    /// Tries each hour of the next day, and each day of the week.
    fn failure_in_a_week(&self, kind: PolicyKind, ctx: Ctx) -> Option<String> {
        let (began, generated) = (Stopwatch::start(), daily_backups(ctx));
        let backups = if self.backups.len() < generated.len() { &generated } else { &self.backups };
        let hours = (1..24).chain((24..7 * 24).step_by(24));
        hours.take_while(|_| began.elapsed() < GENERATED_TIME_MAX).find_map(|hours| {
            let now_ms = (ctx.now_ms / HOUR_MS + hours) * HOUR_MS;
            let failure = self.plan(kind, Ctx { now_ms, ..ctx }, backups).err()?;
            Some(format!("it fails on generated input for {}: {}", date::text(now_ms), failure.reason()))
        })
    }

    fn try_guard(&self, ctx: Ctx, leases: &Leases, response: &mut PluginTrialResponse) {
        let (began, (db_bytes, quota_bytes)) = (Stopwatch::start(), self.context.admitter.space());
        let space =
            Space { db_bytes, in_use_bytes: self.context.store.get().in_use_disk_bytes().min(db_bytes), quota_bytes };
        let surroundings =
            Surroundings { ctx, space, last_verified_backup: self.context.loaded_plugins.last_verified_backup() };
        let (mut first_failure, mut has_answered) = (None, false);
        for request in self.plugin.generated_requests().take_while(|_| began.elapsed() < GENERATED_TIME_MAX) {
            match request.with(surroundings, |input| self.plugin.trial_instance()?.admission(input)) {
                Ok(_) => has_answered = true,
                Err(failure) => {
                    first_failure
                        .get_or_insert_with(|| format!("a generated {}: {}", request.title(), failure.reason()));
                }
            }
        }
        match (KeysTrial { plugin: &self.plugin, store: &self.context.store, leases, surroundings }).run() {
            Ok(keys) => response.existing_keys = keys,
            Err(problem) => response.warnings.push(problem),
        }
        has_answered |= response.existing_keys.as_ref().is_some_and(|keys| keys.failed < keys.checked);
        match first_failure {
            Some(failure) if has_answered => response.warnings.push(format!("it fails on {failure}")),
            Some(failure) => {
                response.objections.push(format!("it answers no request of its trial; it fails on {failure}"))
            }
            None => {}
        }
    }

    fn idle_notices(&self) -> Option<&'static str> {
        (self.plugin.raises_notices() && self.plugin.receivers().next().is_none())
            .then_some("its notices are posted nowhere: grant it --http webhook=URL or --http alertmanager=URL")
    }

    fn plan(&self, kind: PolicyKind, ctx: Ctx, backups: &[ExistingBackup]) -> Planned {
        let mut instance = self.plugin.trial_instance()?;
        let plan = match kind {
            PolicyKind::Compaction => self.plan_compaction(&mut instance, ctx),
            PolicyKind::Quota => self.plan_quota(&mut instance, ctx),
            PolicyKind::BackupSchedule => self.plan_backups(&mut instance, ctx, backups),
            PolicyKind::Admission | PolicyKind::BackupTarget => Err(PluginFailure::NotImplemented),
        }?;
        let (text, notices) = (plan.text + &notices_text(instance.notices()), instance.notices().to_vec());
        Ok(PluginTrialPlan { kind: kind.as_str().to_owned(), text, notices, ..plan })
    }

    fn plan_compaction(&self, instance: &mut TestInstance<'_>, ctx: Ctx) -> Planned {
        let stats = self.stats.as_ref().expect("a compaction plugin's are collected");
        let plan = instance.compaction(&stats.input(&self.context, ctx), stats.verified)?.plan;
        let step = stats.rails(&self.context.store.get(), &ctx).step(&plan, 0);
        let mut text = match plan.compact_to.filter(|to| *to > ctx.compact_revision.max(0)) {
            Some(to) => format!("compact to revision {to} of {}", ctx.revision),
            None => "compact nothing".to_owned(),
        };
        text.extend(step.clamped.held_back.map(|held_back| format!(", but {}", held_back.reason)));
        text.extend(step.round.members.iter().map(|member| format!(", defragment member {member}")));
        let (text, compact_to) = (with_reason(text, &plan.reason), step.clamped.to.map(|to| to.0));
        Ok(PluginTrialPlan { text, compact_to, ..PluginTrialPlan::default() })
    }

    fn plan_quota(&self, instance: &mut TestInstance<'_>, ctx: Ctx) -> Planned {
        let decision =
            quota::with_input(&self.context, &self.plugin, ctx, &self.usage, |input| instance.quota(input))?.decision;
        let alarm = match decision.alarm {
            Alarm::None => "raise no alarm",
            Alarm::Warn => "warn",
            Alarm::Nospace => "raise NOSPACE, which stops all puts",
        };
        let text = with_reason(format!("{alarm}, and limit {} prefixes", decision.limits.len()), &decision.reason);
        Ok(PluginTrialPlan { text, ..PluginTrialPlan::default() })
    }

    fn plan_backups(&self, instance: &mut TestInstance<'_>, ctx: Ctx, backups: &[ExistingBackup]) -> Planned {
        let (mut clocks, db_bytes) = (ScheduleClocks::default(), self.context.store.get().sizes().allocated_bytes);
        let state = clocks.step((0, ctx.now_ms), 0, backups);
        let plan = state.plan_of(state.with_input(ctx, db_bytes, |input| instance.backup_schedule(input))?.0);
        let action = match plan.action {
            BackupAction::Full => "take a full backup",
            BackupAction::Increment(_) => "take an increment",
            BackupAction::Nothing => "take no backup",
        };
        let delete = deletable(backups, &plan.delete);
        let mut text =
            with_reason(format!("{action}, and delete {} of {} backups", delete.len(), backups.len()), &plan.reason);
        if !delete.is_empty() {
            text += &format!(": {}", ids_text(&Vec::from_iter(delete.iter().rev().map(String::as_str))));
        }
        Ok(PluginTrialPlan { text, delete, ..PluginTrialPlan::default() })
    }
}

fn with_reason(text: String, reason: &str) -> String {
    if reason.is_empty() { text } else { format!("{text} ({reason})") }
}

fn daily_backups(Ctx { now_ms, revision, .. }: Ctx) -> Vec<ExistingBackup> {
    let backup = |days: u64| {
        let taken_ms = now_ms.saturating_sub(days * 24 * HOUR_MS);
        let id = BackupId { taken_ms, revision: Revision(revision), kind: BackupKind::Full }.to_string();
        ExistingBackup { id, base: None, revision, index: 0, branch: 0, taken_ms, bytes: 1, is_verified: true }
    };
    (0..GENERATED_BACKUPS).rev().map(backup).collect()
}
