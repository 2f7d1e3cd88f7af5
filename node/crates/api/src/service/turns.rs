//! Keys under one name take turns. The oldest of them has the turn, and the next one gets it when that key is deleted.
//!
//! Elections and locks are both made of this, on the server as in etcd's client library: a candidate is a key
//! `NAME/LEASE`, held by the lease. So clients of either kind meet in the same election. All of it is done by the services that
//! every client uses, as the caller and within the caller's limits. Only the key of a caller that has gone is deleted with
//! the cluster's rights ([`place`]).

mod place;

use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse, compare, range_request, request_op,
    response_op, watch_request,
};
use kuorum_proto::mvccpb::{KeyValue, event};
use prost::Message;

use self::place::Place;
pub use self::place::all_have_left;
use kuorum_state::refusal::{NoTurn, Refusal};
use kuorum_state::watch::{WatchRequests, WatchResponses};

use super::caller::Caller;
use super::encoded::Encoded;
use super::{Node, kv, lease, watch};

/// The lease that the server makes for a caller without one (etcd: defaultSessionTTL).
const OWN_LEASE_SECONDS: i64 = 60;

/// Who asks, and of which node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Asker {
    pub(super) node: Arc<Node>,
    pub(super) caller: Arc<Caller>,
}

/// A key that takes part.
#[derive(Clone)]
pub(super) struct Turn {
    pub(super) key: Bytes,
    pub(super) create_revision: i64,
}

impl Turn {
    /// Deletes the key if it is still the one that was created then.
    fn deletion(&self) -> TxnRequest {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        TxnRequest {
            compare: vec![created_at(&self.key, self.create_revision)],
            success: vec![RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }],
            failure: Vec::new(),
        }
    }
}

/// The keys under a name.
#[derive(Clone)]
pub(super) struct Line {
    pub(super) prefix: Bytes,
}

impl Line {
    pub(super) fn of(name: &[u8]) -> Line {
        Line { prefix: [name, b"/"].concat().into() }
    }

    /// The key of a lease. Go writes negative numbers with their sign.
    pub(super) fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        [&self.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
    }

    /// Asks for the key-value that was created first.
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

    /// The first key behind all of the line. The prefix ends with a slash, and `0` follows that.
    pub(super) fn end(&self) -> Bytes {
        let mut end = self.prefix.to_vec();
        *end.last_mut().expect("a prefix ends with a slash") += 1;
        end.into()
    }
}

/// The same without values. Whoever waits for a turn keeps the answer, and there may be many.
pub(super) fn without_values(range: RangeRequest) -> RangeRequest {
    RangeRequest { keys_only: true, ..range }
}

/// Compares the revision that created a key. It is 0 for a key that does not exist.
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

/// The first key-value that the range at this place of a transaction found.
pub(super) fn found(response: &TxnResponse, place: usize) -> Option<&KeyValue> {
    match response.responses.get(place)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

pub(super) fn revision_of(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Passes on what the node refuses. Policies keep their codes, which etcd does not know.
pub(super) fn in_turn(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::Denied(_) | Refusal::Unjudged(_) => refusal,
        other => Refusal::InTurn(Box::new(other)),
    }
}

/// Decodes what a service gives to every way in.
pub(super) fn decoded<M: Message + Default>(encoded: Encoded) -> Result<M, Refusal> {
    let Encoded { first, rest, later: None, .. } = encoded else { return Err(Refusal::AnswerTooLarge) };
    let whole = if rest.is_empty() { first } else { [&[first][..], &rest].concat().concat().into() };
    M::decode(whole).map_err(|error| Refusal::Internal(error.to_string()))
}

impl Asker {
    pub(super) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Refusal> {
        decoded(kv::txn(Arc::clone(&self.node), Arc::clone(&self.caller), txn).await.map_err(in_turn)?)
    }

    pub(super) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Refusal> {
        decoded(kv::range(Arc::clone(&self.node), Arc::clone(&self.caller), range).await.map_err(in_turn)?)
    }

    /// The lease that the caller names, or a new one.
    pub(super) async fn lease(&self, named: i64) -> Result<i64, Refusal> {
        if named != 0 {
            return Ok(named);
        }
        let grant = LeaseGrantRequest { ttl: OWN_LEASE_SECONDS, id: 0 };
        Ok(lease::grant(Arc::clone(&self.node), Arc::clone(&self.caller), grant).await.map_err(in_turn)?.id)
    }

    /// Waits until no key of the line is older than this one. A caller that fails or goes meanwhile gives its place up.
    pub(super) async fn wait_for(&self, place: &mut Place) -> Result<(), Refusal> {
        let (line, turn) = place.begin_waiting();
        loop {
            let before = RangeRequest {
                sort_order: range_request::SortOrder::Descend.into(),
                max_create_revision: turn.create_revision - 1,
                ..line.one_by_creation()
            };
            let response = self.range(without_values(before)).await?;
            let Some(previous) = response.kvs.first() else { break };
            let mut events =
                Events::of(self, previous.key.clone(), Bytes::new(), revision_of(response.header.as_ref()));
            let is_delete = |response: &WatchResponse| {
                response.events.iter().any(|event| event.r#type() == event::EventType::Delete)
            };
            while events.next().await?.is_some_and(|response| !is_delete(&response)) {}
        }
        Ok(())
    }

    /// Refuses a caller whose key is gone: its lease may have ended, or an earlier call of the same lease gave the place up.
    pub(super) async fn check(&self, turn: &Turn, refusal: NoTurn) -> Result<Option<ResponseHeader>, Refusal> {
        let response = self.range(one(&turn.key)).await?;
        match response.kvs.first().is_some_and(|found| found.create_revision == turn.create_revision) {
            true => Ok(response.header),
            false => Err(Refusal::NoTurn(refusal)),
        }
    }

    /// Deletes a key if it is still the one that was created then.
    pub(super) async fn leave(&self, turn: &Turn) -> Result<TxnResponse, Refusal> {
        self.txn(turn.deletion()).await
    }
}

/// Changes of some keys.
pub(super) struct Events {
    /// Kept, since a stream is one of both.
    _requests: WatchRequests,
    responses: WatchResponses,
}

impl Events {
    pub(super) fn of(asker: &Asker, key: Bytes, range_end: Bytes, start_revision: i64) -> Events {
        let (requests, responses) = asker.node.watch.open();
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        watch::handle(&asker.node, &asker.caller, &requests, WatchRequest { request_union });
        Events { _requests: requests, responses }
    }

    /// The next changes. `None` when some of them are compacted already: the caller has to look at the keys again.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>, Refusal> {
        let response = self.responses.next().await.ok_or(Refusal::Stopped)?.decode();
        match response.canceled {
            false => Ok(Some(response)),
            true if response.compact_revision != 0 => Ok(None),
            true => Err(Refusal::WatchCancelled(response.cancel_reason)),
        }
    }
}
