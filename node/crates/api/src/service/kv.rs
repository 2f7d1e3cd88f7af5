//! The KV service: reads from the store, writes through Raft.

use std::sync::Arc;

use kuorum_base::budget::Use;
use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use kuorum_state::admission::{Write, shape};
use kuorum_state::apply::Answer;
use kuorum_state::apply::{self, Reply, Unread};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::found::RangeEnd;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{Meter, ReadError, Store};
use tokio::time::Instant;

use super::caller::Caller;
use super::encoded::Encoded;
use super::range_answer::{EncodedKvs, RangeAnswer};
use super::reads::{self, Read};
use super::{Node, judged, long_answer, unexpected, users};

pub async fn range(node: Arc<Node>, caller: Arc<Caller>, request: RangeRequest) -> Result<Encoded, Refusal> {
    let begun = Instant::now();
    let answer = range_within(node, caller, request).await;
    metrics::get().latencies.requests.record("Range", answer.is_ok(), begun.elapsed());
    answer
}

async fn range_within(node: Arc<Node>, caller: Arc<Caller>, request: RangeRequest) -> Result<Encoded, Refusal> {
    let serializable = request.serializable;
    if !serializable && node.is_still_learner().await {
        return Err(Refusal::NotForLearner);
    }
    let query = node.gate.range(request)?;
    if !serializable {
        node.consensus.read_barrier().await?;
    }
    let permit = users::permit_read(&node, &caller, &query.key, &query.range_end).await?;
    let metrics = metrics::get();
    metrics.mvcc.ranges.increment(1);
    let begun = Instant::now();
    let range = Range { node: Arc::clone(&node), query };
    let answer = match reads::on_shard(&range.node, &caller, &range).await {
        Ok(None) => large_range(range, &caller).await,
        Ok(Some(answer)) => Ok(answer),
        Err(refusal) => Err(refusal),
    };
    metrics.latencies.ranges.record("", answer.is_ok(), begun.elapsed());
    permit.confirm(&node)?;
    answer
}

async fn large_range(range: Range, caller: &Arc<Caller>) -> Result<Encoded, Refusal> {
    let (node, range) = (Arc::clone(&range.node), Arc::new(range));
    match reads::medium(&node, caller, &range).await? {
        Some(answer) => Ok(answer),
        None if range.query.is_plain() => long_answer::answer(&node, caller, range.query.clone()).await,
        None => reads::long(&node, caller, range).await,
    }
}

struct Range {
    node: Arc<Node>,
    query: RangeQuery,
}

impl Read for Range {
    type Found = Encoded;

    fn read(&self, store: &Store, meter: &mut Meter) -> Result<Encoded, ReadError> {
        let (kvs, end) = if self.query.is_plain() {
            let mut kvs = EncodedKvs::default();
            let end = store.visit_within(&self.query, meter, &mut kvs)?;
            (kvs, end)
        } else {
            let answer = store.range_within(&self.query, meter)?;
            let end = RangeEnd { more: answer.more, count: answer.count, revision: answer.revision };
            (EncodedKvs::of(&answer.kvs), end)
        };
        let header = self.node.facts.header(end.revision.0);
        Ok(RangeAnswer::new(header, kvs, end).encoded(&self.node.budget))
    }

    fn is_counted(answer: &Encoded) -> bool {
        answer.is_counted
    }
}

pub async fn put(node: Arc<Node>, caller: Arc<Caller>, request: PutRequest) -> Result<Encoded, Refusal> {
    let answer = judged::propose(&node, &caller, Write::Put(request)).await;
    shown(node, &caller, answer).await
}

pub async fn delete_range(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: DeleteRangeRequest,
) -> Result<Encoded, Refusal> {
    let command = node.gate.delete_range(request.clone())?;
    let command = command.by(users::permit_delete(&node, &caller, &request).await?.author);
    let answer = node.consensus.propose(command).await;
    shown(node, &caller, answer).await
}

pub async fn txn(node: Arc<Node>, caller: Arc<Caller>, request: TxnRequest) -> Result<Encoded, Refusal> {
    if shape::is_read_only(&request) {
        node.gate.read_only_txn(&request)?;
        if !shape::is_serializable(&request) {
            node.consensus.read_barrier().await?;
        }
        let begun = Instant::now();
        let permit = users::permit_txn(&node, &caller, &request).await?;
        let answer = reads::read(&node, &caller, ReadOnly { node: Arc::clone(&node), request }).await;
        metrics::get().latencies.requests.record("ReadonlyTxn", answer.is_ok(), begun.elapsed());
        permit.confirm(&node)?;
        return answer;
    }
    let answer = judged::propose(&node, &caller, Write::Txn(request)).await;
    shown(node, &caller, answer).await
}

/// A transaction that writes nothing.
struct ReadOnly {
    node: Arc<Node>,
    request: TxnRequest,
}

impl Read for ReadOnly {
    type Found = Encoded;

    fn read(&self, store: &Store, meter: &mut Meter) -> Result<Encoded, ReadError> {
        let mut response = apply::read_only_txn(store, &self.request, meter)?;
        self.node.complete(&mut response.header);
        Ok(Encoded::of(&response, &self.node.budget))
    }

    fn is_counted(answer: &Encoded) -> bool {
        answer.is_counted
    }
}

/// Builds the response to an applied write. Previous values and ranges in it are read here, not on the apply thread.
async fn shown(node: Arc<Node>, caller: &Arc<Caller>, answer: Answer) -> Result<Encoded, Refusal> {
    // The write is applied. A response that exceeds the budget becomes a timeout, which clients do not take for a rejection.
    let unread = match answer? {
        Reply::Unread(unread) => unread,
        whole => {
            let is_full = node.budget.is_full(Use::SmallAnswer);
            let answer = encoded(&node, whole)?;
            return if is_full && answer.is_counted { Err(Refusal::Timeout) } else { Ok(answer) };
        }
    };
    match reads::read(&Arc::clone(&node), caller, Shown { node, unread }).await {
        Ok(answer) => answer,
        Err(Refusal::AnswerTooLarge) => Err(Refusal::ShownTooLarge),
        Err(Refusal::NoRoom | Refusal::TooManyRequests) => Err(Refusal::Timeout),
        Err(refusal) => Err(refusal),
    }
}

/// The reads that a write's response needs.
struct Shown {
    node: Arc<Node>,
    unread: Box<Unread>,
}

impl Read for Shown {
    type Found = Result<Encoded, Refusal>;
    /// Lower than for ranges: a write must be answered soon, and later writes do not wait for this read.
    const FOUND_BYTES_MAX: usize = 256 << 20;

    fn read(&self, _: &Store, meter: &mut Meter) -> Result<Result<Encoded, Refusal>, ReadError> {
        Ok(encoded(&self.node, self.unread.read(meter)?))
    }

    fn is_counted(answer: &Result<Encoded, Refusal>) -> bool {
        answer.as_ref().is_ok_and(|answer| answer.is_counted)
    }
}

fn encoded(node: &Node, reply: Reply) -> Result<Encoded, Refusal> {
    match reply {
        Reply::Put(mut response) => {
            node.complete(&mut response.header);
            Ok(Encoded::of(&response, &node.budget))
        }
        Reply::DeleteRange(mut response) => {
            node.complete(&mut response.header);
            Ok(Encoded::of(&response, &node.budget))
        }
        Reply::Txn(mut response) => {
            node.complete(&mut response.header);
            Ok(Encoded::of(&response, &node.budget))
        }
        other => Err(unexpected("a write", &other)),
    }
}

pub async fn compact(
    node: Arc<Node>,
    _caller: Arc<Caller>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Refusal> {
    let physical = request.physical.then_some(Revision(request.revision));
    let command = node.gate.compact(request)?;
    let compacted = node.consensus.propose(command).await;
    if physical.is_some() && matches!(compacted, Err(Refusal::Compacted)) {
        // Another client has compacted already. This one still waits until the disk space is freed.
        node.upkeep.compaction_done(node.store.get().compacted()).await?;
    }
    let mut response = match compacted? {
        Reply::Compact(response) => response,
        other => return Err(unexpected("a compaction", &other)),
    };
    if let Some(revision) = physical {
        node.upkeep.compaction_done(revision).await?;
    }
    node.complete(&mut response.header);
    Ok(response)
}
