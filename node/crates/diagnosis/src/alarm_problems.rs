//! The problems that follow from raised alarms, and from the warning of a quota plugin.
//!
//! The alarm NOSPACE has three causes. The member ID of the alarm says which: 0 for a quota plugin, [`LOW_DISKS`] for
//! nearly full disks, and a member's ID for a store that has reached its quota.

use kuorum_base::command::Command;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::Severity::{Critical, Warning};
use kuorum_proto::kuorum::v1::{ClusterAlarm, ClusterStatusResponse, MemberReport, MemberStatus, Problem};
use kuorum_state::alarm::LOW_DISKS;

use crate::codes::{ProblemCode, on_member, problem};
use crate::remedies::{MIB, Remedies, enforced_policies, has_kind};

/// etcd's names of its alarms.
pub(crate) const NO_SPACE: &str = "NOSPACE";
const CORRUPT: &str = "CORRUPT";
/// The member ID of an alarm that a quota plugin has raised.
const QUOTA_PLUGIN: u64 = 0;

/// Returns a problem for each alarm, and one for the quota plugin's warning.
pub(crate) fn find(remedies: &Remedies<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for alarm in &remedies.status.alarms {
        problems.push(describe_alarm(remedies, alarm));
    }
    if let Some(reason) = &remedies.status.quota_warning {
        let text = format!("the quota plugin warns: {reason}");
        let found = problem(Warning, ProblemCode::QuotaWarning, text, quota_plugin_advice(remedies));
        problems.push(found.summary("the quota plugin warns of low space", &[reason], quota_plugin_fix(remedies)));
    }
    problems
}

pub(crate) fn has_corrupt_alarm(status: &ClusterStatusResponse) -> bool {
    status.alarms.iter().any(|alarm| alarm.alarm == CORRUPT)
}

/// Returns true if NOSPACE is raised because a store has reached its quota, and not for another cause.
pub(crate) fn has_quota_alarm(status: &ClusterStatusResponse) -> bool {
    let mut space_alarms = status.alarms.iter().filter(|alarm| alarm.alarm == NO_SPACE);
    space_alarms.any(|alarm| alarm.member_id != QUOTA_PLUGIN && alarm.member_id != LOW_DISKS)
}

/// Returns true if NOSPACE is raised only because disks are nearly full.
pub(crate) fn has_only_disk_alarm(status: &ClusterStatusResponse) -> bool {
    let mut space_alarms = status.alarms.iter().filter(|alarm| alarm.alarm == NO_SPACE);
    space_alarms.all(|alarm| alarm.member_id == LOW_DISKS)
}

/// Returns the critical problem for one alarm. It names the member that raised the alarm, if a member did.
fn describe_alarm(remedies: &Remedies<'_>, alarm: &ClusterAlarm) -> Problem {
    let member = remedies.status.members.iter().find(|member| member.id == alarm.member_id);
    let raised = format!("the alarm {} is raised", alarm.alarm);

    let found = match (alarm.alarm.as_str(), alarm.member_id) {
        (NO_SPACE, QUOTA_PLUGIN) => {
            let text = format!("{raised}: a quota plugin has stopped puts");
            let [usage, _] = remedies.usage_facts();
            let found = problem(Critical, ProblemCode::AlarmNoSpace, text, quota_plugin_advice(remedies));
            found.summary("the quota plugin refuses writes for lack of space", &[&usage], quota_plugin_fix(remedies))
        }
        (NO_SPACE, LOW_DISKS) => {
            let text = format!("{raised}: puts are refused, since disks are nearly full");
            let needs = disk_needs(remedies.status);
            let found = problem(Critical, ProblemCode::AlarmNoSpace, text, low_disks_advice(&needs));
            let fix = "free disk space; the alarm NOSPACE then clears itself";
            found.summary("disks are nearly full, and writes are refused", &[&needs.join("; ")], fix)
        }
        (NO_SPACE, _) => describe_full_store(remedies, &raised),
        (CORRUPT, _) => {
            let text = format!("{raised}: the members' data differ, and writes are refused");
            let advice = corrupt_alarm_advice(remedies, member);
            let found = problem(Critical, ProblemCode::AlarmCorrupt, text, &advice);
            found.summary("the members' data differ, and writes are refused", &[&raised], advice)
        }
        _ => {
            let text = format!("{raised}: health checks fail");
            let advice = remedies.if_writes_commit(disarm_advice(remedies));
            let found = problem(Critical, ProblemCode::OtherAlarm, text, &advice);
            found.summary("an unknown alarm is raised, and health checks fail", &[&raised], advice)
        }
    };

    match member {
        Some(member) => on_member(&member.name, found),
        None => found,
    }
}

/// Returns the problem for the alarm of a store that has reached its quota. `raised` names the alarm.
fn describe_full_store(remedies: &Remedies<'_>, raised: &str) -> Problem {
    let mut text = format!("{raised}: puts are refused");
    if let Some(report) = remedies.fullest_report() {
        text += &format!("; {}", remedies.describe_store_usage(report));
    }

    let (headline, fix) = match remedies.free_quota_fix() {
        Some(fix) => ("the store is full, and writes are refused", fix),
        None => ("a leftover NOSPACE alarm refuses writes", disarm_advice(remedies)),
    };
    let found = problem(Critical, ProblemCode::AlarmNoSpace, text, full_quota_advice(remedies));
    let [usage, growth] = remedies.usage_facts();
    found.summary(headline, &[&usage, &growth], remedies.if_writes_commit(fix))
}

fn is_mostly_history(report: &MemberReport) -> bool {
    report.history_bytes > Some(report.in_use_bytes / 2)
}

/// Returns the next step after a quota plugin has warned, or has stopped puts. Only the plugin knows which space it
/// counts, so no compaction or delete is sure to help.
fn quota_plugin_fix(remedies: &Remedies<'_>) -> String {
    let plugin = enforced_policies(remedies.status).find(|policy| has_kind(policy, PolicyKind::Quota));
    let name = plugin.map_or("the plugin", |plugin| &plugin.name);
    let show = remedies.command(Command::QuotaShow);
    remedies.if_writes_commit(format!("see the reason with {show}, then raise the threshold of {name}, or free space"))
}

/// Says how to free space after a quota plugin has warned, or has stopped puts.
fn quota_plugin_advice(remedies: &Remedies<'_>) -> String {
    let remedy = match remedies.fullest_report() {
        Some(report) if is_mostly_history(report) => {
            format!("most of the store is history, so {}", remedies.history_advice(report))
        }
        Some(_) | None => {
            format!("delete keys that {} shows, or change the plugin's thresholds", remedies.command(Command::Top))
        }
    };

    let show = remedies.command(Command::QuotaShow);
    remedies.if_writes_commit(format!("{show} shows the plugin's reason; {remedy}"))
}

/// Says how much disk space each member needs before the alarm clears.
fn disk_needs(status: &ClusterStatusResponse) -> Vec<String> {
    let mut needs = Vec::new();
    for member in &status.members {
        if let Some(report) = &member.report
            && report.disk_lacking_bytes > 0
        {
            needs.push(format!("{} needs {} MiB more", member.name, report.disk_lacking_bytes.div_ceil(MIB)));
        }
    }
    needs
}

fn low_disks_advice(needs: &[String]) -> String {
    let mut advice = "free disk space, or follow \"Recover from a full disk\" in the manual;".to_owned();
    for need in needs {
        advice += &format!(" {need};");
    }
    advice + " the alarm then clears itself"
}

/// Says how to get below the quota, and how to clear the alarm afterwards.
fn full_quota_advice(remedies: &Remedies<'_>) -> String {
    let disarm = disarm_advice(remedies);
    let advice = match remedies.free_quota_advice() {
        Some(free_quota) => format!("{free_quota}; then {disarm}, unless the alarm has cleared itself"),
        None => format!("the store is below its quota, so {disarm}"),
    };
    remedies.if_writes_commit(advice)
}

/// Advises a rebuild of the member whose data differs, if it is known and the others can go on without it.
fn corrupt_alarm_advice(remedies: &Remedies<'_>, member: Option<&MemberStatus>) -> String {
    match member.and_then(|member| remedies.rebuild_advice(member)) {
        Some(rebuild) => rebuild,
        None => "start the members that are down, and follow \"Clear a CORRUPT alarm\" in the manual".to_owned(),
    }
}

/// Says how to clear an alarm other than CORRUPT.
fn disarm_advice(remedies: &Remedies<'_>) -> String {
    // etcdctl disarms all alarms at once, and a corrupt member would then serve its data.
    if has_corrupt_alarm(remedies.status) {
        return "disarm this alarm only after the alarm CORRUPT is cleared".to_owned();
    }
    format!("run {}", remedies.command(Command::AlarmDisarm))
}
