//! This member's recent activity: a sample of its calls, its load, and the writes that it refused.
//!
//! The sample is a ring of reservoirs, one for each 20 seconds. A reservoir holds a uniform sample of a fixed size, so
//! memory does not depend on the load or on the number of keys and callers. A call that is not sampled costs an atomic
//! addition and a random number. Unlike counters by prefix, a sample can be grouped at any depth and filtered by a
//! user's permissions later.

pub(super) mod leases;
pub(super) mod top;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::clock::now_ms;
use kuorum_base::copy::pace;
use kuorum_base::method::Method;
use kuorum_base::metrics;
use kuorum_policy::loaded_plugins::refusals::{RefusalLog, caller_name};
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchRequest};
use kuorum_proto::kuorum::v1::{CallerName, LoadPoint, RefusedWrite};
use kuorum_state::admission::WriteRequest;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::prefix_end;
use parking_lot::Mutex;
use prost::Message as _;
use prost::encoding::WireType;
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;

use super::caller::Caller;
use super::{Node, authorization, errors};

/// Calls in one reservoir. A caller with 1% of the calls of five minutes is estimated within about a tenth.
const SAMPLES_MAX: usize = 1_024;
const RESERVOIR_MS: u64 = 20_000;
/// The time that the sample and the load reach back.
const WINDOW_MS_MAX: u64 = 300_000;
const LOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The keys of a transaction that are kept, and the bytes of each. With these, a sample takes at most about 3 KiB.
const KEYS_MAX: usize = 8;
const KEY_BYTES_MAX: usize = 128;
/// A ranking takes some milliseconds. A member has capacity for the queries of seven.
const QUERIES_MAX: usize = 4;
const RANKINGS_MAX: usize = 7 * QUERIES_MAX;
/// Nested transactions are left out once this many operations are collected.
const TXN_OPERATIONS_MAX: usize = 1_024;
/// The protobuf tags of `header` and `succeeded` in a `TxnResponse`.
const TXN_HEADER_TAG: u8 = (1 << 3) | WireType::LengthDelimited as u8;
const TXN_SUCCEEDED_TAG: u8 = (2 << 3) | WireType::Varint as u8;

pub struct Activity {
    /// The calls since the current reservoir began.
    calls: AtomicU64,
    /// The calls before that.
    earlier_calls: AtomicU64,
    // A lock, since every I/O worker samples. Under load it is taken for a few calls in a thousand.
    recent: Mutex<Recent>,
    pub(super) refusals: RefusalLog,
    pub(super) leases: Arc<leases::LeaseOwners>,
    /// Permits for asking all members about their activity, and for ranking this member's sample. Any user may cause
    /// both.
    pub(super) queries: Semaphore,
    pub(super) rankings: Semaphore,
    /// The time from which a report lists the backup target again.
    pub(super) backup_list_due_ms: AtomicU64,
}

impl Default for Activity {
    fn default() -> Self {
        let (calls, earlier_calls, recent, refusals, leases, backup_list_due_ms) = Default::default();
        let (queries, rankings) = (Semaphore::new(QUERIES_MAX), Semaphore::new(RANKINGS_MAX));
        Self { calls, earlier_calls, recent, refusals, leases, queries, rankings, backup_list_due_ms }
    }
}

#[derive(Default)]
struct Recent {
    current: Reservoir,
    /// The oldest first. Shared, so that a query holds the lock only to copy pointers.
    past: VecDeque<Arc<Reservoir>>,
    /// Each point with its time.
    load: VecDeque<(u64, LoadPoint)>,
    /// The calls that have failed since the last point.
    errors: u64,
}

#[derive(Clone, Default)]
struct Reservoir {
    began_ms: u64,
    /// The calls that the samples stand for.
    calls: u64,
    samples: Vec<Arc<Sample>>,
    /// All failed calls, by method and gRPC code. A sample would miss the rare ones.
    errors: HashMap<(Method, &'static str), u64>,
}

pub(crate) struct Sample {
    caller: CallerName,
    method: Method,
    keys: Vec<KeyUse>,
    /// Set at the end of a unary call.
    outcome: OnceLock<CallOutcome>,
}

#[derive(Clone, Copy)]
enum CallOutcome {
    Succeeded,
    /// The call was a transaction, and took its failure branch.
    ComparesFailed,
    /// The name of the gRPC code.
    Error(&'static str),
}

/// A key or a range that a call reads or writes.
#[derive(Clone, PartialEq, Default)]
struct KeyUse {
    key: Bytes,
    /// The end of the range, as on the wire.
    range_end: Bytes,
    /// An operation as a refusal names it. `None` for a read.
    write: Option<&'static str>,
    /// Whether it is in the branch of a transaction whose compares fail.
    is_on_failure: bool,
    /// The size of the key and its value.
    bytes: u64,
    /// The bytes that it stands for, with those of the call's keys that are not kept.
    weighted_bytes: u64,
}

/// Counts a request, or a message of a stream. Returns its sample, if it gets one.
pub(crate) fn count(node: &Node, caller: &Caller, method: Method, message: &Bytes) -> Option<Arc<Sample>> {
    if method.is_monitoring() {
        return None;
    }
    let slot = node.activity.next_slot()?;
    let keys = shortened(&keys_of(node, method, message.clone()).unwrap_or_default());
    let sample = Arc::new(Sample { caller: name(node, caller), method, keys, outcome: OnceLock::new() });
    node.activity.keep(slot, Arc::clone(&sample));
    Some(sample)
}

impl Sample {
    /// Notes a success, by the beginning of the encoded response.
    pub(crate) fn answered(&self, response: &[u8]) {
        let have_compares_failed = self.method == Method::Txn && !has_txn_succeeded(response);
        self.outcome
            .get_or_init(|| if have_compares_failed { CallOutcome::ComparesFailed } else { CallOutcome::Succeeded });
    }

    /// The name of the gRPC code, if the call has failed.
    fn error(&self) -> Option<&'static str> {
        match self.outcome.get()? {
            CallOutcome::Error(code) => Some(code),
            CallOutcome::Succeeded | CallOutcome::ComparesFailed => None,
        }
    }
}

/// Reads `succeeded` from the beginning of an encoded `TxnResponse`, whose rest may be large or not yet read.
///
/// The header comes first. It has under 128 bytes, so its length takes one byte. `succeeded` follows only if it is
/// true.
fn has_txn_succeeded(response: &[u8]) -> bool {
    let [TXN_HEADER_TAG, header_bytes, fields @ ..] = response else { return false };
    fields.get(usize::from(*header_bytes)) == Some(&TXN_SUCCEEDED_TAG)
}

/// Remembers a refused write. One that may still be applied is not refused.
pub(super) fn refused(node: &Node, caller: &Caller, write: &WriteRequest, refusal: &Refusal) {
    let plugin = match refusal {
        Refusal::Timeout | Refusal::Stopped => return,
        Refusal::Denied(denial) => denial.plugin.clone(),
        Refusal::NoVerdict(no_verdict) => no_verdict.plugin.clone(),
        _ => String::new(),
    };
    let first = match write {
        WriteRequest::Put(put) => Some(KeyUse::put(put)),
        WriteRequest::DeleteRange(delete) => Some(KeyUse::delete(delete)),
        WriteRequest::Txn(txn) => keys_of_txn(txn).into_iter().find(|key| key.write.is_some()),
        WriteRequest::LeaseGrant { .. } | WriteRequest::LeaseRevoke(_) => None,
    };
    let other = match write {
        WriteRequest::LeaseGrant { .. } => "lease-grant",
        // Clients revoke expired leases all the time.
        WriteRequest::LeaseRevoke(_) if *refusal == Refusal::LeaseNotFound => return,
        WriteRequest::LeaseRevoke(_) => "lease-revoke",
        WriteRequest::Put(_) | WriteRequest::DeleteRange(_) | WriteRequest::Txn(_) => "txn",
    };
    node.activity.refusals.add(RefusedWrite {
        caller: Some(name(node, caller)),
        operation: first.as_ref().and_then(|first| first.write).unwrap_or(other).to_owned(),
        key: first.map(|first| first.key).unwrap_or_default(),
        message: errors::text(refusal).into_owned(),
        plugin,
        ..RefusedWrite::default()
    });
}

/// Records the load, and begins each new reservoir. Runs on one I/O worker.
pub(crate) async fn keep_time(node: Arc<Node>) {
    let weak = Arc::downgrade(&node);
    pace::count_calls_with(move || weak.upgrade().map_or(0, |node| node.activity.total_calls()));
    let mut ticks = tokio::time::interval(LOAD_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let (mut last_ms, mut counted) = (now_ms(node.started), 0);
    let mut last_cpu_time = metrics::own_cpu_time();
    node.activity.recent.lock().current.began_ms = last_ms;
    loop {
        ticks.tick().await;
        let (now_ms, latencies) = (now_ms(node.started), &metrics::get().recent);
        let (calls, is_new) = node.activity.advance(now_ms);
        let cpu_time = metrics::own_cpu_time();
        let used_cpu_time = cpu_time.zip(last_cpu_time).map(|(now, before)| now.saturating_sub(before));
        last_cpu_time = cpu_time;
        let errors = std::mem::take(&mut node.activity.recent.lock().errors);
        let point = LoadPoint {
            age_ms: 0,
            calls: calls - counted,
            span_ms: now_ms - last_ms,
            write_p99_us: latencies.writes.p99_us(),
            fsync_p99_us: latencies.fsyncs.p99_us(),
            db_bytes: node.sizes().allocated_bytes,
            errors,
            cpu_ms: used_cpu_time.and_then(|time| u64::try_from(time.as_millis()).ok()),
            resident_bytes: metrics::resident_bytes(),
            disk_free_bytes: Some(node.admitter.disk_free_bytes()),
            connections: node.client_slots.get().map(|slots| slots.usage().open),
            peer_round_trip_us: node.monitor.peer_latencies().iter().map(|peer| peer.round_trip_us).max(),
        };
        (last_ms, counted) = (now_ms, if is_new { 0 } else { calls });
        let load = &mut node.activity.recent.lock().load;
        load.retain(|(at_ms, _)| now_ms - at_ms < WINDOW_MS_MAX);
        load.push_back((now_ms, point));
    }
}

impl Activity {
    /// It may be too low briefly, while a reservoir ends.
    fn total_calls(&self) -> u64 {
        self.earlier_calls.load(Ordering::Relaxed) + self.calls.load(Ordering::Relaxed)
    }

    pub(crate) fn count_error(&self, method: Method, code: &'static str, sample: Option<&Sample>) {
        if let Some(sample) = sample {
            sample.outcome.get_or_init(|| CallOutcome::Error(code));
        }
        if !method.is_monitoring() {
            let recent = &mut *self.recent.lock();
            *recent.current.errors.entry((method, code)).or_default() += 1;
            recent.errors += 1;
        }
    }

    /// Counts a call. Returns its place in the reservoir, if it gets one (Vitter's algorithm R).
    fn next_slot(&self) -> Option<usize> {
        let before = self.calls.fetch_add(1, Ordering::Relaxed);
        let slot = if before < SAMPLES_MAX as u64 { before } else { rand::random_range(0..=before) };
        usize::try_from(slot).ok().filter(|slot| *slot < SAMPLES_MAX)
    }

    fn keep(&self, slot: usize, sample: Arc<Sample>) {
        let samples = &mut self.recent.lock().current.samples;
        if samples.len() < SAMPLES_MAX {
            samples.push(sample);
        } else {
            samples[slot] = sample;
        }
    }

    /// Ends the current reservoir if it is due. Returns its calls, and whether it has ended.
    fn advance(&self, now_ms: u64) -> (u64, bool) {
        let recent = &mut *self.recent.lock();
        if now_ms - recent.current.began_ms < RESERVOIR_MS {
            return (self.calls.load(Ordering::Relaxed), false);
        }
        let ended = std::mem::replace(&mut recent.current, Reservoir { began_ms: now_ms, ..Reservoir::default() });
        let calls = self.calls.swap(0, Ordering::Relaxed);
        self.earlier_calls.fetch_add(calls, Ordering::Relaxed);
        recent.past.push_back(Arc::new(Reservoir { calls, ..ended }));
        recent.past.retain(|past| now_ms - past.began_ms <= WINDOW_MS_MAX + RESERVOIR_MS);
        (calls, true)
    }

    /// The reservoirs that cover the time since `since_ms`, the newest first.
    fn reservoirs(&self, since_ms: u64) -> Vec<Arc<Reservoir>> {
        let recent = self.recent.lock();
        let mut all = vec![Arc::new(Reservoir { calls: self.calls.load(Ordering::Relaxed), ..recent.current.clone() })];
        for past in recent.past.iter().rev() {
            if all[all.len() - 1].began_ms > since_ms {
                all.push(Arc::clone(past));
            }
        }
        all
    }

    pub(super) fn load(&self, now_ms: u64) -> Vec<LoadPoint> {
        let aged = |(at_ms, point): &(u64, LoadPoint)| LoadPoint { age_ms: now_ms.saturating_sub(*at_ms), ..*point };
        self.recent.lock().load.iter().map(aged).collect()
    }
}

pub(crate) fn name(node: &Node, caller: &Caller) -> CallerName {
    let user = authorization::current_user(node, caller);
    caller_name(user.as_deref(), caller.certificate.as_deref(), caller.peer)
}

/// The keys of a request. `None` if it has none, or can't be decoded.
fn keys_of(node: &Node, method: Method, message: Bytes) -> Option<Vec<KeyUse>> {
    let key = match method {
        Method::Put => KeyUse::put(&PutRequest::decode(message).ok()?),
        Method::DeleteRange => KeyUse::delete(&DeleteRangeRequest::decode(message).ok()?),
        Method::Range | Method::RangeStream => {
            RangeRequest::decode(message).map(|range| KeyUse::read(&range.key, &range.range_end)).ok()?
        }
        Method::Watch => match WatchRequest::decode(message).ok()?.request_union? {
            RequestUnion::CreateRequest(create) => KeyUse::read(&create.key, &create.range_end),
            RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_) => return None,
        },
        Method::Txn => return Some(keys_of_txn(&node.admitter.decode_txn(message).ok()?)),
        _ => return None,
    };
    // A request without a key is refused.
    (!key.key.is_empty()).then(|| vec![key])
}

/// The writes of both branches. The reads only if there are none: most are the read half of a compare-and-swap.
fn keys_of_txn(txn: &TxnRequest) -> Vec<KeyUse> {
    let (mut txns, mut keys) = (vec![(txn, None)], Vec::new());
    while let Some((txn, outer)) = txns.pop().filter(|_| keys.len() < TXN_OPERATIONS_MAX) {
        keys.extend(txn.compare.iter().map(|compare| KeyUse::read(&compare.key, &compare.range_end)));
        for (index, op) in txn.success.iter().chain(&txn.failure).enumerate() {
            let is_on_failure = outer.unwrap_or(index >= txn.success.len());
            match &op.request {
                Some(Request::RequestRange(range)) => keys.push(KeyUse::read(&range.key, &range.range_end)),
                Some(Request::RequestPut(put)) => keys.push(KeyUse { is_on_failure, ..KeyUse::put(put) }),
                Some(Request::RequestDeleteRange(delete)) => {
                    keys.push(KeyUse { is_on_failure, ..KeyUse::delete(delete) })
                }
                Some(Request::RequestTxn(nested)) => txns.push((nested, Some(is_on_failure))),
                None => {}
            }
        }
    }
    if keys.iter().any(|key| key.write.is_some()) {
        keys.retain(|key| key.write.is_some());
    }
    keys
}

/// Copies a few keys, by priority sampling: large ones nearly always, and their weighted bytes add up to those of all
/// on average.
///
/// A key that is cut becomes the range of its beginning, so it is shown only to a user who may read all that it could
/// have been.
fn shortened(keys: &[KeyUse]) -> Vec<KeyUse> {
    let mut ranked: Vec<_> =
        keys.iter().map(|key| ((key.bytes << 16) / rand::random_range(1..=1 << 16), key)).collect();
    ranked.sort_unstable_by_key(|(priority, _)| std::cmp::Reverse(*priority));
    let threshold = ranked.get(KEYS_MAX).map_or(0, |(priority, _)| *priority);
    let short = |(_, used @ KeyUse { key, range_end, .. }): (u64, &KeyUse)| {
        let key_start = &key[..key.len().min(KEY_BYTES_MAX)];
        let range_end = match (range_end.get(..KEY_BYTES_MAX), key.len() > KEY_BYTES_MAX) {
            (Some(end), _) => prefix_end(end),
            (None, true) if range_end.is_empty() => prefix_end(key_start),
            (None, _) => range_end.to_vec(),
        };
        KeyUse {
            key: Bytes::copy_from_slice(key_start),
            range_end: range_end.into(),
            weighted_bytes: used.bytes.max(threshold),
            ..*used
        }
    };
    ranked.into_iter().take(KEYS_MAX).map(short).collect()
}

impl KeyUse {
    fn read(key: &Bytes, range_end: &Bytes) -> Self {
        Self { key: key.clone(), range_end: range_end.clone(), bytes: key.len() as u64, ..Self::default() }
    }

    fn put(put: &PutRequest) -> Self {
        Self {
            key: put.key.clone(),
            write: Some("put"),
            bytes: (put.key.len() + put.value.len()) as u64,
            ..Self::default()
        }
    }

    fn delete(DeleteRangeRequest { key, range_end, .. }: &DeleteRangeRequest) -> Self {
        Self { write: Some(if range_end.is_empty() { "delete" } else { "delete-range" }), ..Self::read(key, range_end) }
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::{ResponseHeader, ResponseOp, TxnResponse};

    use super::*;

    #[test]
    fn the_outcome_of_a_txn_is_read_behind_a_header_of_any_length() {
        let longest = ResponseHeader { cluster_id: u64::MAX, member_id: u64::MAX, revision: -1, raft_term: u64::MAX };
        // The tag of `member_id` is that of `succeeded`, and so is each value here.
        let alike = ResponseHeader { cluster_id: 16, member_id: 16, revision: 16, raft_term: 16 };
        for header in [ResponseHeader::default(), alike, longest] {
            for (succeeded, operations) in [(true, 0), (true, 2), (false, 0), (false, 2)] {
                let responses = vec![ResponseOp::default(); operations];
                let response = TxnResponse { header: Some(header), succeeded, responses };
                assert_eq!(has_txn_succeeded(&response.encode_to_vec()), succeeded, "{response:?}");
            }
        }
    }
}
