//! The Lock service. The oldest key under a lock's name holds it ([`super::wait_queue`]).

use std::sync::Arc;

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, TxnRequest};
use kuorum_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kuorum_state::refusal::ConcurrencyError;

use super::caller::Caller;
use super::wait_queue::{
    LocalClient, WaitQueue, created_at, decoded, found, get, one, put, without_values, wrap_refusal,
};
use super::{Node, Result, kv};

/// Responds once the caller holds the lock.
pub(crate) async fn lock(node: Arc<Node>, caller: Arc<Caller>, request: LockRequest) -> Result<LockResponse> {
    let client = LocalClient { node, caller };
    let (queue, lease) = (WaitQueue::of(&request.name), request.lease);
    // The name keeps the buffer of the whole message alive, and the wait for the lock may be long.
    drop(request);
    let lease = client.lease(lease).await?;
    let key = queue.key(lease);
    let txn = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![put(&key, bytes::Bytes::new(), lease), get(without_values(queue.oldest()))],
        // A lease that locks again already has its key in the queue.
        failure: vec![get(without_values(one(&key))), get(without_values(queue.oldest()))],
    };
    let (mut guard, response) = client.enqueue(queue, key, txn).await?;
    let is_holder =
        found(&response, 1).is_none_or(|holder| holder.create_revision == guard.candidate().create_revision);
    if is_holder {
        return Ok(LockResponse { header: response.header, key: guard.keep().key });
    }
    client.wait_for(&mut guard).await?;
    let header = client.check(guard.candidate(), ConcurrencyError::SessionExpired).await?;
    Ok(LockResponse { header, key: guard.keep().key })
}

pub(crate) async fn unlock(node: Arc<Node>, caller: Arc<Caller>, request: UnlockRequest) -> Result<UnlockResponse> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let response: DeleteRangeResponse = decoded(kv::delete_range(node, caller, delete).await.map_err(wrap_refusal)?)?;
    Ok(UnlockResponse { header: response.header })
}
