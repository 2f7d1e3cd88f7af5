//! Request validation: everything that can be checked without the store. The refusals and their order are
//! etcd's (v3rpc/key.go). The exceptions are requests that make etcd crash or lose data (etcd#22445: a delete of
//! "every key from" that overlaps a put).

use std::collections::HashSet;

use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, range_request, request_op,
};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;
use kuorum_store::mvcc::query::{RangeQuery, SortOrder, SortTarget};

use crate::refusal::Refusal;

pub(crate) fn check_put(request: &PutRequest) -> Result<(), Refusal> {
    if request.key.is_empty() {
        return Err(Refusal::EmptyKey);
    }
    if request.key.len() > KEY_BYTES_MAX {
        return Err(Refusal::KeyTooLarge);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Refusal::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Refusal::LeaseProvided);
    }
    Ok(())
}

pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), Refusal> {
    if request.key.is_empty() { Err(Refusal::EmptyKey) } else { Ok(()) }
}

pub(crate) fn check_alarm(request: &AlarmRequest) -> Result<AlarmAction, Refusal> {
    let unknown = |_| Refusal::Invalid(format!("unknown alarm action {}", request.action));
    AlarmAction::try_from(request.action).map_err(unknown)
}

/// Checks a read and turns it into a query.
pub fn range_query(request: RangeRequest) -> Result<RangeQuery, Refusal> {
    if request.key.is_empty() {
        return Err(Refusal::EmptyKey);
    }
    let order = match range_request::SortOrder::try_from(request.sort_order) {
        Ok(range_request::SortOrder::None) => SortOrder::None,
        Ok(range_request::SortOrder::Ascend) => SortOrder::Ascend,
        Ok(range_request::SortOrder::Descend) => SortOrder::Descend,
        Err(_) => return Err(Refusal::InvalidSortOption),
    };
    let target = match range_request::SortTarget::try_from(request.sort_target) {
        Ok(range_request::SortTarget::Key) => SortTarget::Key,
        Ok(range_request::SortTarget::Version) => SortTarget::Version,
        Ok(range_request::SortTarget::Create) => SortTarget::Create,
        Ok(range_request::SortTarget::Mod) => SortTarget::Mod,
        Ok(range_request::SortTarget::Value) => SortTarget::Value,
        Err(_) => return Err(Refusal::InvalidSortOption),
    };
    Ok(RangeQuery {
        key: request.key,
        range_end: request.range_end,
        limit: request.limit,
        revision: request.revision,
        order,
        target,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

/// Checks a transaction at every depth. Checks both branches.
pub fn check_txn(request: &TxnRequest, operations_max: usize) -> Result<(), Refusal> {
    check_operations(request, operations_max)?;
    // The count is checked first, so the search for overlaps has little to do.
    check_overlaps(&request.success)?;
    check_overlaps(&request.failure)?;
    Ok(())
}

fn check_operations(request: &TxnRequest, operations_max: usize) -> Result<(), Refusal> {
    let widest = request.compare.len().max(request.success.len()).max(request.failure.len());
    // The operations of this level count against the levels below it.
    let Some(left) = operations_max.checked_sub(widest) else {
        return Err(Refusal::TooManyOperations);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Refusal::EmptyKey);
    }
    for operation in operations(request) {
        match &operation.request {
            Some(request_op::Request::RequestRange(range)) => check_range(range)?,
            Some(request_op::Request::RequestPut(put)) => check_put(put)?,
            Some(request_op::Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(request_op::Request::RequestTxn(txn)) => check_operations(txn, left)?,
            None => return Err(Refusal::KeyNotFound),
        }
    }
    Ok(())
}

fn check_range(request: &RangeRequest) -> Result<(), Refusal> {
    // Cloning the bytes only counts references. The query is built again where it is used.
    range_query(request.clone()).map(|_| ())
}

/// The keys that a list of operations puts and deletes, at any depth.
#[derive(Default)]
struct TxnWrites<'a> {
    puts: HashSet<&'a [u8]>,
    deleted_keys: HashSet<&'a [u8]>,
    deleted_ranges: KeyRanges,
}

impl<'a> TxnWrites<'a> {
    fn delete(&mut self, delete: &'a DeleteRangeRequest) {
        match KeyRange::from_wire(&delete.key, &delete.range_end) {
            KeyRange::One(key) => {
                self.deleted_keys.insert(key);
            }
            range => self.deleted_ranges.insert(range),
        }
    }

    fn deletes_key(&self, key: &[u8]) -> bool {
        self.deleted_keys.contains(key) || self.deleted_ranges.contains(key)
    }

    /// Adds the keys of a nested transaction. Moves the smaller set into the larger one, because otherwise each level
    /// would cost as much as all levels below it.
    fn append(&mut self, nested: Self) {
        append(&mut self.puts, nested.puts);
        append(&mut self.deleted_keys, nested.deleted_keys);
        self.deleted_ranges.append(nested.deleted_ranges);
    }
}

fn append<'a>(keys: &mut HashSet<&'a [u8]>, mut more: HashSet<&'a [u8]>) {
    if more.len() > keys.len() {
        std::mem::swap(keys, &mut more);
    }
    keys.extend(more);
}

/// Refuses a key that is put twice, or put and deleted, by operations that can both run.
fn check_overlaps(operations: &[RequestOp]) -> Result<TxnWrites<'_>, Refusal> {
    let mut writes = TxnWrites::default();
    for operation in operations {
        if let Some(request_op::Request::RequestDeleteRange(delete)) = &operation.request {
            writes.delete(delete);
        }
    }
    // Checks nested puts against the deletes of the enclosing level. Then the nested deletes join those. This is
    // etcd's order, so two nested transactions may delete each other's puts only if the put comes first.
    for operation in operations {
        let Some(request_op::Request::RequestTxn(txn)) = &operation.request else { continue };
        let then = check_overlaps(&txn.success)?;
        let otherwise = check_overlaps(&txn.failure)?;
        if then.puts.iter().chain(&otherwise.puts).any(|key| writes.puts.contains(key) || writes.deletes_key(key)) {
            return Err(Refusal::DuplicateKey);
        }
        // Only one of the branches runs, so the same key may be in both.
        writes.append(then);
        writes.append(otherwise);
    }
    for operation in operations {
        let Some(request_op::Request::RequestPut(put)) = &operation.request else { continue };
        if writes.deletes_key(&put.key) || !writes.puts.insert(&put.key) {
            return Err(Refusal::DuplicateKey);
        }
    }
    Ok(writes)
}

/// Returns true when every operation is a read. A nested transaction counts as a write even if it only reads, as in
/// etcd.
pub fn is_read_only(request: &TxnRequest) -> bool {
    operations(request).all(|operation| matches!(&operation.request, Some(request_op::Request::RequestRange(_))))
}

/// Whether the transaction has at least one operation and all are serializable reads. One that only compares, such as a
/// check of who holds a lock, is linearizable.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let mut operations = operations(request).peekable();
    let is_serializable_read = |operation: &RequestOp| match &operation.request {
        Some(request_op::Request::RequestRange(range)) => range.serializable,
        _ => false,
    };
    operations.peek().is_some() && operations.all(is_serializable_read)
}

fn operations(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}
