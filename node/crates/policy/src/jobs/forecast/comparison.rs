//! Finds out whether a policy keeps at least as much as the one that it replaces. Such a change needs no warning.
//!
//! Only a plugin knows what its code and its configuration mean. So both policies get the same inputs: the cluster's
//! own, and generated ones that cover years. The answer is no if a call fails or the time is used up. No guard depends
//! on the answer: history and backups are held after every change.

mod backups;
mod history;

use kuorum_base::clock::Stopwatch;
use kuorum_plugin_host::{Ctx, Input, LastBackup, Mark, MemberSpace, PolicyKind, with_cpu_ms};
use kuorum_proto::kuorum::v1::TimelineMark;
use kuorum_state::policy::backup::{BackupPlan, ExistingBackup};
use kuorum_store::mvcc::revision::Revision;

use self::history::GeneratedHistory;
use super::{CPU_MS_MAX, Forecast, TIME_MAX};
use crate::jobs::backup_plan::{PlanInput, ScheduleClocks};
use crate::jobs::compaction_plan::{PlanningStats, versions};

#[derive(Clone, Copy)]
enum Side {
    Old,
    New,
}

/// A policy, and the one that replaces it.
pub(in crate::jobs) struct Comparison<'a> {
    old: Forecast<'a>,
    new: Forecast<'a>,
    began: Stopwatch,
    cpu_ms: u64,
}

impl<'a> Comparison<'a> {
    pub(in crate::jobs) fn new(old: Forecast<'a>, new: Forecast<'a>) -> Self {
        Self { old, new, began: Stopwatch::start(), cpu_ms: 0 }
    }

    /// Returns true if the new compaction policy never goes further than the old one.
    pub(in crate::jobs) fn keeps_history(mut self, stats: &PlanningStats) -> bool {
        let present = Input { last: None, ..stats.input(self.new.context, self.new.start) };
        let mut target_now = |side| self.ask(side, |policy| policy.target(&present, stats.verified));
        let (Some(old), Some(new)) = (target_now(Side::Old), target_now(Side::New)) else { return false };
        if new > old.max(present.ctx.compact_revision) {
            return false;
        }
        history::keeps_as_much(present.ctx.now_ms, |side, generated| {
            self.ask(side, |policy| policy.generated_target(&present, generated))
        })
    }

    /// Returns true if the new schedule takes backups at least as often as the old one, and deletes none that it keeps.
    pub(in crate::jobs) fn keeps_backups(mut self, existing: &[ExistingBackup]) -> bool {
        let now_ms = self.new.start.now_ms;
        let keeps_as_much = backups::keeps_as_much(existing, now_ms, |side, backups, at_ms| {
            self.ask(side, |policy| policy.backup_plan(backups, at_ms))
        });
        // These calls jump back and forth in time, so they say nothing about a schedule that has a memory.
        keeps_as_much && !self.old.has_used_state() && !self.new.has_used_state()
    }

    /// Calls one of the policies. Returns `None` if it fails, or if the time is used up.
    fn ask<T>(&mut self, side: Side, call: impl FnOnce(&mut Forecast<'a>) -> Option<T>) -> Option<T> {
        // Each policy has the CPU time of a forecast.
        if self.cpu_ms > 2 * CPU_MS_MAX || self.began.elapsed() > TIME_MAX {
            return None;
        }
        let policy = match side {
            Side::Old => &mut self.old,
            Side::New => &mut self.new,
        };
        let (answer, took_ms) = with_cpu_ms(|| call(policy));
        self.cpu_ms += took_ms;
        answer
    }
}

impl Forecast<'_> {
    /// Returns the revision that the policy would compact to, or 0. Returns `None` if it fails.
    fn target(&mut self, input: &Input<'_>, verified: Option<LastBackup>) -> Option<i64> {
        self.renew_instance(PolicyKind::Compaction).ok()?;
        if let Some(instance) = &mut self.instance {
            return Some(instance.compaction(input, verified).ok()?.plan.compact_to.unwrap_or(0));
        }
        let mark = |mark: &Mark| TimelineMark { revision: mark.revision, at_ms: mark.at_ms };
        let marks = Vec::from_iter(input.timeline.iter().map(mark));
        let kept = self.context.flags.compaction.oldest_kept(Revision(input.ctx.revision), &marks, input.ctx.now_ms);
        Some(kept.map_or(0, |kept| kept.0))
    }

    /// The same for a generated history, in a cluster that is otherwise idle and like the `present` one.
    fn generated_target(&mut self, present: &Input<'_>, generated: &GeneratedHistory) -> Option<i64> {
        let ctx = Ctx { now_ms: generated.now_ms, revision: generated.revision, compact_revision: 0, ..present.ctx };
        let bytes = present.quota_bytes / 100 * generated.quota_percent;
        let filled = |member: &MemberSpace| MemberSpace { db_bytes: bytes, in_use_bytes: bytes, ..*member };
        let members = Vec::from_iter(present.members.iter().map(filled));
        let input = Input {
            ctx,
            timeline: &generated.timeline,
            versions: versions(present.live_keys, &ctx),
            db_bytes: bytes,
            in_use_bytes: bytes,
            writes_per_s: 0,
            slowest_watcher: generated.slowest_watcher,
            members: &members,
            p99_write_us: 0,
            p99_fsync_us: 0,
            ..*present
        };
        self.target(&input, generated.verified)
    }

    /// Returns the schedule's plan for these backups and a store that has changed. Returns `None` if it fails.
    fn backup_plan(&mut self, backups: &[ExistingBackup], now_ms: u64) -> Option<BackupPlan> {
        self.renew_instance(PolicyKind::BackupSchedule).ok()?;
        let schedule = self.context.flags.backups;
        let mut clocks = ScheduleClocks::resume(now_ms);
        clocks.track(backups, 0, now_ms, None);
        let state = PlanInput { has_changes: true, ..clocks.step((0, now_ms), schedule.keep_ms, backups) };
        let Some(instance) = &mut self.instance else { return Some(state.native_plan(&schedule)) };

        let db_bytes = self.context.store.get().sizes().allocated_bytes;
        let answer = state.with_input(Ctx { now_ms, ..self.start }, db_bytes, |input| instance.backup_schedule(input));
        Some(state.plan_of(answer.ok()?.0))
    }
}
