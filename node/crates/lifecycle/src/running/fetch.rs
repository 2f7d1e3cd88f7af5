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

/// Asks the other members for all values concurrently. Returns one result for each value, which is `None` if no member
/// gave a good copy.
pub fn fetch(node: &Arc<LocalNode>, values: &[CorruptValue]) -> Vec<Option<Bytes>> {
    let wanted = values.to_vec();
    let copies =
        node.run(|session| async move { join_all(wanted.iter().map(|corrupt| first_copy(&session, corrupt))).await });
    copies.unwrap_or_else(|| vec![None; values.len()])
}

/// Returns whether a connected member runs a build that serves no values. Only a rebuild gets that member's copies.
pub(super) fn has_peer_without_repair(node: &Arc<LocalNode>) -> bool {
    let answers = node.run(|session| async move {
        let ask = |member: Member| timeout(ANSWER_TIMEOUT, session.calls.has_repair(member.id));
        join_all(session.node.others().into_iter().map(ask)).await
    });

    let Some(answers) = answers else { return false };
    // A timeout or an error says nothing about the member's build.
    answers.iter().any(|has_repair| matches!(has_repair, Ok(Ok(false))))
}

/// Asks the peers for one value at the same time. Returns the first good copy, or `None` if no peer has one.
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

/// Asks one peer for a value, and repeats that while the peer is not ready. Returns `None` if it gets no good copy.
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

/// Sends one request for a value to a peer. Returns the copy if it matches the corrupt value's checksum.
async fn request(session: &Session, peer: MemberId, corrupt: &CorruptValue) -> Result<Bytes, Miss> {
    let request = ValueRequest { key: corrupt.key.clone(), revision: corrupt.revision, sub_revision: corrupt.sub };
    let answer = timeout(ANSWER_TIMEOUT, session.ask::<ValueResponse>(peer, RepairRequest::Value(request))).await;
    let response = match answer {
        Ok(Ok(Some(response))) => response,
        // The peer's build serves no values.
        Ok(Ok(None)) => return Err(Miss::NoCopy),
        Ok(Err(_)) => return Err(Miss::NotReady),
        Err(_) => return Err(Miss::Silence),
    };

    if response.is_behind {
        return Err(Miss::NotReady);
    }
    match response.value {
        Some(copy) if corrupt.matches(&copy) => Ok(copy),
        Some(_) | None => Err(Miss::NoCopy),
    }
}

/// Answers a peer's request for a value. The response has no value if this member is behind, or can't read it either.
pub async fn serve(node: &LocalNode, request: &ValueRequest) -> Result<ValueResponse, Refusal> {
    let store = node.handles.store.get();
    let ValueRequest { key, revision, sub_revision } = request.clone();
    if store.revision().0 < revision {
        return Ok(ValueResponse { value: None, is_behind: true });
    }

    // This must not run in a pool for reads, whose threads may all wait for this peer. A read error can be dropped,
    // since the store notes its own corruption for the scrub thread.
    let read = tokio::task::spawn_blocking(move || store.stored_value(&key, revision, sub_revision).ok().flatten());
    let value = read.await.map_err(|_| Refusal::Stopped)?;
    Ok(ValueResponse { value, is_behind: false })
}
