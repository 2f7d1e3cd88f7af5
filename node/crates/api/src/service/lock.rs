//! The Lock service. The oldest key under a lock's name holds it ([`super::wait_queue`]).

use std::sync::Arc;

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse};
use kuorum_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kuorum_state::auth::AuthError;
use kuorum_state::refusal::{ConcurrencyError, Refusal};

use super::caller::Caller;
use super::wait_queue::{Candidate, LocalClient, LossRefusals, WaitQueue, decoded, unwrapped, wrap_refusal};
use super::{Node, Result, kv};

/// etcd says that the session is expired, although its lease lives.
const KEY_DELETED: &str = "the key of this call was deleted while it waited; call Lock again";

/// Responds once the caller holds the lock.
pub(crate) async fn lock(node: Arc<Node>, caller: Arc<Caller>, request: LockRequest) -> Result<LockResponse> {
    let client = LocalClient { node, caller };
    let (queue, lease) = (WaitQueue::of(&request.name), request.lease);
    // The name keeps the buffer of the whole message alive, and the wait for the lock may be long.
    drop(request);
    let candidate = Candidate::new(queue, client.lease(lease).await?, None);
    let loss = LossRefusals {
        lease_ended: Refusal::Concurrency(ConcurrencyError::SessionExpired),
        key_deleted: wrap_refusal(Refusal::Invalid(KEY_DELETED.to_owned())),
    };
    let victory = client.win(candidate, loss).await?;
    Ok(LockResponse { header: victory.header, key: victory.key.key })
}

pub(crate) async fn unlock(node: Arc<Node>, caller: Arc<Caller>, request: UnlockRequest) -> Result<UnlockResponse> {
    let client = LocalClient { node, caller };
    let header = match client.release(request.key.clone(), None).await {
        // A release reads the key. As in etcd, the permission to write it is enough.
        Err(refusal) if *unwrapped(&refusal) == Refusal::Auth(AuthError::Denied) => {
            let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
            let deleted = kv::delete_range(client.node, client.caller, delete).await.map_err(wrap_refusal)?;
            decoded::<DeleteRangeResponse>(deleted)?.header
        }
        released => released?,
    };
    Ok(UnlockResponse { header })
}
