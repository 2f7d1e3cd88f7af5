//! The problems that a member reports in its metrics and events, and when they begin and end.

use std::collections::BTreeSet;
use std::fmt;

use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem, Severity};

use crate::quorum::has_quorum;

/// A problem whose beginning is an event, and that has not ended.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OpenProblem {
    pub code: String,
    /// A problem of the cluster has the name of the member that reports it.
    pub member: String,
}

/// The text of an event of the kind `problem`.
#[derive(Clone, Copy)]
pub struct ProblemChange<'a> {
    pub code: &'a str,
    pub member: &'a str,
    pub has_begun: bool,
}

impl<'a> ProblemChange<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let (code, rest) = text.split_once(' ')?;
        let (change, member) = rest.split_once(" on ")?;
        Some(Self { code, member, has_begun: change == "began" })
    }
}

impl fmt::Display for ProblemChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} on {}", self.code, if self.has_begun { "began" } else { "ended" }, self.member)
    }
}

/// The problems for the serving member's metrics. A member reports its own problems and those of the cluster. It also
/// reports those of a silent member, unless it may itself be the one that is cut off.
pub fn reported_problems(status: &ClusterStatusResponse) -> Vec<&Problem> {
    let own = own_name(status);
    let is_reported =
        |member: &str| member.is_empty() || member == own || (is_silent(status, member) && has_quorum(status));
    status.problems.iter().filter(|problem| is_reported(&problem.member)).collect()
}

/// The problems that are open after this status, given those that were open before it.
pub fn open_problems(status: &ClusterStatusResponse, before: &BTreeSet<OpenProblem>) -> BTreeSet<OpenProblem> {
    let found = reported_problems(status).into_iter().filter(|problem| has_events(problem)).map(|problem| {
        let member = if problem.member.is_empty() { own_name(status) } else { &problem.member };
        OpenProblem { code: problem.code.clone(), member: member.to_owned() }
    });
    let masked = before.iter().filter(|problem| is_masked(status, problem)).cloned();
    found.chain(masked).collect()
}

/// Notes have no events, and alarms have events of their own.
fn has_events(problem: &Problem) -> bool {
    problem.severity() >= Severity::Warning && !problem.code.starts_with("alarm")
}

/// Whether a worse problem keeps this one from being reported. Then it has not ended.
fn is_masked(status: &ClusterStatusResponse, OpenProblem { code, member }: &OpenProblem) -> bool {
    let by_quorum_loss = member != own_name(status) && is_silent(status, member) && !has_quorum(status);
    let by_alarm = code == "quota" && status.alarms.iter().any(|alarm| alarm.alarm == "NOSPACE");
    by_quorum_loss || by_alarm
}

fn own_name(status: &ClusterStatusResponse) -> &str {
    status.members.iter().find(|member| member.id == status.member_id).map_or("", |own| &own.name)
}

fn is_silent(status: &ClusterStatusResponse, name: &str) -> bool {
    status.members.iter().any(|member| member.name == name && member.report.is_none())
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
    fn a_problem_that_a_worse_one_masks_stays_open() {
        let before = open(&[("member-unreachable", "n3"), ("quota", "n1")]);
        assert_eq!(open_problems(&status(3, &[]), &before), open(&[]));
        assert_eq!(open_problems(&status(1, &[]), &before), open(&[("member-unreachable", "n3")]));
        let mut full = status(3, &[("alarm-nospace", "n1")]);
        full.alarms.push(ClusterAlarm { alarm: "NOSPACE".into(), member_id: 1 });
        assert_eq!(open_problems(&full, &before), open(&[("quota", "n1")]));
    }
}
