//! The preflight check, which calls a revision before it is enforced: on the cluster's present input, and on generated
//! input. Nothing is executed.
//!
//! A failure on the real input is an objection. Generated input may never occur, so a failure on it is a warning,
//! unless a guard answers no request at all.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, date};
use kuorum_plugin_host::quota::MemberUsage;
use kuorum_plugin_host::{
    Ctx, PluginFailure, PolicyKind, PreparedPlugin, Space, Surroundings, TestInstance, Verdict, notices_text,
};
use kuorum_proto::kuorum::v1::{PluginTrialPlan, PluginTrialResponse, PolicyForecast};
use kuorum_state::cluster::Feature;
use kuorum_state::lease::Leases;
use kuorum_state::policy::backup::{BackupAction, ExistingBackup, deletable};
use kuorum_store::mvcc::revision::Revision;

use super::backup_plan::{ScheduleClocks, ids_text};
use super::compaction_plan::{MemberRpcs, PlanningStats};
use super::forecast::{self, Comparison, DAY_MS, Forecast, Steps};
use super::keys_preflight::KeysPreflight;
use super::{JobContext, history_hold, plugin_state, quota};

/// No call with a generated request begins after this time.
const GENERATED_TIME_MAX: Duration = Duration::from_secs(2);
/// A schedule that has fewer backups is also tried with this many daily ones.
const GENERATED_BACKUPS: u64 = 10;
const FORGETS_INCREMENTS: &str = "the plugin deletes only full backups. A full backup stays while an increment depends \
                                  on it, so the target grows: delete the increments too, or take `delete` from the \
                                  SDK's helper for schedules";

pub struct Preflight {
    context: JobContext,
    plugin: PreparedPlugin,
    /// The statistics are collected only for a plugin of their kind, since all members are asked.
    stats: Option<PlanningStats>,
    usage: Vec<MemberUsage>,
    backups: Vec<ExistingBackup>,
}

type Planned = Result<PluginTrialPlan, PluginFailure>;

impl Preflight {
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
        let own = self.context.own_ctx();
        let mut response = PluginTrialResponse::default();
        for &kind in self.plugin.kinds().iter().filter(|kind| kind.is_periodic()) {
            let ctx = if kind == PolicyKind::BackupSchedule { own } else { self.context.leaders_ctx() };
            match self.plan(kind, ctx, &self.backups) {
                Ok(plan) => {
                    let before = self.forecast_in_force(kind, ctx);
                    let after = Some(self.forecast_tried(kind, ctx, &mut response));
                    let keeps_as_much = self.keeps_as_much(kind, ctx);
                    response.plans.push(PluginTrialPlan { before, after, keeps_as_much, ..plan });
                }
                Err(failure @ (PluginFailure::Transient { .. } | PluginFailure::OutOfMemory { .. })) => {
                    response.warnings.push(format!("the preflight check could not run: {failure}"));
                }
                Err(failure) => {
                    response.objections.push(format!("the plugin fails on this cluster's input: {}", failure.reason()))
                }
            }
        }
        response.objections.extend(self.plugin.receiver_problems().map(|error| error.to_string()));
        response.may_load = response.objections.is_empty();
        self.try_guard(own, leases, &mut response);
        response.warnings.extend(self.idle_notices().map(str::to_owned));
        response.warnings.extend(self.plugin.warnings());
        response
    }

    /// Returns true if the revision keeps at least what the policy in force keeps, and what is held for earlier ones.
    fn keeps_as_much(&self, kind: PolicyKind, ctx: Ctx) -> bool {
        let context = &self.context;
        match kind {
            PolicyKind::Compaction => {
                let stats = self.stats.as_ref().expect("a compaction plugin's are collected");
                let mut replaced = history_hold::holders(context);
                replaced.push(history_hold::in_force(context));
                replaced.iter().all(|old| history_hold::is_needless(context, stats, (old, &self.plugin), ctx))
            }
            PolicyKind::BackupSchedule => {
                let table = context.loaded_plugins.table();
                let old = match table.decider(kind).map(|decider| decider.prepared()) {
                    Some(None) => return false,
                    Some(prepared) => prepared,
                    None => None,
                };
                let new = Forecast::new(context, Some(&self.plugin), ctx);
                Comparison::new(Forecast::new(context, old, ctx), new).keeps_backups(&self.backups)
            }
            PolicyKind::Quota | PolicyKind::Admission | PolicyKind::BackupTarget => false,
        }
    }

    /// Returns the week under the policy in force. `None` if that is the tried revision, or is not ready on this
    /// member.
    fn forecast_in_force(&self, kind: PolicyKind, ctx: Ctx) -> Option<PolicyForecast> {
        let table = self.context.loaded_plugins.table();
        let plugin = match table.decider(kind) {
            Some(decider) if decider.name == self.plugin.name() && decider.revision == self.plugin.revision() => {
                return None;
            }
            Some(decider) => Some(decider.prepared()?),
            None => None,
        };
        if plugin.is_none()
            && kind == PolicyKind::Compaction
            && let Some(name) = self.context.registry.history_held_for(Revision(ctx.compact_revision))
        {
            let text = format!("the history that {name} has kept is held");
            return Some(PolicyForecast { text, ..PolicyForecast::default() });
        }
        Some(self.forecast(kind, &mut Forecast::new(&self.context, plugin, ctx)))
    }

    /// Returns the week under the tried revision. Adds what goes wrong in it to the response.
    fn forecast_tried(&self, kind: PolicyKind, ctx: Ctx, response: &mut PluginTrialResponse) -> PolicyForecast {
        let mut run = Forecast::new(&self.context, Some(&self.plugin), ctx);
        let mut forecast = self.forecast(kind, &mut run);
        if let Some(stats) = self.stats.as_ref().filter(|_| kind == PolicyKind::Compaction) {
            forecast.overflow = Forecast::new(&self.context, Some(&self.plugin), ctx).overflow(stats);
        }
        response.warnings.extend(forecast.overflow.iter().map(|overflow| overflow.text.clone()));
        response.warnings.extend(forecast.exceeded_limits.iter().cloned());
        if run.forgets_increments {
            response.warnings.push(FORGETS_INCREMENTS.to_owned());
        }
        if run.has_used_state()
            && let Err(too_low) = self.context.members.level().require(Feature::PluginState)
        {
            response.objections.push(too_low.to_string());
        }

        let has_few_backups = kind == PolicyKind::BackupSchedule && (self.backups.len() as u64) < GENERATED_BACKUPS;
        if run.failure.is_none() && has_few_backups {
            run = Forecast::new(&self.context, Some(&self.plugin), ctx);
            run.backups(&daily_backups(ctx), Steps::COARSE);
        }
        if let Some(failure) = run.failure {
            let at = date::text(run.reached_ms);
            response.warnings.push(format!("the plugin fails on generated input for {at}: {}", failure.reason()));
        }
        forecast
    }

    fn forecast(&self, kind: PolicyKind, run: &mut Forecast<'_>) -> PolicyForecast {
        match kind {
            PolicyKind::Compaction => run.compaction(self.stats.as_ref().expect("a compaction plugin's are collected")),
            PolicyKind::Quota => run.quota(&self.usage),
            PolicyKind::BackupSchedule => run.backups(&self.backups, Steps::FINE),
            PolicyKind::Admission | PolicyKind::BackupTarget => unreachable!("only periodic kinds have a forecast"),
        }
    }

    fn try_guard(&self, ctx: Ctx, leases: &Leases, response: &mut PluginTrialResponse) {
        let (began, (db_bytes, quota_bytes)) = (Stopwatch::start(), self.context.admitter.space());
        let space =
            Space { db_bytes, in_use_bytes: self.context.store.get().in_use_disk_bytes().min(db_bytes), quota_bytes };
        let surroundings =
            Surroundings { ctx, space, last_verified_backup: self.context.loaded_plugins.last_verified_backup() };
        let (mut first_failure, mut has_answered) = (None, false);
        let mut has_allowed_put = false;
        for request in self.plugin.generated_requests().take_while(|_| began.elapsed() < GENERATED_TIME_MAX) {
            match request.with(surroundings, |input| self.plugin.preflight_instance()?.admission(input)) {
                Ok(answer) => {
                    has_answered = true;
                    has_allowed_put |= request.has_put() && !matches!(answer.verdict, Verdict::Deny { .. });
                }
                Err(failure) => {
                    first_failure
                        .get_or_insert_with(|| format!("a generated {}: {}", request.title(), failure.reason()));
                }
            }
        }
        match (KeysPreflight {
            plugin: &self.plugin,
            store: &self.context.store,
            leases,
            surroundings,
            has_allowed_put,
        })
        .run()
        {
            Ok(keys) => response.existing_keys = keys,
            Err(problem) => response.warnings.push(problem),
        }
        has_answered |= response.existing_keys.as_ref().is_some_and(|keys| keys.failed < keys.checked);
        match first_failure {
            Some(failure) if has_answered => response.warnings.push(format!("the plugin fails on {failure}")),
            Some(failure) => response
                .objections
                .push(format!("the plugin answered no request of the preflight check; it fails on {failure}")),
            None => {}
        }
    }

    fn idle_notices(&self) -> Option<&'static str> {
        (self.plugin.raises_notices() && self.plugin.receivers().next().is_none()).then_some(
            "the plugin's notices are posted nowhere: grant it --http webhook=URL or --http alertmanager=URL",
        )
    }

    fn plan(&self, kind: PolicyKind, ctx: Ctx, backups: &[ExistingBackup]) -> Planned {
        let mut instance = plugin_state::preflight_instance(&self.context, &self.plugin, kind)?;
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
        let alarm = forecast::alarm_action(decision.alarm);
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

fn daily_backups(ctx: Ctx) -> Vec<ExistingBackup> {
    let mut backups = Vec::new();
    for days in 0..GENERATED_BACKUPS {
        let now_ms = ctx.now_ms.saturating_sub(days * DAY_MS + 1);
        forecast::add_backup(&mut backups, &BackupAction::Full, Ctx { now_ms, ..ctx }, 1);
    }
    backups
}
