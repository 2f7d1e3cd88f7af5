//! Streams this member's requests and plugin calls to recorders, for `kuorum plugin record`.
//!
//! ```text
//!   a request: `start_record` --- checked, maybe repeatedly --- dropped --+
//!   a call of another kind: `record_call` -------------------------------+--> a queue for each recorder --> its stream
//! ```
//!
//! No request waits for a recorder. If a queue is full, records are dropped and counted. While nothing records, a
//! request costs one atomic load.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kuorum_plugin_host::{AdmissionInput, MatchRules, PluginFailure, PolicyKind};
use kuorum_proto::kuorum::v1::plugin_record::What;
use kuorum_proto::kuorum::v1::{
    PluginRecord, PluginRecordRequest, PluginRecordedQuestion, PluginRecordedRequest, PluginRecords,
};
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::Store;
use parking_lot::Mutex;
use prost::Message as _;
use serde::Serialize;
use tokio::sync::Notify;

use super::{ActivePlugin, recorded};

/// The most concurrent recorders. Every request is copied for each of them.
const RECORDERS_MAX: usize = 4;
/// The most prefixes that a recorder may name.
const PREFIXES_MAX: usize = 64;
/// The bytes that may be queued for one recorder. A busy member fills that in a second.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The overhead of a record, in addition to its encoded size.
const RECORD_BYTES: usize = size_of::<PluginRecord>();
/// The bytes of records in one message. An I/O worker encodes that in a tenth of a millisecond.
const MESSAGE_BYTES: usize = 64 << 10;
/// How long records are batched after the first arrives, so that a busy member wakes the recorder's I/O worker less
/// often.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The recorders of this member. Cheap to clone.
#[derive(Clone, Default)]
pub struct Recorders(Arc<RecorderSet>);

#[derive(Default)]
struct RecorderSet {
    /// The length of `queues`. Every request reads this, without a lock.
    count: AtomicUsize,
    // A lock, since any thread may add records. It is held to copy a record into each queue.
    queues: Mutex<Vec<Arc<RecorderQueue>>>,
}

impl Recorders {
    #[inline]
    fn is_recording(&self) -> bool {
        self.0.count.load(Ordering::Relaxed) > 0
    }

    /// Starts the record of a request. `None` while nothing records.
    #[inline]
    pub fn start_record(&self) -> Option<Arc<PendingRecord>> {
        self.is_recording().then(|| Arc::new(PendingRecord { recorders: self.clone(), last: Mutex::default() }))
    }

    /// Records the input and the answer of a call to a plugin of any kind but admission.
    pub(crate) fn record_call(
        &self,
        kind: PolicyKind,
        plugin: &ActivePlugin,
        input: &impl Serialize,
        answer: Result<&impl Serialize, &PluginFailure>,
    ) {
        if !self.is_recording() {
            return;
        }
        let record = What::Question(PluginRecordedQuestion {
            kind: kind.as_str().to_owned(),
            plugin: plugin.name.clone(),
            revision: plugin.revision,
            question: json(input),
            answer: answer.map(json).unwrap_or_default(),
            failure: answer.err().map(PluginFailure::to_string).unwrap_or_default(),
        });
        for queue in self.0.queues.lock().iter() {
            queue.put(record.clone());
        }
    }

    fn record_request(&self, request: &PluginRecordedRequest) {
        for queue in self.0.queues.lock().iter() {
            if recorded::ops(request).any(|op| queue.filter.match_op(&op)) {
                let mut request = request.clone();
                recorded::truncate_values(&mut request, queue.value_bytes_max);
                queue.put(What::Request(request));
            }
        }
    }

    /// Starts a recording.
    ///
    /// # Errors
    /// `TooManyRequests` if there are too many recorders, and `Invalid` if too many prefixes are named.
    pub fn open(&self, request: &PluginRecordRequest) -> Result<Recording, Refusal> {
        if request.prefixes.len() > PREFIXES_MAX {
            return Err(Refusal::Invalid(format!("a recording may have at most {PREFIXES_MAX} prefixes")));
        }
        let queue = Arc::new(RecorderQueue {
            filter: MatchRules::for_prefixes(&request.prefixes),
            value_bytes_max: usize::try_from(request.value_bytes_max).unwrap_or(usize::MAX),
            waiting: Mutex::default(),
            added: Notify::new(),
        });
        let mut queues = self.0.queues.lock();
        if queues.len() >= RECORDERS_MAX {
            return Err(Refusal::TooManyRequests(Limit::Jobs));
        }
        queues.push(Arc::clone(&queue));
        self.0.count.store(queues.len(), Ordering::Relaxed);
        drop(queues);
        Ok(Recording { recorders: self.clone(), queue })
    }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("numbers, texts and lists can be written as JSON")
}

/// The pending record of one request. A request may be checked several times, and the last check counts. So the record
/// is sent when this is dropped.
pub struct PendingRecord {
    recorders: Recorders,
    // A lock, since the request may be checked on another thread.
    last: Mutex<Option<PluginRecordedRequest>>,
}

impl PendingRecord {
    /// Stores the input and the result of the latest check.
    pub fn set(&self, input: &AdmissionInput<'_>, refusal: Option<&Refusal>) {
        *self.last.lock() = Some(recorded::record(input, refusal));
    }

    /// Adds what the deletes of the latest check would remove from this store.
    pub fn count_deletes(&self, store: &Store) {
        if let Some(request) = &mut *self.last.lock() {
            recorded::count_deletes(request, store);
        }
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        if let Some(request) = self.last.get_mut() {
            self.recorders.record_request(request);
        }
    }
}

/// The records that are queued for one recorder.
struct RecorderQueue {
    /// The requests that the recorder wants.
    filter: MatchRules,
    value_bytes_max: usize,
    // A lock between the producers and the recorder. It is held only for queue operations.
    waiting: Mutex<QueuedRecords>,
    added: Notify,
}

#[derive(Default)]
struct QueuedRecords {
    records: VecDeque<(PluginRecord, usize)>,
    bytes: usize,
    dropped: u64,
}

impl RecorderQueue {
    fn put(&self, what: What) {
        let record = PluginRecord { what: Some(what) };
        let bytes = record.encoded_len() + RECORD_BYTES;
        let mut waiting = self.waiting.lock();
        if waiting.bytes + bytes > WAITING_BYTES_MAX {
            waiting.dropped += 1;
            return;
        }
        waiting.bytes += bytes;
        waiting.records.push_back((record, bytes));
        drop(waiting);
        self.added.notify_one();
    }

    /// Takes what fits into one message. `None` if there is nothing.
    fn take(&self) -> Option<PluginRecords> {
        let mut waiting = self.waiting.lock();
        let (mut records, mut taken) = (Vec::new(), 0);
        while taken < MESSAGE_BYTES
            && let Some((record, bytes)) = waiting.records.pop_front()
        {
            records.push(record);
            taken += bytes;
        }
        waiting.bytes -= taken;
        let dropped = std::mem::take(&mut waiting.dropped);
        (!records.is_empty() || dropped > 0).then_some(PluginRecords { records, left_out: dropped })
    }
}

/// The stream of one recorder. Dropping it ends the recording.
pub struct Recording {
    recorders: Recorders,
    queue: Arc<RecorderQueue>,
}

impl Recording {
    /// Waits for the next records.
    pub async fn next(&mut self) -> PluginRecords {
        loop {
            if let Some(records) = self.queue.take() {
                return records;
            }
            self.queue.added.notified().await;
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let mut queues = self.recorders.0.queues.lock();
        queues.retain(|queue| !Arc::ptr_eq(queue, &self.queue));
        self.recorders.0.count.store(queues.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_plugin_host::{Code, Ctx, Op, Space};
    use kuorum_state::refusal::{Denial, DenialCode};

    use super::*;

    const CTX: Ctx = Ctx {
        now_ms: 1,
        seed: 2,
        revision: 3,
        compact_revision: 4,
        raft_term: 5,
        raft_index: 6,
        member: 7,
        leader: true,
        policy_epoch: 8,
        deadline_ms: 0,
    };

    fn with_input<R>(ops: &[Op<'_>], ask: impl FnOnce(&AdmissionInput<'_>) -> R) -> R {
        ask(&AdmissionInput {
            ctx: CTX,
            user: Some("alice"),
            roles: &["admin"],
            cert_cn: None,
            peer: "127.0.0.1:1",
            conditional: true,
            space: Space { db_bytes: 1, in_use_bytes: 2, quota_bytes: 3 },
            ops,
            last_verified_backup: None,
            deleted_before: Default::default(),
            lease_ttls: &[],
        })
    }

    fn put<'a>(key: &'a [u8], value: &'a Bytes) -> Op<'a> {
        Op::Put { key, value, lease: 9, prev_kv: true }
    }

    fn open(recorders: &Recorders, prefixes: &[&'static str], value_bytes_max: u32) -> Recording {
        let prefixes = prefixes.iter().map(|prefix| Bytes::from_static(prefix.as_bytes())).collect();
        recorders.open(&PluginRecordRequest { prefixes, value_bytes_max }).unwrap()
    }

    fn requests(recording: &Recording) -> Vec<PluginRecordedRequest> {
        let records = recording.queue.take().unwrap_or_default().records;
        let requests = records.into_iter().map(|record| match record.what {
            Some(What::Request(request)) => request,
            other => panic!("no request: {other:?}"),
        });
        requests.collect()
    }

    #[test]
    fn a_request_is_recorded_once_with_its_last_check_and_replays_as_the_same_input() {
        let recorders = Recorders::default();
        assert!(recorders.start_record().is_none());
        let recording = open(&recorders, &[], 4);
        let start_record = recorders.start_record().unwrap();
        let value = Bytes::from_static(b"123456");
        let ops = [put(b"/a", &value), Op::Delete { key: b"/b", range_end: Some(b"/c") }];
        let denial = Denial {
            plugin: "guard".to_owned(),
            code: DenialCode::InvalidArgument,
            message: "no".to_owned(),
            has_read: false,
        };
        let denied = Refusal::Denied(Box::new(denial));
        with_input(&ops, |input| {
            start_record.set(input, None);
            start_record.set(input, Some(&denied));
        });
        assert!(requests(&recording).is_empty());
        drop(start_record);
        let [mut request] = <[_; 1]>::try_from(requests(&recording)).unwrap();
        let outcome = request.outcome.clone().unwrap();
        assert_eq!((outcome.plugin.as_str(), outcome.code.as_str()), ("guard", Code::InvalidArgument.as_str()));
        assert_eq!(recorded::pad_values(&mut request), Some(4));
        recorded::with_input(&request, |input| {
            assert_eq!((input.ctx.seed, input.ctx.policy_epoch, input.user), (2, 8, Some("alice")));
            assert_eq!((input.roles, input.space.quota_bytes, input.conditional), (&["admin"][..], 3, true));
            let filled = Bytes::from_static(b"1234\0\0");
            assert_eq!(format!("{:?}", input.ops), format!("{:?}", [put(b"/a", &filled), ops[1]]));
        });
    }

    #[test]
    fn a_recorder_gets_the_requests_that_touch_its_prefixes() {
        let recorders = Recorders::default();
        let (some, all) = (open(&recorders, &["/a/"], 0), open(&recorders, &[], 0));
        let value = Bytes::new();
        let grant = Op::LeaseGrant { id: 0, ttl_s: 5 };
        for ops in
            [&[put(b"/a/1", &value)][..], &[put(b"/b/1", &value)], &[grant], &[put(b"/b", &value), put(b"/a/", &value)]]
        {
            with_input(ops, |input| recorders.start_record().unwrap().set(input, None));
        }
        assert_eq!((requests(&some).len(), requests(&all).len()), (2, 4));
        drop(some);
        drop(all);
        assert!(recorders.start_record().is_none());
    }

    #[test]
    fn a_recorder_that_never_reads_loses_records_and_holds_little_memory() {
        let recorders = Recorders::default();
        let recording = open(&recorders, &[], u32::MAX);
        let value = Bytes::from(vec![b'v'; 1 << 20]);
        for _ in 0..20 {
            with_input(&[put(b"/a", &value)], |input| recorders.start_record().unwrap().set(input, None));
        }
        assert!(recording.queue.waiting.lock().bytes <= WAITING_BYTES_MAX);
        let (mut received, mut dropped) = (0, 0);
        while let Some(records) = recording.queue.take() {
            received += records.records.len() as u64;
            dropped += records.left_out;
        }
        assert_eq!((received, dropped), (15, 5));
        assert_eq!(recording.queue.waiting.lock().bytes, 0);
        assert!(matches!(
            recorders.open(&PluginRecordRequest { prefixes: vec![value; 65], value_bytes_max: 0 }),
            Err(Refusal::Invalid(_))
        ));
    }
}
