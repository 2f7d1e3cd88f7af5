//! Runs a policy through the coming week for a preview, with a copy of its state. Nothing is executed.
//!
//! The question is what becomes of the history, the backups and the keys that exist now. So the store does not grow.
//! Only [`overflow`] lets it grow, to see whether a compaction policy fits into the quota.

mod comparison;
mod growth;
mod overflow;

use std::collections::BTreeSet;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, date};
use kuorum_base::size::size_text;
use kuorum_plugin_host::quota::{Alarm, Decision, MemberUsage};
use kuorum_plugin_host::{
    Ctx, Input, LastBackup, LastRun, Mark, PluginFailure, PolicyKind, PreparedPlugin, TestInstance, with_cpu_ms,
};
use kuorum_proto::kuorum::v1::{PolicyForecast, TimelineMark};
use kuorum_state::policy::backup::{BackupAction, ExistingBackup, deletable, tip};
use kuorum_state::policy::plan::CompactionBounds;
use kuorum_store::mvcc::revision::Revision;

pub(super) use self::comparison::Comparison;
use super::backup_plan::{PlanInput, ScheduleClocks};
use super::compaction_plan::PlanningStats;
use super::{JobContext, plugin_state, quota};
use crate::backup_id::{BackupId, BackupKind};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// The CPU time after which a forecast ends early. The preview of a rollback makes two, and must not take long.
const CPU_MS_MAX: u64 = 1_500;
/// The wall-clock time after which a forecast ends early. On a saturated machine, a preflight check that timed out
/// would stop its command.
const TIME_MAX: Duration = Duration::from_secs(10);
/// The backups or limits that a sentence names. A prefix at its limit is always named.
const NAMED_MAX: usize = 6;
/// The backups whose ids a response has.
const DELETED_IDS_MAX: usize = 10_000;

/// The pauses between calls. The calls fall on multiples of them.
#[derive(Clone, Copy)]
pub(super) struct Steps {
    first_day_ms: u64,
    later_ms: u64,
}

impl Steps {
    /// The steps of a forecast that shows what a policy does.
    pub(super) const FINE: Self = Self { first_day_ms: 5 * MINUTE_MS, later_ms: 30 * MINUTE_MS };
    /// The steps of a forecast that only looks for a failure.
    pub(super) const COARSE: Self = Self { first_day_ms: HOUR_MS, later_ms: DAY_MS };
}

/// One policy's run through the week.
pub(super) struct Forecast<'a> {
    context: &'a JobContext,
    /// The plugin. `None` if the policy is this member's flags.
    plugin: Option<&'a PreparedPlugin>,
    start: Ctx,
    instance: Option<TestInstance<'a>>,
    /// The Unix time of the last call.
    pub(super) reached_ms: u64,
    /// The failure of that call, which ends the run.
    pub(super) failure: Option<PluginFailure>,
    /// Whether a schedule keeps asking in vain to delete full backups, and never names an increment.
    pub(super) forgets_increments: bool,
}

impl<'a> Forecast<'a> {
    pub(super) fn new(context: &'a JobContext, plugin: Option<&'a PreparedPlugin>, start: Ctx) -> Self {
        Self {
            context,
            plugin,
            start,
            instance: None,
            reached_ms: start.now_ms,
            failure: None,
            forgets_increments: false,
        }
    }

    /// Returns whether a call has used the state or the members.
    pub(super) fn has_used_state(&self) -> bool {
        self.instance.as_ref().is_some_and(TestInstance::has_used_state)
    }

    pub(super) fn compaction(&mut self, stats: &PlanningStats) -> PolicyForecast {
        let (context, start) = (self.context, self.start);
        let current = Revision(start.revision);
        let mut marks = stats.marks.clone();
        marks.push(TimelineMark { revision: current.0, at_ms: start.now_ms });
        let timeline = Vec::from_iter(marks.iter().map(|mark| Mark { revision: mark.revision, at_ms: mark.at_ms }));
        let mut input = Input { timeline: &timeline, ..stats.input(context, start) };
        let mut verified = stats.verified;

        let mut first = None;
        self.run(PolicyKind::Compaction, Steps::FINE, |instance, now_ms| {
            input.ctx.now_ms = now_ms;
            let requested = match instance {
                Some(instance) => instance.compaction(&input, verified)?.plan.compact_to.map(Revision),
                None => context.flags.compaction.oldest_kept(current, &marks, now_ms),
            };
            let bounds = CompactionBounds::new(Revision(input.ctx.compact_revision), current, &marks, now_ms);
            // Revision 1 has no history below it.
            if let Some(to) = bounds.pending(requested).filter(|to| to.0 > 1) {
                let run = LastRun { to: to.0, at_ms: now_ms, took_ms: 0, freed_bytes: 0 };
                first.get_or_insert(run);
                input.last = Some(run);
                input.ctx.compact_revision = to.0;
            }
            // The load, a lagging watcher and a missing backup only delay a compaction. The worst case has none.
            input.writes_per_s = 0;
            input.p99_write_us = 0;
            input.p99_fsync_us = 0;
            input.slowest_watcher = None;
            verified = verified.map(|_| LastBackup { revision: current.0, taken_ms: now_ms });
            Ok(())
        });

        let (Some(first), Some(last)) = (first, input.last) else {
            return self.saying(&format!("would compact none of today's history {}", self.span()));
        };
        let mut text =
            format!("would next compact {}, to revision {} of {}", self.when(first.at_ms), first.to, current.0);
        if last.to > first.to {
            text += &format!(", and reach revision {} {}", last.to, self.when(last.at_ms));
        }
        PolicyForecast { compact_at_ms: Some(first.at_ms), compact_to: Some(first.to), ..self.saying(&text) }
    }

    /// Forecasts the backups. Assumes that there is always something to back up, and that each backup is verified at
    /// once.
    pub(super) fn backups(&mut self, existing: &[ExistingBackup], steps: Steps) -> PolicyForecast {
        let (schedule, start) = (self.context.flags.backups, self.start);
        let db_bytes = self.context.store.get().sizes().allocated_bytes;
        let mut backups = existing.to_vec();
        let mut clocks = ScheduleClocks::default();
        let mut next_full_ms = None;
        let (mut names_increments, mut spared) = (false, 0);
        self.run(PolicyKind::BackupSchedule, steps, |instance, now_ms| {
            let ctx = Ctx { now_ms, ..start };
            let passed_ms = now_ms - start.now_ms;
            clocks.track(&backups, passed_ms, now_ms, None);
            let state = PlanInput { has_changes: true, ..clocks.step((passed_ms, now_ms), schedule.keep_ms, &backups) };
            let plan = match instance {
                Some(instance) => {
                    state.plan_of(state.with_input(ctx, db_bytes, |input| instance.backup_schedule(input))?.0)
                }
                None => state.native_plan(&schedule),
            };
            let deleted = BTreeSet::from_iter(deletable(&backups, &plan.delete));
            let requested = BTreeSet::from_iter(&plan.delete);
            names_increments |= backups.iter().any(|backup| backup.base.is_some() && requested.contains(&backup.id));
            spared =
                backups.iter().filter(|backup| requested.contains(&backup.id) && !deleted.contains(&backup.id)).count();
            backups.retain(|backup| !deleted.contains(&backup.id));
            if plan.action == BackupAction::Full {
                next_full_ms.get_or_insert(now_ms);
                // A member ends the previous chain with an increment, which is dated after the full backup.
                if let Some(base) = tip(&backups).map(|tip| tip.id.clone()) {
                    add_backup(
                        &mut backups,
                        &BackupAction::Increment(base),
                        Ctx { now_ms: now_ms + 1, ..ctx },
                        db_bytes,
                    );
                }
            }
            add_backup(&mut backups, &plan.action, ctx, db_bytes);
            Ok(())
        });

        // One may be the newest, which always stays.
        self.forgets_increments = spared > 1 && !names_increments;
        let kept = BTreeSet::from_iter(backups.iter().map(|backup| &backup.id));
        let mut delete =
            Vec::from_iter(existing.iter().map(|backup| backup.id.clone()).filter(|id| !kept.contains(id)));
        let mut text = match next_full_ms {
            Some(at_ms) => format!("would take the next full backup {}", self.when(at_ms)),
            None => "would take no full backup".to_owned(),
        };
        text += &format!(", and delete {} of today's {} backups {}", delete.len(), existing.len(), self.span());
        if !delete.is_empty() {
            text += &format!(": {}", some_of(&delete));
        }
        delete.truncate(DELETED_IDS_MAX);
        PolicyForecast { delete, ..self.saying(&text) }
    }

    /// Describes the first decision. The later calls only look for a failure.
    pub(super) fn quota(&mut self, usage: &[MemberUsage]) -> PolicyForecast {
        let (context, start) = (self.context, self.start);
        let Some(plugin) = self.plugin else { return self.saying("would limit no prefix") };
        let mut first = None;
        self.run(PolicyKind::Quota, Steps::COARSE, |instance, now_ms| {
            let instance = instance.expect("a plugin has an instance");
            let decided =
                quota::with_input(context, plugin, Ctx { now_ms, ..start }, usage, |input| instance.quota(input))?;
            first.get_or_insert(decided.decision);
            Ok(())
        });
        match first {
            Some(decision) => self.limits(&decision),
            None => self.saying("fails, so its last alarm and limits stay"),
        }
    }

    fn limits(&self, decision: &Decision) -> PolicyForecast {
        let store = self.context.store.get();
        let (mut limits, mut exceeded_limits) = (Vec::new(), Vec::new());
        for limit in &decision.limits {
            let prefix = format!("\"{}\"", limit.prefix.escape_ascii());
            let usage = store.usage_below(&limit.prefix);
            if let Some(keys_max) = limit.max_keys {
                limits.push(format!("{prefix} to {keys_max} keys"));
                if usage.keys >= keys_max {
                    exceeded_limits.push(format!(
                        "{prefix} has {} keys already, and a limit of {keys_max}, so new keys are refused",
                        usage.keys
                    ));
                }
            }
            if let Some(bytes_max) = limit.max_bytes {
                let [used, allowed] = [usage.bytes, bytes_max].map(size_text);
                limits.push(format!("{prefix} to {allowed}"));
                if usage.bytes >= bytes_max {
                    exceeded_limits.push(format!(
                        "{prefix} has {used} already, and a limit of {allowed}, so writes that add to it are refused"
                    ));
                }
            }
        }
        let limits = if limits.is_empty() { "no prefix".to_owned() } else { some_of(&limits) };
        let text = format!("would {}, and limit {limits}", alarm_action(decision.alarm));
        PolicyForecast { exceeded_limits, raises_no_space: decision.alarm == Alarm::Nospace, ..self.saying(&text) }
    }

    /// Calls `step` now and at later times, until the week is over, a call fails, or the time is used up.
    fn run(
        &mut self,
        kind: PolicyKind,
        steps: Steps,
        mut step: impl FnMut(Option<&mut TestInstance<'a>>, u64) -> Result<(), PluginFailure>,
    ) {
        let began = Stopwatch::start();
        let mut cpu_ms = 0;
        loop {
            let (outcome, took_ms) = with_cpu_ms(|| {
                self.renew_instance(kind)?;
                step(self.instance.as_mut(), self.reached_ms)
            });
            self.failure = outcome.err();
            cpu_ms += took_ms;
            let passed_ms = self.reached_ms - self.start.now_ms;
            let is_out_of_time = cpu_ms > CPU_MS_MAX || began.elapsed() > TIME_MAX;
            if self.failure.is_some() || is_out_of_time || passed_ms >= WEEK_MS {
                return;
            }
            let step_ms = if passed_ms < DAY_MS { steps.first_day_ms } else { steps.later_ms };
            self.reached_ms = (self.reached_ms + 1).next_multiple_of(step_ms);
        }
    }

    /// Starts a new instance, as a member does for each call. That of a script resets itself, and is slow to start.
    fn renew_instance(&mut self, kind: PolicyKind) -> Result<(), PluginFailure> {
        let Some(plugin) = self.plugin else { return Ok(()) };
        if self.instance.is_some() && !plugin.may_keep_state() {
            return Ok(());
        }
        let state = self.instance.take().map(|used| used.state().clone());
        let instance = self.instance.insert(plugin_state::preflight_instance(self.context, plugin, kind)?);
        if let Some(state) = state {
            instance.set_state(state);
        }
        Ok(())
    }

    fn saying(&self, predicate: &str) -> PolicyForecast {
        let subject = self.plugin.map_or("the flags", PreparedPlugin::name);
        PolicyForecast { text: format!("{subject} {predicate}"), ..PolicyForecast::default() }
    }

    fn when(&self, at_ms: u64) -> String {
        if at_ms == self.start.now_ms { "now".to_owned() } else { format!("at {}", date::text(at_ms)) }
    }

    /// Returns the time that the run has covered.
    fn span(&self) -> String {
        if self.failure.is_some() {
            return format!("before it fails {}", self.when(self.reached_ms));
        }
        if self.reached_ms - self.start.now_ms < WEEK_MS {
            return format!("until {}, where this preview ends", date::text(self.reached_ms));
        }
        "within a week".to_owned()
    }
}

pub(super) fn alarm_action(alarm: Alarm) -> &'static str {
    match alarm {
        Alarm::None => "raise no alarm",
        Alarm::Warn => "warn",
        Alarm::Nospace => "raise NOSPACE, which stops all puts",
    }
}

/// Adds the backup that a plan asks for. `backups` stays sorted by id.
pub(super) fn add_backup(backups: &mut Vec<ExistingBackup>, action: &BackupAction, ctx: Ctx, db_bytes: u64) {
    let (kind, base, bytes) = match (action, tip(backups)) {
        (BackupAction::Nothing, _) => return,
        (BackupAction::Increment(_), Some(tip)) => (BackupKind::Increment, Some(tip.id.clone()), 1),
        (BackupAction::Full | BackupAction::Increment(_), _) => (BackupKind::Full, None, db_bytes),
    };
    let Ctx { now_ms: taken_ms, revision, raft_index: index, .. } = ctx;
    let id = BackupId { taken_ms, revision: Revision(revision), kind }.to_string();
    let position = backups.partition_point(|backup| backup.id < id);
    backups
        .insert(position, ExistingBackup { id, base, revision, index, branch: 0, taken_ms, bytes, is_verified: true });
}

fn some_of(names: &[String]) -> String {
    if names.len() <= NAMED_MAX {
        return names.join(", ");
    }
    format!("{}, and {} more", names[..NAMED_MAX].join(", "), names.len() - NAMED_MAX)
}
