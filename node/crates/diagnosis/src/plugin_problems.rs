//! The problems of the active plugins on one member.

use std::collections::BTreeSet;

use kuorum_base::clock::date;
use kuorum_base::command::{Command, PluginAction};
use kuorum_base::metrics::FailingPlugin;
use kuorum_plugin_host::{DELIVERY, public_failure};
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{
    ClusterStatusResponse, CompactionOverride, MemberReport, MemberStatus, PluginCallFailure, PluginHealth, PluginMode,
    PluginStanding, PolicyStatus, Problem, ReplacedPolicy,
};
use kuorum_state::policy::plan::{FALLBACK_AFTER_HOURS, FALLBACK_QUOTA_PERCENT, falls_back};

use crate::codes::problem;
use crate::remedies::Remedies;

/// How long a guard's failure is shown while it answers other requests.
const GUARD_NOTE_MS: u64 = 600_000;

struct Subject<'a> {
    remedies: &'a Remedies<'a>,
    report: &'a MemberReport,
    policy: &'a PolicyStatus,
    standing: &'a PluginStanding,
}

pub(crate) fn find(remedies: &Remedies<'_>, report: &MemberReport) -> Vec<Problem> {
    let subjects = remedies
        .status
        .policies
        .iter()
        .filter_map(|policy| Some(Subject { remedies, report, policy, standing: standing_of(report, policy)? }));
    subjects
        .flat_map(|subject| {
            [subject.failing().or_else(|| subject.failed_request()), subject.unposted(), subject.script_warning()]
        })
        .flatten()
        .collect()
}

/// The ongoing failures of enforced plugins, for `/metrics`, which anybody may read.
pub fn failing_plugins(status: &ClusterStatusResponse) -> BTreeSet<FailingPlugin> {
    let mut all = BTreeSet::new();
    for policy in status.policies.iter().filter(|policy| policy.mode() == PluginMode::Enforce) {
        let standings = status.members.iter().filter_map(|member| standing_of(member.report.as_ref()?, policy));
        for standing in standings {
            for PluginCallFailure { kind, text, .. } in
                standing.call_failures.iter().filter(|failure| failure.is_ongoing)
            {
                let error = public_failure(&policy.name, text);
                all.insert(FailingPlugin { plugin: policy.name.clone(), kind: kind.clone(), error });
            }
        }
    }
    all
}

fn standing_of<'a>(report: &'a MemberReport, policy: &PolicyStatus) -> Option<&'a PluginStanding> {
    report.standings.iter().find(|standing| standing.name == policy.name && standing.revision == policy.revision)
}

impl Subject<'_> {
    fn title(&self) -> String {
        format!("revision {} of the plugin {}", self.policy.revision, self.policy.name)
    }

    fn command(&self, action: PluginAction) -> String {
        self.remedies.command(Command::Plugin { action, name: &self.policy.name })
    }

    fn failing(&self) -> Option<Problem> {
        let Self { remedies, report, policy, standing } = self;
        let failure = standing.call_failures.iter().find(|failure| failure.is_ongoing && failure.kind != DELIVERY);
        let state = match standing.health() {
            PluginHealth::Ok => &format!("has been failing since {}", date::text(failure?.since_ms)),
            PluginHealth::Preparing => "is still being prepared",
            PluginHealth::Failed => "could not be prepared",
            PluginHealth::Quarantined | PluginHealth::Tried => "is quarantined after repeated failures",
        };
        let (severity, effect) = match policy.mode() {
            PluginMode::Enforce if report.refusing_plugins.contains(&policy.name) => {
                (Critical, ", so the writes that it checks fail".to_owned())
            }
            PluginMode::Enforce => (Warning, failure.map(|failure| self.effect(failure)).unwrap_or_default()),
            PluginMode::Shadow | PluginMode::Off => (Note, String::new()),
        };
        let [inspect, rollback, off] =
            [PluginAction::Inspect, PluginAction::Rollback, PluginAction::Off].map(|action| self.command(action));
        let ends_history = policy.kinds.iter().any(|kind| kind == "compaction") && !report.auto_compaction.is_empty();
        let advice = match (standing.health(), policy.mode()) {
            (PluginHealth::Preparing, _) => format!("wait; {inspect} shows the members that are ready"),
            (_, PluginMode::Enforce) if remedies.commits && policy.has_previous => {
                format!("see why with {inspect}, and go back with {rollback}")
            }
            (_, PluginMode::Enforce) if remedies.commits && !ends_history => {
                format!("see why with {inspect}, and load a fix; or give up what it enforces with {off}")
            }
            _ => format!("see why with {inspect}, and load a fix"),
        };
        let reason = failure.map(|failure| format!(": {}", failure.text)).unwrap_or_default();
        Some(problem(severity, "plugin", format!("{} {state}{effect}{reason}", self.title()), advice))
    }

    fn effect(&self, failure: &PluginCallFailure) -> String {
        let failing_ms = self.remedies.status.now_ms.saturating_sub(failure.since_ms);
        match (failure.kind.as_str(), self.report.auto_compaction.as_str()) {
            ("compaction", "") => ", so nothing is compacted".to_owned(),
            ("compaction", kept) if falls_back(failing_ms, self.report.db_bytes, self.report.quota_bytes) => {
                format!(", so the flags have taken over, and keep only {kept} of history")
            }
            ("compaction", kept) => format!(
                ", so the flags compact to {kept} of history from {FALLBACK_QUOTA_PERCENT}% of the quota on, or after \
                 {FALLBACK_AFTER_HOURS} hours"
            ),
            ("quota", _) => ", so its last alarm and limits stay".to_owned(),
            ("backup-schedule", _) => ", so no backup is deleted".to_owned(),
            _ => String::new(),
        }
    }

    fn failed_request(&self) -> Option<Problem> {
        let is_recent =
            |failure: &&PluginCallFailure| self.remedies.status.now_ms.abs_diff(failure.last_ms) < GUARD_NOTE_MS;
        let failure =
            self.standing.call_failures.iter().filter(is_recent).find(|failure| failure.kind == "admission")?;
        let text =
            format!("{} could not check a request at {}: {}", self.title(), date::text(failure.last_ms), failure.text);
        Some(problem(
            Note,
            "plugin",
            text,
            format!("{} shows its last failures and its limits", self.command(PluginAction::Inspect)),
        ))
    }

    fn unposted(&self) -> Option<Problem> {
        let failure =
            self.standing.call_failures.iter().find(|failure| failure.is_ongoing && failure.kind == DELIVERY)?;
        let text = format!("can't post the notices of {}: {}", self.title(), failure.text);
        let advice = format!(
            "check that receiver and its credentials; {} shows the notices",
            self.command(PluginAction::Inspect)
        );
        Some(problem(Warning, "plugin", text, advice))
    }

    /// Most members find the same slips, so only the first reports them.
    fn script_warning(&self) -> Option<Problem> {
        let mut standings =
            self.remedies.status.members.iter().filter_map(|member| standing_of(member.report.as_ref()?, self.policy));
        let first = standings
            .find(|standing| !standing.warnings.is_empty())
            .filter(|first| std::ptr::eq(*first, self.standing))?;
        let text = format!("{} has a likely mistake: {}", self.title(), first.warnings[0]);
        Some(problem(Note, "plugin", text, format!("{} shows all; load a fix", self.command(PluginAction::Inspect))))
    }
}

/// Only the leader's flags compact, so only it is held back.
pub(crate) fn of_held_history(member: &MemberStatus, report: &MemberReport) -> Option<Problem> {
    let MemberReport { history_held_for: name, auto_compaction: kept, .. } = report;
    if name.is_empty() || kept.is_empty() || report.leader != member.id {
        return None;
    }
    let text = format!(
        "holds the history that the plugin {name} has kept: --auto-compaction-retention applies only while \
         {FALLBACK_QUOTA_PERCENT}% of the quota is in use"
    );
    let accept = Command::Plugin { action: PluginAction::AcceptLoss, name };
    Some(problem(
        Note,
        "history-held",
        text,
        format!("activate a compaction plugin, or run `{accept}` to keep only {kept}"),
    ))
}

/// The problems of what only the leader does: it compacts, and posts notices.
pub(crate) fn of_leader(remedies: &Remedies<'_>, report: &MemberReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    for policy in remedies.status.policies.iter().filter(|policy| policy.mode() == PluginMode::Enforce) {
        let name = &policy.name;
        let command = |action| remedies.command(Command::Plugin { action, name });
        if policy.are_notices_paused {
            let text = format!(
                "enforces the plugin {name}, but its notices are paused since the restore, so its webhook gets none"
            );
            let resume = command(PluginAction::Activate(Some(policy.revision)));
            problems.push(problem(Note, "notices-paused", text, format!("unless this is a rehearsal, run {resume}")));
        }
        // The oldest hold ends first.
        let is_decider = report.replaced_policies.last().is_some_and(|last| last.successor == *name);
        if is_decider && let Some(ReplacedPolicy { plugin, until_ms, .. }) = report.replaced_policies.first() {
            let replaced = match plugin.as_str() {
                "" => "--auto-compaction-retention".to_owned(),
                plugin if plugin == name => "its replaced revision".to_owned(),
                plugin => format!("the plugin {plugin}"),
            };
            let until = date::text(*until_ms);
            let text =
                format!("holds history until {until}: the plugin {name} compacts nothing that {replaced} would keep");
            let accept = command(PluginAction::EndHold(Some(policy.revision)));
            let advice = format!(
                "to keep that history, put that policy back in force before then; to end the hold now, run {accept}"
            );
            problems.push(problem(Note, "history-held", text, advice));
        }
    }
    problems
}

/// A compaction that went beyond the compaction plugin.
pub(crate) fn of_override(report: &MemberReport) -> Option<Problem> {
    let CompactionOverride { plugin, revision, at_ms, client } = report.compaction_override.as_ref()?;
    let (cause, advice) = match client.as_str() {
        "" => (
            format!("by --auto-compaction-retention, since {FALLBACK_QUOTA_PERCENT}% of the quota was in use"),
            "raise the quota, or let the plugin keep less history",
        ),
        client => (
            format!("for the client {client}"),
            "no policy can refuse a client's compaction; if it is kube-apiserver, give it --etcd-compaction-interval=0",
        ),
    };
    let at = date::text(*at_ms);
    let text =
        format!("compacted to revision {revision} at {at} {cause}; the plugin {plugin} would have kept that history");
    Some(problem(Note, "history-compacted", text, advice.to_owned()))
}
