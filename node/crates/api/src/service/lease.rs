//! The Lease service. Grants and revocations go through Raft. The leader alone serves renewals and remaining TTLs.

use std::sync::Arc;

use kuorum_base::budget::BudgetUse;
use kuorum_base::clock::now_ms;
use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kuorum_proto::kuorum::v1::{RenewRequest, RenewResponse};
use kuorum_state::admission::{Admitter, WriteRequest};
use kuorum_state::apply::Reply;
use kuorum_state::auth::{AuthError, AuthState, Author, KeyAccess, KeyRights};
use kuorum_state::lease::{CHECKPOINTS_MAX, LeaseId, Renewal, ttl_reduction};
use kuorum_state::refusal::Refusal;
use kuorum_wal::Term;
use prost::Message as _;

use super::caller::Caller;
use super::encoded::{EncodedResponse, MESSAGE_BYTES_MAX};
use super::peer_rpc::{self, PeerHandlers, PeerMethod};
use super::reads::run_with_budget;
use super::{Node, Result, authorization, unexpected, writes};

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Renew, |node, request| Box::pin(keep_alive_on_leader(node, request)));
    handlers.register(PeerMethod::TimeToLive, |node, request| Box::pin(time_to_live_on_leader(node, request)));
}

pub(crate) async fn grant(
    node: Arc<Node>,
    caller: Arc<Caller>,
    mut grant: LeaseGrantRequest,
) -> Result<LeaseGrantResponse> {
    let requested_id = grant.id;
    while grant.id == 0 {
        // A positive id, as in etcd. It is chosen before the proposal, so all members agree.
        grant.id = rand::random::<i64>() & i64::MAX;
    }
    match writes::propose(&node, &caller, WriteRequest::LeaseGrant { grant, requested_id }).await? {
        Reply::LeaseGrant(mut response) => {
            node.activity.leases.granted(LeaseId(response.id), super::activity::name(&node, &caller));
            node.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("a grant", &other)),
    }
}

pub(crate) async fn revoke(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse> {
    if node.loaded_plugins.has_admission() {
        // The plugins must see all keys that were attached before this call.
        node.consensus.read_barrier().await?;
    }
    match writes::propose(&node, &caller, WriteRequest::LeaseRevoke(request)).await? {
        Reply::LeaseRevoke(mut response) => {
            node.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("a revocation", &other)),
    }
}

/// The TTL that peers report for a lease that has expired but is not revoked yet. The client learns of it only after
/// the keys are deleted, because it could not create them again before that.
pub(crate) const TTL_EXPIRED: i64 = -1;

/// Renews leases behind one read barrier. Returns their TTLs in order: 0 for an unknown lease, [`TTL_EXPIRED`] for one
/// to retry. Stops before the first lease that the caller may not renew.
///
/// # Errors
/// Also when the caller may not renew the first.
pub(crate) async fn keep_alive(node: &Node, caller: &Caller, mut ids: Vec<i64>) -> Result<Vec<i64>> {
    let count = authorization::permit_renewals(node, caller, &ids).await?;
    ids.truncate(count);
    let response = peer_rpc::call_leader(node, PeerMethod::Renew, &RenewRequest { ids }, keep_alive_on_leader).await?;
    match response.ttls.len() == count {
        true => Ok(response.ttls),
        false => Err(Refusal::Internal(format!("{} of {count} renewals were answered", response.ttls.len()))),
    }
}

/// The leader's part of renewals.
async fn keep_alive_on_leader(node: &Node, request: &RenewRequest) -> Result<RenewResponse> {
    let ids: Vec<LeaseId> = request.ids.iter().map(|id| LeaseId(*id)).collect();
    loop {
        let started_ms = now_ms(node.started);
        let term = confirm_leadership(node).await?;
        let confirmed_ms = now_ms(node.started);
        let reduction = ttl_reduction(confirmed_ms.saturating_sub(started_ms));
        let renewals = node.leases.keep_alive(&ids, confirmed_ms, term);
        let checkpointed = ids.iter().zip(&renewals).filter(|(_, renewal)| **renewal == Renewal::ClearCheckpointFirst);
        let checkpointed: Vec<LeaseId> = checkpointed.map(|(id, _)| *id).collect();
        if checkpointed.is_empty() {
            let renewed = renewals.iter().filter(|renewal| matches!(renewal, Renewal::Renewed(_))).count();
            metrics::get().lease.renewed.increment(renewed as u64);
            return Ok(RenewResponse {
                ttls: renewals.into_iter().map(|renewal| ttl_of(renewal, reduction)).collect(),
            });
        }
        // Clear the lease checkpoints on every member, or the next leader would grant less time than the renewal
        // promises.
        for ids in checkpointed.chunks(CHECKPOINTS_MAX) {
            node.consensus.propose(Admitter::clear_checkpoints(ids.iter().copied())).await?;
        }
    }
}

fn ttl_of(renewal: Renewal, reduction: i64) -> i64 {
    match renewal {
        Renewal::Renewed(ttl) if ttl > reduction => ttl - reduction,
        // No time can be promised, so the caller retries.
        Renewal::Renewed(_) | Renewal::Expired | Renewal::ClearCheckpointFirst => TTL_EXPIRED,
        Renewal::NotFound => 0,
    }
}

/// Returns the term in which this member leads. A quorum confirms it, since a deposed leader must not renew. On return,
/// every lease that was granted before the call is applied.
async fn confirm_leadership(node: &Node) -> Result<Term> {
    let before = node.consensus.status();
    if !before.is_leader {
        return Err(Refusal::NotLeader);
    }
    node.consensus.read_barrier().await?;
    let after = node.consensus.status();
    if !after.is_leader || after.term != before.term {
        return Err(Refusal::NotLeader);
    }
    Ok(after.term)
}

pub(crate) async fn time_to_live(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: LeaseTimeToLiveRequest,
) -> Result<EncodedResponse> {
    let mut response = peer_rpc::call_leader(&node, PeerMethod::TimeToLive, &request, time_to_live_on_leader).await?;
    if !request.keys || response.granted_ttl == 0 {
        response.header = Some(node.header());
        return Ok(EncodedResponse::of(&response, &node.budget));
    }
    // The keys are read locally, since they may not fit into a peer RPC. The barrier brings in the newest.
    node.consensus.read_barrier().await?;
    // Matters only if there are keys.
    let permit = authorization::permit(&node, &caller, |_, _| Ok(())).await;
    let owned_node = Arc::clone(&node);
    let list = move || {
        let mut response = match owned_node.leases.keys(LeaseId(request.id)) {
            Some(keys) => LeaseTimeToLiveResponse { keys, ..response.clone() },
            None => unknown(request.id),
        };
        if !response.keys.is_empty() {
            let permit = permit.as_ref().map_err(Refusal::clone)?;
            permit.check_reads(&response.keys)?;
            permit.confirm(&owned_node)?;
        }
        response.header = Some(owned_node.header());
        match response.encoded_len() {
            bytes if bytes > MESSAGE_BYTES_MAX => Err(Refusal::UnsendableResponse { bytes }),
            _ => Ok(EncodedResponse::of(&response, &owned_node.budget)),
        }
    };
    run_with_budget(&node, BudgetUse::SmallResponse, &caller, node.request_timeout, list).await?
}

/// The leader's part of the response, without header and keys.
async fn time_to_live_on_leader(node: &Node, request: &LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse> {
    let term = confirm_leadership(node).await?;
    let lease = node.leases.time_to_live(LeaseId(request.id), now_ms(node.started), term);
    let Some(lease) = lease else { return Ok(unknown(request.id)) };
    let ttl = lease.remaining_ttl_seconds;
    let granted_ttl = lease.granted_ttl_seconds;
    Ok(LeaseTimeToLiveResponse { id: request.id, ttl, granted_ttl, ..LeaseTimeToLiveResponse::default() })
}

/// The response for a lease that does not exist.
fn unknown(id: i64) -> LeaseTimeToLiveResponse {
    LeaseTimeToLiveResponse { id, ttl: -1, ..LeaseTimeToLiveResponse::default() }
}

/// The leases this member knows of; not linearizable, in etcd as here.
pub(crate) async fn leases(node: Arc<Node>, caller: Arc<Caller>, _: LeaseLeasesRequest) -> Result<EncodedResponse> {
    let may_see = |users: &AuthState, author: &Author| match users.rights(author) {
        _ if users.check_root(author).is_ok() => Ok(()),
        Err(refused) => Err(refused),
        Ok(KeyRights::All) => Ok(()),
        Ok(KeyRights::Some(permissions)) if node.leases.all_keys_within(&permissions.keys(KeyAccess::Read)) => Ok(()),
        Ok(KeyRights::Some(_)) => Err(AuthError::Denied),
    };
    let permit = authorization::permit(&node, &caller, may_see).await?;
    let owned_node = Arc::clone(&node);
    let list = move || {
        let leases = owned_node.leases.list(now_ms(owned_node.started)).into_iter().map(|id| LeaseStatus { id: id.0 });
        let response = LeaseLeasesResponse { header: Some(owned_node.header()), leases: leases.collect() };
        EncodedResponse::of(&response, &owned_node.budget)
    };
    let response = run_with_budget(&node, BudgetUse::SmallResponse, &caller, node.request_timeout, list).await?;
    permit.confirm(&node)?;
    Ok(response)
}
