//! The compaction planning job: calls the compaction plugins for what to compact and which members to defragment, and
//! executes the plan. [`super::periodic_plugins`] determines which plugins are called, and when.
//!
//! A plan is clamped by the guard rails of `policy::plan`. A compaction is proposed in the leader's term, so a deposed
//! leader compacts nothing. While the enforced plugin gives no answer, history is kept until `plan::falls_back`.

mod defragmentation;
mod input;

use std::sync::Arc;

use kuorum_base::clock::{date, unix_ms};
use kuorum_base::size::size_text;
use kuorum_base::{info, metrics, warn};
use kuorum_plugin_host::{
    CompactionResult, Input, LastBackup, LastRun, MemberSpace, Plan, PluginFailure, PluginState, PolicyKind,
    PreparedPlugin, notices_text,
};
use kuorum_proto::etcdserverpb::CompactionRequest;
use kuorum_proto::kuorum::v1::{
    PluginReleaseHistoryRequest, PluginStanding, SpaceResponse, StoredPluginState, plugin_command,
};
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::clock_jump::{ClockJump, ClockReading};
use kuorum_state::policy::held_back::{HeldBack, PlanPart};
use kuorum_state::policy::plan::{self, ClampedCompaction, CompactionBounds, DefragOrder, ScheduleFallback};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Term;

use self::defragmentation::{check_space, defragment_round};
pub(crate) use self::input::{LeaderStats, PlanningStats, versions};
use super::periodic_plugins::{self, LogDeduplicator, PeriodicCall, PeriodicPolicy};
use super::plugin_state::WithState;
use super::{JobContext, blocking, history_hold};
use crate::loaded_plugins::waits::HoldReview;
use crate::loaded_plugins::{ActivePlugin, ScheduleKey, tail};

/// The leader's RPCs to the members, itself included.
pub trait MemberRpcs: 'static {
    /// Queries the members' sizes and load. Members that do not answer in time are omitted.
    fn spaces(self: &Arc<Self>, members: Vec<MemberId>) -> impl Future<Output = Vec<(MemberId, SpaceResponse)>>;

    /// Queries all members for the status of their active plugins. Members that do not answer in time are omitted.
    fn standings(self: &Arc<Self>) -> impl Future<Output = Vec<PluginStanding>>;

    /// Defragments a member's store, and waits for the result up to a timeout.
    fn defragment(&self, member: MemberId) -> impl Future<Output = Result<(), Refusal>>;
}

/// Runs the job until the future is dropped.
pub async fn run(context: Arc<JobContext>, rpcs: Arc<impl MemberRpcs>, fallback: ScheduleFallback) {
    let clock = ClockJump::new(context.read_clocks());
    context.loaded_plugins.waits().set_clock(clock);
    let job = CompactionJob {
        context: Arc::clone(&context),
        rpcs,
        last: None,
        holders: 0,
        defragments_from_ms: 0,
        clock,
        logged: LogDeduplicator::default(),
    };
    periodic_plugins::run(context, fallback, job).await;
}

/// Returns true if a compaction plugin is enforced, and this member would not let it compact because its wall clock has
/// jumped ahead.
pub fn is_clock_distrusted(context: &JobContext) -> bool {
    if context.loaded_plugins.table().decider(PolicyKind::Compaction).is_none() {
        return false;
    }
    let (db_bytes, quota_bytes) = context.admitter.space();
    let is_near_quota = plan::is_near_quota(db_bytes, quota_bytes);
    context.loaded_plugins.waits().is_clock_distrusted(|| context.read_clocks(), is_near_quota)
}

struct CompactionJob<R> {
    context: Arc<JobContext>,
    rpcs: Arc<R>,
    /// The last compaction of the enforced revision in this term.
    last: Option<LastCompaction>,
    /// The number of replaced policies that held history at the last poll.
    holders: usize,
    /// No member is defragmented before this time. The delay grows with the duration of the last round.
    defragments_from_ms: u64,
    clock: ClockJump,
    /// The last logged plans that compact nothing, and the last logged members that were skipped.
    logged: LogDeduplicator,
}

struct HeldPlan {
    planned: CompactionResult,
    /// See [`history_hold::bound`].
    held_from: Option<Revision>,
}

struct LastCompaction {
    plugin: ScheduleKey,
    run: LastRun,
    started_ms: u64,
    freed_before: u64,
    is_done: bool,
}

#[derive(serde::Serialize)]
struct RecordedInput<'a> {
    #[serde(flatten)]
    input: &'a Input<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_verified_backup: Option<LastBackup>,
}

impl<R: MemberRpcs> PeriodicPolicy for CompactionJob<R> {
    const KIND: PolicyKind = PolicyKind::Compaction;
    type Stats = PlanningStats;
    type Answer = HeldPlan;

    fn begin(&mut self, is_new_term: bool) {
        if is_new_term {
            (self.last, self.logged) = (None, LogDeduplicator::default());
        }
        let table = self.context.loaded_plugins.table();
        let decider = table.decider(Self::KIND);
        self.last.take_if(|last| decider.is_none_or(|decider| decider.schedule_key() != last.plugin));
        self.update_last_run();
        if let Some(decider) = decider {
            self.end_hold_near_quota();
            self.compact_pending(decider);
        }
    }

    /// Returns whether the plugins are due early. A plan that was held back need not wait for its next call.
    fn is_due_early(&mut self) -> bool {
        let holders = history_hold::holders(&self.context).len();
        holders < std::mem::replace(&mut self.holders, holders)
    }

    async fn collect_stats(&self) -> PlanningStats {
        let mut stats = PlanningStats::collect(&self.context, &self.rpcs).await;
        stats.last = self.last.as_ref().map(|last| last.run);
        stats
    }

    fn call(
        context: &JobContext,
        call: &PeriodicCall<PlanningStats>,
        state: &mut PluginState,
    ) -> Result<HeldPlan, PluginFailure> {
        let PeriodicCall { active, prepared, ctx, stats, .. } = call;
        let mut input = stats.input(context, *ctx);
        if !active.is_enforced() {
            input.last = None;
        }
        let recorded = WithState::new(RecordedInput { input: &input, last_verified_backup: stats.verified }, state);
        let outcome = prepared.compaction(&input, stats.verified, state);
        let answer = outcome.as_ref().map(|planned| &planned.plan);
        context.loaded_plugins.recorders().record_call(PolicyKind::Compaction, active, &recorded, answer);
        let planned = outcome?;

        let mut held_from = None;
        if active.is_enforced() && planned.plan.compact_to.is_some() {
            held_from = history_hold::bound(context, |replaced| stats.would_compact_to(context, replaced, *ctx));
        }
        Ok(HeldPlan { planned, held_from })
    }

    fn add_pending(&mut self, call: &PeriodicCall<PlanningStats>, answer: &HeldPlan, record: &mut StoredPluginState) {
        let mut bounds = call.stats.rails(&self.context.store.get(), &call.ctx).bounds;
        bounds.is_clock_distrusted = self.distrusts(call.began);
        if let Some(to) = bounds.pending(answer.planned.plan.compact_to.map(Revision)) {
            record.compact_to = to.0;
        }
    }

    async fn execute(&mut self, call: &PeriodicCall<PlanningStats>, answer: HeldPlan, cpu_ms: u64) -> u64 {
        let PeriodicCall { active, prepared, ctx, began, stats } = call;
        let CompactionResult { plan, spent } = &answer.planned;
        if active.is_enforced() {
            self.review_hold(call).await;
        }
        let store = self.context.store.get();
        let defrag_wait_ms = self.defragments_from_ms.saturating_sub(self.context.now_ms());
        let mut rails = GuardRails { defrag_wait_ms, ..stats.rails(&store, ctx) };
        rails.bounds.is_clock_distrusted = self.distrusts(*began);
        rails.bounds.held_from = answer.held_from;
        let CompactionStep { clamped, round, pause_ms, held_back } = rails.step(plan, cpu_ms);
        let plans = metrics::get().plans(&active.name);
        let is_enforced = active.is_enforced();
        if is_enforced && !self.is_enforced_now(active) {
            // The plugin was switched off or replaced during the call.
            return pause_ms;
        }
        let outcomes = if is_enforced { &plans.enforced } else { &plans.shadow };
        match (clamped.clamped_by, clamped.to) {
            (Some(_), _) => outcomes.clamped.increment(1),
            (None, Some(_)) => outcomes.compacted.increment(1),
            (None, None) => outcomes.nothing.increment(1),
        }
        let text = tail::with_held_back(&plan_text(plan, clamped.to, clamped.clamped_by), held_back)
            + &notices_text(&active.notices(Self::KIND));
        call.broadcast::<Self>(&self.context, Ok((text, *spent)), pause_ms);
        self.log_plan(active, prepared, plan, clamped);
        if is_enforced {
            if let Some(to) = clamped.to {
                self.compact(active, &store, to, Term::new(ctx.raft_term));
            }
            self.defragment(active, round, &stats.members, Term::new(ctx.raft_term)).await;
        }
        pause_ms
    }

    fn inputs_text(context: &JobContext, call: &PeriodicCall<PlanningStats>) -> String {
        let Input { ctx, in_use_bytes, writes_per_s, slowest_watcher, timeline, .. } =
            call.stats.input(context, call.ctx);
        let mut parts = vec![
            format!("revision {}, compacted to {}", ctx.revision, ctx.compact_revision.max(0)),
            format!("{} in use, {}, {writes_per_s} writes/s", size_text(in_use_bytes), context.quota_text()),
        ];
        parts.extend(timeline.first().map(|mark| format!("timeline from {}", date::text(mark.at_ms))));
        parts.extend(slowest_watcher.map(|revision| format!("slowest watcher at {revision}")));
        parts.push(match call.stats.verified {
            Some(backup) => format!("verified backup at {}", backup.revision),
            None => "no verified backup".to_owned(),
        });
        parts.join(", ")
    }

    fn count_failed(active: &ActivePlugin) {
        let plans = metrics::get().plans(&active.name);
        let outcomes = if active.is_enforced() { plans.enforced } else { plans.shadow };
        outcomes.failed.increment(1);
    }
}

impl<R: MemberRpcs> CompactionJob<R> {
    /// Compares the enforced plugin with the policies that hold history, once after each change.
    async fn review_hold(&self, call: &PeriodicCall<PlanningStats>) {
        let holders = history_hold::holders(&self.context);
        let decider = call.active.identity().clone();
        if self.context.loaded_plugins.waits().is_reviewed(&holders, &decider) {
            return;
        }
        let (context, stats) = (Arc::clone(&self.context), Arc::clone(&call.stats));
        let (plugin, ctx) = (call.prepared.clone(), call.ctx);
        blocking(move || {
            let (needless, needed) =
                holders.into_iter().partition(|old| history_hold::is_needless(&context, &stats, (old, &plugin), ctx));
            context.loaded_plugins.waits().set_review(HoldReview { decider, needed, needless });
        })
        .await;
    }

    fn end_hold_near_quota(&self) {
        let JobContext { admitter, consensus, .. } = &*self.context;
        let (db_bytes, quota_bytes) = admitter.space();
        if !plan::is_near_quota(db_bytes, quota_bytes) {
            return;
        }
        let Some(holder) = history_hold::holders(&self.context).pop() else { return };
        warn!(
            "the quota is nearly used up, so the history of the replaced compaction policy is no longer held",
            "db-bytes" = db_bytes
        );
        let release = plugin_command::Change::ReleaseHistory(PluginReleaseHistoryRequest { name: holder.successor });
        // If the proposal is refused or lost, the next poll repeats it.
        admitter
            .plugin(release, None)
            .and_then(|command| consensus.propose_in_term(command, consensus.status().term))
            .ok();
    }

    /// Completes the compaction that came with the plugin's state, once the guard rails allow all of it.
    fn compact_pending(&mut self, decider: &ActivePlugin) {
        let stored = self.context.registry.stored_state(&decider.name, decider.revision, Self::KIND.as_str());
        let (store, to) = (self.context.store.get(), Revision(stored.compact_to));
        let is_due = stored.revision == decider.revision && to.0 > store.compacted().0.max(0);
        let is_proposed = self
            .last
            .as_ref()
            .is_some_and(|last| last.run.to >= to.0 && self.context.now_ms() < last.started_ms + plan::RETRY_MS);
        if !is_due || is_proposed {
            return;
        }
        let marks = self.context.registry.timeline().marks();
        let now = self.context.read_clocks();
        let mut bounds = CompactionBounds::new(store.compacted(), store.revision(), &marks, now.clock_ms);
        bounds.is_clock_distrusted = self.distrusts(now);
        // A replaced plugin is asked only beside a call.
        bounds.held_from = history_hold::bound(&self.context, |_| None);
        if bounds.clamp(Some(to)).to == Some(to) && self.is_enforced_now(decider) {
            info!("a plugin's delayed compaction begins", plugin = decider.name.as_str(), revision = to.0);
            let remark = format!("the delayed compaction to {} begins", to.0);
            self.context.loaded_plugins.broadcaster().remark(decider, Self::KIND, remark);
            self.compact(decider, &store, to, self.context.consensus.status().term);
        }
    }

    /// Returns whether the wall-clock time of a reading is in doubt. Warns when that begins.
    fn distrusts(&mut self, reading: ClockReading) -> bool {
        let was_distrusted = self.clock.is_distrusted();
        let (db_bytes, quota_bytes) = self.context.admitter.space();
        self.clock.observe(reading, plan::is_near_quota(db_bytes, quota_bytes));
        self.context.loaded_plugins.waits().set_clock(self.clock);
        if self.clock.is_distrusted() && !was_distrusted {
            warn!("the clock has jumped ahead, so no plugin compacts for up to 12 hours; correct it if it is wrong");
        }
        self.clock.is_distrusted()
    }

    /// Logs a plan. A plan that changes nothing is logged only if it differs from the last one.
    fn log_plan(&mut self, active: &ActivePlugin, prepared: &PreparedPlugin, plan: &Plan, clamped: ClampedCompaction) {
        let is_enforced = active.is_enforced();
        if plan.compact_to.is_none() && plan.defragment.is_empty() {
            return;
        }
        let summary = match (is_enforced, clamped) {
            (true, ClampedCompaction { to: None, clamped_by, .. }) => format!("{clamped_by:?} {:?}", plan.defragment),
            (true, _) => String::new(),
            (false, ClampedCompaction { to, .. }) => format!("{:?} {to:?} {:?}", plan.compact_to, plan.defragment),
        };
        let is_new = summary.is_empty() || self.logged.is_new(self.context.now_ms(), &active.name, &summary);
        if !is_new || !prepared.may_log() {
            return;
        }
        info!(
            if is_enforced { "a plugin plans" } else { "a plugin in shadow would plan" },
            plugin = active.name.as_str(),
            revision = active.revision,
            "compact-to" = plan.compact_to.unwrap_or(0),
            "may-compact-to" = clamped.to.map_or(0, |to| to.0),
            "clamped-by" = clamped.clamped_by.unwrap_or(""),
            defragment = plan.defragment.len(),
            reason = plan.reason.as_str()
        );
    }

    fn is_enforced_now(&self, active: &ActivePlugin) -> bool {
        self.context.registry.enforced_revision(&active.name) == Some(active.revision)
    }

    fn compact(&mut self, active: &ActivePlugin, store: &Store, to: Revision, term: Term) {
        let request = CompactionRequest { revision: to.0, physical: false };
        let command = self.context.admitter.compact(request);
        if let Err(refusal) = command.and_then(|command| self.context.consensus.propose_in_term(command, term)) {
            warn!("a planned compaction is postponed", revision = to.0, error = refusal.to_string());
            let remark = format!("the compaction to {} is postponed: {refusal}", to.0);
            self.context.loaded_plugins.broadcaster().remark(active, PolicyKind::Compaction, remark);
            return;
        }
        let run = LastRun { to: to.0, at_ms: unix_ms(), took_ms: 0, freed_bytes: 0 };
        let (started_ms, freed_before) = (self.context.now_ms(), store.freed_bytes());
        self.last =
            Some(LastCompaction { plugin: active.schedule_key(), run, started_ms, freed_before, is_done: false });
    }

    /// Records the duration of the last compaction and the bytes that it freed here, once it has finished.
    fn update_last_run(&mut self) {
        let now_ms = self.context.now_ms();
        let freed = self.context.store.get().freed_bytes();
        let Some(last) = self.last.as_mut().filter(|last| !last.is_done) else { return };
        if *self.context.compacted.borrow() >= last.run.to {
            last.is_done = true;
            last.run.took_ms = u32::try_from(now_ms - last.started_ms).unwrap_or(u32::MAX);
            last.run.freed_bytes = freed.saturating_sub(last.freed_before);
        }
    }

    async fn defragment(&mut self, active: &ActivePlugin, round: DefragOrder, members: &[MemberSpace], term: Term) {
        let started_ms = self.context.now_ms();
        // The plugin may name the same members every second for as long as the delay lasts.
        if self.logged.is_new(started_ms, &format!("members of {}", active.name), &format!("{:?}", round.skipped)) {
            for (member, reason) in round.skipped {
                info!("a member is not defragmented", member = member.to_string(), reason = reason);
            }
        }
        let leads = || {
            let status = self.context.consensus.status();
            status.is_settled && status.term == term
        };
        let may_continue = || leads() && self.is_enforced_now(active);
        let all = members.iter().map(|space| MemberId(space.member)).collect();
        let (done, failed) = defragment_round(&self.rpcs, all, &round.members, may_continue).await;
        if done + failed > 0 {
            let plans = metrics::get().plans(&active.name);
            plans.defragmented.increment(done);
            plans.not_defragmented.increment(failed);
            let remark = format!("{done} members were defragmented, and {failed} could not be");
            self.context.loaded_plugins.broadcaster().remark(active, PolicyKind::Compaction, remark);
            let now_ms = self.context.now_ms();
            self.defragments_from_ms = now_ms + plan::throttle_ms(now_ms - started_ms);
        }
    }
}

/// The state that limits a plan.
pub(crate) struct GuardRails<'a> {
    pub(crate) bounds: CompactionBounds,
    pub(crate) members: &'a [MemberSpace],
    pub(crate) leader: MemberId,
    /// The time until the next defragmentation is allowed.
    pub(crate) defrag_wait_ms: u64,
}

/// The effects of a plan, on a member and in the simulator.
pub(crate) struct CompactionStep {
    pub(crate) clamped: ClampedCompaction,
    pub(crate) round: DefragOrder,
    /// The pause before the next call.
    pub(crate) pause_ms: u64,
    pub(crate) held_back: Vec<HeldBack>,
}

impl GuardRails<'_> {
    /// Decides what becomes of a plan whose call took `cpu_ms`.
    pub(crate) fn step(&self, plan: &Plan, cpu_ms: u64) -> CompactionStep {
        let clamped = self.bounds.clamp(plan.compact_to.map(Revision));
        let check = |member: MemberId| {
            check_space(self.members.iter().find(|space| space.member == member.0))?;
            if self.defrag_wait_ms > 0 { Err("the last defragmentation was too recent") } else { Ok(()) }
        };
        let round = plan::defrag_order(plan.defragment.iter().map(|member| MemberId(*member)), self.leader, check);
        let (pause_ms, changed_pause) = plan::pause_ms(plan.next_call_in_ms, cpu_ms);
        let skipped = round.skipped.iter();
        let skipped = skipped.map(|&(member, reason)| HeldBack { part: PlanPart::Defragmentation(member), reason });
        let held_back = clamped.held_back.into_iter().chain(skipped).chain(changed_pause).collect();
        CompactionStep { clamped, round, pause_ms, held_back }
    }
}

/// Formats a plan for `plugin tail`.
fn plan_text(plan: &Plan, allowed: Option<Revision>, clamped_by: Option<&str>) -> String {
    let compact = match (plan.compact_to, clamped_by) {
        (None, _) => "compact nothing".to_owned(),
        (Some(to), None) => format!("compact to {to}"),
        (Some(to), Some(by)) => {
            let allowed = allowed.map_or_else(|| "nothing".to_owned(), |allowed| allowed.0.to_string());
            format!("compact to {to}, limited by {by} to {allowed}")
        }
    };
    format!("{compact}; defragment {} members; {}", plan.defragment.len(), plan.reason)
}
