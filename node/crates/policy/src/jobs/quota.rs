//! The quota job: calls the quota plugins with the cluster's usage, and proposes their decision.
//! [`super::periodic_plugins`] determines which plugins are called, and when.
//!
//! A decision that changes anything becomes a Raft entry. From then on every member enforces its limits and its alarm.
//! The quota of `--quota-backend-bytes`, or one that an operator has set, applies in addition, whatever a plugin
//! decides. So a plugin that fails needs no fallback, and its last decision stays.

use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_base::size::size_text;
use kuorum_base::{info, metrics, warn};
use kuorum_plugin_host::quota::{Alarm, Decision, Input, MemberUsage, PrefixUsage, QuotaResult};
use kuorum_plugin_host::{Ctx, Manifest, PluginFailure, PluginState, PolicyKind, PreparedPlugin, notices_text};
use kuorum_proto::kuorum::v1::{PrefixLimit, QuotaAlarm, QuotaDecision, SpaceResponse, quota_command};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::held_back::{HeldBack, PlanPart};
use kuorum_state::policy::plan::{self, ScheduleFallback};
use kuorum_store::mvcc::Usage;
use kuorum_wal::Term;

use super::JobContext;
use super::compaction_plan::MemberRpcs;
use super::periodic_plugins::{self, LogDeduplicator, PeriodicCall, PeriodicPolicy};
use super::plugin_state::WithState;
use crate::loaded_plugins::{ActivePlugin, tail};

/// The shortest time for which an alarm stays raised. Without it, the alarm would flap near a plugin's threshold.
const ALARM_MS_MIN: u32 = 5_000;

/// Runs the job until the future is dropped.
pub async fn run(context: Arc<JobContext>, rpcs: Arc<impl MemberRpcs>) {
    let (hold, logged) = (AlarmHold::default(), LogDeduplicator::default());
    let job = QuotaJob { context: Arc::clone(&context), rpcs, hold, logged };
    periodic_plugins::run(context, ScheduleFallback::default(), job).await;
}

struct QuotaJob<R> {
    context: Arc<JobContext>,
    rpcs: Arc<R>,
    hold: AlarmHold,
    /// The last logged decision of each plugin in shadow mode.
    logged: LogDeduplicator,
}

impl<R: MemberRpcs> PeriodicPolicy for QuotaJob<R> {
    const KIND: PolicyKind = PolicyKind::Quota;
    type Stats = Vec<MemberUsage>;
    type Answer = QuotaResult;

    fn begin(&mut self, is_new_term: bool) {
        if is_new_term {
            (self.hold, self.logged) = (AlarmHold { since_ms: self.context.now_ms() }, LogDeduplicator::default());
        }
        // Apply clears the decision of a plugin that is switched off, but cannot see that a new revision has no quota
        // policy.
        let has_decision = self.context.registry.quota().decision().is_some();
        if has_decision && self.context.loaded_plugins.table().decider(PolicyKind::Quota).is_none() {
            self.propose(QuotaDecision::default(), self.context.consensus.status().term);
        }
    }

    async fn collect_stats(&self) -> Vec<MemberUsage> {
        usage(&self.context, &self.rpcs).await
    }

    fn call(
        context: &JobContext,
        call: &PeriodicCall<Self::Stats>,
        state: &mut PluginState,
    ) -> Result<QuotaResult, PluginFailure> {
        let PeriodicCall { active, prepared, ctx, stats: members, .. } = call;
        with_input(context, prepared, *ctx, members, |input| {
            let recorded = WithState::new(input, state);
            let decided = prepared.quota(input, state);
            let answer = decided.as_ref().map(|decided| &decided.decision);
            context.loaded_plugins.recorders().record_call(PolicyKind::Quota, active, &recorded, answer);
            decided
        })
    }

    async fn execute(&mut self, call: &PeriodicCall<Self::Stats>, decided: QuotaResult, cpu_ms: u64) -> u64 {
        let (PeriodicCall { active, prepared, ctx, .. }, QuotaResult { decision, spent }) = (call, &decided);
        let text = decision_text(decision);
        metrics::get().count_quota_decision(&active.name, mode_label(active), alarm_text(decision.alarm));
        let QuotaStep { change, pause_ms, held_back } = if active.is_enforced() {
            let before = self.context.registry.quota().decision().unwrap_or_default();
            self.hold.step(&before, &active.name, active.revision, decision, cpu_ms, self.context.now_ms())
        } else {
            QuotaStep::without_effect(decision, cpu_ms)
        };
        let line = tail::with_held_back(&text, held_back) + &notices_text(&active.notices(Self::KIND));
        call.broadcast::<Self>(&self.context, Ok((line, *spent)), pause_ms);
        if active.is_enforced() {
            if let Some(change) = change {
                info!("a plugin decides", plugin = active.name.as_str(), revision = active.revision, decision = text);
                self.propose(QuotaDecision { at_ms: unix_ms(), ..change }, Term::new(ctx.raft_term));
            }
            return pause_ms;
        }
        let summary = format!("{:?} {}", decision.alarm, decision.limits.len());
        if self.logged.is_new(self.context.now_ms(), &active.name, &summary) && prepared.may_log() {
            let (plugin, revision) = (active.name.as_str(), active.revision);
            info!("a plugin in shadow would decide", plugin = plugin, revision = revision, decision = text);
        }
        pause_ms
    }

    fn inputs_text(context: &JobContext, call: &PeriodicCall<Self::Stats>) -> String {
        let in_use = size_text(call.stats.iter().map(|usage| usage.in_use_bytes).max().unwrap_or(0));
        let free = size_text(call.stats.iter().map(|usage| usage.disk_free_bytes).min().unwrap_or(0));
        let (quota, members) = (context.quota_text(), call.stats.len());
        format!("on {members} members, up to {in_use} in use and at least {free} of free disk; {quota}")
    }

    fn count_failed(active: &ActivePlugin) {
        metrics::get().count_quota_decision(&active.name, mode_label(active), "failed");
    }
}

impl<R> QuotaJob<R> {
    fn propose(&self, decision: QuotaDecision, term: Term) {
        let command = Admitter::quota(quota_command::Change::Decide(decision));
        if let Err(refusal) = self.context.consensus.propose_in_term(command, term) {
            warn!("a quota decision is postponed", error = refusal.to_string());
        }
    }
}

pub(super) async fn usage(context: &JobContext, rpcs: &Arc<impl MemberRpcs>) -> Vec<MemberUsage> {
    usage_of(&rpcs.spaces(context.members.without_standbys()).await)
}

/// Returns the sizes in the members' answers.
pub(crate) fn usage_of(answers: &[(MemberId, SpaceResponse)]) -> Vec<MemberUsage> {
    let mut usage = Vec::new();
    for &(MemberId(member), SpaceResponse { db_bytes, in_use_bytes, disk_free_bytes, .. }) in answers {
        usage.push(MemberUsage { member, db_bytes, in_use_bytes, disk_free_bytes });
    }
    usage
}

/// Makes a plugin's input on this member, and passes it to `call`.
pub(super) fn with_input(
    context: &JobContext,
    prepared: &PreparedPlugin,
    ctx: Ctx,
    members: &[MemberUsage],
    call: impl FnOnce(&Input<'_>) -> Result<QuotaResult, PluginFailure>,
) -> Result<QuotaResult, PluginFailure> {
    if members.is_empty() {
        // A plugin would take that for an empty store.
        let text = "no member has reported its size in time".to_owned();
        return Err(PluginFailure::Transient { text, retry_ms: 0 });
    }
    let store = context.store.get();
    let stats = QuotaStats {
        quota_bytes: context.admitter.quota_bytes().unwrap_or(0),
        members,
        usage_below: &|prefix| store.usage_below(prefix),
        growth_bytes_per_s: metrics::get().recent.growth_bytes_per_s(),
        raised: raised_alarm(&context.registry.quota().decision().unwrap_or_default(), context.alarms.no_space()),
    };
    stats.with_input(prepared.manifest(), ctx, call)
}

/// The figures from which a quota plugin's input is made, on a member and in the simulator.
pub(crate) struct QuotaStats<'a> {
    pub(crate) quota_bytes: u64,
    pub(crate) members: &'a [MemberUsage],
    pub(crate) usage_below: &'a dyn Fn(&[u8]) -> Usage,
    pub(crate) growth_bytes_per_s: i64,
    pub(crate) raised: Alarm,
}

impl QuotaStats<'_> {
    /// Makes the input for the plugin with this manifest, and passes it to `call`.
    pub(crate) fn with_input<R>(&self, manifest: &Manifest, ctx: Ctx, call: impl FnOnce(&Input<'_>) -> R) -> R {
        let Self { quota_bytes, members, usage_below, growth_bytes_per_s, raised } = *self;
        let mut prefixes = Vec::new();
        for prefix in manifest.quota_prefixes() {
            let Usage { keys, bytes } = usage_below(&prefix.0);
            prefixes.push(PrefixUsage { prefix: &prefix.0, keys, bytes });
        }
        call(&Input { ctx, quota_bytes, members, prefixes: &prefixes, growth_bytes_per_s, raised })
    }
}

/// Returns the alarm that is active, whoever raised it.
pub(crate) fn raised_alarm(decision: &QuotaDecision, is_nospace: bool) -> Alarm {
    match decision.alarm() {
        _ if is_nospace => Alarm::Nospace,
        QuotaAlarm::Warn => Alarm::Warn,
        // An operator has disarmed NOSPACE.
        QuotaAlarm::None | QuotaAlarm::Nospace => Alarm::None,
    }
}

/// The effects of a decision, on a member and in the simulator.
pub(crate) struct QuotaStep {
    /// The decision to propose, without its time. `None` if it equals the active one.
    pub(crate) change: Option<QuotaDecision>,
    /// The pause before the next call.
    pub(crate) pause_ms: u64,
    pub(crate) held_back: Vec<HeldBack>,
}

impl QuotaStep {
    fn without_effect(decision: &Decision, cpu_ms: u64) -> Self {
        let (pause_ms, changed_pause) = plan::pause_ms(decision.next_call_in_ms, cpu_ms);
        Self { change: None, pause_ms, held_back: changed_pause.into_iter().collect() }
    }
}

/// Keeps an alarm for a while once it is raised.
#[derive(Default)]
pub(crate) struct AlarmHold {
    /// When the alarm was last raised or found raised, in monotonic time.
    since_ms: u64,
}

impl AlarmHold {
    /// Compares the decision of a plugin's revision with the active one, and applies the guard rails.
    pub(crate) fn step(
        &mut self,
        before: &QuotaDecision,
        plugin: &str,
        revision: u64,
        decision: &Decision,
        cpu_ms: u64,
        now_ms: u64,
    ) -> QuotaStep {
        let wanted = match decision.alarm {
            Alarm::None => QuotaAlarm::None,
            Alarm::Warn => QuotaAlarm::Warn,
            Alarm::Nospace => QuotaAlarm::Nospace,
        };
        let alarm = self.decide(before.alarm(), wanted, now_ms);
        let limits = decision.limits.iter().map(|limit| PrefixLimit {
            prefix: limit.prefix.clone().into(),
            max_keys: limit.max_keys,
            max_bytes: limit.max_bytes,
        });
        let mut limits: Vec<PrefixLimit> = limits.collect();
        // The order of limits has no meaning, and a plugin may change it from call to call.
        limits.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        let is_same = (before.plugin.as_str(), before.revision, before.alarm(), &before.limits)
            == (plugin, revision, alarm, &limits);
        let change = (!is_same).then(|| {
            let (plugin, reason) = (plugin.to_owned(), decision.reason.clone());
            QuotaDecision { plugin, revision, alarm: alarm.into(), limits, reason, at_ms: 0 }
        });
        // A proposal may be lost. The next call detects that.
        let next_call_in_ms =
            decision.next_call_in_ms.min(if alarm == wanted && is_same { u32::MAX } else { ALARM_MS_MIN });
        let held_back = HeldBack { part: PlanPart::LowerAlarm, reason: "an alarm lasts at least five seconds" };
        let mut held_back = Vec::from_iter((alarm != wanted).then_some(held_back));
        held_back.extend(plan::pause_ms(decision.next_call_in_ms, cpu_ms).1);
        QuotaStep { change, pause_ms: plan::pause_ms(next_call_in_ms, cpu_ms).0, held_back }
    }

    /// Returns the alarm to propose. A higher one applies at once, a lower one only after [`ALARM_MS_MIN`].
    fn decide(&mut self, active: QuotaAlarm, wanted: QuotaAlarm, now_ms: u64) -> QuotaAlarm {
        if wanted > active {
            self.since_ms = now_ms;
        }
        let is_held = now_ms < self.since_ms + u64::from(ALARM_MS_MIN);
        if is_held { wanted.max(active) } else { wanted }
    }
}

fn mode_label(active: &ActivePlugin) -> &'static str {
    if active.is_enforced() { "enforce" } else { "shadow" }
}

pub(crate) fn alarm_text(alarm: Alarm) -> &'static str {
    match alarm {
        Alarm::None => "none",
        Alarm::Warn => "warn",
        Alarm::Nospace => "nospace",
    }
}

/// Formats a decision for the log line and for `plugin tail`.
fn decision_text(decision: &Decision) -> String {
    format!("alarm {}; {} limits; {}", alarm_text(decision.alarm), decision.limits.len(), decision.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_raised_at_once_and_does_not_flap() {
        use QuotaAlarm::{None, Nospace, Warn};
        let mut hold = AlarmHold::default();
        let min = u64::from(ALARM_MS_MIN);
        assert_eq!(hold.decide(None, Warn, 10_000), Warn);
        assert_eq!(hold.decide(Warn, None, 10_001), Warn);
        assert_eq!(hold.decide(Warn, Nospace, 12_000), Nospace);
        assert_eq!(hold.decide(Nospace, Warn, 11_999 + min), Nospace);
        assert_eq!(hold.decide(Nospace, Warn, 12_000 + min), Warn);
        assert_eq!(hold.decide(Warn, None, 12_001 + min), None);
    }
}
