//! Range responses that are too large for memory.
//!
//! gRPC sends a message's length before its first byte. So the range is read twice: once to measure it, and then part by part
//! at the client's pace. Both passes read one pinned revision ([`RevisionPin`]). Only one part is in memory, however large the response
//! and however slow the client.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, Shared};
use futures::stream::{self, BoxStream, StreamExt as _};
use kuorum_base::budget::BudgetUse;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink, RangeSummary};
use kuorum_store::mvcc::{ReadBudget, ReadError, RevisionPin};
use parking_lot::Mutex;

use super::caller::Caller;
use super::encoded::{EncodedResponse, counted, split_pieces};
use super::range_encoding::{EncodedKvs, KvsLength, RangeEncoder};
use super::reads::run_with_budget;
use super::{Node, Result, refusal_of};

/// Bytes per part: half a millisecond of work, ten times the cost of scheduling it.
const PART_BYTES: usize = 512 << 10;

/// Serves a range without sorting or filters.
pub(super) async fn serve(node: &Arc<Node>, caller: &Arc<Caller>, query: RangeQuery) -> Result<EncodedResponse> {
    let source = node.range_lengths.measure(node, caller, query).await?;
    // `more` and `count` go before the KV pairs here. Protobuf ignores field order.
    let encoder =
        RangeEncoder::new(node.header_fields.header(source.summary.revision.0), EncodedKvs::default(), source.summary);
    let (first, _, bytes) = encoder.pieces();
    let (bytes, length) = (bytes + source.length.bytes, source.length);
    let rest = UnsentRange { node: Arc::clone(node), caller: Arc::clone(caller), source, next: None, length };
    EncodedResponse::of_stream(bytes, first, rest.pieces())
}

/// A range whose length is known, and that can be read again.
struct MeasuredRange {
    pin: RevisionPin,
    query: RangeQuery,
    summary: RangeSummary,
    length: KvsLength,
}

type PendingLength = Shared<BoxFuture<'static, Result<Arc<MeasuredRange>>>>;

/// Queued measuring passes. Clients that ask for the same range before its pass starts share it. That is common, for example
/// when many clients have lost their watches. Cheap to clone.
#[derive(Clone, Default)]
pub struct RangeLengths(
    // A lock, since all I/O workers use it. Held for map operations only. Bounded by the thread pool's queue.
    Arc<Mutex<HashMap<RangeQuery, PendingLength>>>,
);

impl RangeLengths {
    async fn measure(&self, node: &Node, caller: &Caller, query: RangeQuery) -> Result<Arc<MeasuredRange>> {
        let measure = self.0.lock().entry(query).or_insert_with_key(|query| self.begin(node, caller, query)).clone();
        measure.await
    }

    fn begin(&self, node: &Node, caller: &Caller, query: &RangeQuery) -> PendingLength {
        let (store, pool, client) = (node.store.clone(), node.pools.long.clone(), caller.peer);
        let (lengths, query) = (self.clone(), query.clone());
        let measure = {
            let (lengths, query) = (lengths.clone(), query.clone());
            move || {
                // A request that arrives from here on may need a later revision.
                let measure = lengths.0.lock().remove(&query);
                if measure.is_some_and(|measure| measure.strong_count() == Some(1)) {
                    // All callers have canceled.
                    return Err(Refusal::Stopped);
                }
                let mut length = KvsLength::default();
                // The store is fetched only here, since a Raft snapshot may have replaced it meanwhile.
                let pin = store.get().pin(query.revision).map_err(refusal_of)?;
                let summary =
                    pin.visit_within(&query, &mut ReadBudget::UNBOUNDED.clone(), &mut length).map_err(refusal_of)?;
                Ok(Arc::new(MeasuredRange { pin, query, summary, length }))
            }
        };
        let measured = async move {
            pool.run(client, measure).await.unwrap_or_else(|refusal| {
                // The job never started, so its entry is still there.
                lengths.0.lock().remove(&query);
                Err(refusal)
            })
        };
        measured.boxed().shared()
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
    fn pieces(self) -> BoxStream<'static, Result<Bytes>> {
        let parts = stream::unfold(Some(self), |rest: Option<Self>| async move {
            let mut rest = rest?;
            match rest.part().await {
                Ok(pieces) => Some((pieces?.into_iter().map(Ok).collect::<Vec<_>>(), Some(rest))),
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
            let pieces =
                part.kvs.into_pieces().into_iter().flat_map(|piece| split_pieces(counted(piece, &budget))).collect();
            Ok::<_, ReadError>((pieces, part.length, part.last))
        };
        // The response has begun, so it waits as long as its client does.
        let part = run_with_budget(&self.node, BudgetUse::LargeResponse, &self.caller, Duration::MAX, read).await?;
        let (pieces, read, mut last) = part.map_err(refusal_of)?;
        // The smallest key after the last.
        last.push(0);
        self.next = Some(last);
        let left =
            [(self.length.keys, read.keys), (self.length.bytes, read.bytes)].map(|(all, read)| all.checked_sub(read));
        match left {
            [Some(keys), Some(bytes)] if read.keys > 0 && (keys > 0 || bytes == 0) => {
                self.length = KvsLength { keys, bytes };
                Ok(Some(pieces))
            }
            _ => Err(Refusal::Internal("a revision was read twice and was not the same".to_owned())),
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
