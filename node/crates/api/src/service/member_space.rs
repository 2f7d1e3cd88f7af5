//! Peer RPCs that query the members' space usage, or defragment a member. They are sent through [`super::peer_rpc`].

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::metrics;
use kuorum_policy::jobs::compaction_plan::MemberRpcs;
use kuorum_proto::etcdserverpb::{DefragmentRequest, DefragmentResponse};
use kuorum_proto::kuorum::v1::{PluginStanding, SpaceRequest, SpaceResponse};
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::peer_rpc::{PeerHandlers, PeerMethod, call_member};
use super::{Node, Result};

/// A member that does not report its space usage within this time counts as unhealthy.
const SPACE_TIMEOUT: Duration = Duration::from_secs(2);
/// Defragmenting 8 GiB, the largest advised store, takes some minutes on a slow disk.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Space, |node, request| Box::pin(space_local(node, request)));
    handlers.register(PeerMethod::Defragment, |node, request| Box::pin(defragment_local(node, request)));
}

impl MemberRpcs for Node {
    async fn spaces(self: &Arc<Self>, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)> {
        spaces(self, members).await
    }

    async fn standings(self: &Arc<Self>) -> Vec<PluginStanding> {
        super::plugin_health::ask_members(self).await.into_iter().flat_map(|health| health.standings).collect()
    }

    async fn defragment(&self, member: MemberId) -> Result<()> {
        let request = DefragmentRequest::default();
        let defragment = call_member(self, member, PeerMethod::Defragment, &request, defragment_local);
        timeout(DEFRAGMENT_TIMEOUT, defragment).await.unwrap_or(Err(Refusal::Timeout)).map(drop)
    }
}

/// Asks members for their space usage. Members that time out are left out.
pub(super) async fn spaces(node: &Arc<Node>, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)> {
    let mut calls = JoinSet::new();
    for member in members {
        let node = Arc::clone(node);
        calls.spawn(async move {
            let space = call_member(&node, member, PeerMethod::Space, &SpaceRequest {}, space_local);
            Some((member, timeout(SPACE_TIMEOUT, space).await.ok()?.ok()?))
        });
    }
    calls.join_all().await.into_iter().flatten().collect()
}

async fn space_local(node: &Node, _: &SpaceRequest) -> Result<SpaceResponse> {
    let sizes = node.sizes();
    Ok(SpaceResponse {
        db_bytes: sizes.allocated_bytes,
        in_use_bytes: sizes.in_use_bytes,
        disk_free_bytes: node.admitter.disk_free_bytes(),
        is_defragmenting: node.own.disk.is_defragmenting(),
        slowest_watcher: node.watch.slowest_watcher().map_or(0, |revision| revision.0),
        p99_write_us: metrics::get().recent.writes.p99_us(),
        lacks_room: node.admitter.is_disk_full(),
        is_disk_low: node.admitter.is_disk_low(),
        counted_bytes: Some(sizes.counted_bytes()),
        flag_quota_bytes: Some(node.admitter.flag_quota_bytes().unwrap_or(0)),
    })
}

async fn defragment_local(node: &Node, _: &DefragmentRequest) -> Result<DefragmentResponse> {
    node.own.disk.defragment().await?;
    Ok(DefragmentResponse::default())
}
