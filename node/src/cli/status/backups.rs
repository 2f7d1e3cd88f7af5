//! The lines of `kuorum status` about backups.

use std::collections::BTreeMap;

use kuorum_base::clock::date;
use kuorum_client::units::time_text;
use kuorum_diagnosis::{history_id, is_target_unlisted};
use kuorum_proto::kuorum::v1::{Backup, BackupReport, BackupTarget, ClusterStatusResponse, MemberStatus};
use serde_json::{Value, json};

/// Returns the label and the text of each line.
pub(super) fn facts(status: &ClusterStatusResponse) -> Vec<(&'static str, String)> {
    let mut facts = Vec::from_iter(history_id(status).map(|id| ("history ID:", format!("{id:x}"))));
    facts.push(("backup target:", targets_text(status)));
    if let Some(sources) = list_by_member(status, credentials_source) {
        facts.push(("backup credentials:", sources));
    }

    facts.push(("last backup:", backup_text(status, status.last_backup.as_ref())));
    facts.push(("last verified backup:", backup_text(status, status.last_verified_backup.as_ref())));
    if status.last_backup.is_some() {
        facts.push(("backups last read:", last_read_text(status)));
    }
    facts.push(("backup lag:", lag_text(status)));
    facts
}

/// Returns an entry for each member that reports its backup target.
pub(super) fn targets_json(status: &ClusterStatusResponse) -> Value {
    let mut entries = Vec::new();
    for (member, report) in reports(status) {
        if let Some(target) = &report.target {
            entries.push(json!({
                "member": member,
                "target": target_name(target),
                "reason": target_reason(target),
                "credentials": credentials_source(report)
            }));
        }
    }
    Value::from(entries)
}

/// Returns where a member gets the credentials for its target, or `None` if it reports no source.
fn credentials_source(report: &BackupReport) -> Option<String> {
    if report.credentials.is_empty() { None } else { Some(report.credentials.clone()) }
}

/// Returns the revision, the time and the age of a backup, or says that there is none.
fn backup_text(status: &ClusterStatusResponse, backup: Option<&Backup>) -> String {
    match backup {
        Some(backup) => {
            let age = time_text(status.now_ms.saturating_sub(backup.taken_ms) / 1_000);
            format!("revision {} at {}, {age} ago", backup.revision, date::text(backup.taken_ms))
        }
        None if is_target_unlisted(status) => "unknown".to_owned(),
        None => "none".to_owned(),
    }
}

/// Says when the backups that a restore needs were last read and found intact.
fn last_read_text(status: &ClusterStatusResponse) -> String {
    let Some(at_ms) = status.backups_read_ms else {
        return "the newest ones are not known to be intact".to_owned();
    };
    let age = time_text(status.now_ms.saturating_sub(at_ms) / 1_000);
    format!("{}, {age} ago", date::text(at_ms))
}

/// Says which writes are in no backup yet.
fn lag_text(status: &ClusterStatusResponse) -> String {
    let has_no_target = |member: &MemberStatus| member.report.as_ref().is_some_and(|report| report.backups.is_none());
    if status.members.iter().all(has_no_target) {
        return "backups are off".to_owned();
    }

    match status.unsaved_age_ms {
        None => "unknown".to_owned(),
        // In the next two cases the age counts from a member's start, and older writes may have no backup either.
        Some(_) if is_target_unlisted(status) => "unknown".to_owned(),
        Some(_) if status.last_backup.is_none() => "all writes, until the first backup".to_owned(),
        Some(0) => "none".to_owned(),
        Some(age_ms) => format!("the writes of the last {}", time_text(age_ms.div_ceil(1_000))),
    }
}

/// Lists the members' backup targets.
fn targets_text(status: &ClusterStatusResponse) -> String {
    match list_by_member(status, target_with_reason) {
        Some(text) => text,
        // An older build takes backups without reporting its target.
        None if reports(status).next().is_some() => "unknown".to_owned(),
        None => "none".to_owned(),
    }
}

fn target_with_reason(report: &BackupReport) -> Option<String> {
    let target = report.target.as_ref()?;
    Some(format!("{} ({})", target_name(target), target_reason(target)))
}

fn target_name(target: &BackupTarget) -> String {
    if target.plugin.is_empty() { target.directory.clone() } else { format!("the plugin {}", target.plugin) }
}

/// Says why this target is the one in use: a flag names it, or it is an enforced plugin.
fn target_reason(BackupTarget { plugin, flag, overridden, .. }: &BackupTarget) -> String {
    if plugin.is_empty() {
        format!("named by {flag}")
    } else if overridden.is_empty() {
        "it is enforced".to_owned()
    } else {
        format!("it is enforced, and overrides {flag} {overridden}")
    }
}

/// Lists the distinct values that `value_of` finds in the members' reports, as "A on m1 and m2, B on m3". A value that
/// all reporting members have stands without their names. Returns `None` if no member has a value.
fn list_by_member(status: &ClusterStatusResponse, value_of: fn(&BackupReport) -> Option<String>) -> Option<String> {
    let mut names_by_value: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, report) in reports(status) {
        if let Some(value) = value_of(report) {
            names_by_value.entry(value).or_default().push(name);
        }
    }
    if names_by_value.is_empty() {
        return None;
    }

    let reporting_count = status.members.iter().filter(|member| member.report.is_some()).count();
    let mut texts = Vec::new();
    for (value, names) in names_by_value {
        if names.len() == reporting_count {
            texts.push(value);
        } else {
            texts.push(format!("{value} on {}", names.join(" and ")));
        }
    }
    Some(texts.join(", "))
}

/// Returns the name and the backup report of each member that has a backup target.
fn reports(status: &ClusterStatusResponse) -> impl Iterator<Item = (&str, &BackupReport)> {
    status.members.iter().filter_map(|member| Some((member.name.as_str(), member.report.as_ref()?.backups.as_ref()?)))
}
