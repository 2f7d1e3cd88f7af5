//! The problems of the active plugins on one member.
//!
//! A [`PolicyStatus`] is the revision of a plugin that the cluster has enforced or put in shadow. A [`PluginStanding`]
//! is the status of that revision on one member. *Notices* are the messages that a plugin has the leader post to a
//! webhook.

use std::collections::BTreeSet;

use kuorum_base::clock::date;
use kuorum_base::command::{Command, PluginAction};
use kuorum_base::metrics::FailingPlugin;
use kuorum_plugin_host::{DELIVERY, PolicyKind, public_failure};
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{
    ClusterStatusResponse, CompactionOverride, MemberReport, MemberStatus, PluginCallFailure, PluginHealth, PluginMode,
    PluginStanding, PolicyStatus, Problem, ReplacedPolicy,
};
use kuorum_state::policy::plan::{FALLBACK_AFTER_HOURS, FALLBACK_QUOTA_PERCENT, falls_back};

use crate::codes::{ProblemCode, problem};
use crate::remedies::{Remedies, enforced_policies, has_kind};

/// How long the failure of an admission plugin is shown while the plugin answers other requests.
const ADMISSION_NOTE_MS: u64 = 600_000;

/// One active revision of a plugin, on one member.
struct MemberPlugin<'a> {
    remedies: &'a Remedies<'a>,
    report: &'a MemberReport,
    policy: &'a PolicyStatus,
    plugin_status: &'a PluginStanding,
}

/// Returns the problems of all active plugins in one member's report, without the member's name.
pub(crate) fn find(remedies: &Remedies<'_>, report: &MemberReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    for policy in &remedies.status.policies {
        let Some(plugin_status) = plugin_status_of(report, policy) else { continue };
        let plugin = MemberPlugin { remedies, report, policy, plugin_status };

        let failure = plugin.find_ongoing_failure().or_else(|| plugin.find_recent_admission_failure());
        for found in [failure, plugin.find_failed_delivery(), plugin.find_script_warning()].into_iter().flatten() {
            problems.push(Problem { plugin: policy.name.clone(), ..found });
        }
    }
    problems
}

/// Returns the ongoing failures of enforced plugins on all members. They are for `/metrics`, which anybody may read, so
/// each has only the public part of its error.
pub fn failing_plugins(status: &ClusterStatusResponse) -> BTreeSet<FailingPlugin> {
    let mut failing = BTreeSet::new();
    for policy in enforced_policies(status) {
        for plugin_status in plugin_statuses(status, policy) {
            for failure in plugin_status.call_failures.iter().filter(|failure| failure.is_ongoing) {
                let error = public_failure(&policy.name, &failure.text);
                failing.insert(FailingPlugin { plugin: policy.name.clone(), kind: failure.kind.clone(), error });
            }
        }
    }
    failing
}

/// Returns the status of a plugin's revision on each member that reports it.
fn plugin_statuses<'a>(
    status: &'a ClusterStatusResponse,
    policy: &'a PolicyStatus,
) -> impl Iterator<Item = &'a PluginStanding> {
    status.members.iter().filter_map(|member| plugin_status_of(member.report.as_ref()?, policy))
}

/// Returns the status of a plugin's revision in one member's report, or `None` if the report does not have it.
fn plugin_status_of<'a>(report: &'a MemberReport, policy: &PolicyStatus) -> Option<&'a PluginStanding> {
    report.standings.iter().find(|plugin| plugin.name == policy.name && plugin.revision == policy.revision)
}

impl MemberPlugin<'_> {
    fn title(&self) -> String {
        format!("revision {} of the plugin {}", self.policy.revision, self.policy.name)
    }

    /// Returns a `kuorum plugin` command for this plugin, in backticks.
    fn command(&self, action: PluginAction) -> String {
        self.remedies.command(Command::Plugin { action, name: &self.policy.name })
    }

    /// Returns a problem if the plugin is not ready, is quarantined, or keeps failing. The problem is critical if
    /// writes are refused because of it, and only a note if the plugin is not enforced.
    fn find_ongoing_failure(&self) -> Option<Problem> {
        let failures = &self.plugin_status.call_failures;
        let failure = failures.iter().find(|failure| failure.is_ongoing && failure.kind != DELIVERY);
        let condition = match self.plugin_status.health() {
            PluginHealth::Ok => &format!("has been failing since {}", date::text(failure?.since_ms)),
            PluginHealth::Preparing => "is still being prepared",
            PluginHealth::Failed => "could not be prepared",
            PluginHealth::Quarantined | PluginHealth::Tried => "is quarantined after repeated failures",
        };
        let mut situation = format!("{} {condition}", self.title());
        // The headline has the plugin's name, and says whether writes are refused.
        let mut fact = format!("revision {} {condition}", self.policy.revision);

        let severity = match self.policy.mode() {
            PluginMode::Enforce if self.report.refusing_plugins.contains(&self.policy.name) => {
                situation += ", so the writes that it checks fail";
                Critical
            }
            PluginMode::Enforce => {
                if let Some(effect) = failure.and_then(|failure| self.effect_of(failure)) {
                    situation += &format!(", so {effect}");
                    fact += &format!(", so {effect}");
                }
                Warning
            }
            PluginMode::Shadow | PluginMode::Off => Note,
        };

        let error = failure.map_or("", |failure| &failure.text);
        let text = if error.is_empty() { situation } else { format!("{situation}: {error}") };
        let verb = if self.plugin_status.health() == PluginHealth::Preparing { "is not ready" } else { "fails" };
        let effect = if severity == Critical { ", and writes are refused" } else { "" };
        let headline = format!("the plugin {} {verb}{effect}", self.policy.name);
        let found = problem(severity, ProblemCode::Plugin, text, self.repair_advice());
        Some(found.summary(headline, &[&fact, error], self.repair_fix()))
    }

    /// Returns true if the plugin can be rolled back or turned off. Both are writes.
    fn can_withdraw(&self) -> bool {
        self.policy.mode() == PluginMode::Enforce && self.remedies.commits_writes
    }

    /// Returns the next step for a plugin that does not work. That is never to turn it off, which would drop a guard.
    fn repair_fix(&self) -> String {
        let inspect = self.command(PluginAction::Inspect);
        if self.plugin_status.health() == PluginHealth::Preparing {
            "wait until the plugin is compiled".to_owned()
        } else if self.can_withdraw() && self.policy.has_previous {
            format!("run {}", self.command(PluginAction::Rollback))
        } else {
            format!("see why with {inspect}, then load and activate a corrected plugin")
        }
    }

    /// Says what to do about a plugin that does not work.
    fn repair_advice(&self) -> String {
        let inspect = self.command(PluginAction::Inspect);
        if self.plugin_status.health() == PluginHealth::Preparing {
            return format!("wait; {inspect} shows the members that are ready");
        }

        if self.can_withdraw() && self.policy.has_previous {
            return format!("see why with {inspect}, and go back with {}", self.command(PluginAction::Rollback));
        }

        // Without the compaction plugin, auto compaction could drop the history that the plugin has kept.
        let off_risks_history =
            has_kind(self.policy, PolicyKind::Compaction) && !self.report.auto_compaction.is_empty();
        let mut advice = format!("see why with {inspect}, and load a fix");
        if self.can_withdraw() && !off_risks_history {
            advice += &format!("; or stop enforcing the plugin with {}", self.command(PluginAction::Off));
        }
        advice
    }

    /// Says what the member does while an enforced plugin fails. Returns `None` for a kind without such a fallback.
    fn effect_of(&self, failure: &PluginCallFailure) -> Option<String> {
        if failure.kind == PolicyKind::Quota.as_str() {
            return Some("its last alarm and limits stay".to_owned());
        }
        if failure.kind == PolicyKind::BackupSchedule.as_str() {
            return Some("no backup is deleted".to_owned());
        }
        if failure.kind != PolicyKind::Compaction.as_str() {
            return None;
        }

        let retention = &self.report.auto_compaction;
        if retention.is_empty() {
            return Some("nothing is compacted".to_owned());
        }

        let failing_ms = self.remedies.status.now_ms.saturating_sub(failure.since_ms);
        if falls_back(failing_ms, self.report.db_bytes, self.report.quota_bytes) {
            return Some(format!("auto compaction has taken over, and keeps only {retention} of history"));
        }
        Some(format!(
            "auto compaction will compact to {retention} of history once {FALLBACK_QUOTA_PERCENT}% of the quota is \
             used, or after {FALLBACK_AFTER_HOURS} hours"
        ))
    }

    /// Returns a note if an admission plugin has recently failed to check a request.
    fn find_recent_admission_failure(&self) -> Option<Problem> {
        let now_ms = self.remedies.status.now_ms;
        let failure = self.plugin_status.call_failures.iter().find(|failure| {
            let is_recent = now_ms.abs_diff(failure.last_ms) < ADMISSION_NOTE_MS;
            is_recent && failure.kind == PolicyKind::Admission.as_str()
        })?;

        let at = date::text(failure.last_ms);
        let text = format!("{} could not check a request at {at}: {}", self.title(), failure.text);
        let advice = format!("{} shows its last failures and its limits", self.command(PluginAction::Inspect));
        let headline = format!("the plugin {} could not check a request", self.policy.name);
        let found = problem(Note, ProblemCode::Plugin, text, &advice);
        Some(found.summary(headline, &[&format!("at {at}: {}", failure.text)], advice))
    }

    /// Returns a warning if the plugin's notices keep failing to reach their webhook.
    fn find_failed_delivery(&self) -> Option<Problem> {
        let failures = &self.plugin_status.call_failures;
        let failure = failures.iter().find(|failure| failure.is_ongoing && failure.kind == DELIVERY)?;

        let text = format!("can't post the notices of {}: {}", self.title(), failure.text);
        let inspect = self.command(PluginAction::Inspect);
        let advice = format!("check that webhook and its credentials; {inspect} shows the notices");
        let headline = format!("the plugin {} can't post its notices", self.policy.name);
        let found = problem(Warning, ProblemCode::Plugin, text, advice);
        Some(found.summary(headline, &[&failure.text], "check that webhook and its credentials"))
    }

    /// Returns a note with the first warning about the plugin's script. Most members find the same warnings, so only
    /// the first member that has any reports them.
    fn find_script_warning(&self) -> Option<Problem> {
        let warning = self.plugin_status.warnings.first()?;
        let first = plugin_statuses(self.remedies.status, self.policy).find(|other| !other.warnings.is_empty())?;
        if !std::ptr::eq(first, self.plugin_status) {
            return None;
        }

        let text = format!("{} has a likely mistake: {warning}", self.title());
        let advice = format!("{} shows all warnings; load a fix", self.command(PluginAction::Inspect));
        let headline = format!("the plugin {} has a likely mistake", self.policy.name);
        Some(problem(Note, ProblemCode::Plugin, text, &advice).summary(headline, &[warning], advice))
    }
}

/// Returns a note if auto compaction is held back, so as to keep the history of a plugin that is no longer enforced.
/// Only the leader compacts, so other members get no note.
pub(crate) fn find_held_history(member: &MemberStatus, report: &MemberReport) -> Option<Problem> {
    let name = &report.history_held_for;
    let retention = &report.auto_compaction;
    if name.is_empty() || retention.is_empty() || report.leader != member.id {
        return None;
    }

    let text = format!(
        "holds the history that the plugin {name} has kept: --auto-compaction-retention applies only while \
         {FALLBACK_QUOTA_PERCENT}% of the quota is in use"
    );
    let accept = Command::Plugin { action: PluginAction::AcceptLoss, name };
    let advice = format!("activate a compaction plugin, or run `{accept}` to keep only {retention}");
    let fact = format!("the plugin {name} is no longer enforced, and the history that it has kept is held");
    let found = problem(Note, ProblemCode::HistoryHeld, text, &advice);
    Some(found.summary("auto compaction is paused", &[&fact], advice))
}

/// Returns the problems of the work that only the leader does for plugins: it posts notices, and it compacts.
pub(crate) fn find_for_leader(remedies: &Remedies<'_>, report: &MemberReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    for policy in enforced_policies(remedies.status) {
        problems.extend(find_paused_notices(remedies, policy));
        problems.extend(find_replacement_hold(remedies, report, policy));
    }
    problems.extend(find_clock_jump(report));
    problems
}

/// Returns a note if the compaction plugin is paused, because it would take recent history for old.
fn find_clock_jump(report: &MemberReport) -> Option<Problem> {
    if !report.is_clock_distrusted {
        return None;
    }

    let text = "holds all history, because its clock has jumped ahead by more than an hour";
    let advice = format!(
        "correct the clock if it is wrong; otherwise the compaction plugin resumes within 12 hours, or once \
         {FALLBACK_QUOTA_PERCENT}% of the quota is in use"
    );
    let fact = "the clock has jumped ahead by more than an hour, so no plugin compacts for up to 12 hours";
    let found = problem(Note, ProblemCode::HistoryHeld, text, advice);
    Some(found.summary("compaction is paused after a clock jump", &[fact], "correct the clock if it is wrong"))
}

/// Returns a warning if a restore has paused the notices of an enforced plugin.
fn find_paused_notices(remedies: &Remedies<'_>, policy: &PolicyStatus) -> Option<Problem> {
    if !policy.are_notices_paused {
        return None;
    }

    let name = &policy.name;
    let text =
        format!("enforces the plugin {name}, but its notices are paused since the restore, so its webhook gets none");
    let resume = remedies.command(Command::Plugin { action: PluginAction::Activate(Some(policy.revision)), name });
    let advice = format!("unless this is a rehearsal, run {resume}");
    let found = problem(Warning, ProblemCode::NoticesPaused, text, &advice);
    let fact = "the plugin is enforced, but its webhook has got nothing since the restore";
    let found = found.summary(format!("the notices of {name} are paused"), &[fact], advice);
    Some(Problem { plugin: name.clone(), ..found })
}

/// Returns a note if this plugin has replaced another compaction policy, and still keeps what that one would keep.
fn find_replacement_hold(remedies: &Remedies<'_>, report: &MemberReport, policy: &PolicyStatus) -> Option<Problem> {
    let name = &policy.name;
    let latest_replacement = report.replaced_policies.last()?;
    if latest_replacement.successor != *name {
        return None;
    }

    // The oldest hold ends first.
    let ReplacedPolicy { plugin, until_ms, .. } = report.replaced_policies.first()?;
    let replaced = match plugin.as_str() {
        "" => "--auto-compaction-retention".to_owned(),
        plugin if plugin == name => "its replaced revision".to_owned(),
        plugin => format!("the plugin {plugin}"),
    };
    let until = date::text(*until_ms);
    let text = format!("holds history until {until}: the plugin {name} compacts nothing that {replaced} would keep");

    let end_hold = remedies.command(Command::Plugin { action: PluginAction::EndHold(Some(policy.revision)), name });
    let advice =
        format!("to keep that history, put that policy back in force before then; to end the hold now, run {end_hold}");
    let fact = format!("until {until}, the plugin {name} compacts nothing that {replaced} would keep");
    let fix = "if the change was a mistake, put the former policy back before then";
    let found = problem(Note, ProblemCode::HistoryHeld, text, advice);
    Some(found.summary("the new compaction policy waits for an hour", &[&fact], fix))
}

/// Returns a note if auto compaction or a client has dropped history that the compaction plugin would have kept.
pub(crate) fn find_compaction_override(report: &MemberReport) -> Option<Problem> {
    let CompactionOverride { plugin, revision, at_ms, client } = report.compaction_override.as_ref()?;

    let (cause, advice) = if client.is_empty() {
        let cause = format!("by --auto-compaction-retention, since {FALLBACK_QUOTA_PERCENT}% of the quota was in use");
        (cause, "raise the quota, or let the plugin keep less history")
    } else {
        let advice = "no policy can refuse a client's compaction; if the client is kube-apiserver, give it \
            --etcd-compaction-interval=0";
        (format!("for the client {client}"), advice)
    };

    let at = date::text(*at_ms);
    let fact = format!("compacted to revision {revision} at {at} {cause}");
    let text = format!("{fact}; the plugin {plugin} would have kept that history");
    let found = problem(Note, ProblemCode::HistoryCompacted, text, advice);
    Some(found.summary("history was compacted against the policy", &[&fact], advice))
}
