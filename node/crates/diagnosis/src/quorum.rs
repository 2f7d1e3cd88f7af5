//! Whether the reports show a quorum.

use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus};

/// Whether writes commit, by the problems of an assessed status.
pub fn commits_writes(status: &ClusterStatusResponse) -> bool {
    !status.problems.iter().any(|problem| ["no-quorum", "no-leader", "stalled"].contains(&problem.code.as_str()))
}

pub(crate) fn voters(status: &ClusterStatusResponse) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| !member.is_learner)
}

pub(crate) fn serves_reads(status: &ClusterStatusResponse) -> bool {
    status.members.iter().flat_map(|member| &member.report).any(|report| report.serves_reads)
}

/// A linearizable read proves a quorum, even if the serving member itself does not reach one.
pub(crate) fn has_quorum(status: &ClusterStatusResponse) -> bool {
    serves_reads(status) || voters(status).filter(|member| member.is_reachable).count() > voters(status).count() / 2
}
