//! The lines of `kuorum status` about backups.

use std::collections::BTreeMap;

use kuorum_base::clock::date;
use kuorum_client::units::time_text;
use kuorum_diagnosis::is_target_unlisted;
use kuorum_proto::kuorum::v1::{Backup, BackupReport, BackupTarget, ClusterStatusResponse};
use serde_json::{Value, json};

/// The name and the text of each line.
pub(super) fn facts(status: &ClusterStatusResponse) -> Vec<(&'static str, String)> {
    let mut facts = vec![("backup target:", targets_text(status))];
    let credentials = by_member(status, |report| Some(report.credentials.clone()).filter(|source| !source.is_empty()));
    facts.extend(credentials.map(|text| ("backup credentials:", text)));
    facts.push(("last backup:", backup_text(status, status.last_backup.as_ref())));
    facts.push(("last verified backup:", backup_text(status, status.last_verified_backup.as_ref())));
    if status.last_backup.is_some() {
        facts.push(("backups last read:", last_read_text(status)));
    }
    facts.push(("not backed up:", unsaved_text(status)));
    facts
}

pub(super) fn targets_json(status: &ClusterStatusResponse) -> Value {
    Value::from_iter(reports(status).filter_map(|(member, report)| {
        let [target, reason] = target_and_reason(report.target.as_ref()?);
        let credentials = Some(&report.credentials).filter(|source| !source.is_empty());
        Some(json!({ "member": member, "target": target, "reason": reason, "credentials": credentials }))
    }))
}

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

/// The time at which the newest chain was last found intact.
fn last_read_text(status: &ClusterStatusResponse) -> String {
    match status.backups_read_ms {
        Some(at_ms) => format!("{}, {} ago", date::text(at_ms), time_text(status.now_ms.saturating_sub(at_ms) / 1_000)),
        None => "the newest ones are not known to be intact".to_owned(),
    }
}

fn unsaved_text(status: &ClusterStatusResponse) -> String {
    match status.unsaved_age_ms {
        None => "unknown".to_owned(),
        // In both cases the age counts from a member's start, and older writes may have no backup either.
        Some(_) if is_target_unlisted(status) => "unknown".to_owned(),
        Some(_) if status.last_backup.is_none() => "all writes".to_owned(),
        Some(0) => "no write".to_owned(),
        Some(age_ms) => format!("the writes of the last {}", time_text(age_ms.div_ceil(1_000))),
    }
}

fn targets_text(status: &ClusterStatusResponse) -> String {
    let targets = by_member(status, |report| {
        let [target, reason] = target_and_reason(report.target.as_ref()?);
        Some(format!("{target} ({reason})"))
    });
    match targets {
        Some(text) => text,
        None if reports(status).next().is_some() => "unknown".to_owned(),
        None => "none".to_owned(),
    }
}

/// The target in force, and why it is.
fn target_and_reason(target: &BackupTarget) -> [String; 2] {
    let BackupTarget { directory, plugin, flag, overridden, .. } = target;
    match (plugin.is_empty(), overridden.is_empty()) {
        (true, _) => [directory.clone(), format!("named by {flag}")],
        (false, true) => [format!("the plugin {plugin}"), "it is enforced".to_owned()],
        (false, false) => {
            [format!("the plugin {plugin}"), format!("it is enforced, and overrides {flag} {overridden}")]
        }
    }
}

/// Lists the members' values. Names the members too, unless all have the same.
fn by_member(status: &ClusterStatusResponse, value_of: fn(&BackupReport) -> Option<String>) -> Option<String> {
    let mut members: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, report) in reports(status) {
        if let Some(value) = value_of(report) {
            members.entry(value).or_default().push(name);
        }
    }

    let reporting = status.members.iter().filter(|member| member.report.is_some()).count();
    let mut texts = Vec::new();
    for (value, names) in members {
        texts.push(if names.len() == reporting { value } else { format!("{value} on {}", names.join(" and ")) });
    }
    (!texts.is_empty()).then(|| texts.join(", "))
}

fn reports(status: &ClusterStatusResponse) -> impl Iterator<Item = (&str, &BackupReport)> {
    status.members.iter().filter_map(|member| Some((member.name.as_str(), member.report.as_ref()?.backups.as_ref()?)))
}
