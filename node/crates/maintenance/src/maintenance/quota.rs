//! The quota job: calls the quota plugins with the cluster's usage, and proposes their decision.
//! [`super::asking`] determines which plugins are called, and when.
//!
//! A decision that changes anything becomes a Raft entry. From then on every member enforces its limits and its alarm. The
//! quota of `--quota-backend-bytes`, or one that an operator has set, applies in addition, whatever a plugin decides. So a
//! plugin that fails needs no fallback, and its last decision stays.

use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_base::{info, metrics, warn};
use kuorum_plugin_host::quota::{Alarm, Decided, Decision, Input, MemberUsage, PrefixUsage};
use kuorum_plugin_host::{Failure, Kind};
use kuorum_proto::kuorum::v1::{PrefixLimit, QuotaAlarm, QuotaDecision, quota_command};
use kuorum_state::admission::Gate;
use kuorum_state::policy::plan::StandIn;
use kuorum_wal::Term;

use super::asking::{self, PeriodicCall, Said, Subject};
use super::planning::MemberRpcs;
use super::scheduler::JobContext;
use crate::roster::{Asked, Weight};

/// The shortest time for which an alarm stays raised. Without it, the alarm would flap near a plugin's threshold.
const ALARM_MS_MIN: u32 = 5_000;

/// Runs the job until the future is dropped.
pub async fn run(context: Arc<JobContext>, rpcs: Arc<impl MemberRpcs>) {
    let deciding = Deciding { context: Arc::clone(&context), rpcs, hold: Hold::default(), said: Said::default() };
    asking::run(context, StandIn::default(), deciding).await;
}

struct Deciding<R> {
    context: Arc<JobContext>,
    rpcs: Arc<R>,
    hold: Hold,
    /// The last logged decision of each plugin in shadow mode.
    said: Said,
}

impl<R: MemberRpcs> Subject for Deciding<R> {
    const KIND: Kind = Kind::Quota;
    type Stats = Vec<MemberUsage>;
    type Answer = Decided;

    fn begin(&mut self, is_new_term: bool) {
        if is_new_term {
            (self.hold, self.said) = (Hold { since_ms: self.context.now_ms() }, Said::default());
        }
        // Apply clears the decision of a plugin that is switched off, but cannot see that a new revision has no quota policy.
        let is_left = self.context.registry.quota().decision().is_some();
        if is_left && self.context.roster.table().decider(Kind::Quota).is_none() {
            self.propose(QuotaDecision::default(), self.context.consensus.status().term);
        }
    }

    async fn collect_stats(&self) -> Vec<MemberUsage> {
        let members = self.context.members.list().into_iter().map(|member| member.id).collect();
        let usage = self.rpcs.spaces(members).await.into_iter().map(|(member, space)| MemberUsage {
            member: member.0,
            db_bytes: space.db_bytes,
            in_use_bytes: space.in_use_bytes,
            disk_free_bytes: space.disk_free_bytes,
        });
        usage.collect()
    }

    fn call(context: &JobContext, call: &PeriodicCall<Self::Stats>) -> Result<Decided, Failure> {
        let PeriodicCall { asked, prepared, ctx, stats: members } = call;
        if members.is_empty() {
            // A plugin would take that for an empty store.
            return Err(Failure::Transient { text: "no member has reported its size in time".to_owned(), retry_ms: 0 });
        }
        let store = context.store.get();
        let prefixes = prepared.manifest().quota_prefixes().iter().map(|prefix| {
            let usage = store.usage_below(&prefix.0);
            PrefixUsage { prefix: &prefix.0, keys: usage.keys, bytes: usage.bytes }
        });
        let prefixes: Vec<PrefixUsage<'_>> = prefixes.collect();
        let input = Input {
            ctx: *ctx,
            quota_bytes: context.gate.quota_bytes().unwrap_or(0),
            members: members.as_slice(),
            prefixes: &prefixes,
            growth_bytes_per_s: metrics::get().recent.growth_bytes_per_s(),
            raised: raised_alarm(context),
        };
        let decided = prepared.quota(&input);
        let answer = decided.as_ref().map(|decided| &decided.decision);
        context.roster.recorders().tell(Kind::Quota, asked, &input, answer);
        decided
    }

    async fn execute(&mut self, call: &PeriodicCall<Self::Stats>, decided: Decided) -> u32 {
        let (PeriodicCall { asked, prepared, ctx, .. }, Decided { decision, spent }) = (call, &decided);
        let text = decision_text(decision);
        metrics::get().count_quota_decision(&asked.name, mode_of(asked), alarm_text(decision.alarm));
        self.context.roster.broadcaster().send_plan(Kind::Quota, asked, Ok((&text, *spent)));
        if asked.weight == Weight::Enforced {
            return self.agree_on(asked, decision, Term::new(ctx.raft_term));
        }
        let what = format!("{:?} {}", decision.alarm, decision.limits.len());
        if self.said.is_news(self.context.now_ms(), &asked.name, &what) && prepared.may_log() {
            let (plugin, revision) = (asked.name.as_str(), asked.revision);
            info!("a plugin in shadow would decide", plugin = plugin, revision = revision, decision = text);
        }
        decision.next_call_in_ms
    }

    fn count_failed(asked: &Asked) {
        metrics::get().count_quota_decision(&asked.name, mode_of(asked), "failed");
    }
}

impl<R> Deciding<R> {
    /// Proposes a decision if it differs from the active one. Returns the delay before the next call, in milliseconds.
    fn agree_on(&mut self, asked: &Asked, decision: &Decision, term: Term) -> u32 {
        let before = self.context.registry.quota().decision().unwrap_or_default();
        let wanted = match decision.alarm {
            Alarm::None => QuotaAlarm::None,
            Alarm::Warn => QuotaAlarm::Warn,
            Alarm::Nospace => QuotaAlarm::Nospace,
        };
        let alarm = self.hold.decide(before.alarm(), wanted, self.context.now_ms());
        let limits = decision.limits.iter().map(|limit| PrefixLimit {
            prefix: limit.prefix.clone().into(),
            max_keys: limit.max_keys,
            max_bytes: limit.max_bytes,
        });
        let mut limits: Vec<PrefixLimit> = limits.collect();
        // The order of limits has no meaning, and a plugin may change it from call to call.
        limits.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        let is_same = (&before.plugin, before.revision, before.alarm(), &before.limits)
            == (&asked.name, asked.revision, alarm, &limits);
        if !is_same {
            let (plugin, revision) = (asked.name.as_str(), asked.revision);
            info!("a plugin decides", plugin = plugin, revision = revision, decision = decision_text(decision));
            let (plugin, revision, reason) = (asked.name.clone(), asked.revision, decision.reason.clone());
            let alarm = alarm.into();
            self.propose(QuotaDecision { plugin, revision, alarm, limits, reason, at_ms: unix_ms() }, term);
        }
        // A proposal may be lost. The next call detects that.
        if alarm == wanted && is_same { decision.next_call_in_ms } else { decision.next_call_in_ms.min(ALARM_MS_MIN) }
    }

    fn propose(&self, decision: QuotaDecision, term: Term) {
        let command = Gate::quota(quota_command::Change::Decide(decision));
        if let Err(refusal) = self.context.consensus.propose_in_term(command, term) {
            warn!("a quota decision is postponed", error = refusal.to_string());
        }
    }
}

/// The alarm that is active, whoever raised it.
fn raised_alarm(context: &JobContext) -> Alarm {
    match context.registry.quota().decision().unwrap_or_default().alarm() {
        _ if context.alarms.no_space() => Alarm::Nospace,
        QuotaAlarm::Warn => Alarm::Warn,
        // An operator has disarmed NOSPACE.
        QuotaAlarm::None | QuotaAlarm::Nospace => Alarm::None,
    }
}

/// Keeps an alarm for a while once it is raised.
#[derive(Default)]
struct Hold {
    /// When the alarm was last raised or found raised, in monotonic time.
    since_ms: u64,
}

impl Hold {
    /// The alarm to propose. A higher one applies at once, a lower one only after [`ALARM_MS_MIN`].
    fn decide(&mut self, in_force: QuotaAlarm, wanted: QuotaAlarm, now_ms: u64) -> QuotaAlarm {
        if wanted > in_force {
            self.since_ms = now_ms;
        }
        let is_held = now_ms < self.since_ms + u64::from(ALARM_MS_MIN);
        if is_held { wanted.max(in_force) } else { wanted }
    }
}

fn mode_of(asked: &Asked) -> &'static str {
    if asked.weight == Weight::Enforced { "enforce" } else { "shadow" }
}

fn alarm_text(alarm: Alarm) -> &'static str {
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
    fn an_alarm_is_raised_at_once_and_does_not_flicker() {
        use QuotaAlarm::{None, Nospace, Warn};
        let mut hold = Hold::default();
        let min = u64::from(ALARM_MS_MIN);
        assert_eq!(hold.decide(None, Warn, 10_000), Warn);
        assert_eq!(hold.decide(Warn, None, 10_001), Warn);
        assert_eq!(hold.decide(Warn, Nospace, 12_000), Nospace);
        assert_eq!(hold.decide(Nospace, Warn, 11_999 + min), Nospace);
        assert_eq!(hold.decide(Nospace, Warn, 12_000 + min), Warn);
        assert_eq!(hold.decide(Warn, None, 12_001 + min), None);
    }
}
