//! The KV service: reads from the store, writes through Raft.

use std::sync::Arc;

use kuorum_base::budget::BudgetUse;
use kuorum_base::metrics;
use kuorum_policy::loaded_plugins::overrides::ClientCompaction;
use kuorum_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use kuorum_state::admission::{WriteRequest, validation};
use kuorum_state::apply::{self, DeferredReply, ProposalResult, Reply};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::sink::RangeSummary;
use kuorum_store::mvcc::{ReadBudget, ReadError, Store};
use tokio::time::Instant;

use super::caller::Caller;
use super::encoded::EncodedResponse;
use super::range_encoding::{EncodedKvs, RangeEncoder};
use super::reads::{self, StoreRead};
use super::{Node, Result, authorization, large_range, unexpected, writes};

pub(crate) async fn range(node: Arc<Node>, caller: Arc<Caller>, request: RangeRequest) -> Result<EncodedResponse> {
    let begun = Instant::now();
    let response = serve_range(node, caller, request).await;
    metrics::get().latencies.requests.record("Range", response.is_ok(), begun.elapsed());
    response
}

async fn serve_range(node: Arc<Node>, caller: Arc<Caller>, request: RangeRequest) -> Result<EncodedResponse> {
    let serializable = request.serializable;
    if !serializable && node.is_still_learner().await {
        return Err(Refusal::NotForLearner);
    }
    let query = node.admitter.range(request)?;
    if !serializable {
        node.consensus.read_barrier().await?;
    }
    let permit = authorization::permit_read(&node, &caller, &query.key, &query.range_end).await?;
    let metrics = metrics::get();
    metrics.mvcc.ranges.increment(1);
    let begun = Instant::now();
    let range = RangeRead { node: Arc::clone(&node), query };
    let response = match reads::inline(&range.node, &caller, &range).await {
        Ok(None) => Box::pin(large_range(range, &caller)).await,
        Ok(Some(response)) => Ok(response),
        Err(refusal) => Err(refusal),
    };
    metrics.latencies.ranges.record("", response.is_ok(), begun.elapsed());
    permit.confirm(&node)?;
    response
}

async fn large_range(range: RangeRead, caller: &Arc<Caller>) -> Result<EncodedResponse> {
    let (node, range) = (Arc::clone(&range.node), Arc::new(range));
    match reads::medium(&node, caller, &range).await? {
        Some(response) => Ok(response),
        None if range.query.is_plain() => large_range::serve(&node, caller, range.query.clone()).await,
        None => reads::long(&node, caller, range).await,
    }
}

struct RangeRead {
    node: Arc<Node>,
    query: RangeQuery,
}

impl StoreRead for RangeRead {
    type Found = EncodedResponse;

    fn read(&self, store: &Store, meter: &mut ReadBudget) -> Result<EncodedResponse, ReadError> {
        let (kvs, summary) = if self.query.is_plain() {
            let mut kvs = EncodedKvs::default();
            let summary = store.visit_within(&self.query, meter, &mut kvs)?;
            (kvs, summary)
        } else {
            let found = store.range_within(&self.query, meter)?;
            let summary = RangeSummary { more: found.more, count: found.count, revision: found.revision };
            (EncodedKvs::of(&found.kvs), summary)
        };
        let header = self.node.header_fields.header(summary.revision.0);
        Ok(RangeEncoder::new(header, kvs, summary).encoded(&self.node.budget))
    }

    fn is_counted(response: &EncodedResponse) -> bool {
        response.is_counted
    }
}

pub(crate) async fn put(node: Arc<Node>, caller: Arc<Caller>, request: PutRequest) -> Result<EncodedResponse> {
    let result = writes::propose(&node, &caller, WriteRequest::Put(request)).await;
    write_response(node, &caller, result).await
}

pub(crate) async fn delete_range(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: DeleteRangeRequest,
) -> Result<EncodedResponse> {
    let result = writes::propose(&node, &caller, WriteRequest::DeleteRange(request)).await;
    write_response(node, &caller, result).await
}

pub(crate) async fn txn(node: Arc<Node>, caller: Arc<Caller>, request: TxnRequest) -> Result<EncodedResponse> {
    if validation::is_read_only(&request) {
        node.admitter.read_only_txn(&request)?;
        if !validation::is_serializable(&request) {
            node.consensus.read_barrier().await?;
        }
        let begun = Instant::now();
        let permit = authorization::permit_txn(&node, &caller, &request).await?;
        let response = reads::read(&node, &caller, ReadOnlyTxn { node: Arc::clone(&node), request }).await;
        metrics::get().latencies.requests.record("ReadonlyTxn", response.is_ok(), begun.elapsed());
        permit.confirm(&node)?;
        return response;
    }
    let result = writes::propose(&node, &caller, WriteRequest::Txn(request)).await;
    write_response(node, &caller, result).await
}

struct ReadOnlyTxn {
    node: Arc<Node>,
    request: TxnRequest,
}

impl StoreRead for ReadOnlyTxn {
    type Found = EncodedResponse;

    fn read(&self, store: &Store, meter: &mut ReadBudget) -> Result<EncodedResponse, ReadError> {
        let mut response = apply::read_only_txn(store, &self.request, meter)?;
        self.node.fill_header(&mut response.header);
        Ok(EncodedResponse::of(&response, &self.node.budget))
    }

    fn is_counted(response: &EncodedResponse) -> bool {
        response.is_counted
    }
}

/// Builds the response to an applied write. Previous values and ranges in it are read here, not on the apply thread.
async fn write_response(node: Arc<Node>, caller: &Arc<Caller>, result: ProposalResult) -> Result<EncodedResponse> {
    // The write is applied. A response that exceeds the budget becomes a timeout, which clients do not take for a
    // rejection.
    let deferred = match result? {
        Reply::Deferred(deferred) => deferred,
        whole => {
            let is_full = node.budget.is_full(BudgetUse::SmallResponse);
            let response = encoded(&node, whole)?;
            return if is_full && response.is_counted { Err(Refusal::Timeout) } else { Ok(response) };
        }
    };
    match Box::pin(reads::read(&Arc::clone(&node), caller, DeferredRead { node, deferred })).await {
        Ok(response) => response,
        Err(Refusal::ResponseTooLarge) => Err(Refusal::WriteResponseTooLarge),
        Err(Refusal::BudgetExhausted | Refusal::TooManyRequests(_)) => Err(Refusal::Timeout),
        Err(Refusal::Internal(cause)) => {
            Err(Refusal::Internal(format!("the write was applied, but its response can't be read: {cause}")))
        }
        Err(refusal) => Err(refusal),
    }
}

/// The reads that a write's response needs.
struct DeferredRead {
    node: Arc<Node>,
    deferred: Box<DeferredReply>,
}

impl StoreRead for DeferredRead {
    type Found = Result<EncodedResponse>;
    /// Lower than for ranges: a write must be answered soon, and later writes do not wait for this read.
    const RESULT_BYTES_MAX: usize = 256 << 20;

    fn read(&self, _: &Store, meter: &mut ReadBudget) -> Result<Self::Found, ReadError> {
        Ok(encoded(&self.node, self.deferred.read(meter)?))
    }

    fn is_counted(response: &Result<EncodedResponse>) -> bool {
        response.as_ref().is_ok_and(|response| response.is_counted)
    }
}

fn encoded(node: &Node, reply: Reply) -> Result<EncodedResponse> {
    match reply {
        Reply::Put(mut response) => {
            node.fill_header(&mut response.header);
            Ok(EncodedResponse::of(&response, &node.budget))
        }
        Reply::DeleteRange(mut response) => {
            node.fill_header(&mut response.header);
            Ok(EncodedResponse::of(&response, &node.budget))
        }
        Reply::Txn(mut response) => {
            node.fill_header(&mut response.header);
            Ok(EncodedResponse::of(&response, &node.budget))
        }
        other => Err(unexpected("a write", &other)),
    }
}

pub(crate) async fn compact(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: CompactionRequest,
) -> Result<CompactionResponse> {
    let (from, to) = (node.store.get().compacted(), Revision(request.revision));
    let physical = request.physical.then_some(to);
    let command = node.admitter.compact(request)?;
    authorization::confirm_change(&node, &caller).await?;
    let compacted = node.consensus.propose(command).await;
    if physical.is_some() && matches!(compacted, Err(Refusal::Compacted)) {
        // Another client has compacted already. This one still waits until the disk space is freed.
        node.own.disk.wait_for_compaction(node.store.get().compacted()).await?;
    }
    let mut response = match compacted? {
        Reply::Compact(response) => response,
        other => return Err(unexpected("a compaction", &other)),
    };
    node.loaded_plugins.overrides().check_later(ClientCompaction { from, to, client: caller.peer.ip().to_string() });
    if let Some(revision) = physical {
        node.own.disk.wait_for_compaction(revision).await?;
    }
    node.fill_header(&mut response.header);
    Ok(response)
}
