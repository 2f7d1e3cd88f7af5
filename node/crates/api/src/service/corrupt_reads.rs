//! Refuses a write that needs corrupt data before it is proposed. Apply would have to wait for all members to refuse
//! it, and a missing `prev_kv` would show only after the write has taken effect.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::compare::CompareTarget;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_state::admission::{WriteRequest, visit_operations};
use kuorum_state::apply::needs_whole_value;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::ReadError;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::storage::StorageError;

use crate::service::caller::Caller;
use crate::service::reads::MEDIUM_LIMITS;
use crate::service::thread_pool::JobOwner;
use crate::service::{Node, Result};

/// Keys whose values a write reads.
struct NeededRange {
    query: RangeQuery,
    /// False if the checksum of a corrupt value suffices.
    is_whole: bool,
}

/// Reads what the write needs, if this member has corruption that outlasted a repair.
pub(super) async fn check(node: &Node, caller: &Caller, write: &WriteRequest) -> Result<()> {
    if node.own.lifecycle.condition.is_unrepaired() { Box::pin(read_needed(node, caller, write)).await } else { Ok(()) }
}

async fn read_needed(node: &Node, caller: &Caller, write: &WriteRequest) -> Result<()> {
    let needed = needed_ranges(write);
    if needed.is_empty() {
        return Ok(());
    }
    // The key may have been overwritten through another member.
    node.consensus.read_barrier().await?;
    let store = node.store.get();
    let read = move || {
        // Apply copes with what exceeds the limits.
        let mut meter = MEDIUM_LIMITS;
        needed.iter().try_for_each(|range| match store.range_within(&range.query, &mut meter) {
            Err(ReadError::Storage(StorageError::CorruptValue(_))) if !range.is_whole => Ok(()),
            Err(ReadError::Storage(error)) => Err(Refusal::unreadable(&error.to_string())),
            Ok(_) | Err(_) => Ok(()),
        })
    };
    node.pools.medium.run(JobOwner::of(node, caller), read).await?
}

/// Which branch of a transaction runs is not known here. Its puts and deletes count in both, and its ranges in neither.
fn needed_ranges(write: &WriteRequest) -> Vec<NeededRange> {
    let mut needed = Vec::new();
    let mut add = |key: &Bytes, range_end: &Bytes, is_whole| {
        let query = RangeQuery { key: key.clone(), range_end: range_end.clone(), ..RangeQuery::default() };
        needed.push(NeededRange { query, is_whole });
    };
    match write {
        WriteRequest::Put(put) if put.ignore_value || put.prev_kv => add(&put.key, &Bytes::new(), true),
        WriteRequest::DeleteRange(delete) if delete.prev_kv => add(&delete.key, &delete.range_end, true),
        WriteRequest::Txn(txn) => {
            for compare in txn.compare.iter().filter(|compare| compare.target() == CompareTarget::Value) {
                add(&compare.key, &compare.range_end, needs_whole_value(compare));
            }
            visit_operations(txn, &mut false, &mut |operation| match operation {
                Request::RequestPut(put) if put.ignore_value || put.prev_kv => add(&put.key, &Bytes::new(), true),
                Request::RequestDeleteRange(delete) if delete.prev_kv => add(&delete.key, &delete.range_end, true),
                _ => {}
            });
        }
        WriteRequest::Put(_)
        | WriteRequest::DeleteRange(_)
        | WriteRequest::LeaseGrant { .. }
        | WriteRequest::LeaseRevoke(_) => {}
    }
    needed
}
