//! Puts, deletes and transactions over one open write transaction of the store.
//!
//! The order is etcd's (etcdserver/txn): every compare of every level is evaluated against the state before the
//! transaction, then everything that could fail in the branches taken is checked against that same state, and only then
//! does anything change. So a transaction that is refused has changed nothing, on any member.

use std::ops::ControlFlow;
use std::slice::Iter;

use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
use kuorum_proto::etcdserverpb::response_op::Response::{
    self, ResponseDeleteRange, ResponsePut, ResponseRange, ResponseTxn,
};
use kuorum_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::limits::WriteSet;
use kuorum_store::mvcc::query::{self, PreviousVersion, RangeQuery, RangeResult};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{ReadBudget, ReadError, ReplayNeeds, Store, WriteTxn};
use kuorum_store::storage::StorageError;

use crate::admission::validation;
use crate::apply::compare::{self, CompareBudget, CompareScan};
use crate::apply::deferred::ResponseReads;
use crate::apply::{ApplyError, header, quota};
use crate::lease::{LeaseId, Leases};
use crate::refusal::Refusal;

/// How often a read-only transaction is retried because a compaction overtook its revision.
const READ_ATTEMPTS_MAX: usize = 8;

/// Whether each transaction's compares hold, outermost first, then those nested in the branch taken, in order.
type BranchPath = Vec<bool>;

pub(super) fn execute(
    txn: &mut WriteTxn<'_>,
    leases: &Leases,
    mut request: TxnRequest,
    reads: &mut ResponseReads,
    mut needs: Option<&mut ReplayNeeds>,
) -> Result<TxnResponse, ApplyError> {
    let (mut path, mut budget) = (BranchPath::new(), CompareBudget::new());
    compare_all(&mut |compare| compare::holds(txn, compare, &mut budget, needs.as_deref_mut()), &request, &mut path)
        .map_err(ApplyError::before_changes)?;
    check(txn, leases, &request, &mut path.iter(), &mut budget)?;
    if txn.has_limits() {
        let mut write_set = WriteSet::default();
        collect_writes(&request, &mut path.iter(), &mut write_set);
        write_set.drop_deleted_puts();
        txn.check_limits(&write_set).map_err(Refusal::OverLimit)?;
    }
    read_kept_values(txn, &mut request, &mut path.iter(), needs)?;
    run(txn, leases, request, &mut path.iter(), reads)
}

fn read_kept_values(
    txn: &WriteTxn<'_>,
    request: &mut TxnRequest,
    path: &mut Iter<'_, bool>,
    mut needs: Option<&mut ReplayNeeds>,
) -> Result<(), ApplyError> {
    let operations = if next_outcome(path) { &mut request.success } else { &mut request.failure };
    for operation in operations {
        match &mut operation.request {
            Some(RequestPut(put)) => read_kept_value(txn, put, needs.as_deref_mut())?,
            Some(RequestTxn(nested)) => read_kept_values(txn, nested, path, needs.as_deref_mut())?,
            Some(RequestRange(_) | RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Reads the value that a put with `ignore_value` keeps into the put. So a read that fails does so before any change.
pub(super) fn read_kept_value(
    txn: &WriteTxn<'_>,
    request: &mut PutRequest,
    needs: Option<&mut ReplayNeeds>,
) -> Result<(), ApplyError> {
    if request.ignore_value {
        let kept = txn.get(&request.key).map_err(|error| ApplyError::from(error).before_changes())?;
        request.value = kept.ok_or(Refusal::KeyNotFound)?.value;
        if let Some(needs) = needs {
            needs.add(txn, &request.key, &request.value);
        }
    }
    Ok(())
}

/// Whether a transaction would change a key, if it is not refused.
pub(super) fn would_write(txn: &WriteTxn<'_>, request: &TxnRequest) -> Result<bool, ApplyError> {
    let (mut path, mut budget) = (BranchPath::new(), CompareBudget::new());
    compare_all(&mut |compare| compare::holds(txn, compare, &mut budget, None), request, &mut path)?;
    Ok(branches_write(txn, request, &mut path.iter())?)
}

fn branches_write(txn: &WriteTxn<'_>, request: &TxnRequest, path: &mut Iter<'_, bool>) -> Result<bool, StorageError> {
    for operation in branch(request, next_outcome(path)) {
        let writes = match &operation.request {
            Some(RequestPut(_)) => true,
            Some(RequestDeleteRange(delete)) => would_delete(txn, delete)?,
            Some(RequestTxn(nested)) => branches_write(txn, nested, path)?,
            Some(RequestRange(_)) | None => false,
        };
        if writes {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the range of a delete has a key.
pub(super) fn would_delete(txn: &WriteTxn<'_>, request: &DeleteRangeRequest) -> Result<bool, StorageError> {
    let mut has_key = false;
    txn.visit(KeyRange::from_wire(&request.key, &request.range_end), false, &mut |_| {
        has_key = true;
        ControlFlow::Break(())
    })?;
    Ok(has_key)
}

/// Runs a read-only transaction at one revision.
///
/// # Errors
/// `OverBudget` or `ResultTooLarge` when its reads exceed the budget.
pub fn read_only(store: &Store, request: &TxnRequest, budget: &mut ReadBudget) -> Result<TxnResponse, ReadError> {
    let mut refused = None;
    for _ in 0..READ_ATTEMPTS_MAX {
        let at = store.revision();
        let mut remaining = *budget;
        match read_only_at(store, request, at, &mut remaining) {
            // Starting over helps only when the compaction overtook `at`, not when a range names an old revision.
            Err(ReadError::Refused(query::BadRevision::Compacted { compacted })) => {
                refused = Some(query::BadRevision::Compacted { compacted });
                if compacted <= at {
                    break;
                }
            }
            result => {
                *budget = remaining;
                return result;
            }
        }
    }
    Err(ReadError::Refused(refused.expect("the loop ends early only with a refusal")))
}

fn read_only_at(
    store: &Store,
    request: &TxnRequest,
    at: Revision,
    budget: &mut ReadBudget,
) -> Result<TxnResponse, ReadError> {
    let mut path = BranchPath::new();
    compare_all(&mut |compare| holds_at(store, compare, at, budget), request, &mut path)?;
    let mut pinned = |query: &RangeQuery| {
        let compacted = store.compacted();
        if query.revision < 0 && query.revision < compacted.0 {
            return Err(ReadError::Refused(query::BadRevision::Compacted { compacted }));
        }
        let revision = if query.revision > 0 { query.revision } else { at.0 };
        if revision > at.0 {
            return Err(ReadError::Refused(query::BadRevision::Future { current: at }));
        }
        store.range_within(&RangeQuery { revision, ..query.clone() }, budget)
    };
    let succeeded = path[0];
    let mut responses = Vec::new();
    for operation in branch(request, succeeded) {
        let Some(RequestRange(range)) = &operation.request else {
            unreachable!("the API layer sends only read-only transactions here");
        };
        let query = validation::range_query(range.clone()).expect("the API layer validated the range");
        let RangeResult { kvs, more, count, .. } = pinned(&query)?;
        responses.push(respond(ResponseRange(RangeResponse { header: header(at), kvs, more, count })));
    }
    Ok(TxnResponse { header: header(at), succeeded, responses })
}

/// Whether a compare holds at a revision.
fn holds_at(store: &Store, compare: &Compare, at: Revision, budget: &mut ReadBudget) -> Result<bool, ReadError> {
    let (key, range_end) = (compare.key.clone(), compare.range_end.clone());
    let query = RangeQuery { key, range_end, revision: at.0, ..RangeQuery::default() };
    let mut scan = CompareScan::new(compare);
    store.visit_within(&query, budget, &mut scan)?;
    Ok(scan.holds())
}

/// Evaluates the compares of this transaction and of those nested in the branch it takes.
fn compare_all<E>(
    holds: &mut impl FnMut(&Compare) -> Result<bool, E>,
    request: &TxnRequest,
    path: &mut BranchPath,
) -> Result<(), E> {
    let mut all_hold = true;
    for compare in &request.compare {
        if !holds(compare)? {
            all_hold = false;
            break;
        }
    }
    path.push(all_hold);
    for operation in branch(request, all_hold) {
        if let Some(RequestTxn(nested)) = &operation.request {
            compare_all(holds, nested, path)?;
        }
    }
    Ok(())
}

fn next_outcome(path: &mut Iter<'_, bool>) -> bool {
    *path.next().expect("one entry for each transaction of the branches taken")
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// Checks everything that could fail in the branches taken, against the state before the transaction.
fn check(
    txn: &WriteTxn<'_>,
    leases: &Leases,
    request: &TxnRequest,
    path: &mut Iter<'_, bool>,
    budget: &mut CompareBudget,
) -> Result<(), ApplyError> {
    for operation in branch(request, next_outcome(path)) {
        match &operation.request {
            Some(RequestRange(range)) => check_revision(txn, range)?,
            Some(RequestPut(put)) => {
                check_put(txn, leases, put)?;
                if put.ignore_value {
                    // The old value is rewritten, though the request may be much smaller.
                    let record_bytes = txn.state(&put.key).map_or(0, |state| state.record_bytes);
                    budget.charge_value(record_bytes as usize)?;
                }
            }
            Some(RequestTxn(nested)) => check(txn, leases, nested, path, budget)?,
            Some(RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Unlike a standalone range, a range inside a transaction takes a negative revision literally. It is compared with the
/// compacted revision, which is -1 before the first compaction (etcd: checkRange).
fn check_revision(txn: &WriteTxn<'_>, range: &RangeRequest) -> Result<(), ApplyError> {
    let (current, compacted) = (txn.base_revision(), txn.compacted());
    if range.revision == 0 {
        return Ok(());
    }
    if range.revision > current.0 {
        return Err(query::BadRevision::Future { current }.into());
    }
    if range.revision < compacted.0 {
        return Err(query::BadRevision::Compacted { compacted }.into());
    }
    Ok(())
}

/// The lease must exist. With `ignore_value` or `ignore_lease` the key must exist too.
pub(super) fn check_put(txn: &WriteTxn<'_>, leases: &Leases, request: &PutRequest) -> Result<(), ApplyError> {
    if request.lease != 0 && !leases.exists(LeaseId(request.lease)) {
        return Err(Refusal::LeaseNotFound.into());
    }
    if (request.ignore_value || request.ignore_lease) && txn.state(&request.key).is_none() {
        return Err(Refusal::KeyNotFound.into());
    }
    Ok(())
}

/// Refuses a put that would exceed a prefix limit.
pub(super) fn check_put_limits(txn: &WriteTxn<'_>, request: &PutRequest) -> Result<(), Refusal> {
    // With `ignore_value` the usage does not grow.
    if request.ignore_value || !txn.has_limits() {
        return Ok(());
    }
    let write_set = WriteSet { puts: vec![(&request.key[..], request.value.len())], ..WriteSet::default() };
    txn.check_limits(&write_set).map_err(Refusal::OverLimit)
}

/// Collects what the branches taken put and delete.
fn collect_writes<'a>(request: &'a TxnRequest, path: &mut Iter<'_, bool>, write_set: &mut WriteSet<'a>) {
    for operation in branch(request, next_outcome(path)) {
        match &operation.request {
            Some(RequestTxn(nested)) => collect_writes(nested, path, write_set),
            Some(_) | None => quota::add_operation(write_set, operation),
        }
    }
}

/// Runs the operations of the branches taken, in order.
fn run(
    txn: &mut WriteTxn<'_>,
    leases: &Leases,
    request: TxnRequest,
    path: &mut Iter<'_, bool>,
    reads: &mut ResponseReads,
) -> Result<TxnResponse, ApplyError> {
    let succeeded = next_outcome(path);
    let operations = if succeeded { request.success } else { request.failure };
    let mut responses = Vec::with_capacity(operations.len());
    for operation in operations {
        let response = match operation.request {
            Some(RequestRange(range)) => ResponseRange(reads.range(txn, validation::range_query(range)?)),
            Some(RequestPut(request)) => ResponsePut(put(txn, leases, request, reads)?),
            Some(RequestDeleteRange(request)) => ResponseDeleteRange(delete_range(txn, leases, &request, reads)),
            Some(RequestTxn(nested)) => {
                let mut response = run(txn, leases, nested, path, reads)?;
                // The header of a nested response has no revision.
                response.header = Some(ResponseHeader::default());
                responses.push(respond(ResponseTxn(response)));
                continue;
            }
            None => return Err(Refusal::KeyNotFound.into()),
        };
        responses.push(respond(response));
        reads.next_operation();
    }
    Ok(TxnResponse { header: header(txn.revision()), succeeded, responses })
}

/// Applies a put that passed [`check_put`] and [`read_kept_value`].
pub(super) fn put(
    txn: &mut WriteTxn<'_>,
    leases: &Leases,
    request: PutRequest,
    reads: &mut ResponseReads,
) -> Result<PutResponse, ApplyError> {
    let state = txn.state(&request.key);
    let prev_kv = if request.prev_kv { reads.previous(txn, &request.key) } else { None };
    // An earlier operation of the transaction may have changed the key.
    let value = match request.ignore_value.then(|| txn.previous(&request.key)) {
        Some(PreviousVersion::Absent) => return Err(Refusal::KeyNotFound.into()),
        Some(PreviousVersion::Known(kv)) => kv.value,
        Some(PreviousVersion::Unread { .. }) | None => request.value,
    };
    let lease = match request.ignore_lease {
        true => state.ok_or(Refusal::KeyNotFound)?.lease,
        false => request.lease,
    };
    metrics::get().recent.add_put();
    let metrics = &metrics::get().mvcc;
    metrics.puts.increment(1);
    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float; requests are far below 2^53 bytes")]
    metrics.put_bytes.increment((request.key.len() + value.len()) as f64);
    leases.reattach(&request.key, state.map_or(0, |state| state.lease), lease);
    txn.put_over(request.key, value, lease, state, prev_kv.clone());
    Ok(PutResponse { header: header(txn.revision()), prev_kv })
}

pub(super) fn delete_range(
    txn: &mut WriteTxn<'_>,
    leases: &Leases,
    request: &DeleteRangeRequest,
    reads: &mut ResponseReads,
) -> DeleteRangeResponse {
    let prev_kvs = if request.prev_kv { reads.deleted(txn, request) } else { Vec::new() };
    metrics::get().mvcc.deletes.increment(1);
    let deleted = txn.delete_each(&request.key, &request.range_end, &mut |key, state| {
        leases.reattach(key, state.lease, 0);
    });
    let deleted = i64::try_from(deleted).expect("fewer keys than bytes of memory");
    DeleteRangeResponse { header: header(txn.revision()), deleted, prev_kvs }
}

fn respond(response: Response) -> ResponseOp {
    ResponseOp { response: Some(response) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::{self, LastApplied, MvccOptions};
    use kuorum_store::storage::Storage;

    use super::*;

    #[test]
    fn reads_of_one_transaction_share_a_budget() {
        let dir = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) =
            mvcc::open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap();
        for key in ["a", "b", "c"] {
            let mut txn = writer.txn();
            txn.put(key.into(), Bytes::new(), 0);
            txn.finish();
        }
        writer.commit(LastApplied::default()).unwrap();
        let read = |revision| {
            let range = RangeRequest { key: "a".into(), range_end: "z".into(), revision, ..RangeRequest::default() };
            RequestOp { request: Some(RequestRange(range)) }
        };
        let keys = |operations: [RequestOp; 2], keys_max: Option<usize>| {
            let small = |keys| ReadBudget { keys, allows_scans: false, ..ReadBudget::UNBOUNDED };
            let request = TxnRequest { success: operations.into(), ..TxnRequest::default() };
            let responses = match read_only(&store, &request, &mut keys_max.map_or(ReadBudget::UNBOUNDED, small)) {
                Err(ReadError::OverBudget) => return None,
                answer => answer.unwrap().responses,
            };
            let counts = responses.into_iter().map(|response| match response.response {
                Some(ResponseRange(range)) => range.count,
                other => panic!("{other:?}"),
            });
            Some(counts.collect::<Vec<_>>())
        };
        assert_eq!(keys([read(0), read(0)], Some(6)), Some(vec![3, 3]));
        assert_eq!(keys([read(0), read(0)], Some(5)), None);
        assert_eq!(keys([read(0), read(3)], Some(100)), None);
        assert_eq!(keys([read(0), read(3)], None), Some(vec![3, 2]));
    }
}
