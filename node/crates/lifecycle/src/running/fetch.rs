//! Repair from peers: fetches the values that this member can't read, and serves its own to members that can't.
//!
//! The store calls [`fetch`] on the thread that reads, and that thread waits. A peer's request is read on a thread that
//! never fetches. So two corrupt members can't block each other.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kuorum_proto::kuorum::v1::{ValueRequest, ValueResponse};
use kuorum_state::cluster::{Member, MemberId};
use kuorum_state::refusal::Refusal;
use kuorum_store::storage::CorruptValue;
use tokio::time::{sleep, timeout};

use super::local_node::{LocalNode, RepairRequest, Session};
use crate::repair::{ANSWER_MS_MAX, Fetch, Miss, Next, POLL_MS};

pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(ANSWER_MS_MAX);

/// Asks the other members for all values concurrently. Returns one result for each.
pub fn fetch(node: &Arc<LocalNode>, values: &[CorruptValue]) -> Vec<Option<Bytes>> {
    let wanted = values.to_vec();
    let copies =
        node.run(|session| async move { join_all(wanted.iter().map(|corrupt| first_copy(&session, corrupt))).await });
    copies.unwrap_or_else(|| vec![None; values.len()])
}

/// Whether a connected member runs a build that serves no values. Only a rebuild gets its copies.
pub(super) fn has_peer_without_repair(node: &Arc<LocalNode>) -> bool {
    let answers = node.run(|session| async move {
        let ask = |member: Member| timeout(ANSWER_TIMEOUT, session.calls.has_repair(member.id));
        join_all(session.node.others().into_iter().map(ask)).await
    });
    answers.into_iter().flatten().any(|answer| matches!(answer, Ok(Ok(false))))
}

async fn first_copy(session: &Session, corrupt: &CorruptValue) -> Option<Bytes> {
    let node = &session.node;
    let fetches = node.slow_peers.lock().fetches(&node.handles.members.list(), node.id(), node.now_ms());
    let mut copies = FuturesUnordered::from_iter(fetches.into_iter().map(|fetch| fetch_from(session, fetch, corrupt)));
    while let Some(copy) = copies.next().await {
        if copy.is_some() {
            return copy;
        }
    }
    None
}

async fn fetch_from(session: &Session, mut fetch: Fetch, corrupt: &CorruptValue) -> Option<Bytes> {
    loop {
        let miss = match request(session, fetch.peer, corrupt).await {
            Ok(copy) => return Some(copy),
            Err(miss) => miss,
        };
        let next = session.node.slow_peers.lock().after(&mut fetch, miss, session.node.now_ms());
        match next {
            Next::Poll => sleep(Duration::from_millis(POLL_MS)).await,
            Next::Stop => return None,
        }
    }
}

async fn request(session: &Session, peer: MemberId, corrupt: &CorruptValue) -> Result<Bytes, Miss> {
    let request = ValueRequest { key: corrupt.key.clone(), revision: corrupt.revision, sub_revision: corrupt.sub };
    match timeout(ANSWER_TIMEOUT, session.ask::<ValueResponse>(peer, RepairRequest::Value(request))).await {
        Ok(Ok(Some(response))) if response.is_behind => Err(Miss::NotReady),
        Ok(Ok(response)) => {
            response.and_then(|response| response.value).filter(|copy| corrupt.matches(copy)).ok_or(Miss::NoCopy)
        }
        Ok(Err(_)) => Err(Miss::NotReady),
        Err(_) => Err(Miss::Silence),
    }
}

/// Answers a peer's request for a value.
pub async fn serve(node: &LocalNode, request: &ValueRequest) -> Result<ValueResponse, Refusal> {
    let (store, ValueRequest { key, revision, sub_revision }) = (node.handles.store.get(), request.clone());
    if store.revision().0 < revision {
        return Ok(ValueResponse { value: None, is_behind: true });
    }
    // Not in a pool for reads, whose threads may all wait for this peer. The store notes its own corruption for the
    // scrub thread.
    let read = tokio::task::spawn_blocking(move || store.stored_value(&key, revision, sub_revision).ok().flatten());
    Ok(ValueResponse { value: read.await.map_err(|_| Refusal::Stopped)?, is_behind: false })
}
