//! The quota thread: asks the plugins of quota how full the cluster is, and proposes what they decide.
//! [`super::asking`] says which plugins are asked, and when.
//!
//! A decision becomes an entry of the log if it changes anything. From then on every member enforces its limits, and its
//! alarm holds. The quota of `--quota-backend-bytes`, or the one that an operator has set, holds beside that, whatever a
//! plugin says. So nobody has to stand in for a plugin that fails, and its last decision stays.

use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam_channel::Receiver;
use kuorum_base::clock::{now_ms, unix_ms};
use kuorum_base::{info, metrics, warn};
use kuorum_plugin_host::quota::{Alarm, Decided, Decision, Input, MemberUsage, PrefixUsage};
use kuorum_plugin_host::{Ctx, Failure, Kind, Prepared};
use kuorum_proto::kuorum::v1::{PrefixLimit, QuotaAlarm, QuotaDecision, quota_command};
use kuorum_raft::consensus::Handle;
use kuorum_state::admission::Gate;
use kuorum_state::alarm::Alarms;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_state::policy::plan::StandIn;
use kuorum_state::policy::plugins::Registry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::Term;

use super::asking::{self, Said, Subject};
use super::planning::Neighbours;
use crate::roster::{Asked, Roster, Weight};

/// The shortest time that an alarm stays. Without it, a plugin near its threshold would raise and end the alarm all
/// the time.
const ALARM_MS_MIN: u32 = 5_000;

pub struct Parts {
    pub store: CurrentStore,
    pub consensus: Handle,
    pub gate: Gate,
    pub member: MemberId,
    pub members: Members,
    pub alarms: Alarms,
    pub registry: Registry,
    pub roster: Roster,
    pub neighbours: Box<dyn Neighbours>,
    /// The start of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after the call under way.
pub fn start(parts: Parts) -> std::io::Result<JoinHandle<()>> {
    let asking = asking::Parts {
        store: parts.store.clone(),
        consensus: parts.consensus.clone(),
        member: parts.member,
        registry: parts.registry.clone(),
        roster: parts.roster.clone(),
        stand_in: StandIn::default(),
        started: parts.started,
        stop: parts.stop.clone(),
    };
    asking::start("quota", asking, Deciding { parts, members: None, hold: Hold::default(), said: Said::default() })
}

struct Deciding {
    parts: Parts,
    /// The members' sizes. Fetched once in a look, before the first plugin is asked.
    members: Option<Vec<MemberUsage>>,
    hold: Hold,
    /// Decisions of plugins in shadow, as last logged.
    said: Said,
}

impl Subject for Deciding {
    const KIND: Kind = Kind::Quota;
    type Answer = Decided;

    fn begin(&mut self, is_new_term: bool) {
        self.members = None;
        if is_new_term {
            (self.hold, self.said) = (Hold { since_ms: self.now_ms() }, Said::default());
        }
        // Apply ends the decision of a plugin that is switched off. It can't know that a new revision decides no more.
        let is_left = self.parts.registry.quota().decision().is_some();
        if is_left && self.parts.roster.table().decider(Kind::Quota).is_none() {
            self.propose(QuotaDecision::default(), self.parts.consensus.status().term);
        }
    }

    fn ask(&mut self, asked: &Asked, prepared: &Prepared, ctx: Ctx) -> Result<Decided, Failure> {
        let members = self.members.take().unwrap_or_else(|| self.usage_of_members());
        if members.is_empty() {
            // To a plugin that would look like a store without data.
            return Err(Failure::Transient { text: "no member has told its size in time".to_owned(), retry_ms: 0 });
        }
        let store = self.parts.store.get();
        let prefixes = prepared.manifest().quota_prefixes().iter().map(|prefix| {
            let usage = store.usage_below(&prefix.0);
            PrefixUsage { prefix: &prefix.0, keys: usage.keys, bytes: usage.bytes }
        });
        let prefixes: Vec<PrefixUsage<'_>> = prefixes.collect();
        let input = Input {
            ctx,
            quota_bytes: self.parts.gate.quota_bytes().unwrap_or(0),
            members: &members,
            prefixes: &prefixes,
            growth_bytes_per_s: metrics::get().recent.growth_bytes_per_s(),
            raised: self.raised(),
        };
        let decided = prepared.quota(&input);
        let answer = decided.as_ref().map(|decided| &decided.decision);
        self.parts.roster.recorders().tell(Kind::Quota, asked, &input, answer);
        self.members = Some(members);
        decided
    }

    fn follow(&mut self, asked: &Asked, prepared: &Prepared, decided: &Decided, ctx: &Ctx) -> u32 {
        let Decided { decision, spent } = decided;
        let text = decision_text(decision);
        metrics::get().count_quota_decision(&asked.name, mode_of(asked), alarm_text(decision.alarm));
        self.parts.roster.broadcaster().send_plan(Kind::Quota, asked, Ok((&text, *spent)));
        if asked.weight == Weight::Enforced {
            return self.agree_on(asked, decision, Term::new(ctx.raft_term));
        }
        let what = format!("{:?} {}", decision.alarm, decision.limits.len());
        if self.said.is_news(self.now_ms(), &asked.name, &what) && prepared.may_log() {
            let (plugin, revision) = (asked.name.as_str(), asked.revision);
            info!("a plugin in shadow would decide", plugin = plugin, revision = revision, decision = text);
        }
        decision.next_call_in_ms
    }

    fn count_failed(&self, asked: &Asked) {
        metrics::get().count_quota_decision(&asked.name, mode_of(asked), "failed");
    }
}

impl Deciding {
    fn now_ms(&self) -> u64 {
        now_ms(self.parts.started)
    }

    /// Proposes a decision if it differs from the one in force. Returns when to ask again, in milliseconds.
    fn agree_on(&mut self, asked: &Asked, decision: &Decision, term: Term) -> u32 {
        let before = self.parts.registry.quota().decision().unwrap_or_default();
        let wanted = match decision.alarm {
            Alarm::None => QuotaAlarm::None,
            Alarm::Warn => QuotaAlarm::Warn,
            Alarm::Nospace => QuotaAlarm::Nospace,
        };
        let alarm = self.hold.decide(before.alarm(), wanted, self.now_ms());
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
        // A proposal may be lost. The next look finds out.
        if alarm == wanted && is_same { decision.next_call_in_ms } else { decision.next_call_in_ms.min(ALARM_MS_MIN) }
    }

    fn propose(&self, decision: QuotaDecision, term: Term) {
        let command = Gate::quota(quota_command::Change::Decide(decision));
        if let Err(refusal) = self.parts.consensus.propose_in_term(command, term) {
            warn!("a decision about the quota is put off", error = refusal.to_string());
        }
    }

    /// The alarm that is raised now, whoever raised it.
    fn raised(&self) -> Alarm {
        let decision = self.parts.registry.quota().decision().unwrap_or_default();
        match decision.alarm() {
            _ if self.parts.alarms.no_space() => Alarm::Nospace,
            QuotaAlarm::Warn => Alarm::Warn,
            // An operator has disarmed NOSPACE.
            QuotaAlarm::None | QuotaAlarm::Nospace => Alarm::None,
        }
    }

    fn usage_of_members(&self) -> Vec<MemberUsage> {
        let members = self.parts.members.list().into_iter().map(|member| member.id).collect();
        let spaces = self.parts.neighbours.spaces(members).into_iter();
        let usage = spaces.map(|(member, space)| MemberUsage {
            member: member.0,
            db_bytes: space.db_bytes,
            in_use_bytes: space.in_use_bytes,
            disk_free_bytes: space.disk_free_bytes,
        });
        usage.collect()
    }
}

/// Keeps an alarm for a while once it is raised.
#[derive(Default)]
struct Hold {
    /// When the alarm was last raised or found raised, by this process' clock.
    since_ms: u64,
}

impl Hold {
    /// The alarm to agree on. A higher one holds at once, a lower one only after [`ALARM_MS_MIN`].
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

/// The text of a decision, for the log and for those who follow the plugin.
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
