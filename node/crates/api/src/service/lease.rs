//! The Lease service. Grants and revocations go through Raft. The leader alone serves renewals and remaining TTLs.

use std::sync::Arc;

use kuorum_base::budget::Use;
use kuorum_base::clock::now_ms;
use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kuorum_proto::kuorum::v1::{RenewRequest, RenewResponse};
use kuorum_state::admission::permission::Check;
use kuorum_state::admission::{Gate, Write};
use kuorum_state::apply::Reply;
use kuorum_state::auth::{Access, Author, Refused, Rights, State};
use kuorum_state::lease::{CHECKPOINTS_MAX, LeaseId, Renewal, seconds_lost};
use kuorum_state::refusal::Refusal;
use kuorum_wal::Term;
use prost::Message as _;

use super::caller::Caller;
use super::encoded::{Encoded, MESSAGE_BYTES_MAX};
use super::leader::{self, What};
use super::reads::with_room;
use super::{Node, judged, unexpected, users};

pub async fn grant(
    node: Arc<Node>,
    caller: Arc<Caller>,
    mut grant: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Refusal> {
    let asked_id = grant.id;
    while grant.id == 0 {
        // A positive id, as in etcd. It is chosen before the proposal, so all members agree.
        grant.id = rand::random::<i64>() & i64::MAX;
    }
    match judged::propose(&node, &caller, Write::LeaseGrant { grant, asked_id }).await? {
        Reply::LeaseGrant(mut response) => {
            node.complete(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("a grant", &other)),
    }
}

pub async fn revoke(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Refusal> {
    let may_end = |users: &State, author: &Author| {
        Check::new(users, author, &node.leases).lease(Access::Write, LeaseId(request.id))
    };
    let author = users::permit(&node, &caller, may_end).await?.author;
    let command = node.gate.lease_revoke(request)?.by(author);
    match node.consensus.propose(command).await? {
        Reply::LeaseRevoke(mut response) => {
            node.complete(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("a revocation", &other)),
    }
}

/// The TTL that peers report for a lease that has expired but is not revoked yet. The client is told only after the keys are
/// deleted, because it could not create them again before that.
pub(crate) const RAN_OUT: i64 = -1;

/// Renews leases behind one read barrier. Returns their TTLs in order: 0 for an unknown lease, [`RAN_OUT`] for one to retry.
/// Stops before the first lease that the caller may not renew.
///
/// # Errors
/// Also when the caller may not renew the first.
pub async fn keep_alive(node: &Node, caller: &Caller, mut ids: Vec<i64>) -> Result<Vec<i64>, Refusal> {
    let count = users::permit_renewals(node, caller, &ids).await?;
    ids.truncate(count);
    let response: RenewResponse = leader::ask(node, What::Renew, &RenewRequest { ids }, keep_alive_here).await?;
    match response.ttls.len() == count {
        true => Ok(response.ttls),
        false => Err(Refusal::Internal(format!("{} of {count} renewals were answered", response.ttls.len()))),
    }
}

/// The leader's part of renewals.
pub(super) async fn keep_alive_here(node: &Node, request: &RenewRequest) -> Result<RenewResponse, Refusal> {
    let ids: Vec<LeaseId> = request.ids.iter().map(|id| LeaseId(*id)).collect();
    loop {
        let asked_ms = now_ms(node.started);
        let term = leads(node).await?;
        let answered_ms = now_ms(node.started);
        let lost = seconds_lost(answered_ms.saturating_sub(asked_ms));
        let renewals = node.leases.keep_alive(&ids, answered_ms, term);
        let noted = ids.iter().zip(&renewals).filter(|(_, renewal)| **renewal == Renewal::TakeBackFirst);
        let noted: Vec<LeaseId> = noted.map(|(id, _)| *id).collect();
        if noted.is_empty() {
            let renewed = renewals.iter().filter(|renewal| matches!(renewal, Renewal::Renewed(_))).count();
            metrics::get().lease.renewed.increment(renewed as u64);
            return Ok(RenewResponse { ttls: renewals.into_iter().map(|renewal| ttl_of(renewal, lost)).collect() });
        }
        // Clear the lease checkpoints on every member, or the next leader would grant less time than the renewal promises.
        for ids in noted.chunks(CHECKPOINTS_MAX) {
            node.consensus.propose(Gate::leases_renewed(ids.iter().copied())).await?;
        }
    }
}

fn ttl_of(renewal: Renewal, lost: i64) -> i64 {
    match renewal {
        Renewal::Renewed(ttl) if ttl > lost => ttl - lost,
        // No time can be promised, so the caller retries.
        Renewal::Renewed(_) | Renewal::RanOut | Renewal::TakeBackFirst => RAN_OUT,
        Renewal::Gone => 0,
    }
}

/// Returns the term in which this member leads. A quorum confirms it, since a deposed leader must not renew. On return, every
/// lease that was granted before the call is applied.
async fn leads(node: &Node) -> Result<Term, Refusal> {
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
) -> Result<Encoded, Refusal> {
    let mut response = leader::ask(&node, What::TimeToLive, &request, time_to_live_here).await?;
    if !request.keys || response.granted_ttl == 0 {
        response.header = Some(node.header());
        return Ok(Encoded::of(&response, &node.budget));
    }
    // The keys are read locally, since they may not fit into a peer RPC. The barrier brings in the newest.
    node.consensus.read_barrier().await?;
    // Matters only if there are keys.
    let permit = users::permit(&node, &caller, |_, _| Ok(())).await;
    let asked = Arc::clone(&node);
    let list = move || {
        let mut response = match asked.leases.keys(LeaseId(request.id)) {
            Some(keys) => LeaseTimeToLiveResponse { keys, ..response.clone() },
            None => unknown(request.id),
        };
        if !response.keys.is_empty() {
            let permit = permit.as_ref().map_err(Refusal::clone)?;
            permit.check_reads(&response.keys)?;
            permit.confirm(&asked)?;
        }
        response.header = Some(asked.header());
        match response.encoded_len() {
            bytes if bytes > MESSAGE_BYTES_MAX => Err(Refusal::UnsendableAnswer { bytes }),
            _ => Ok(Encoded::of(&response, &asked.budget)),
        }
    };
    with_room(&node, (Use::SmallAnswer, &node.lanes.medium), &caller, node.patience, list).await?
}

/// The leader's part of the response, without header and keys.
pub(super) async fn time_to_live_here(
    node: &Node,
    request: &LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Refusal> {
    let term = leads(node).await?;
    let lease = node.leases.time_to_live(LeaseId(request.id), now_ms(node.started), term);
    Ok(lease.map_or_else(
        || unknown(request.id),
        |lease| LeaseTimeToLiveResponse {
            id: request.id,
            ttl: lease.remaining_ttl_seconds,
            granted_ttl: lease.granted_ttl_seconds,
            ..LeaseTimeToLiveResponse::default()
        },
    ))
}

/// The response for a lease that does not exist.
fn unknown(id: i64) -> LeaseTimeToLiveResponse {
    LeaseTimeToLiveResponse { id, ttl: -1, ..LeaseTimeToLiveResponse::default() }
}

/// The leases this member knows of; not linearizable, in etcd as here.
pub async fn leases(node: Arc<Node>, caller: Arc<Caller>, _request: LeaseLeasesRequest) -> Result<Encoded, Refusal> {
    let may_see = |users: &State, author: &Author| match users.rights(author) {
        _ if users.check_root(author).is_ok() => Ok(()),
        Err(refused) => Err(refused),
        Ok(Rights::All) => Ok(()),
        Ok(Rights::Some(permissions)) if node.leases.have_keys_within(&permissions.keys(Access::Read)) => Ok(()),
        Ok(Rights::Some(_)) => Err(Refused::Denied),
    };
    let permit = users::permit(&node, &caller, may_see).await?;
    let asked = Arc::clone(&node);
    let list = move || {
        let leases = asked.leases.list(now_ms(asked.started)).into_iter().map(|id| LeaseStatus { id: id.0 });
        let response = LeaseLeasesResponse { header: Some(asked.header()), leases: leases.collect() };
        Encoded::of(&response, &asked.budget)
    };
    let answer = with_room(&node, (Use::SmallAnswer, &node.lanes.medium), &caller, node.patience, list).await?;
    permit.confirm(&node)?;
    Ok(answer)
}
