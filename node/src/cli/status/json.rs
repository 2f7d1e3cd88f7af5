//! The status as JSON, for `kuorum status --output json`.

use std::collections::BTreeSet;

use kuorum_client::output;
use kuorum_diagnosis::{ProblemCode, history_id, state_of};
use kuorum_member::member_state::SetAsideCopy;
use kuorum_proto::kuorum::v1::{
    Backup, CertificateStatus, ClusterAlarm, ClusterEvent, ClusterStatusResponse, MemberStatus, PolicyStatus, Problem,
    ProblemGroup, Severity,
};
use serde_json::{Value, json};

use super::copies::copy_json;
use super::{backups, event_sentence, expiry_text, role, runbook_of, severity_text};

/// Returns the whole status. `unknown` has the failures of the endpoints that could not be asked.
pub(super) fn status_json(status: &ClusterStatusResponse, unknown: &[String]) -> Value {
    json!({
        "health": severity_text(status.health()),
        "groups": Value::from_iter(status.groups.iter().map(group_json)),
        "problems": Value::from_iter(status.problems.iter().map(|problem| problem_json(problem, &status.groups))),
        "unknown": unknown,
        "events": Value::from_iter(status.events.iter().map(event_json)),
        "cluster_id": format!("{:x}", status.cluster_id),
        "history_id": history_id(status).map(|id| format!("{id:x}")),
        "member_id": format!("{:x}", status.member_id),
        "members": Value::from_iter(status.members.iter().map(member_json)),
        "alarms": Value::from_iter(status.alarms.iter().map(alarm_json)),
        "policies": Value::from_iter(status.policies.iter().map(policy_json)),
        "backup_targets": backups::targets_json(status),
        "last_backup": status.last_backup.as_ref().map(backup_json),
        "last_verified_backup": status.last_verified_backup.as_ref().map(backup_json),
        "backups_last_read_ms": status.backups_read_ms,
        "unsaved_age_ms": status.unsaved_age_ms,
    })
}

/// Returns one cause. Its problems are in `problems`, so it has only the codes of its consequences.
fn group_json(group: &ProblemGroup) -> Value {
    let consequences = BTreeSet::from_iter(group.consequences.iter().map(|problem| &problem.code));
    json!({
        "severity": severity_text(group.severity()),
        "code": group.code,
        "members": group.members,
        "headline": group.headline,
        "facts": group.facts,
        "fix": group.fix,
        "consequences": consequences,
    })
}

/// Returns one problem. The member is null for a problem of the whole cluster.
fn problem_json(problem: &Problem, groups: &[ProblemGroup]) -> Value {
    let member = if problem.member.is_empty() { None } else { Some(&problem.member) };
    let cause = groups.iter().find(|group| group.consequences.contains(problem)).map(|group| group.code.as_str());

    // One fault of a shared backup target shows on every member, under several codes. Only its cause is a warning.
    let follows_from_target = matches!(
        cause.and_then(ProblemCode::parse),
        Some(ProblemCode::BackupFailed | ProblemCode::BackupLost | ProblemCode::BackupTail)
    );
    let is_repetition = follows_from_target && problem.plugin.is_empty();
    json!({
        "severity": severity_text(if is_repetition { Severity::Note } else { problem.severity() }),
        "code": problem.code,
        "cause": cause,
        "member": member,
        "text": problem.text,
        "advice": problem.advice,
        "runbook": runbook_of(problem),
        "steps": problem.steps
    })
}

fn event_json(event: &ClusterEvent) -> Value {
    json!({
        "at_ms": event.at_ms,
        "kind": event.kind,
        "text": event.text,
        "sentence": event_sentence(event),
        "is_folded": event.is_folded
    })
}

fn alarm_json(alarm: &ClusterAlarm) -> Value {
    json!({ "alarm": alarm.alarm, "member_id": format!("{:x}", alarm.member_id) })
}

fn policy_json(policy: &PolicyStatus) -> Value {
    let mode = output::mode_text(policy.mode());
    json!({ "name": policy.name, "revision": policy.revision, "mode": mode, "kinds": policy.kinds })
}

fn backup_json(backup: &Backup) -> Value {
    json!({ "id": backup.id, "revision": backup.revision, "taken_ms": backup.taken_ms, "bytes": backup.bytes })
}

fn set_aside_json(copy: &SetAsideCopy) -> Value {
    json!({ "path": copy.path, "revision": copy.revision })
}

fn certificate_json(certificate: &CertificateStatus) -> Value {
    json!({
        "role": certificate.role,
        "file": certificate.file,
        "subject": certificate.subject,
        "not_after": expiry_text(certificate)
    })
}

/// Returns one member. Figures that the member did not report are null.
fn member_json(member: &MemberStatus) -> Value {
    let report = member.report.as_ref();
    let state = state_of(member);
    let data = state.as_ref().and_then(|state| state.data.as_ref());
    let build = if member.version.is_empty() { None } else { Some(member) };

    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "role": role(member),
        "is_learner": member.is_learner,
        "is_standby": member.is_standby,
        "standby_lag_ms": member.standby_lag_ms,
        "leader_priority": state.as_ref().map(|_| member.leader_priority),
        "is_reachable": member.is_reachable,
        "client_urls": member.client_urls,
        "peer_urls": member.peer_urls,
        "last_seen_ms": (member.seen_ms > 0).then_some(member.seen_ms),
        "version": build.map(|build| &build.version),
        "commit": build.map(|build| &build.commit),
        "level": build.map(|build| build.level),
        "lag": report.map(|_| member.lag),
        "revision": report.map(|report| report.revision),
        "term": report.map(|report| report.term),
        "state": state.as_ref().map(|state| state.phase),
        "last_term": data.map(|data| data.last_term),
        "last_index": data.map(|data| data.last_index),
        "set_aside": state.as_ref().map(|state| Value::from_iter(state.set_aside.iter().map(set_aside_json))),
        "keys": report.map(|report| report.keys),
        "db_bytes": report.map(|report| report.db_bytes),
        "in_use_bytes": report.map(|report| report.in_use_bytes),
        "history_bytes": report.and_then(|report| report.history_bytes),
        "compacted_revision": report.map(|report| report.compacted_revision),
        "oldest_fsync_ms": report.map(|report| report.wal_wait_ms),
        "quota_bytes": report.map(|report| report.quota_bytes),
        "disk_free_bytes": report.map(|report| report.disk_free_bytes),
        "fsync_p99_us": report.map(|report| report.fsync_p99_us),
        "skips_fsync": report.and_then(|report| report.skips_fsync),
        "uptime_ms": report.map(|report| report.uptime_ms),
        "copies": report.map(|report| Value::from_iter(report.copies.iter().map(copy_json))),
        "certificates": report.map(|report| Value::from_iter(report.certificates.iter().map(certificate_json))),
    })
}
