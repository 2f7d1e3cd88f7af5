//! The problems that a member reports in its metrics and events, and when they begin and end.

use std::collections::BTreeSet;
use std::fmt;

use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem, Severity};

use crate::alarm_problems::NO_SPACE;
use crate::codes::ProblemCode;
use crate::quorum::has_quorum;

/// A problem whose beginning is an event, and that has not ended.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OpenProblem {
    /// The name of a [`ProblemCode`]. It may come from the stored events of a later build.
    pub code: String,
    /// A problem of the cluster has the name of the member that reports it.
    pub member: String,
}

/// The text of an event of the kind `problem`, such as `lag began on m1`. It is the same in every release.
#[derive(Clone, Copy)]
pub struct ProblemChange<'a> {
    pub code: &'a str,
    pub member: &'a str,
    pub has_begun: bool,
}

impl<'a> ProblemChange<'a> {
    /// Parses what [`fmt::Display`] writes. Returns `None` for a text of another form.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (code, rest) = text.split_once(' ')?;
        let (change, member) = rest.split_once(" on ")?;
        Some(Self { code, member, has_begun: change == "began" })
    }
}

impl fmt::Display for ProblemChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = if self.has_begun { "began" } else { "ended" };
        write!(f, "{} {change} on {}", self.code, self.member)
    }
}

/// Returns the problems for the serving member's metrics: its own, those of the cluster, and those of silent members.
pub fn reported_problems(status: &ClusterStatusResponse) -> Vec<&Problem> {
    let own_name = serving_name(status);
    // Without a quorum, the serving member may itself be the one that is cut off.
    let speaks_for_silent = has_quorum(status);

    let mut reported = Vec::new();
    for problem in &status.problems {
        let is_of_cluster = problem.member.is_empty();
        let is_own = problem.member == own_name;
        let is_of_silent_peer = speaks_for_silent && is_silent(status, &problem.member);
        if is_of_cluster || is_own || is_of_silent_peer || may_be_unknown_to_its_member(status, problem) {
            reported.push(problem);
        }
    }
    reported
}

/// Returns true for a problem that peers find, of a member whose build may be too old to report it.
fn may_be_unknown_to_its_member(status: &ClusterStatusResponse, problem: &Problem) -> bool {
    if ProblemCode::of(problem) != Some(ProblemCode::CertificateRefused) {
        return false;
    }
    let own = status.members.iter().find(|member| member.id == status.member_id);
    let other = status.members.iter().find(|member| member.name == problem.member);
    own.zip(other).is_some_and(|(own, other)| own.commit != other.commit)
}

/// Returns the problems that are open after this status, given those that were open before it.
pub fn open_problems(status: &ClusterStatusResponse, before: &BTreeSet<OpenProblem>) -> BTreeSet<OpenProblem> {
    let mut open = BTreeSet::new();
    for problem in reported_problems(status) {
        if has_events(problem) {
            let member = if problem.member.is_empty() { serving_name(status) } else { &problem.member };
            open.insert(OpenProblem { code: problem.code.clone(), member: member.to_owned() });
        }
    }

    for problem in before {
        if is_masked(status, problem) {
            open.insert(problem.clone());
        }
    }
    open
}

/// Returns true if the beginning and the end of a problem are events. Notes have none, and alarms have their own.
fn has_events(problem: &Problem) -> bool {
    let is_alarm = ProblemCode::of(problem).is_some_and(ProblemCode::is_alarm);
    problem.severity() >= Severity::Warning && !is_alarm
}

/// Returns true if a worse problem keeps this one from being reported. Such a problem has not ended.
fn is_masked(status: &ClusterStatusResponse, OpenProblem { code, member }: &OpenProblem) -> bool {
    let is_of_silent_peer = member != serving_name(status) && is_silent(status, member);
    if is_of_silent_peer && !has_quorum(status) {
        return true;
    }

    let has_space_alarm = status.alarms.iter().any(|alarm| alarm.alarm == NO_SPACE);
    has_space_alarm && ProblemCode::parse(code) == Some(ProblemCode::Quota)
}

/// Returns the name of the serving member, or "" if it is not in the member list.
fn serving_name(status: &ClusterStatusResponse) -> &str {
    status.members.iter().find(|member| member.id == status.member_id).map_or("", |own| &own.name)
}

/// Returns true if no member with this name has sent a report. A desired member may not be in the member list at all.
fn is_silent(status: &ClusterStatusResponse, name: &str) -> bool {
    !status.members.iter().any(|member| member.name == name && member.report.is_some())
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{ClusterAlarm, MemberReport, MemberStatus};

    use super::*;

    /// A status that n1 serves, in which only the first `answering` of three members answer.
    fn status(answering: u64, warnings: &[(&str, &str)]) -> ClusterStatusResponse {
        let member = |id: u64| MemberStatus {
            id,
            name: format!("n{id}"),
            is_reachable: id <= answering,
            report: (id <= answering).then(MemberReport::default),
            ..MemberStatus::default()
        };
        let warning = |&(code, member): &(&str, &str)| Problem {
            severity: Severity::Warning.into(),
            code: code.into(),
            member: member.into(),
            ..Problem::default()
        };
        let problems = warnings.iter().map(warning).collect();
        ClusterStatusResponse { member_id: 1, members: [1, 2, 3].map(member).into(), problems, ..Default::default() }
    }

    fn open(problems: &[(&str, &str)]) -> BTreeSet<OpenProblem> {
        problems.iter().map(|&(code, member)| OpenProblem { code: code.into(), member: member.into() }).collect()
    }

    #[test]
    fn a_member_reports_a_silent_peer_only_with_a_quorum() {
        let warnings = [("backup-old", ""), ("lag", "n1"), ("lag", "n2"), ("member-unreachable", "n3")];
        let check = |answering| open_problems(&status(answering, &warnings), &BTreeSet::new());
        assert_eq!(check(2), open(&[("backup-old", "n1"), ("lag", "n1"), ("member-unreachable", "n3")]));
        assert_eq!(check(1), open(&[("backup-old", "n1"), ("lag", "n1")]));
    }

    #[test]
    fn a_member_reports_the_refused_certificate_of_a_peer_with_another_build() {
        let mut status = status(3, &[("certificate-refused", "n2"), ("certificate-refused", "n3"), ("lag", "n3")]);
        status.members[2].commit = "older".to_owned();
        assert_eq!(open_problems(&status, &BTreeSet::new()), open(&[("certificate-refused", "n3")]));
    }

    #[test]
    fn a_problem_that_a_worse_one_masks_stays_open() {
        let before = open(&[("member-unreachable", "n3"), ("quota", "n1")]);
        assert_eq!(open_problems(&status(3, &[]), &before), open(&[]));
        assert_eq!(open_problems(&status(1, &[]), &before), open(&[("member-unreachable", "n3")]));
        let mut full = status(3, &[("alarm-nospace", "n1")]);
        full.alarms.push(ClusterAlarm { alarm: "NOSPACE".into(), member_id: 1 });
        assert_eq!(open_problems(&full, &before), open(&[("quota", "n1")]));
    }
}
