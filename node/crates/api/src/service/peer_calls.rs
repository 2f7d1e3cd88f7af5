//! The peer RPCs and reports with which this member heals itself and leaves, and its answers to those of others.

use std::future::ready;

use bytes::Bytes;
use futures::future::BoxFuture;
use kuorum_lifecycle::running::{MemberAnswer, PeerCalls, RepairRequest, departure, entries, fetch};
use kuorum_proto::etcdserverpb::MemberPromoteRequest;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ReportRequest};
use kuorum_state::cluster::{Level, MemberId};
use kuorum_state::refusal::Refusal;

use super::peer_rpc::{PeerHandlers, PeerMethod, call_leader};
use super::{Node, PeerLinks, Result, cluster, member_build, monitor};

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Value, |node, request| Box::pin(fetch::serve(&node.own.lifecycle, request)));
    handlers.register(PeerMethod::Entry, |node, request| Box::pin(ready(entries::serve(&node.own.lifecycle, request))));
    handlers.register(PeerMethod::Turn, |node, request| Box::pin(departure::serve(&node.own.lifecycle, request)));
}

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
            Ok(member_build::ask(self, member, Level(0)).await?.is_some_and(|build| build.has_repair))
        })
    }

    fn call(&self, member: MemberId, request: RepairRequest) -> BoxFuture<'_, Result<Bytes>> {
        let PeerLinks { rpcs, transport } = &self.peers;
        Box::pin(async move {
            match request {
                RepairRequest::Value(request) => rpcs.call(transport, member, PeerMethod::Value, &request).await,
                RepairRequest::Entry(request) => rpcs.call(transport, member, PeerMethod::Entry, &request).await,
                RepairRequest::Turn(request) => rpcs.call(transport, member, PeerMethod::Turn, &request).await,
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
