//! Range responses that are too large for memory.
//!
//! gRPC sends a message's length before its first byte. So the range is read twice: once to measure it, and then part
//! by part at the client's pace. Both passes read one pinned revision ([`RevisionPin`]). Only one part is in memory,
//! however large the response and however slow the client.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use kuorum_base::budget::BudgetUse;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink, RangeSummary};
use kuorum_store::mvcc::{ReadBudget, ReadError, RevisionPin, Store};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::caller::Caller;
use super::encoded::{EncodedResponse, counted, split_chunks};
use super::range_encoding::{EncodedKvs, KvsLength, RangeEncoder};
use super::reads::run_with_budget;
use super::thread_pool::{JobOwner, ThreadPool};
use super::{Node, Result, refusal_of};

/// Bytes per part: half a millisecond of work, ten times the cost of scheduling it.
const PART_BYTES: usize = 512 << 10;

/// Serves a range without sorting or filters.
pub(super) async fn serve(node: &Arc<Node>, caller: &Arc<Caller>, query: RangeQuery) -> Result<EncodedResponse> {
    let store = node.store.clone();
    // The store is fetched only when the pass starts, since a Raft snapshot may have replaced it meanwhile.
    let pass = move |query| MeasuredRange::of(&store.get(), query).map(Arc::new).map_err(refusal_of);
    let source =
        node.transfers.range_lengths.measure(&node.pools.long, JobOwner::of(node, caller), query, pass).await?;
    // `more` and `count` go before the KV pairs here. Protobuf ignores field order.
    let encoder =
        RangeEncoder::new(node.header_fields.header(source.summary.revision.0), EncodedKvs::default(), source.summary);
    let (first, _, bytes) = encoder.chunks();
    let (bytes, length) = (bytes + source.length.bytes, source.length);
    let rest = UnsentRange { node: Arc::clone(node), caller: Arc::clone(caller), source, next: None, length };
    EncodedResponse::of_stream(bytes, first, rest.chunks())
}

/// A range whose length is known, and that can be read again.
struct MeasuredRange {
    pin: RevisionPin,
    query: RangeQuery,
    summary: RangeSummary,
    length: KvsLength,
}

impl MeasuredRange {
    fn of(store: &Store, query: RangeQuery) -> Result<Self, ReadError> {
        let mut length = KvsLength::default();
        let pin = store.pin(query.revision)?;
        let summary = pin.visit_within(&query, &mut ReadBudget::UNBOUNDED.clone(), &mut length)?;
        Ok(Self { pin, query, summary, length })
    }
}

type PassOutcome = Result<Arc<MeasuredRange>>;

/// Queued measuring passes. Clients that ask for the same range before its pass starts share it. That is common, for
/// example when many clients have lost their watches. Cheap to clone.
#[derive(Clone, Default)]
pub struct RangeLengths(
    // A lock, since all I/O workers use it. Held for map operations only. Bounded by the thread pool's queue.
    Arc<Mutex<HashMap<RangeQuery, watch::Sender<Option<PassOutcome>>>>>,
);

impl RangeLengths {
    /// Each request queues a job, and the first whose turn comes runs the pass for all. With only the first request's
    /// job, the others would wait for the backlog of its client.
    async fn measure(
        &self,
        pool: &ThreadPool,
        owner: JobOwner,
        query: RangeQuery,
        pass: impl FnOnce(RangeQuery) -> PassOutcome + Send + 'static,
    ) -> PassOutcome {
        // Declared before the receiver, so that it is dropped after it.
        let _cleanup = PassCleanup { lengths: self, query: query.clone() };
        let mut outcome = self.0.lock().entry(query.clone()).or_default().subscribe();
        let lengths = self.clone();
        let job = move || {
            // A request that arrives from here on may need a later revision.
            let waiters = lengths.0.lock().remove(&query);
            if let Some(waiters) = waiters {
                waiters.send_replace(Some(pass(query)));
            }
        };
        tokio::select! {
            biased;
            _ = outcome.changed() => outcome.borrow().clone().unwrap_or(Err(Refusal::Stopped)),
            Err(refusal) = pool.run(owner, job) => Err(refusal),
        }
    }
}

/// Removes a queued pass when the last request for it is canceled or refused.
struct PassCleanup<'a> {
    lengths: &'a RangeLengths,
    query: RangeQuery,
}

impl Drop for PassCleanup<'_> {
    fn drop(&mut self) {
        let mut passes = self.lengths.0.lock();
        if passes.get(&self.query).is_some_and(watch::Sender::is_closed) {
            passes.remove(&self.query);
        }
    }
}

/// The part of the range that is not sent yet.
struct UnsentRange {
    node: Arc<Node>,
    caller: Arc<Caller>,
    source: Arc<MeasuredRange>,
    /// The next key to read. `None` at the start of the range.
    next: Option<Vec<u8>>,
    length: KvsLength,
}

impl UnsentRange {
    fn chunks(self) -> BoxStream<'static, Result<Bytes>> {
        let parts = stream::unfold(Some(self), |rest: Option<Self>| async move {
            let mut rest = rest?;
            match rest.part().await {
                Ok(chunks) => Some((chunks?.into_iter().map(Ok).collect::<Vec<_>>(), Some(rest))),
                Err(refusal) => Some((vec![Err(refusal)], None)),
            }
        });
        parts.flat_map(stream::iter).boxed()
    }

    /// Reads the next part once the budget has capacity. `None` at the end.
    async fn part(&mut self) -> Result<Option<Vec<Bytes>>> {
        if self.length.keys == 0 {
            return Ok(None);
        }
        let (source, next, keys_max) = (Arc::clone(&self.source), self.next.take(), self.length.keys);
        let budget = self.node.budget.clone();
        let read = move || {
            let mut part =
                RangePart { kvs: EncodedKvs::default(), length: KvsLength::default(), keys_max, last: Vec::new() };
            let MeasuredRange { pin, query, .. } = &*source;
            pin.visit(query, next.as_deref().unwrap_or(&query.key), &mut part)?;
            let chunks =
                part.kvs.into_chunks().into_iter().flat_map(|chunk| split_chunks(counted(chunk, &budget))).collect();
            Ok::<_, ReadError>((chunks, part.length, part.last))
        };
        // The response has begun, so it waits as long as its client does.
        let part = run_with_budget(&self.node, BudgetUse::LargeResponse, &self.caller, Duration::MAX, read).await?;
        let (chunks, read, mut last) = part.map_err(refusal_of)?;
        // The smallest key after the last.
        last.push(0);
        self.next = Some(last);
        let left =
            [(self.length.keys, read.keys), (self.length.bytes, read.bytes)].map(|(all, read)| all.checked_sub(read));
        match left {
            [Some(keys), Some(bytes)] if read.keys > 0 && (keys > 0 || bytes == 0) => {
                self.length = KvsLength { keys, bytes };
                Ok(Some(chunks))
            }
            _ => Err(Refusal::Internal("two reads of the same revision returned different results".to_owned())),
        }
    }
}

/// The KV pairs of one part.
struct RangePart {
    kvs: EncodedKvs,
    length: KvsLength,
    keys_max: usize,
    last: Vec<u8>,
}

impl RangeSink for RangePart {
    fn restart(&mut self) {
        self.kvs.restart();
        self.length.restart();
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.length.push(found)?;
        self.kvs.push(found)?;
        if self.length.bytes < PART_BYTES && self.length.keys < self.keys_max {
            return ControlFlow::Continue(());
        }
        self.last.clear();
        self.last.extend_from_slice(found.key);
        ControlFlow::Break(())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::executor::block_on;

    use super::*;

    #[test]
    fn a_shared_pass_runs_once_in_the_first_turn_of_any_of_its_clients() {
        let (pool, lengths) = (ThreadPool::start("test", 1, 0).unwrap(), RangeLengths::default());
        let (hold, held) = std::sync::mpsc::sync_channel::<()>(1);
        let mut wait_reason = Box::pin(pool.run(JobOwner::CLUSTER, move || held.recv().is_err()));
        assert!(wait_reason.as_mut().now_or_never().is_none());
        let passes = Arc::new(Mutex::new(Vec::new()));
        let ask = |(client, key): (u8, &'static str)| {
            let (query, passes) = (RangeQuery { key: key.into(), ..RangeQuery::default() }, Arc::clone(&passes));
            let pass = move |_| {
                passes.lock().push(key);
                Err(Refusal::Internal(key.to_owned()))
            };
            let mut request = Box::pin(lengths.measure(&pool, JobOwner::loopback(client, 1), query, pass));
            assert!(request.as_mut().now_or_never().is_none());
            request
        };
        let requests = [(1, "a"), (1, "b"), (1, "c"), (2, "c")].map(ask);
        // A canceled request leaves nothing behind, and does not take the pass from the others.
        drop([(3, "c"), (3, "d")].map(ask));
        assert_eq!(lengths.0.lock().len(), 3);
        drop(hold);
        let outcomes = requests.map(|request| block_on(request).err());
        assert_eq!(outcomes, ["a", "b", "c", "c"].map(|key| Some(Refusal::Internal(key.to_owned()))));
        assert_eq!(*passes.lock(), ["a", "c", "b"]);
        assert!(lengths.0.lock().is_empty());
    }
}
