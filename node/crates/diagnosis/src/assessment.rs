//! Turns what the members have reported into the status of the cluster.

use std::cmp::Reverse;

use kuorum_lifecycle::advice::label;
use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::{
    Backup, ClusterAlarm, ClusterStatusResponse, HistoryRecord, MemberReport, MemberStatus, PluginMode, PolicyStatus,
    Severity, SwitchedOff,
};
use kuorum_state::cluster::{ClusterId, Member, MemberId};

use crate::codes::ProblemCode;
use crate::groups::group_by_cause;
use crate::quorum::member_serves_reads;
use crate::timeline::merge_events;
use crate::{backup_lag, backup_targets, problems, states};

/// The facts that the serving member has gathered for one status.
pub struct Observation {
    /// The serving member's clock, in Unix time.
    pub now_ms: u64,
    pub cluster_id: ClusterId,
    /// The serving member.
    pub member_id: MemberId,
    /// The leader that the serving member knew before it asked the others.
    pub leader: Option<MemberId>,
    /// The serving member's commit index before it asked the others.
    pub committed: u64,
    /// All members with their reports, in any order. [`assess`] sets `is_leader` and `lag`.
    pub members: Vec<MemberStatus>,
    pub alarms: Vec<ClusterAlarm>,
    /// The reason that a quota plugin gives for its warning.
    pub quota_warning: Option<String>,
    /// The revisions of all plugins, including those that are off.
    pub policies: Vec<PolicyStatus>,
    /// The plugins that a restore has switched off.
    pub switched_off: Vec<SwitchedOff>,
    pub history: Option<HistoryRecord>,
    /// The URL at which the operator reaches the serving member, for the commands in advice. May be empty.
    pub endpoint: String,
}

/// Concludes the status of the cluster: its leader, each member's lag, its backups, events, problems and health.
pub fn assess(mut observation: Observation) -> ClusterStatusResponse {
    observation.members.sort_by(|one, other| one.name.cmp(&other.name));
    let leader = leader_of(&observation);
    let committed = commit_index_of(&observation);

    let mut members = observation.members;
    let mut event_lists = Vec::new();
    for member in &mut members {
        states::copy_settings_from_state(member);
        member.is_leader = member.id == leader;
        member.lag = 0;
        if let Some(report) = &mut member.report {
            member.lag = committed.saturating_sub(report.applied);
            // The status has the events once, and not in each report.
            event_lists.push(std::mem::take(&mut report.events));
        }
    }

    let (policies_off, policies): (Vec<_>, Vec<_>) =
        observation.policies.into_iter().partition(|policy| policy.mode() == PluginMode::Off);
    let backup_reports = members.iter().filter_map(backup_targets::report_of);
    let backup_reports = backup_reports.filter(|report| !backup_targets::predates_loss(&members, report));
    let informed_reports = backup_targets::informed_reports(&members);
    let mut status = ClusterStatusResponse {
        cluster_id: observation.cluster_id.0,
        member_id: observation.member_id.0,
        last_backup: newest_backup(backup_reports.filter_map(|report| report.last.as_ref())),
        last_verified_backup: newest_backup(informed_reports.iter().filter_map(|report| report.last_verified.as_ref())),
        backups_read_ms: informed_reports.iter().filter_map(|report| report.read_ms).max(),
        members,
        alarms: observation.alarms,
        quota_warning: observation.quota_warning,
        policies,
        switched_off: observation.switched_off,
        history: observation.history,
        now_ms: observation.now_ms,
        events: merge_events(event_lists.into_iter()),
        ..ClusterStatusResponse::default()
    };

    // An age of 0 says that all writes are backed up, which is false without a backup. A member can still report it,
    // because it measures the age shortly after the listing that found its backups gone.
    let age_ms_min = if status.last_backup.is_none() { 1 } else { 0 };
    status.unsaved_age_ms = backup_lag::unsaved_age_ms(&status).map(|age_ms| age_ms.max(age_ms_min));

    status.problems = problems::find(&status, &observation.endpoint, &[]);
    backup_lag::name_target_that_is_off(&mut status.problems, &policies_off);
    conclude(&mut status);
    status
}

/// Concludes the status of a cluster in which no member serves it, from the states that a client got from the members.
pub fn assess_states(states: &[MemberState], now_ms: u64) -> ClusterStatusResponse {
    let mut status = ClusterStatusResponse { now_ms, ..ClusterStatusResponse::default() };

    // The member with the most recent Raft log has the most recent member list.
    let summaries = states.iter().filter_map(|state| state.data.as_ref());
    if let Some(newest) = summaries.max_by_key(|data| (data.last_term, data.last_index)) {
        status.cluster_id = newest.history.cluster.0;
        status.members = newest.members.iter().map(unreached_member).collect();
    } else {
        for state in states {
            status.members.push(MemberStatus { name: state.name.clone(), ..MemberStatus::default() });
        }
    }
    status.members.sort_by(|one, other| one.name.cmp(&other.name));

    reassess(&mut status, "", states);
    status
}

/// Adds the states that a client got directly from the members. If they say more than the serving member knew, or if
/// that member's build has no summaries, finds the problems again. `endpoint` is the operator's URL of the serving
/// member, or empty.
pub fn reassess(status: &mut ClusterStatusResponse, endpoint: &str, states: &[MemberState]) {
    let members_before = status.members.clone();
    let outsiders = states::merge(status, states);
    // An older build passes the states on without reading all of them.
    for member in &mut status.members {
        states::copy_settings_from_state(member);
    }
    let has_summaries = status.problems.iter().all(|problem| !problem.headline.is_empty());
    if has_summaries && outsiders.is_empty() && status.members == members_before {
        return;
    }

    let mut problems = problems::find(status, endpoint, &outsiders);
    // The serving member may run a later build. This build can't find the problems that only that one knows.
    for problem in std::mem::take(&mut status.problems) {
        if ProblemCode::of(&problem).is_none() {
            problems.push(problem);
        }
    }
    problems.sort_by_key(|problem| Reverse(problem.severity));

    status.problems = problems;
    conclude(status);
}

/// Returns the status of a member of which only its entry in the member list is known.
pub fn unreached_member(member: &Member) -> MemberStatus {
    MemberStatus {
        id: member.id.0,
        name: label(member),
        is_learner: member.is_learner,
        is_standby: member.is_standby(),
        client_urls: member.client_urls.clone(),
        peer_urls: member.peer_urls.clone(),
        ..MemberStatus::default()
    }
}

/// Returns the ID of the leader in the newest reported term, or 0 if there is none. The serving member's own view
/// counts only if no member has reported.
fn leader_of(observation: &Observation) -> u64 {
    // Within one term, a member that knows the leader wins over one that does not.
    match reports(&observation.members).max_by_key(|report| (report.term, report.leader != 0)) {
        Some(newest) => newest.leader,
        None => observation.leader.map_or(0, |leader| leader.0),
    }
}

/// Returns the commit index against which each member's lag is measured.
fn commit_index_of(observation: &Observation) -> u64 {
    let serving = observation.members.iter().find(|member| member.id == observation.member_id.0);
    if serving.is_some_and(member_serves_reads) {
        return observation.committed;
    }

    // The serving member may lag itself. Then the commit indexes of the others show that.
    reports(&observation.members).map(|report| report.committed).max().unwrap_or(0)
}

/// Returns the backup with the highest revision, and of several the latest.
fn newest_backup<'a>(backups: impl Iterator<Item = &'a Backup>) -> Option<Backup> {
    backups.max_by_key(|backup| (backup.revision, backup.taken_ms)).cloned()
}

fn reports(members: &[MemberStatus]) -> impl Iterator<Item = &MemberReport> {
    members.iter().filter_map(|member| member.report.as_ref())
}

/// Groups the problems, and sets the health to the severity of the first, which is the worst. A note leaves the cluster
/// healthy.
fn conclude(status: &mut ClusterStatusResponse) {
    status.groups = group_by_cause(status);
    let health = match status.problems.first().map(|problem| problem.severity()) {
        None | Some(Severity::Note) => Severity::Ok,
        Some(worst) => worst,
    };
    status.set_health(health);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status that member 1 serves. It knew itself as the leader, and 100 as the commit index.
    fn check(reports: [Option<MemberReport>; 3]) -> ClusterStatusResponse {
        let member = |(id, report): (u64, Option<MemberReport>)| MemberStatus {
            id,
            name: format!("n{id}"),
            is_reachable: report.is_some(),
            report,
            ..MemberStatus::default()
        };
        assess(Observation {
            now_ms: 0,
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            leader: Some(MemberId(1)),
            committed: 100,
            members: [1, 2, 3].into_iter().zip(reports).map(member).rev().collect(),
            alarms: Vec::new(),
            quota_warning: None,
            policies: Vec::new(),
            switched_off: Vec::new(),
            history: None,
            endpoint: String::new(),
        })
    }

    #[test]
    fn a_problem_that_only_a_later_build_knows_outlasts_a_reassessment() {
        let mut status = check([None, None, None]);
        status.problems[0].code = "of-a-later-build".to_owned();
        let unknown = status.problems[0].clone();
        reassess(&mut status, "", &[MemberState { name: "n2".to_owned(), ..MemberState::default() }]);
        assert!(status.problems.contains(&unknown), "{:?}", status.problems);
    }

    #[test]
    fn the_newest_term_names_the_leader() {
        let report = |term, leader| Some(MemberReport { term, leader, ..MemberReport::default() });
        let leads = |reports| Vec::from_iter(check(reports).members.iter().map(|member| member.is_leader));
        assert_eq!(leads([report(4, 1), report(5, 2), report(5, 0)]), [false, true, false]);
        assert_eq!(leads([report(4, 1), report(5, 0), None]), [false; 3]);
        assert_eq!(leads([None, None, None]), [true, false, false]);
    }

    #[test]
    fn later_commits_count_as_lag_only_if_the_serving_member_is_not_current() {
        let current = MemberReport { committed: 150, applied: 150, serves_reads: true, ..MemberReport::default() };
        let lags = |serves_reads| {
            let own = MemberReport { committed: 100, applied: 90, serves_reads, ..MemberReport::default() };
            Vec::from_iter(check([Some(own), Some(current.clone()), None]).members.iter().map(|member| member.lag))
        };
        assert_eq!(lags(true), [10, 0, 0]);
        assert_eq!(lags(false), [60, 0, 0]);
    }
}
