//! `kuorum status`: the state of all members, and each problem with what to do. The serving member finds the problems;
//! this module prints.

mod backups;
mod copies;
mod printed_commands;
mod survey;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use kuorum_base::clock::date;
use kuorum_client::access::ClusterFlags;
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat};
use kuorum_client::units::{size_text, time_text};
use kuorum_diagnosis::{sentence_of, state_of};
use kuorum_member::member_state::{Phase, SetAsideCopy};
use kuorum_proto::kuorum::v1::{
    Backup, CertificateStatus, ClusterAlarm, ClusterEvent, ClusterStatusResponse, MemberReport, MemberStatus,
    PolicyStatus, Problem, Severity,
};
use serde_json::{Value, json};

use self::copies::{copies_text, copy_json};
use self::survey::Survey;

const EVENTS_SHOWN: usize = 8;

#[derive(Args, Debug)]
pub(super) struct StatusArgs {
    /// The least severe problem for which the exit code is 1.
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    fail_on: FailOn,
    /// How many of the newest events to show (default: a table shows 8 and leaves out the events about problems; JSON
    /// has all).
    #[arg(long, value_name = "COUNT")]
    events: Option<usize>,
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

/// Succeeds if the cluster is healthy.
pub(super) fn execute(StatusArgs { fail_on, events, output, cluster }: StatusArgs) -> Result<ExitCode> {
    let Survey { mut status, unknown } = kuorum_client::block_on(survey::survey(&cluster.resolve()?))?;
    if events.is_none() && output == OutputFormat::Table {
        // Scripts search the table for a problem's name, and must not find one that has ended.
        status.events.retain(|event| event.kind != "problem");
    }
    status.events.truncate(events.unwrap_or(if output == OutputFormat::Json { usize::MAX } else { EVENTS_SHOWN }));
    match output {
        OutputFormat::Json => output::json(&as_json(&status, &unknown)),
        OutputFormat::Table => {
            show(&status);
            show_problems(&status.problems, &unknown);
        }
    }
    let least = match fail_on {
        FailOn::Warning => Severity::Warning,
        FailOn::Critical => Severity::Critical,
    };
    Ok(exit_code(status.health < least.into()))
}

fn severity_text(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

fn phase_text(phase: Phase) -> &'static str {
    match phase {
        Phase::Starting => "starting",
        Phase::NoData => "no data",
        Phase::Corrupt => "corrupt",
        Phase::Excluded => "excluded",
        Phase::NoLeader => "no leader",
        Phase::Running => "running",
    }
}

fn role(member: &MemberStatus) -> &'static str {
    match member {
        MemberStatus { is_reachable: false, .. } => "unreachable",
        MemberStatus { is_leader: true, .. } => "leader",
        MemberStatus { is_standby: true, .. } => "standby",
        MemberStatus { is_learner: true, .. } => "learner",
        _ => "follower",
    }
}

fn show(status: &ClusterStatusResponse) {
    if status.members.is_empty() {
        return output::line("the members and their state are unknown");
    }
    if status.member_id == 0 {
        output::line("no member serves the status, so this is what each says of itself: critical");
        return show_states(status);
    }
    let serving = status.members.iter().find(|member| member.id == status.member_id).map_or("", |member| &member.name);
    let health = if status.health() == Severity::Ok { "healthy" } else { severity_text(status.health()) };
    output::line(&format!("cluster {:x}, as {serving} sees it: {health}", status.cluster_id));
    output::line("");
    let headings = ["MEMBER", "ROLE", "BUILD", "LAG", "SIZE", "QUOTA", "DISK FREE", "FSYNC P99", "UP"];
    output::headed_table(&headings, status.members.iter().map(row));
    if status
        .problems
        .iter()
        .any(|problem| ["no-quorum", "split-brain", "member-waiting"].contains(&problem.code.as_str()))
    {
        show_states(status);
    }
    output::line("");
    let list = |items: Vec<String>| if items.is_empty() { "none".to_owned() } else { items.join(", ") };
    let policy = |policy: &PolicyStatus| {
        format!("{} (revision {}, {})", policy.name, policy.revision, output::mode_text(policy.mode()))
    };
    let reports = || status.members.iter().filter_map(|member| Some((member, member.report.as_ref()?)));
    let certificates =
        reports().flat_map(|(member, report)| report.certificates.iter().map(move |certificate| (member, certificate)));
    let first_end = certificates.min_by_key(|(_, certificate)| certificate.not_after_s);
    let first_end = first_end.map(|(member, certificate)| {
        format!("the first ends at {} ({}: {})", end_text(certificate), member.name, certificate.role)
    });
    let keys = reports().map(|(_, report)| (report.revision, report.keys)).max();
    let history = reports().max_by_key(|(_, report)| report.revision).and_then(|(_, report)| {
        Some(format!("{} since revision {}", size_text(report.history_bytes?), report.compacted_revision.max(1)))
    });
    let facts = [
        ("keys:", list(keys.iter().map(|(revision, keys)| format!("{keys} at revision {revision}")).collect())),
        ("history:", history.unwrap_or_else(|| "unknown".to_owned())),
        ("alarms:", list(status.alarms.iter().map(|alarm| alarm.alarm.clone()).collect())),
        ("policies:", list(status.policies.iter().map(policy).collect())),
    ];
    let copies = copies_text(status).into_iter().map(|text| ("under way:", text));
    let certificates = ("certificates:", list(Vec::from_iter(first_end)));
    let facts = facts.into_iter().chain(backups::facts(status)).chain([certificates]).chain(sites_text(status));
    output::table(facts.chain(copies).map(|(name, text)| vec![name.to_owned(), text]).collect());
    if !status.events.is_empty() {
        output::line("");
        let row = |event: &ClusterEvent| vec![date::text(event.at_ms), event.kind.clone(), sentence_of(event)];
        output::headed_table(&["WHEN", "KIND", "EVENT"], status.events.iter().map(row));
    }
}

/// The lines about standbys and priorities. A cluster without them has none.
fn sites_text(status: &ClusterStatusResponse) -> Vec<(&'static str, String)> {
    let lag = |member: &MemberStatus| match member.standby_lag_ms {
        Some(lag_ms) => {
            format!("{} lags by {}.{} s", member.name, lag_ms.div_ceil(100) / 10, lag_ms.div_ceil(100) % 10)
        }
        None => format!("{} lags by an unknown time", member.name),
    };
    let lags = Vec::from_iter(status.members.iter().filter(|member| member.is_standby).map(lag));
    let preferred = status.members.iter().filter(|member| member.leader_priority > 0);
    let priorities = Vec::from_iter(preferred.map(|member| format!("{} has {}", member.name, member.leader_priority)));
    let lines = [("standby:", lags), ("leader priority:", priorities)];
    lines.into_iter().filter(|(_, items)| !items.is_empty()).map(|(name, items)| (name, items.join(", "))).collect()
}

/// The term is that of the last entry in the member's Raft log.
fn show_states(status: &ClusterStatusResponse) {
    let row = |member: &MemberStatus| {
        let state = state_of(member);
        let untold = if member.is_reachable { "not told" } else { "no answer" };
        let phase = state.as_ref().map_or(untold, |state| phase_text(state.phase));
        // It does not replay its WAL.
        let or_later =
            if state.as_ref().is_some_and(|state| state.phase == Phase::Excluded) { " or later" } else { "" };
        let figures = state.and_then(|state| state.data).map_or(["-"; 3].map(str::to_owned), |data| {
            [data.last_term.to_string(), data.last_index.to_string(), format!("{}{or_later}", data.revision)]
        });
        [member.name.clone(), phase.to_owned()].into_iter().chain(figures).collect()
    };
    output::line("");
    output::headed_table(&["MEMBER", "STATE", "TERM", "LAST INDEX", "REVISION"], status.members.iter().map(row));
}

fn show_problems(problems: &[Problem], unknown: &[String]) {
    // A remedy that several members share is to be run once.
    for same in headlines(problems).chunk_by(|(one, _), (next, _)| one.advice == next.advice) {
        output::line("");
        same.iter().for_each(|(problem, line)| output::line(&format!("{}: {line}", severity_text(problem.severity()))));
        let (first, _) = same[0];
        output::line(&format!("  to do: {}", first.advice));
        (1..).zip(&first.steps).for_each(|(number, step): (u32, _)| output::line(&format!("    {number}. {step}")));
        let entries = BTreeSet::from_iter(same.iter().map(|(problem, _)| runbook_of(problem)));
        entries.iter().for_each(|entry| output::line(&format!("  see: {entry}")));
    }
    if !unknown.is_empty() {
        output::line("");
        output::line("unknown: whether these endpoints see it otherwise");
        unknown.iter().for_each(|failure| output::line(&format!("  {failure}")));
    }
}

/// The problem's entry in the manual. Its alert has the same path as `runbook_url`.
fn runbook_of(problem: &Problem) -> String {
    format!("node/docs/troubleshooting.md#{}", problem.code)
}

/// A line for each problem. A certificate that several members share gets one line.
fn headlines(problems: &[Problem]) -> Vec<(&Problem, String)> {
    let mut lines = Vec::new();
    for (at, problem) in problems.iter().enumerate() {
        let Problem { member, text, advice, .. } = problem;
        let is_same = |other: &&Problem| other.text == *text && other.advice == *advice;
        let members = Vec::from_iter(problems.iter().filter(is_same).map(|other| other.member.as_str()));
        let line = match text.strip_prefix("its ").filter(|_| members.len() > 1) {
            Some(_) if problems[..at].iter().any(|earlier| is_same(&earlier)) => continue,
            Some(rest) => format!("members {}: their {rest}", members.join(", ")),
            None if member.is_empty() => text.clone(),
            None => format!("member {member}: {text}"),
        };
        lines.push((problem, line));
    }
    lines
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
            match (report.wal_wait_ms / 1_000, report.fsync_p99_us) {
                (0, _) if report.skips_fsync() => "off".to_owned(),
                (0, 0) => "idle".to_owned(),
                (0, micros) => output::millis_text(micros.into()),
                (seconds, _) => format!("over {}", time_text(seconds)),
            },
            time_text(report.uptime_ms / 1_000),
        ]
    });
    let figures = figures.unwrap_or_else(|| ["-"; 6].map(str::to_owned));
    let is_waiting = member.report.is_none() && state_of(member).is_some_and(|state| state.phase != Phase::Running);
    [member.name.clone(), if is_waiting { "waiting" } else { role(member) }.to_owned(), build]
        .into_iter()
        .chain(figures)
        .collect()
}

fn end_text(certificate: &CertificateStatus) -> String {
    date::text(u64::try_from(certificate.not_after_s).unwrap_or(0).saturating_mul(1_000))
}

fn as_json(status: &ClusterStatusResponse, unknown: &[String]) -> Value {
    let problem = |problem: &Problem| {
        let severity = severity_text(problem.severity());
        let member = Some(&problem.member).filter(|name| !name.is_empty());
        json!({
            "severity": severity,
            "code": problem.code,
            "member": member,
            "text": problem.text,
            "advice": problem.advice,
        "runbook": runbook_of(problem),
            "steps": problem.steps
        })
    };
    let alarm = |alarm: &ClusterAlarm| json!({ "alarm": alarm.alarm, "member_id": format!("{:x}", alarm.member_id) });
    let policy = |policy: &PolicyStatus| {
        json!({
            "name": policy.name,
            "revision": policy.revision,
            "mode": output::mode_text(policy.mode()),
            "kinds": policy.kinds
        })
    };
    let backup = |backup: &Backup| {
        json!({
            "id": backup.id,
            "revision": backup.revision,
            "taken_ms": backup.taken_ms,
            "bytes": backup.bytes
        })
    };
    json!({
        "health": severity_text(status.health()),
        "problems": Value::from_iter(status.problems.iter().map(problem)),
        "unknown": unknown,
        "events": Value::from_iter(status.events.iter().map(|event| json!({
            "at_ms": event.at_ms,
            "kind": event.kind,
            "text": event.text,
            "sentence": sentence_of(event)
        }))),
        "cluster_id": format!("{:x}", status.cluster_id),
        "member_id": format!("{:x}", status.member_id),
        "members": Value::from_iter(status.members.iter().map(member_json)),
        "alarms": Value::from_iter(status.alarms.iter().map(alarm)),
        "policies": Value::from_iter(status.policies.iter().map(policy)),
        "backup_targets": backups::targets_json(status),
        "last_backup": status.last_backup.as_ref().map(backup),
        "last_verified_backup": status.last_verified_backup.as_ref().map(backup),
        "backups_last_read_ms": status.backups_read_ms,
        "unsaved_age_ms": status.unsaved_age_ms,
    })
}

/// A member. Figures that it did not report are null.
fn member_json(member: &MemberStatus) -> Value {
    let report = member.report.as_ref();
    let state = state_of(member);
    let data = state.as_ref().and_then(|state| state.data.as_ref());
    let copy = |copy: &SetAsideCopy| json!({ "path": copy.path, "revision": copy.revision });
    let number = |of: fn(&MemberReport) -> u64| report.map(of);
    let build = Some(member).filter(|member| !member.version.is_empty());
    let certificate = |certificate: &CertificateStatus| {
        json!({
            "role": certificate.role,
            "file": certificate.file,
            "subject": certificate.subject,
            "not_after": end_text(certificate)
        })
    };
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
        "last_seen_ms": Some(member.seen_ms).filter(|ms| *ms > 0),
        "version": build.map(|build| &build.version),
        "commit": build.map(|build| &build.commit),
        "level": build.map(|build| build.level),
        "lag": report.map(|_| member.lag),
        "revision": report.map(|report| report.revision),
        "term": number(|report| report.term),
        "state": state.as_ref().map(|state| state.phase),
        "last_term": data.map(|data| data.last_term),
        "last_index": data.map(|data| data.last_index),
        "set_aside": state.as_ref().map(|state| Value::from_iter(state.set_aside.iter().map(copy))),
        "keys": number(|report| report.keys),
        "db_bytes": number(|report| report.db_bytes),
        "in_use_bytes": number(|report| report.in_use_bytes),
        "history_bytes": report.and_then(|report| report.history_bytes),
        "compacted_revision": report.map(|report| report.compacted_revision),
        "oldest_fsync_ms": number(|report| report.wal_wait_ms),
        "quota_bytes": number(|report| report.quota_bytes),
        "disk_free_bytes": number(|report| report.disk_free_bytes),
        "fsync_p99_us": number(|report| report.fsync_p99_us.into()),
        "skips_fsync": report.and_then(|report| report.skips_fsync),
        "uptime_ms": number(|report| report.uptime_ms),
        "copies": report.map(|report| Value::from_iter(report.copies.iter().map(copy_json))),
        "certificates": report.map(|report| Value::from_iter(report.certificates.iter().map(certificate))),
    })
}
