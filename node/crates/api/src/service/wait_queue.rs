//! The wait queue behind locks and elections. The oldest key under a name is the holder. When it is deleted, the next
//! follows.
//!
//! As in etcd's client library, a candidate is a key `NAME/LEASE`, attached to that lease. So server-side and
//! client-side candidates meet in the same election. All steps use the ordinary services, with the caller's rights and
//! limits. Only the key of a caller that has gone is deleted with the cluster's rights ([`guard`]).

mod guard;

use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse, compare, range_request, request_op,
    response_op, watch_request,
};
use kuorum_proto::mvccpb::{KeyValue, event};
use prost::Message;

use self::guard::QueueGuard;
pub(crate) use self::guard::wait_for_cleanups;
use kuorum_state::refusal::{ConcurrencyError, Refusal};
use kuorum_state::watch::{WatchRequests, WatchResponses};

use super::caller::Caller;
use super::encoded::EncodedResponse;
use super::{Node, Result, kv, lease, watch};

/// The TTL of the lease that the server grants to a caller without one (etcd: defaultSessionTTL).
const DEFAULT_TTL_SECONDS: i64 = 60;

/// An in-process client that calls the services as `caller`. Cheap to clone.
#[derive(Clone)]
pub(super) struct LocalClient {
    pub(super) node: Arc<Node>,
    pub(super) caller: Arc<Caller>,
}

#[derive(Clone)]
pub(super) struct QueueKey {
    pub(super) key: Bytes,
    pub(super) create_revision: i64,
}

impl QueueKey {
    /// A txn that deletes the key, unless it was recreated since.
    fn deletion(&self) -> TxnRequest {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        TxnRequest {
            compare: vec![created_at(&self.key, self.create_revision)],
            success: vec![RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }],
            failure: Vec::new(),
        }
    }
}

/// The keys under the name of a lock or an election.
#[derive(Clone)]
pub(super) struct WaitQueue {
    pub(super) prefix: Bytes,
}

impl WaitQueue {
    pub(super) fn of(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into() }
    }

    /// The key of a lease. Go writes negative numbers with their sign.
    pub(super) fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        [&self.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
    }

    /// A request for the key that was created first.
    pub(super) fn oldest(&self) -> RangeRequest {
        RangeRequest { sort_order: range_request::SortOrder::Ascend.into(), ..self.one_by_creation() }
    }

    fn one_by_creation(&self) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end(),
            limit: 1,
            sort_target: range_request::SortTarget::Create.into(),
            ..RangeRequest::default()
        }
    }

    /// The range end of the queue. The prefix ends with `/`, and `0` is the next byte.
    pub(super) fn end(&self) -> Bytes {
        let mut end = self.prefix.to_vec();
        *end.last_mut().expect("a prefix ends with a slash") += 1;
        end.into()
    }
}

/// Makes a range keys-only. Each waiter keeps its response in memory, and there may be many.
pub(super) fn without_values(range: RangeRequest) -> RangeRequest {
    RangeRequest { keys_only: true, ..range }
}

/// Compares a key's create revision, which is 0 if the key does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(compare::TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

pub(super) fn put(key: &Bytes, value: Bytes, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

pub(super) fn get(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

pub(super) fn one(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// The first KV pair of the range response at this index of a txn.
pub(super) fn found(response: &TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

pub(super) fn revision_of(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Wraps a refusal so that it loses its code, as in etcd. Refusals by plugins keep theirs, since etcd has no such
/// refusals.
pub(super) fn wrap_refusal(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::Denied(_) | Refusal::NoVerdict(_) => refusal,
        other => Refusal::ConcurrencyRequest(Box::new(other)),
    }
}

/// Decodes a service's encoded response.
pub(super) fn decoded<M: Message + Default>(encoded: EncodedResponse) -> Result<M> {
    let EncodedResponse { first, rest, lazy_rest: None, .. } = encoded else { return Err(Refusal::ResponseTooLarge) };
    let whole = if rest.is_empty() { first } else { [&[first][..], &rest].concat().concat().into() };
    M::decode(whole).map_err(|error| Refusal::Internal(error.to_string()))
}

impl LocalClient {
    pub(super) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse> {
        decoded(kv::txn(Arc::clone(&self.node), Arc::clone(&self.caller), txn).await.map_err(wrap_refusal)?)
    }

    pub(super) async fn range(&self, range: RangeRequest) -> Result<RangeResponse> {
        decoded(kv::range(Arc::clone(&self.node), Arc::clone(&self.caller), range).await.map_err(wrap_refusal)?)
    }

    /// Returns the caller's lease, or grants one.
    pub(super) async fn lease(&self, named: i64) -> Result<i64> {
        if named != 0 {
            return Ok(named);
        }
        let grant = LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id: 0 };
        Ok(lease::grant(Arc::clone(&self.node), Arc::clone(&self.caller), grant).await.map_err(wrap_refusal)?.id)
    }

    /// Waits until no key in the queue is older than this one. If the call fails or is canceled meanwhile, the key is
    /// deleted.
    pub(super) async fn wait_for(&self, guard: &mut QueueGuard) -> Result<()> {
        let (queue, candidate) = guard.begin_waiting();
        loop {
            let before = RangeRequest {
                sort_order: range_request::SortOrder::Descend.into(),
                max_create_revision: candidate.create_revision - 1,
                ..queue.one_by_creation()
            };
            let response = self.range(without_values(before)).await?;
            let Some(previous) = response.kvs.first() else { break };
            let mut events =
                LocalWatch::of(self, previous.key.clone(), Bytes::new(), revision_of(response.header.as_ref()));
            let is_delete = |response: &WatchResponse| {
                response.events.iter().any(|event| event.r#type() == event::EventType::Delete)
            };
            while events.next().await?.is_some_and(|response| !is_delete(&response)) {}
        }
        Ok(())
    }

    /// Refuses a caller whose key is gone. Its lease may have expired, or an earlier call with that lease may have
    /// deleted it.
    pub(super) async fn check(
        &self,
        candidate: &QueueKey,
        refusal: ConcurrencyError,
    ) -> Result<Option<ResponseHeader>> {
        let response = self.range(one(&candidate.key)).await?;
        match response.kvs.first().is_some_and(|found| found.create_revision == candidate.create_revision) {
            true => Ok(response.header),
            false => Err(Refusal::Concurrency(refusal)),
        }
    }

    /// Deletes a key, unless it was recreated since.
    pub(super) async fn leave(&self, candidate: &QueueKey) -> Result<TxnResponse> {
        self.txn(candidate.deletion()).await
    }
}

pub(super) struct LocalWatch {
    /// Dropping this half would close the stream.
    _requests: WatchRequests,
    responses: WatchResponses,
}

impl LocalWatch {
    pub(super) fn of(client: &LocalClient, key: Bytes, range_end: Bytes, start_revision: i64) -> Self {
        let (requests, responses) = client.node.watch.open();
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        watch::handle(&client.node, &client.caller, &requests, WatchRequest { request_union });
        Self { _requests: requests, responses }
    }

    /// The next events. `None` if some are compacted, and the caller has to read the keys again.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>> {
        let response = self.responses.next().await.ok_or(Refusal::Stopped)?.decode();
        match response.canceled {
            false => Ok(Some(response)),
            true if response.compact_revision != 0 => Ok(None),
            true => Err(Refusal::WatchCancelled(response.cancel_reason)),
        }
    }
}
