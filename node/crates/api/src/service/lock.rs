//! The Lock service. The oldest key under a lock's name holds it ([`super::turns`]).

use std::sync::Arc;

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, TxnRequest};
use kuorum_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kuorum_state::refusal::{NoTurn, Refusal};

use super::caller::Caller;
use super::turns::{Asker, Line, created_at, decoded, found, get, in_turn, one, put, without_values};
use super::{Node, kv};

/// Responds once the caller holds the lock.
pub async fn lock(node: Arc<Node>, caller: Arc<Caller>, request: LockRequest) -> Result<LockResponse, Refusal> {
    let asker = Asker { node, caller };
    let (line, lease) = (Line::of(&request.name), request.lease);
    // The name keeps the buffer of the whole message alive, and the wait for the lock may be long.
    drop(request);
    let lease = asker.lease(lease).await?;
    let key = line.key(lease);
    let txn = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![put(&key, bytes::Bytes::new(), lease), get(without_values(line.oldest()))],
        // A lease that locks again already has its key in the queue.
        failure: vec![get(without_values(one(&key))), get(without_values(line.oldest()))],
    };
    let (mut place, response) = asker.enter(line, key, txn).await?;
    let has_turn = found(&response, 1).is_none_or(|holder| holder.create_revision == place.turn().create_revision);
    if has_turn {
        return Ok(LockResponse { header: response.header, key: place.keep().key });
    }
    asker.wait_for(&mut place).await?;
    let header = asker.check(place.turn(), NoTurn::SessionExpired).await?;
    Ok(LockResponse { header, key: place.keep().key })
}

/// Releases a lock.
pub(crate) async fn unlock(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: UnlockRequest,
) -> Result<UnlockResponse, Refusal> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let response: DeleteRangeResponse = decoded(kv::delete_range(node, caller, delete).await.map_err(in_turn)?)?;
    Ok(UnlockResponse { header: response.header })
}
