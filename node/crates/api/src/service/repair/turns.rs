//! Lets corrupt members exit for a rebuild one at a time, so that those that stay are a quorum and have the data.
//!
//! A turn is a lease with a fixed id. The Raft log orders its grants, every release applies them, and it expires by itself. Its
//! holder has exited by then, and counts again only when it has caught up. An intact voter takes the turn for the corrupt member,
//! whose own apply may be blocked, and whose member list may be stale.
//!
//! An alarm may forbid leases. Without a turn, a member exits only if the voters without corruption are a quorum. Each reports
//! its corruption before it asks, so of two that ask at once, at least one sees the other's.

use std::time::Duration;

use kuorum_proto::etcdserverpb::LeaseGrantRequest;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ReportRequest, TurnRequest, TurnResponse};
use kuorum_state::admission::WriteRequest;
use kuorum_state::cluster::MemberId;
use tokio::time::timeout;

use super::{Repair, call};
use crate::service::cluster::quorum;
use crate::service::peer_rpc::PeerMethod;
use crate::service::{Node, Result, monitor};

/// The id of the lease.
const TURN_LEASE: i64 = i64::from_be_bytes(*b"kuorum/t");
const TURN_TTL_SECONDS: i64 = 10;
/// How long a member waits for its turn's answer. The rest of the TTL is for its exit.
const TURN_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a grant or a leadership transfer may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// The voters that would stay.
struct Census {
    quorum: usize,
    /// Those that hold the committed Raft log.
    current: usize,
    /// Those of them that serve, and know of no corruption.
    intact: Vec<MemberId>,
}

impl Repair {
    /// Asks whether this member may exit for a rebuild, and transfers its leadership. It must have published its corruption.
    ///
    /// # Errors
    /// Why it has to stay.
    pub fn take_turn(&self) -> Result<(), String> {
        let taken = self.run(|node| async move { take_turn(&node).await });
        taken.unwrap_or_else(|| Err("it is not connected to the other members".to_owned()))
    }
}

async fn take_turn(node: &Node) -> Result<(), String> {
    let member = node.header_fields.member_id;
    let Some(intact) = census(node, member).await.intact.first().copied() else {
        return Err("no other voter serves intact data".to_owned());
    };
    // A corrupt leader could not send a Raft snapshot to a member that is rebuilt. If this fails, the next attempt repeats it.
    if node.consensus.status().is_leader {
        timeout(STEP_TIMEOUT, node.consensus.transfer(intact)).await.ok();
    }
    let request = TurnRequest { member: member.0 };
    let response = async {
        match call(node, intact, PeerMethod::Turn, &request).await? {
            Some(response) => Ok(response),
            None => turn_local(node, &request).await,
        }
    };
    match timeout(TURN_TIMEOUT, response).await {
        Ok(Ok(TurnResponse { obstacle })) if obstacle.is_empty() => Ok(()),
        Ok(Ok(TurnResponse { obstacle })) => Err(obstacle),
        Ok(Err(_)) | Err(_) => Err(format!("member {intact} does not answer")),
    }
}

pub(in crate::service) async fn turn_local(node: &Node, request: &TurnRequest) -> Result<TurnResponse> {
    let member = MemberId(request.member);
    let mut others = census(node, member).await;
    let mut has_turn = false;
    if others.current >= others.quorum {
        has_turn = matches!(timeout(STEP_TIMEOUT, grant(node)).await, Ok(Ok(())));
        // The previous holder may have left just now.
        others = census(node, member).await;
    }
    let obstacle = if others.current < others.quorum || others.intact.is_empty() {
        "the other members are no quorum without it: start those that are down, or add one"
    } else if !has_turn && others.intact.len() < others.quorum {
        "another corrupt member has the turn, or an alarm is raised"
    } else {
        ""
    };
    Ok(TurnResponse { obstacle: obstacle.to_owned() })
}

async fn grant(node: &Node) -> Result<()> {
    let grant = LeaseGrantRequest { id: TURN_LEASE, ttl: TURN_TTL_SECONDS };
    let checked = node.admitter.check(WriteRequest::LeaseGrant { grant, requested_id: TURN_LEASE })?;
    node.consensus.propose(node.admitter.admit(checked, node.admitter.stamp())?).await.map(drop)
}

async fn census(node: &Node, without: MemberId) -> Census {
    let committed = node.consensus.status().committed.get();
    let request = ReportRequest { status: Some(ClusterStatusRequest::default()), ..ReportRequest::default() };
    let mut voters = monitor::ask_all(node, &request).await;
    voters.retain(|answer| !answer.member.is_learner);
    let mut census = Census { quorum: quorum(voters.len()), current: 0, intact: Vec::new() };
    for answer in voters.into_iter().filter(|answer| answer.is_reachable && answer.member.id != without) {
        let (has_reports, has_repair) = answer.build.map_or((false, false), |it| (it.has_reports, it.has_repair));
        let (is_current, is_intact) = match answer.report.and_then(|report| report.status) {
            // A build without repair exits without a turn.
            Some(report) if !report.corruption.is_empty() => (has_repair && report.committed >= committed, false),
            Some(report) => (report.serves_reads, report.serves_reads),
            None => (!has_reports, !has_reports),
        };
        census.current += usize::from(is_current);
        census.intact.extend(is_intact.then_some(answer.member.id));
    }
    census
}
