//! The peer RPCs and reports with which this member heals itself and leaves.

use bytes::Bytes;
use futures::future::BoxFuture;
use kuorum_lifecycle::running::{MemberAnswer, PeerCalls, RepairRequest};
use kuorum_proto::etcdserverpb::MemberPromoteRequest;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ReportRequest};
use kuorum_state::cluster::{Level, MemberId};
use kuorum_state::refusal::Refusal;

use super::peer_rpc::{PeerMethod, call_leader};
use super::{Node, Result, cluster, monitor, upgrade};

impl PeerCalls for Node {
    fn reports(&self) -> BoxFuture<'_, Vec<MemberAnswer>> {
        Box::pin(async move {
            let status = Some(ClusterStatusRequest { skips_listing: true, ..ClusterStatusRequest::default() });
            let answers = monitor::ask_all(self, &ReportRequest { status, ..ReportRequest::default() }).await;
            let answer = |monitor::MemberAnswer { member, is_reachable, build, report }| MemberAnswer {
                member,
                is_reachable,
                build,
                report: report.and_then(|report| report.status),
            };
            answers.into_iter().map(answer).collect()
        })
    }

    fn has_repair(&self, member: MemberId) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            self.peers.transport.knows_levels(member).ok_or(Refusal::Unhealthy)?;
            Ok(upgrade::ask(self, member, Level(0)).await?.is_some_and(|build| build.has_repair))
        })
    }

    fn call(&self, member: MemberId, request: RepairRequest) -> BoxFuture<'_, Result<Bytes>> {
        let (rpcs, peers) = (&self.peers.rpcs, &self.peers.transport);
        Box::pin(async move {
            match request {
                RepairRequest::Value(request) => rpcs.call(peers, member, PeerMethod::Value, &request).await,
                RepairRequest::Entry(request) => rpcs.call(peers, member, PeerMethod::Entry, &request).await,
                RepairRequest::Turn(request) => rpcs.call(peers, member, PeerMethod::Turn, &request).await,
            }
        })
    }

    fn promote(&self, learner: MemberId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let request = MemberPromoteRequest { id: learner.0 };
            call_leader(self, PeerMethod::Promote, &request, cluster::promote_on_leader).await.map(drop)
        })
    }
}
