//! `kuorum status`: the state of all members, and each problem with what to do. The serving member judges; this module prints.

use anyhow::Result;
use clap::{Args, ValueEnum};
use kuorum_base::clock::date;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{
    Backup, CertificateStatus, ClusterAlarm, ClusterStatusRequest, ClusterStatusResponse, MemberReport, MemberStatus,
    PolicyStatus, Problem, Severity,
};
use serde_json::{Value, json};

use super::access::ClusterFlags;
use crate::client::output::{self, OutputFormat};
use crate::client::units::{size_text, time_text};

#[derive(Args, Debug)]
pub(super) struct StatusArgs {
    /// The least severe problem for which the exit code is 1.
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    fail_on: FailOn,
    /// The output format.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum FailOn {
    Warning,
    Critical,
}

/// Returns whether the cluster is healthy.
pub(super) fn execute(StatusArgs { fail_on, output, cluster }: StatusArgs) -> Result<bool> {
    let request = ClusterStatusRequest::default();
    let status =
        cluster.call_upgraded("this command", async |service| MonitorClient::new(service).status(request).await)?;
    match output {
        OutputFormat::Json => output::json(&as_json(&status)),
        OutputFormat::Table => show(&status),
    }
    let least = match fail_on {
        FailOn::Warning => Severity::Warning,
        FailOn::Critical => Severity::Critical,
    };
    Ok(status.health < least.into())
}

fn severity_text(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

fn role(member: &MemberStatus) -> &'static str {
    match member {
        MemberStatus { is_reachable: false, .. } => "unreachable",
        MemberStatus { is_leader: true, .. } => "leader",
        MemberStatus { is_learner: true, .. } => "learner",
        _ => "follower",
    }
}

fn show(status: &ClusterStatusResponse) {
    let serving = status.members.iter().find(|member| member.id == status.member_id).map_or("", |member| &member.name);
    let health = if status.health() == Severity::Ok { "healthy" } else { severity_text(status.health()) };
    output::line(&format!("cluster {:x}, as {serving} sees it: {health}", status.cluster_id));
    output::line("");
    let headings = ["MEMBER", "ROLE", "BUILD", "LAG", "SIZE", "QUOTA", "DISK FREE", "FSYNC P99", "UP"];
    output::headed_table(&headings, status.members.iter().map(row));
    output::line("");
    let list = |items: Vec<String>| if items.is_empty() { "none".to_owned() } else { items.join(", ") };
    let policy =
        |it: &PolicyStatus| format!("{} (revision {}, {})", it.name, it.revision, output::mode_text(it.mode()));
    let backup = |backup: &Option<Backup>| {
        let text = |it: &Backup| {
            let age = time_text(status.now_ms.saturating_sub(it.taken_ms) / 1_000);
            format!("revision {} at {}, {age} ago", it.revision, date::text(it.taken_ms))
        };
        list(backup.iter().map(text).collect())
    };
    let reports = || status.members.iter().filter_map(|member| Some((member, member.report.as_ref()?)));
    let certificates = reports().flat_map(|(member, report)| report.certificates.iter().map(move |it| (member, it)));
    let first_end = certificates.min_by_key(|(_, certificate)| certificate.not_after_s);
    let first_end =
        first_end.map(|(member, it)| format!("the first ends at {} ({}: {})", end_text(it), member.name, it.role));
    let keys = reports().map(|(_, report)| (report.revision, report.keys)).max();
    let facts = [
        ("keys:", list(keys.iter().map(|(revision, keys)| format!("{keys} at revision {revision}")).collect())),
        ("alarms:", list(status.alarms.iter().map(|alarm| alarm.alarm.clone()).collect())),
        ("policies:", list(status.policies.iter().map(policy).collect())),
        ("last backup:", backup(&status.last_backup)),
        ("last verified backup:", backup(&status.last_verified_backup)),
        ("certificates:", list(Vec::from_iter(first_end))),
    ];
    output::table(facts.into_iter().map(|(name, text)| vec![name.to_owned(), text]).collect());
    for problem in &status.problems {
        let subject = if problem.member.is_empty() { String::new() } else { format!("member {}: ", problem.member) };
        output::line("");
        output::line(&format!("{}: {subject}{}", severity_text(problem.severity()), problem.text));
        output::line(&format!("  to do: {}", problem.advice));
    }
}

fn row(member: &MemberStatus) -> Vec<String> {
    let commit: String = member.commit.chars().take(7).collect();
    let build = if member.version.is_empty() { "-".to_owned() } else { format!("{} ({commit})", member.version) };
    let figures = member.report.as_ref().map(|report| {
        let percent = report.db_bytes.saturating_mul(100).checked_div(report.quota_bytes);
        [
            member.lag.to_string(),
            size_text(report.db_bytes),
            percent.map_or("none".to_owned(), |percent| format!("{percent}% of {}", size_text(report.quota_bytes))),
            size_text(report.disk_free_bytes),
            if report.fsync_p99_us == 0 { "idle".to_owned() } else { output::millis_text(report.fsync_p99_us.into()) },
            time_text(report.uptime_ms / 1_000),
        ]
    });
    let figures = figures.unwrap_or_else(|| ["-"; 6].map(str::to_owned));
    [member.name.clone(), role(member).to_owned(), build].into_iter().chain(figures).collect()
}

fn end_text(certificate: &CertificateStatus) -> String {
    date::text(u64::try_from(certificate.not_after_s).unwrap_or(0).saturating_mul(1_000))
}

fn as_json(status: &ClusterStatusResponse) -> Value {
    let problem = |it: &Problem| {
        let (severity, member) = (severity_text(it.severity()), Some(&it.member).filter(|name| !name.is_empty()));
        json!({ "severity": severity, "code": it.code, "member": member, "text": it.text, "advice": it.advice })
    };
    let alarm = |it: &ClusterAlarm| json!({ "alarm": it.alarm, "member_id": format!("{:x}", it.member_id) });
    let policy = |it: &PolicyStatus| json!({ "name": it.name, "revision": it.revision, "mode": output::mode_text(it.mode()), "kinds": it.kinds });
    let backup =
        |it: &Backup| json!({ "id": it.id, "revision": it.revision, "taken_ms": it.taken_ms, "bytes": it.bytes });
    json!({
        "health": severity_text(status.health()),
        "problems": Value::from_iter(status.problems.iter().map(problem)),
        "cluster_id": format!("{:x}", status.cluster_id),
        "member_id": format!("{:x}", status.member_id),
        "members": Value::from_iter(status.members.iter().map(member_json)),
        "alarms": Value::from_iter(status.alarms.iter().map(alarm)),
        "policies": Value::from_iter(status.policies.iter().map(policy)),
        "last_backup": status.last_backup.as_ref().map(backup),
        "last_verified_backup": status.last_verified_backup.as_ref().map(backup),
    })
}

/// A member. Figures that it did not report are null.
fn member_json(member: &MemberStatus) -> Value {
    let report = member.report.as_ref();
    let number = |of: fn(&MemberReport) -> u64| report.map(of);
    let build = Some(member).filter(|member| !member.version.is_empty());
    let certificate = |it: &CertificateStatus| json!({ "role": it.role, "file": it.file, "subject": it.subject, "not_after": end_text(it) });
    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "role": role(member),
        "is_learner": member.is_learner,
        "is_reachable": member.is_reachable,
        "client_urls": member.client_urls,
        "version": build.map(|build| &build.version),
        "commit": build.map(|build| &build.commit),
        "level": build.map(|build| build.level),
        "lag": report.map(|_| member.lag),
        "revision": report.map(|report| report.revision),
        "term": number(|report| report.term),
        "keys": number(|report| report.keys),
        "db_bytes": number(|report| report.db_bytes),
        "in_use_bytes": number(|report| report.in_use_bytes),
        "quota_bytes": number(|report| report.quota_bytes),
        "disk_free_bytes": number(|report| report.disk_free_bytes),
        "fsync_p99_us": number(|report| report.fsync_p99_us.into()),
        "uptime_ms": number(|report| report.uptime_ms),
        "certificates": report.map(|report| Value::from_iter(report.certificates.iter().map(certificate))),
    })
}
