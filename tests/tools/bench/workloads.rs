//! The requests of each row's clients, with their keys and values.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kuorum_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op::Request,
};
use kuorum_tests::random::Random;
use prost::Message;

use super::load::Workload;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";

/// The size of a value in bytes, where a row does not say otherwise.
const VALUE_BYTES: usize = 256;
/// Values and puts in one transaction of a [`BulkFill`].
pub(crate) const TXN_BYTES_MAX: usize = 10 << 10;
const TXN_PUTS_MAX: usize = 128;

/// A prefix with numbered keys. Each key has 32 bytes.
#[derive(Clone, Copy)]
pub(crate) struct Keys {
    pub(crate) prefix: &'static str,
    pub(crate) count: u64,
}

impl Keys {
    pub(crate) fn key(self, number: u64) -> Bytes {
        let digits = 32 - self.prefix.len();
        format!("{}{number:0digits$}", self.prefix).into()
    }

    /// A range end behind every key of the prefix.
    pub(crate) fn end(self) -> Bytes {
        let mut end = self.prefix.as_bytes().to_vec();
        *end.last_mut().expect("a prefix has bytes") += 1;
        end.into()
    }
}

/// Values that no engine can compress. They are slices of one random buffer.
pub(crate) struct Values {
    buffer: Bytes,
    value_bytes: usize,
}

impl Values {
    fn new(random: &mut Random, value_bytes: usize) -> Values {
        let buffer = (0..1 << 16).map(|_| u8::try_from(random.below(256)).expect("below 256")).collect();
        Values { buffer, value_bytes }
    }

    pub(crate) fn draw(&self, random: &mut Random) -> Bytes {
        let last = u64::try_from(self.buffer.len() - self.value_bytes).expect("a length fits");
        let start = usize::try_from(random.below(last)).expect("below a length");
        self.buffer.slice(start..start + self.value_bytes)
    }
}

/// The keys, values and random numbers of a workload.
pub(crate) struct Source {
    pub(crate) keys: Keys,
    pub(crate) random: Random,
    pub(crate) values: Values,
}

impl Source {
    pub(crate) fn new(keys: Keys, seed: u64) -> Source {
        Source::with_values_of(VALUE_BYTES, keys, seed)
    }

    pub(crate) fn with_values_of(value_bytes: usize, keys: Keys, seed: u64) -> Source {
        let mut random = Random::new(seed);
        let values = Values::new(&mut random, value_bytes);
        Source { keys, random, values }
    }

    pub(crate) fn any_key(&mut self) -> Bytes {
        self.keys.key(self.random.below(self.keys.count))
    }

    fn put(&mut self, key: Bytes) -> PutRequest {
        PutRequest { key, value: self.values.draw(&mut self.random), ..PutRequest::default() }
    }
}

fn encode(request: &impl Message, message: &mut Vec<u8>) {
    request.encode(message).expect("a vector grows");
}

/// Puts every key once, in order.
pub(crate) struct Fill {
    pub(crate) source: Source,
    next: u64,
}

impl Fill {
    pub(crate) fn new(source: Source) -> Fill {
        Fill { source, next: 0 }
    }
}

impl Workload for Fill {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        if self.next == self.source.keys.count {
            return None;
        }
        let key = self.source.keys.key(self.next);
        self.next += 1;
        encode(&self.source.put(key), message);
        Some(PUT)
    }
}

/// Puts every key once, in transactions. That fills a large store several times as fast.
pub(crate) struct BulkFill(pub(crate) Fill);

impl Workload for BulkFill {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        let Fill { source, next } = &mut self.0;
        let puts = (TXN_BYTES_MAX / source.values.value_bytes).min(TXN_PUTS_MAX);
        let numbers = (*next..source.keys.count).take(puts);
        let put = |number| RequestOp { request: Some(Request::RequestPut(source.put(source.keys.key(number)))) };
        let success: Vec<RequestOp> = numbers.map(put).collect();
        if success.is_empty() {
            return None;
        }
        *next += success.len() as u64;
        encode(&TxnRequest { success, ..TxnRequest::default() }, message);
        Some(TXN)
    }
}

/// Puts random keys. Stops after `left` puts.
pub(crate) struct Puts {
    pub(crate) source: Source,
    pub(crate) left: u64,
}

impl Workload for Puts {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        self.left = self.left.checked_sub(1)?;
        let key = self.source.any_key();
        encode(&self.source.put(key), message);
        Some(PUT)
    }
}

/// Updates keys like an API server. Each client has a key of its own, and updates it only if nobody else has changed
/// it.
pub(crate) struct Updates {
    pub(crate) source: Source,
    /// The revision of each client's key.
    pub(crate) revisions: Vec<i64>,
}

impl Updates {
    pub(crate) fn new(source: Source, clients: usize) -> Updates {
        Updates { source, revisions: vec![0; clients] }
    }

    fn update(&mut self, client: usize, message: &mut Vec<u8>) -> &'static str {
        let key = self.source.keys.key(u64::try_from(client).expect("a count fits"));
        let unchanged = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.revisions[client])),
            ..Compare::default()
        };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![unchanged],
            success: vec![RequestOp { request: Some(Request::RequestPut(self.source.put(key))) }],
            failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
        };
        encode(&txn, message);
        TXN
    }

    fn updated(&mut self, client: usize, message: &[u8]) -> Result<(), String> {
        let response = TxnResponse::decode(message).map_err(|error| error.to_string())?;
        let first = self.revisions[client] == 0;
        if !response.succeeded && !first {
            return Err(format!("the key of client {client} was changed by nobody, yet its update failed"));
        }
        self.revisions[client] = match response.succeeded {
            true => response.header.map_or(0, |header| header.revision),
            false => found_revision(response),
        };
        Ok(())
    }
}

fn found_revision(response: TxnResponse) -> i64 {
    use kuorum_proto::etcdserverpb::response_op::Response;
    let found = response.responses.into_iter().find_map(|op| match op.response {
        Some(Response::ResponseRange(range)) => range.kvs.first().map(|kv| kv.mod_revision),
        _ => None,
    });
    found.unwrap_or(0)
}

impl Workload for Updates {
    fn next(&mut self, client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        Some(self.update(client, message))
    }

    fn answered(&mut self, client: usize, message: &[u8]) -> Result<(), String> {
        self.updated(client, message)
    }
}

/// Reads `span` neighbouring keys at random places. A span of 1 is a get.
pub(crate) struct Reads {
    pub(crate) source: Source,
    pub(crate) span: u64,
    pub(crate) serializable: bool,
}

impl Reads {
    fn request(&mut self) -> RangeRequest {
        let first = self.source.random.below(self.source.keys.count - self.span + 1);
        let range_end = if self.span == 1 { Bytes::new() } else { self.source.keys.key(first + self.span) };
        let key = self.source.keys.key(first);
        RangeRequest { key, range_end, serializable: self.serializable, ..RangeRequest::default() }
    }
}

impl Workload for Reads {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        encode(&self.request(), message);
        Some(RANGE)
    }

    fn answered(&mut self, _client: usize, message: &[u8]) -> Result<(), String> {
        // An answer without its keys would be fast, so its size is checked.
        let bytes = usize::try_from(self.span).expect("a span fits") * (self.source.values.value_bytes + 32);
        match message.len() >= bytes {
            true => Ok(()),
            false => Err(format!("{} bytes in answer to a read of {} keys", message.len(), self.span)),
        }
    }
}

/// Counts all keys of the prefix.
pub(crate) struct Count(pub(crate) Keys);

impl Workload for Count {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        let key = Bytes::from(self.0.prefix);
        let range_end = self.0.end();
        encode(&RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }, message);
        Some(RANGE)
    }

    fn answered(&mut self, _client: usize, message: &[u8]) -> Result<(), String> {
        let counted = RangeResponse::decode(message).map_err(|error| error.to_string())?.count;
        match u64::try_from(counted) == Ok(self.0.count) {
            true => Ok(()),
            false => Err(format!("counted {counted} of {} keys", self.0.count)),
        }
    }
}

/// Sends four reads for each put, all with random keys.
pub(crate) struct Mixed(pub(crate) Reads);

impl Workload for Mixed {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        if !self.0.source.random.one_in(5) {
            encode(&self.0.request(), message);
            return Some(RANGE);
        }
        let key = self.0.source.any_key();
        encode(&self.0.source.put(key), message);
        Some(PUT)
    }
}
