//! KV.RangeStream: one range in several messages, all read at one revision.
//!
//! The first chunk holds ten keys; each later one twice or half as many as the last, so that chunks come near
//! --max-request-bytes. Header, `more` and `count` stand in the last chunk alone. A [`RevisionPin`] keeps the revision
//! readable when a compaction overtakes the stream. etcd ends the stream with "compacted" then. Unlike
//! in etcd, a sort target without an order, which every check lets through, does not make the stream repeat keys: each
//! chunk is sorted in itself, and the chunks follow the keys.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_base::budget::{Budget, Reservation};
use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::query::{RangeQuery, SortOrder, SortTarget};
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink, RangeSummary};
use kuorum_store::mvcc::{ReadBudget, ReadError, RevisionPin, Store, range};
use prost::Message as _;

use super::authorization::{self, Authorization};
use super::caller::Caller;
use super::encoded::counted;
use super::reads::{self, StoreRead};
use super::{Node, Result, refusal_of};

/// From etcd (initialStreamChunkLimit).
const FIRST_CHUNK_KEYS: i64 = 10;

/// A chunk ends at this multiple of the target size, whatever its key limit.
const CHUNK_SIZES_MAX: usize = 2;

pub(crate) struct RangeStream {
    node: Arc<Node>,
    caller: Arc<Caller>,
    permit: Authorization,
    pin: Arc<RevisionPin>,
    /// The rest of the range. `limit` is that of the next chunk.
    query: RangeQuery,
    /// The order of the keys within each chunk.
    target: SortTarget,
    /// Values are read for sorting, but the client asked for keys only.
    strips_values: bool,
    /// Keys that the client still wants.
    wanted: i64,
    sent: i64,
    ended: bool,
}

impl RangeStream {
    /// Checks the request and, unless it is serializable, waits until this member is up to date.
    pub(crate) async fn open(node: Arc<Node>, caller: Arc<Caller>, request: RangeRequest) -> Result<Self> {
        let serializable = request.serializable;
        let mut query = node.admitter.range(request)?;
        check(&query)?;
        query.order = SortOrder::None;
        let target = std::mem::replace(&mut query.target, SortTarget::Key);
        // To be sorted by their values, keys must come with them.
        let strips_values = query.keys_only && target == SortTarget::Value;
        query.keys_only &= !strips_values;
        if !serializable {
            node.consensus.read_barrier().await?;
        }
        let permit = authorization::permit_read(&node, &caller, &query.key, &query.range_end).await?;
        // The bounds stay in memory for as long as the client reads.
        (query.key, query.range_end) = (truncated_bound(&query.key), truncated_bound(&query.range_end));
        let wanted = if query.limit > 0 { query.limit } else { i64::MAX };
        query.limit = wanted.min(FIRST_CHUNK_KEYS);
        let pin = Arc::new(node.store.get().pin(query.revision).map_err(refusal_of)?);
        let (sent, ended) = (0, false);
        Ok(Self { node, caller, permit, pin, query, target, strips_values, wanted, sent, ended })
    }

    /// The next chunk, encoded; `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        let Some((chunk, reservation)) = self.next_chunk().await? else { return Ok(None) };
        let encoded = counted(chunk.encode_to_vec().into(), &self.node.budget);
        drop((chunk, reservation));
        Ok(Some(encoded))
    }

    /// The next chunk, with its reservation in the budget.
    async fn next_chunk(&mut self) -> Result<Option<(RangeStreamResponse, Reservation)>> {
        if self.ended {
            self.permit.confirm(&self.node)?;
            return Ok(None);
        }
        let (chunk, summary, reservation) = self.read(self.query.clone()).await?;
        // The read may have been queued, and may include writes from after the permission check.
        self.permit.confirm(&self.node)?;
        // A single-key request must not continue to the following keys.
        let is_range = !self.query.range_end.is_empty();
        let (mut kvs, more) = (chunk.kvs, summary.more || (is_range && chunk.is_full));
        if self.query.count_only {
            return Ok(Some((self.last(Vec::new(), false, summary.count), reservation)));
        }
        let keys = i64::try_from(kvs.len()).expect("a chunk's keys are counted in i64 throughout");
        self.sent += keys;
        self.wanted -= keys;
        if more {
            self.query.key = next_key(&kvs.last().ok_or_else(no_progress)?.key);
        }
        range::sort(self.target, SortOrder::None, &mut kvs);
        if self.strips_values {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        if !more || self.wanted == 0 {
            let remaining = if more { self.count_remaining().await? } else { 0 };
            return Ok(Some((self.last(kvs, remaining > 0, self.sent + remaining), reservation)));
        }
        let chunk = RangeResponse { kvs, ..RangeResponse::default() };
        let target_bytes = self.node.settings.limits.request_bytes_max;
        self.query.limit = next_limit(self.query.limit, chunk.encoded_len(), target_bytes).min(self.wanted);
        Ok(Some((RangeStreamResponse { range_response: Some(chunk) }, reservation)))
    }

    fn last(&mut self, kvs: Vec<KeyValue>, more: bool, count: i64) -> RangeStreamResponse {
        self.ended = true;
        let header = Some(self.node.header_fields.header(self.pin.header_revision().0));
        RangeStreamResponse { range_response: Some(RangeResponse { header, kvs, more, count }) }
    }

    async fn count_remaining(&self) -> Result<i64> {
        let query = RangeQuery {
            key: self.query.key.clone(),
            range_end: self.query.range_end.clone(),
            count_only: true,
            ..RangeQuery::default()
        };
        Ok(self.read(query).await?.1.count)
    }

    async fn read(&self, query: RangeQuery) -> Result<(RangeChunk, RangeSummary, Reservation)> {
        metrics::get().mvcc.ranges.increment(1);
        let bytes_max = CHUNK_SIZES_MAX * self.node.settings.limits.request_bytes_max;
        let read = ChunkRead { pin: Arc::clone(&self.pin), query, bytes_max, budget: self.node.budget.clone() };
        reads::read(&self.node, &self.caller, read).await
    }
}

struct ChunkRead {
    pin: Arc<RevisionPin>,
    query: RangeQuery,
    bytes_max: usize,
    budget: Budget,
}

impl StoreRead for ChunkRead {
    type Found = (RangeChunk, RangeSummary, Reservation);

    fn read(&self, store: &Store, meter: &mut ReadBudget) -> Result<Self::Found, ReadError> {
        let mut chunk = RangeChunk { bytes_max: self.bytes_max, ..RangeChunk::default() };
        let moved = self.pin.moved_to(store);
        let pin = moved.as_ref().unwrap_or(&self.pin);
        // Counting the remaining keys at an old revision would get slower with each chunk.
        let summary = match self.query.count_only {
            true => pin.visit_within(&self.query, meter, &mut chunk)?,
            false => pin.visit_uncounted(&self.query, meter, &mut chunk)?,
        };
        chunk.kvs.truncate(usize::try_from(self.query.limit).unwrap_or(usize::MAX));
        let reservation = self.budget.reserve(chunk.bytes);
        Ok((chunk, summary, reservation))
    }

    fn is_counted(_: &Self::Found) -> bool {
        true
    }
}

/// Collects a chunk, bounded in bytes. The key limit derives from earlier chunks, and later values may be much larger.
#[derive(Default)]
struct RangeChunk {
    kvs: Vec<KeyValue>,
    bytes: usize,
    bytes_max: usize,
    is_full: bool,
}

impl RangeSink for RangeChunk {
    fn restart(&mut self) {
        *self = Self { bytes_max: self.bytes_max, ..Self::default() };
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.kvs.push(found.to_owned());
        self.bytes += found.key.len() + found.value.len();
        self.is_full = self.bytes >= self.bytes_max;
        if self.is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// Copies a range bound, truncated so that it still compares the same with every valid key. The original keeps the
/// buffer of the whole request alive.
fn truncated_bound(key: &Bytes) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX + 1)])
}

fn check(query: &RangeQuery) -> Result<()> {
    let default_order = match query.order {
        SortOrder::None => true,
        SortOrder::Ascend => query.target == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !default_order {
        return Err(Refusal::Unimplemented("RangeStream does not support custom sort orders"));
    }
    let bounds = [query.min_mod_revision, query.max_mod_revision, query.min_create_revision, query.max_create_revision];
    if bounds != [0; 4] {
        return Err(Refusal::Unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

fn no_progress() -> Refusal {
    Refusal::Internal("a range left keys out but returned none".into())
}

/// The smallest key after this one.
fn next_key(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// Doubles when the last chunk was under half the target size, halves when it was over twice that (etcd's rule).
fn next_limit(last: i64, chunk_bytes: usize, target_bytes: usize) -> i64 {
    if chunk_bytes < target_bytes / 2 {
        last.saturating_mul(2)
    } else if chunk_bytes > target_bytes.saturating_mul(2) {
        (last / 2).max(1)
    } else {
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_approach_the_target_size_and_never_become_empty() {
        assert_eq!(next_limit(10, 100, 1000), 20);
        assert_eq!(next_limit(10, 500, 1000), 10);
        assert_eq!(next_limit(10, 2000, 1000), 10);
        assert_eq!(next_limit(10, 2001, 1000), 5);
        assert_eq!(next_limit(1, 9000, 1000), 1);
    }

    #[test]
    fn a_sort_target_without_an_order_is_let_through_and_a_real_sort_is_not() {
        let query = |order, target| RangeQuery { order, target, ..RangeQuery::default() };
        assert_eq!(check(&query(SortOrder::None, SortTarget::Mod)), Ok(()));
        assert_eq!(check(&query(SortOrder::Ascend, SortTarget::Key)), Ok(()));
        assert!(check(&query(SortOrder::Ascend, SortTarget::Mod)).is_err());
        assert!(check(&query(SortOrder::Descend, SortTarget::Key)).is_err());
        assert!(check(&RangeQuery { max_mod_revision: 1, ..RangeQuery::default() }).is_err());
    }
}
