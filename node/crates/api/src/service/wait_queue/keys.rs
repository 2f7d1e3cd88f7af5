//! The keys of a wait queue, and the parts of the txns on them.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, compare, range_request,
    request_op, response_op,
};
use kuorum_proto::mvccpb::KeyValue;

/// The keys under the name of a lock or an election.
#[derive(Clone, Debug)]
pub(in crate::service) struct WaitQueue {
    pub(in crate::service) prefix: Bytes,
}

/// A key from its creation to its deletion. The create revision is its place in the queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::service) struct QueueKey {
    pub(in crate::service) key: Bytes,
    pub(in crate::service) create_revision: i64,
}

impl WaitQueue {
    pub(in crate::service) fn of(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into() }
    }

    /// The key of a lease. Go writes negative numbers with their sign.
    pub(super) fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        [&self.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
    }

    /// A request for the key that was created first.
    pub(in crate::service) fn oldest(&self) -> RangeRequest {
        RangeRequest { sort_order: range_request::SortOrder::Ascend.into(), ..self.one_by_creation() }
    }

    /// A request for the key right ahead of this place.
    pub(super) fn ahead_of(&self, create_revision: i64) -> RangeRequest {
        RangeRequest {
            sort_order: range_request::SortOrder::Descend.into(),
            max_create_revision: create_revision - 1,
            ..self.one_by_creation()
        }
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
    pub(in crate::service) fn end(&self) -> Bytes {
        let mut end = self.prefix.to_vec();
        *end.last_mut().expect("a prefix ends with a slash") += 1;
        end.into()
    }
}

impl QueueKey {
    pub(super) fn of(found: &KeyValue) -> Self {
        // A slice would keep the whole response in memory while the call waits.
        Self { key: Bytes::copy_from_slice(&found.key), create_revision: found.create_revision }
    }

    /// Holds until the key is deleted.
    pub(in crate::service) fn exists(&self) -> Compare {
        created_at(&self.key, self.create_revision)
    }
}

/// Compares a key's create revision, which is 0 if the key does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    equals(key, compare::CompareTarget::Create, compare::TargetUnion::CreateRevision(revision))
}

/// Compares a key's mod revision, which is 0 if the key does not exist.
pub(super) fn modified_at(key: &Bytes, revision: i64) -> Compare {
    equals(key, compare::CompareTarget::Mod, compare::TargetUnion::ModRevision(revision))
}

fn equals(key: &Bytes, target: compare::CompareTarget, revision: compare::TargetUnion) -> Compare {
    Compare {
        result: compare::CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(revision),
        ..Compare::default()
    }
}

/// Writes a key. Without a value it keeps the one that it has.
pub(in crate::service) fn put(key: &Bytes, value: Option<Bytes>, lease: i64) -> RequestOp {
    let ignore_value = value.is_none();
    let put =
        PutRequest { key: key.clone(), value: value.unwrap_or_default(), lease, ignore_value, ..PutRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

pub(super) fn delete(key: &Bytes) -> RequestOp {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }
}

/// Reads a range without its values.
pub(super) fn get(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestRange(RangeRequest { keys_only: true, ..range })) }
}

pub(super) fn get_key(key: &Bytes) -> RequestOp {
    get(RangeRequest { key: key.clone(), ..RangeRequest::default() })
}

/// A linearizable read of several ranges at one revision.
pub(super) fn read(gets: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success: gets, ..TxnRequest::default() }
}

/// The first KV pair of the range response at this index of a txn.
pub(super) fn found(response: &TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

pub(super) fn revision_of(response: &TxnResponse) -> i64 {
    response.header.map_or(0, |header| header.revision)
}
