//! Builders of the usual requests. A test sets other fields with struct update syntax.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion};

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub fn get(key: impl Into<Bytes>) -> pb::RangeRequest {
    range(key, "")
}

pub fn range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

pub fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A txn without compares.
pub fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    pb::TxnRequest { success: requests.into_iter().map(op).collect(), ..Default::default() }
}

pub fn watch(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

pub fn create_watch(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}
