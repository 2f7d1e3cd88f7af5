//! Turns what the members have reported into the status of the cluster.

use std::cmp::Reverse;

use kuorum_lifecycle::advice::label;
use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::{
    Backup, ClusterAlarm, ClusterStatusResponse, MemberReport, MemberStatus, PluginMode, PolicyStatus, Severity,
};
use kuorum_state::cluster::{ClusterId, Member, MemberId};

use crate::codes::CODES;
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
    /// The URL at which the operator reaches the serving member, for the commands in advice. May be empty.
    pub endpoint: String,
}

/// Concludes the status of the cluster: its leader, each member's lag, its backups, events, problems and health.
pub fn assess(mut observation: Observation) -> ClusterStatusResponse {
    observation.members.sort_by(|one, other| one.name.cmp(&other.name));
    let leader = leader_of(&observation);
    let committed = commit_index_of(&observation);
    let mut members = observation.members;
    for member in &mut members {
        states::read_settings(member);
        member.is_leader = member.id == leader;
        member.lag = member.report.as_ref().map_or(0, |report| committed.saturating_sub(report.applied));
    }
    let event_lists =
        members.iter_mut().flat_map(|member| &mut member.report).map(|report| std::mem::take(&mut report.events));
    let events = merge_events(event_lists);
    let (off, policies): (Vec<_>, Vec<_>) =
        observation.policies.into_iter().partition(|policy| policy.mode() == PluginMode::Off);
    let informed = backup_targets::informed(&members);
    let mut status = ClusterStatusResponse {
        cluster_id: observation.cluster_id.0,
        member_id: observation.member_id.0,
        last_backup: newest_backup(
            members.iter().filter_map(|member| backup_targets::report_of(member)?.last.as_ref()),
        ),
        last_verified_backup: newest_backup(informed.iter().filter_map(|report| report.last_verified.as_ref())),
        backups_read_ms: informed.iter().filter_map(|report| report.read_ms).max(),
        members,
        alarms: observation.alarms,
        quota_warning: observation.quota_warning,
        policies,
        now_ms: observation.now_ms,
        events,
        ..ClusterStatusResponse::default()
    };
    // A member measures the age a moment after the listing that has found its backups gone.
    let age_ms_min = u64::from(status.last_backup.is_none());
    status.unsaved_age_ms = backup_lag::unsaved_age_ms(&status).map(|age_ms| age_ms.max(age_ms_min));
    status.problems = problems::find(&status, &observation.endpoint, &[]);
    backup_lag::name_idle_target(&mut status.problems, &off);
    set_health(&mut status);
    status
}

/// The status of a cluster in which no member serves it, from the states that members have told a client.
pub fn assess_states(told: &[MemberState], now_ms: u64) -> ClusterStatusResponse {
    let best = told.iter().flat_map(|state| &state.data).max_by_key(|data| (data.last_term, data.last_index));
    let mut members = match best {
        Some(data) => Vec::from_iter(data.members.iter().map(unreached_member)),
        None => Vec::from_iter(
            told.iter().map(|state| MemberStatus { name: state.name.clone(), ..MemberStatus::default() }),
        ),
    };
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let cluster_id = best.map_or(0, |data| data.history.cluster.0);
    let mut status = ClusterStatusResponse { cluster_id, members, now_ms, ..ClusterStatusResponse::default() };
    reassess(&mut status, "", told);
    status
}

/// Assesses a status again if members have told a client more than they told the serving member.
pub fn reassess(status: &mut ClusterStatusResponse, endpoint: &str, told: &[MemberState]) {
    let before = status.members.clone();
    let outsiders = states::merge(status, told);
    // An older build passes the states on without reading all of them.
    status.members.iter_mut().for_each(states::read_settings);
    if outsiders.is_empty() && status.members == before {
        return;
    }
    let found = problems::find(status, endpoint, &outsiders);
    // A later build may know more problems.
    status.problems.retain(|problem| CODES.iter().all(|(code, _)| *code != problem.code));
    status.problems.splice(..0, found);
    status.problems.sort_by_key(|problem| Reverse(problem.severity));
    set_health(status);
}

/// A member of which only its entry in the member list is known.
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

/// The leader of the newest reported term, or 0. The serving member's own view counts only without any report.
fn leader_of(observation: &Observation) -> u64 {
    let newest = reports(&observation.members).max_by_key(|report| (report.term, report.leader != 0));
    newest.map_or(observation.leader.map_or(0, |leader| leader.0), |report| report.leader)
}

/// The index against which lag is measured. The serving member may lag itself. Then the others' commit indexes show it.
fn commit_index_of(observation: &Observation) -> u64 {
    let own = observation.members.iter().find(|member| member.id == observation.member_id.0);
    if own.and_then(|own| own.report.as_ref()).is_some_and(|report| report.serves_reads) {
        return observation.committed;
    }
    reports(&observation.members).map(|report| report.committed).max().unwrap_or(0)
}

fn newest_backup<'a>(backups: impl Iterator<Item = &'a Backup>) -> Option<Backup> {
    backups.max_by_key(|backup| (backup.revision, backup.taken_ms)).cloned()
}

fn reports(members: &[MemberStatus]) -> impl Iterator<Item = &MemberReport> {
    members.iter().filter_map(|member| member.report.as_ref())
}

fn set_health(status: &mut ClusterStatusResponse) {
    let worst = status.problems.first().map(|problem| problem.severity());
    status.set_health(worst.filter(|worst| *worst != Severity::Note).unwrap_or(Severity::Ok));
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
            endpoint: String::new(),
        })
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
