//! Decides whether the members' reports show a quorum.

use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus};

use crate::codes::ProblemCode;

/// Returns true if an assessed status has none of the problems that keep writes from committing.
pub fn commits_writes(status: &ClusterStatusResponse) -> bool {
    let mut codes = status.problems.iter().filter_map(ProblemCode::of);
    !codes.any(|code| matches!(code, ProblemCode::NoQuorum | ProblemCode::NoLeader | ProblemCode::Stalled))
}

pub(crate) fn voters(status: &ClusterStatusResponse) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| !member.is_learner)
}

/// Returns true if the member served a linearizable read while it made its report.
pub(crate) fn member_serves_reads(member: &MemberStatus) -> bool {
    member.report.as_ref().is_some_and(|report| report.serves_reads)
}

pub(crate) fn any_member_serves_reads(status: &ClusterStatusResponse) -> bool {
    status.members.iter().any(member_serves_reads)
}

/// Returns true if a majority of the voters works together.
pub(crate) fn has_quorum(status: &ClusterStatusResponse) -> bool {
    // A linearizable read proves a quorum, even if the serving member itself does not reach one.
    if any_member_serves_reads(status) {
        return true;
    }

    let reachable_count = voters(status).filter(|voter| voter.is_reachable).count();
    reachable_count > voters(status).count() / 2
}
