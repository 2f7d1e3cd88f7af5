//! Finds the members that `--desired-members` lists, and that have no vote in the cluster.
//!
//! Each member has its own copy of the file, and the copies differ while the cluster is scaled. The leader removes
//! members by its copy, so that one counts. If the leader reports none, a member is desired if all other copies list
//! it.

use kuorum_base::command::Command;
use kuorum_member::member_state::{DesiredMember, MemberState};
use kuorum_member::pod::are_siblings;
use kuorum_proto::kuorum::v1::Severity::Warning;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, Problem};

use crate::codes::{ProblemCode, on_member, problem};
use crate::quorum::has_quorum;
use crate::state_json::{state_of, states_of};

const UNLIST: &str = "remove it from the file of --desired-members on all members";

/// Returns a warning for each desired member that has no vote.
pub(crate) fn find(status: &ClusterStatusResponse) -> Vec<Problem> {
    // Without a quorum the member list may be out of date, and nobody can join.
    if !has_quorum(status) {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for desired in desired_members(status) {
        match status.members.iter().find(|member| desired.lists(&member.name, &member.peer_urls)) {
            None => problems.push(on_member(&desired.name, describe_absent(&desired, &states_of(status)))),
            Some(member) if is_running_learner(member) => problems.push(on_member(&member.name, describe_learner())),
            Some(_) => {}
        }
    }
    problems
}

/// Returns the desired members by the leader's file, or else those that the files of all running members list.
fn desired_members(status: &ClusterStatusResponse) -> Vec<DesiredMember> {
    let mut lists = Vec::new();
    for member in &status.members {
        // A member that waits has read its file only at its start.
        let Some(state) = state_of(member).filter(|_| member.report.is_some()) else { continue };
        if state.desired_members.is_empty() {
            continue;
        }
        if member.is_leader {
            return state.desired_members;
        }
        lists.push(state.desired_members);
    }

    let mut common = lists.pop().unwrap_or_default();
    common.retain(|desired| lists.iter().all(|list| list.iter().any(|other| other.name == desired.name)));
    common
}

/// Returns true for a learner that should vote. One that does not answer has a problem of its own.
fn is_running_learner(member: &MemberStatus) -> bool {
    member.is_learner && !member.is_standby && member.is_reachable
}

fn describe_learner() -> Problem {
    let text = "is listed in --desired-members, but is still a learner, and has no vote";
    let advice = "wait until it has caught up and is promoted; if this lasts, its log says why";
    let found = problem(Warning, ProblemCode::MemberMissing, text, advice);
    found.summary("a desired member has no vote yet", &["listed in --desired-members, but still a learner"], advice)
}

/// Returns the problem of a desired member that is not in the member list. `states` are those of the members.
fn describe_absent(desired: &DesiredMember, states: &[MemberState]) -> Problem {
    let (fix, alternatives) = absent_advice(desired, states);
    let text = "is listed in --desired-members, but is not a member of the cluster";
    let found = problem(Warning, ProblemCode::MemberMissing, text, format!("{fix}; {alternatives}"));
    found.summary("a desired member is missing", &["listed in --desired-members, but not in the cluster"], fix)
}

/// Returns the next step for a desired member that is not in the member list, and the rest of the advice.
fn absent_advice(desired: &DesiredMember, states: &[MemberState]) -> (String, String) {
    let name = &desired.name;

    let mut former_voters = states.iter().flat_map(|state| &state.failed_over_from);
    if former_voters.any(|former| desired.lists(&former.name, &former.peer_urls)) {
        let fix = "no former voter joins by itself after a failover: follow \"Come back\" in the manual";
        return (fix.to_owned(), format!("if the cluster is to stay here, {UNLIST} (with Helm, from the value peers)"));
    }

    let mut siblings = states.iter().filter(|state| are_siblings(&state.name, name));
    if let Some(pod) = siblings.find_map(|state| state.pod.as_ref()) {
        let fix = format!("see why its pod does not start with `{}`", Command::DescribePod(pod.named(name)));
        let alternatives = format!(
            "after a scale-up, wait; if the pod runs, `{}` says why it does not join; if its volume is gone, see \
             \"Replace a lost volume\" in \"Run with Helm\"",
            Command::PodLogs(pod.named(name))
        );
        return (fix, alternatives);
    }

    let fix = format!("start {name} at {} with --auto-join and --desired-members", desired.peer_urls.join(","));
    let alternatives = format!(
        "its --initial-cluster must also list the running members; if it runs, its log says what it waits for; if it \
         is no longer wanted, {UNLIST}"
    );
    (fix, alternatives)
}

#[cfg(test)]
mod tests {
    use kuorum_member::member_state::{Phase, StartFailure};
    use kuorum_member::pod::Pod;
    use kuorum_proto::kuorum::v1::MemberReport;
    use kuorum_state::cluster::{Member, MemberId};

    use super::*;
    use crate::{group_by_cause, reassess, reported_problems};

    fn urls(number: u64) -> Vec<String> {
        vec![format!("http://host-{number}:2380")]
    }

    /// The state of a member whose file lists k-0 and the following members, this many in all.
    fn desiring(count: u64) -> MemberState {
        let desired = |number| DesiredMember { name: format!("k-{number}"), peer_urls: urls(number) };
        let desired_members = (0..count).map(desired).collect();
        MemberState { name: "k-0".to_owned(), phase: Phase::Running, desired_members, ..MemberState::default() }
    }

    /// The status of running voters with these states. The first one leads, and serves the status.
    fn cluster(states: &[MemberState]) -> ClusterStatusResponse {
        let member = |(number, state): (u64, &MemberState)| MemberStatus {
            id: number + 1,
            name: format!("k-{number}"),
            peer_urls: urls(number),
            is_reachable: true,
            is_leader: number == 0,
            report: Some(MemberReport { serves_reads: true, ..MemberReport::default() }),
            state_json: state.to_json(),
            ..MemberStatus::default()
        };
        ClusterStatusResponse { member_id: 1, members: (0..).zip(states).map(member).collect(), ..Default::default() }
    }

    fn missing(status: &ClusterStatusResponse) -> String {
        Vec::from_iter(find(status).into_iter().map(|problem| problem.member)).join(" ")
    }

    #[test]
    fn each_absent_member_is_a_problem_that_the_others_export() {
        let mut status = cluster(&[desiring(3)]);
        assert_eq!(missing(&status), "k-1 k-2");
        status.problems = find(&status);
        assert_eq!(reported_problems(&status).len(), 2);
    }

    #[test]
    fn the_file_of_the_leader_counts_or_else_what_all_others_list() {
        let with_files = |counts: [u64; 3]| missing(&cluster(&counts.map(desiring)));
        assert_eq!([[3, 3, 3], [3, 5, 5], [0, 0, 0], [0, 3, 5]].map(with_files), [""; 4]);
        assert_eq!([[4, 3, 3], [0, 4, 5], [0, 0, 4]].map(with_files), ["k-3"; 3]);
    }

    #[test]
    fn a_learner_is_missing_unless_it_is_a_standby_or_has_another_problem() {
        let with_second = |change: fn(&mut MemberStatus)| {
            let mut status = cluster(&[desiring(2), desiring(2)]);
            status.members[1].is_learner = true;
            change(&mut status.members[1]);
            missing(&status)
        };
        assert_eq!(with_second(|_| {}), "k-1");
        assert_eq!(with_second(|member| member.is_standby = true), "");
        // A member that was added and has not started has no name yet.
        assert_eq!(with_second(|member| (member.name, member.is_reachable) = ("2".to_owned(), false)), "");
    }

    #[test]
    fn a_member_that_cannot_start_is_the_one_cause_of_its_absence_and_of_two_voters() {
        let mut status = cluster(&[desiring(3), desiring(3)]);
        let start_failure = Some(StartFailure { reason: "no credentials".to_owned(), attempts: 1, is_final: false });
        reassess(&mut status, "", &[MemberState { name: "k-2".to_owned(), start_failure, ..MemberState::default() }]);

        let warnings = Vec::from_iter(group_by_cause(&status).into_iter().filter(|group| group.severity() == Warning));
        let [group] = &warnings[..] else { panic!("{warnings:?}") };
        assert_eq!(group.facts, ["no credentials", "related: member-missing, two-voters"]);
    }

    #[test]
    fn the_advice_suits_a_machine_a_pod_and_a_former_voter() {
        let advice = |state| find(&cluster(&[state])).remove(0).advice;
        assert!(advice(desiring(2)).contains("start k-1 at http://host-1:2380"));
        assert!(advice(MemberState { pod: Some(Pod::default()), ..desiring(2) }).contains("kubectl describe pod k-1"));
        let failed_over_from = vec![Member::unstarted(MemberId(2), urls(1), false)];
        assert!(advice(MemberState { failed_over_from, ..desiring(2) }).contains("Come back"));
    }
}
