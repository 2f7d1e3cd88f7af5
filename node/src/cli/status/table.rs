//! The status as text for a terminal: the members, the facts about the cluster, and the events.

use kuorum_base::clock::date;
use kuorum_client::output;
use kuorum_client::units::{size_text, time_text};
use kuorum_diagnosis::{ProblemCode, state_of};
use kuorum_member::member_state::Phase;
use kuorum_proto::kuorum::v1::{
    ClusterEvent, ClusterStatusResponse, MemberReport, MemberStatus, PolicyStatus, Problem, Severity,
};

use super::copies::copy_lines;
use super::{Detail, backups, event_sentence, expiry_text, role, severity_text};

const MEMBER_HEADINGS: [&str; 9] = ["MEMBER", "ROLE", "BUILD", "LAG", "SIZE", "QUOTA", "DISK FREE", "FSYNC P99", "UP"];
const STATE_HEADINGS: [&str; 5] = ["MEMBER", "STATE", "TERM", "LAST INDEX", "REVISION"];
/// Stands in a cell whose value the member has not reported.
const NOT_REPORTED: &str = "-";

/// Prints the health of the cluster, and a row for each member.
pub(super) fn show_members(status: &ClusterStatusResponse, detail: Detail) {
    if status.members.is_empty() {
        output::line("the members and their state are unknown");
        return;
    }
    if status.member_id == 0 {
        output::line("no member serves the status, so this is what each says of itself: critical");
        show_states(status);
        return;
    }

    let serving = status.members.iter().find(|member| member.id == status.member_id);
    let serving_name = serving.map_or("", |member| &member.name);
    let health = if status.health() == Severity::Ok { "healthy" } else { severity_text(status.health()) };
    output::line(&format!("cluster {:x}, as {serving_name} sees it: {health}", status.cluster_id));

    output::line("");
    output::headed_table(&MEMBER_HEADINGS, status.members.iter().map(member_row));
    if detail == Detail::Full && status.problems.iter().any(needs_states) {
        show_states(status);
    }
}

/// Prints the facts about the cluster as a whole. In brief, those are only the copies that are under way.
pub(super) fn show_facts(status: &ClusterStatusResponse, detail: Detail) {
    let is_served = status.member_id != 0;
    let mut facts = if is_served && detail == Detail::Full { facts(status) } else { Vec::new() };
    for line in copy_lines(status) {
        facts.push(("under way:", line));
    }

    if !facts.is_empty() {
        output::line("");
        output::table(facts.into_iter().map(|(label, text)| vec![label.to_owned(), text]).collect());
    }
}

pub(super) fn show_events(events: &[ClusterEvent]) {
    if !events.is_empty() {
        output::line("");
        output::headed_table(&["WHEN", "KIND", "EVENT"], events.iter().map(event_row));
    }
}

/// Returns true if the operator needs each member's phase and the end of its log to deal with this problem.
fn needs_states(problem: &Problem) -> bool {
    matches!(
        ProblemCode::of(problem),
        Some(ProblemCode::NoQuorum | ProblemCode::SplitBrain | ProblemCode::MemberWaiting)
    )
}

/// Returns a member's cells under [`MEMBER_HEADINGS`].
fn member_row(member: &MemberStatus) -> Vec<String> {
    let is_waiting = member.report.is_none() && state_of(member).is_some_and(|state| state.phase != Phase::Running);
    let role = if is_waiting {
        "waiting"
    } else if member.runs_etcd {
        "runs etcd"
    } else {
        role(member)
    };
    let mut row = vec![member.name.clone(), role.to_owned(), build_text(member)];

    if let Some(report) = &member.report {
        row.push(member.lag.to_string());
        row.push(size_text(report.db_bytes));
        row.push(quota_text(report));
        row.push(size_text(report.disk_free_bytes));
        row.push(fsync_text(report));
        row.push(time_text(report.uptime_ms / 1_000));
    }
    row.resize(MEMBER_HEADINGS.len(), NOT_REPORTED.to_owned());
    row
}

/// Returns a member's version with its abbreviated commit.
fn build_text(member: &MemberStatus) -> String {
    if member.version.is_empty() {
        return NOT_REPORTED.to_owned();
    }
    let commit: String = member.commit.chars().take(7).collect();
    format!("{} ({commit})", member.version)
}

/// Says how much of its quota a member has used.
fn quota_text(report: &MemberReport) -> String {
    match report.db_bytes.saturating_mul(100).checked_div(report.quota_bytes) {
        Some(percent) => format!("{percent}% of {}", size_text(report.quota_bytes)),
        None => "none".to_owned(),
    }
}

/// Returns the p99 of a member's recent fsyncs, or the age of an fsync that has been running for a second or more.
fn fsync_text(report: &MemberReport) -> String {
    let running_s = report.wal_wait_ms / 1_000;
    if running_s > 0 {
        format!("over {}", time_text(running_s))
    } else if report.skips_fsync() {
        "off".to_owned()
    } else if report.fsync_p99_us == 0 {
        "idle".to_owned()
    } else {
        output::millis_text(report.fsync_p99_us.into())
    }
}

/// Prints each member's phase, and the end of its Raft log.
fn show_states(status: &ClusterStatusResponse) {
    output::line("");
    output::headed_table(&STATE_HEADINGS, status.members.iter().map(state_row));
}

/// Returns a member's cells under [`STATE_HEADINGS`]. The term is that of the last entry in its Raft log.
fn state_row(member: &MemberStatus) -> Vec<String> {
    let state = state_of(member);
    let phase = match &state {
        Some(state) if state.only_reports_failure() => "can't start",
        Some(state) => phase_text(state.phase),
        None if member.is_reachable => "not reported",
        None => "no answer",
    };
    let mut row = vec![member.name.clone(), phase.to_owned()];

    if let Some(state) = &state
        && let Some(data) = &state.data
    {
        // An excluded member does not replay its WAL, which may have later revisions.
        let or_later = if state.phase == Phase::Excluded { " or later" } else { "" };
        row.push(data.last_term.to_string());
        row.push(data.last_index.to_string());
        row.push(format!("{}{or_later}", data.revision));
    }
    row.resize(STATE_HEADINGS.len(), NOT_REPORTED.to_owned());
    row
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

fn event_row(event: &ClusterEvent) -> Vec<String> {
    vec![date::text(event.at_ms), event.kind.clone(), event_sentence(event)]
}

/// Returns the label and the text of each line about the cluster as a whole.
fn facts(status: &ClusterStatusResponse) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("keys:", keys_text(status)),
        ("history:", history_text(status)),
        ("alarms:", list_or_none(status.alarms.iter().map(|alarm| alarm.alarm.clone()).collect())),
        ("policies:", list_or_none(status.policies.iter().map(policy_text).collect())),
    ];
    facts.extend(backups::facts(status));
    facts.push(("certificates:", first_expiry_text(status)));

    let standbys: Vec<_> = status.members.iter().filter(|member| member.is_standby).map(standby_lag_text).collect();
    if !standbys.is_empty() {
        facts.push(("standby:", standbys.join(", ")));
    }

    let preferred = status.members.iter().filter(|member| member.leader_priority > 0);
    let priorities: Vec<_> =
        preferred.map(|member| format!("{} has {}", member.name, member.leader_priority)).collect();
    if !priorities.is_empty() {
        facts.push(("leader priority:", priorities.join(", ")));
    }
    facts
}

fn list_or_none(items: Vec<String>) -> String {
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

fn reports(status: &ClusterStatusResponse) -> impl Iterator<Item = &MemberReport> {
    status.members.iter().filter_map(|member| member.report.as_ref())
}

/// Returns the number of keys on the member with the highest revision.
fn keys_text(status: &ClusterStatusResponse) -> String {
    match reports(status).max_by_key(|report| (report.revision, report.keys)) {
        Some(newest) => format!("{} at revision {}", newest.keys, newest.revision),
        None => "none".to_owned(),
    }
}

/// Returns the size and the start of the history on the member with the highest revision.
fn history_text(status: &ClusterStatusResponse) -> String {
    if let Some(newest) = reports(status).max_by_key(|report| report.revision)
        && let Some(bytes) = newest.history_bytes
    {
        return format!("{} since revision {}", size_text(bytes), newest.compacted_revision.max(1));
    }
    "unknown".to_owned()
}

fn policy_text(policy: &PolicyStatus) -> String {
    format!("{} (revision {}, {})", policy.name, policy.revision, output::mode_text(policy.mode()))
}

/// Names the certificate that expires first, of all members.
fn first_expiry_text(status: &ClusterStatusResponse) -> String {
    let mut certificates = Vec::new();
    for member in &status.members {
        let Some(report) = &member.report else { continue };
        for certificate in &report.certificates {
            certificates.push((&member.name, certificate));
        }
    }

    match certificates.into_iter().min_by_key(|(_, certificate)| certificate.not_after_s) {
        Some((name, first)) => format!("the first ends at {} ({name}: {})", expiry_text(first), first.role),
        None => "none".to_owned(),
    }
}

/// Returns a standby's lag, rounded up to a tenth of a second.
fn standby_lag_text(standby: &MemberStatus) -> String {
    let Some(lag_ms) = standby.standby_lag_ms else {
        return format!("{} lags by an unknown time", standby.name);
    };
    let tenths = lag_ms.div_ceil(100);
    format!("{} lags by {}.{} s", standby.name, tenths / 10, tenths % 10)
}

/// Prints why endpoints gave no status. One of them may reach a quorum that the status above does not show.
pub(super) fn show_failed_endpoints(failures: &[String]) {
    if failures.is_empty() {
        return;
    }

    output::line("");
    output::line("unknown: these endpoints gave no status, and may still have a quorum");
    for failure in failures {
        output::line(&format!("  {failure}"));
    }
}
