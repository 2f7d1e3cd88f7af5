//! Watches send every change to the clients that asked for it, in order and only once.
//!
//! One thread, the *watch* thread, owns every watcher ([`core`]). The apply thread hands it each batch of changes
//! right after the commit, and streams hand it their requests. The watch thread puts encoded responses into each
//! stream's outbox, and the stream's I/O worker sends them from there. There is only one queue into the thread. So a
//! request made after a write was acknowledged is handled after that write.
//!
//! The thread works in *turns* of bounded length. However many requests wait, it notifies watchers of new changes after
//! a few. A stream's requests are bounded, because it reads the next one only when few wait
//! ([`WatchRequests::wait_ready`]).
//!
//! The thread never reads the disk. Two pools run its [`reads`], and writers are slowed while the first falls behind
//! ([`lag`]).
//!
//! Four bounds hold. [`WatchOptions::feed_bytes_max`] limits the changes that wait for the thread. Past it the changes
//! are not passed on, and their watchers catch up from the store. [`WatchOptions::recent_bytes_max`] limits the recent
//! changes that are kept. [`WatchOptions::stream_bytes_max`] limits the bytes that wait for one client, and
//! [`WatchOptions::budget`] those that wait for all clients.

#[cfg(feature = "testing")]
pub mod bench;
mod core;
mod encode;
mod event_bytes;
mod excerpt;
mod groups;
mod intervals;
mod lag;
mod limits;
#[cfg(test)]
mod model;
mod outbox;
mod reads;
mod recent;
mod run;
#[cfg(test)]
mod state_scripts;
mod stream;
mod watcher;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kuorum_proto::etcdserverpb::WatchCreateRequest;
use kuorum_proto::kuorum::v1::{CallerName, LaggingWatcher};
use parking_lot::Mutex;
use prost::Message as _;

use self::core::{HISTORY_READS_MAX, PREFETCHES_MAX, WatchCore, WatchCounts, WatchInput};
pub use self::encode::EncodedWatchResponse;
pub use self::event_bytes::EventBytes;
use self::lag::WatchLag;
pub use self::limits::WatchLimits;
use self::reads::StoreRead;
pub use self::run::ResponseRun;
use kuorum_base::budget::Budget;
use kuorum_base::clock::in_flight::Operation;
use kuorum_base::clock::{Stopwatch, now_ms};
use kuorum_base::inbox::Inbox;
use kuorum_base::metrics;
use kuorum_store::mvcc::query::{Change, PreviousVersion};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CommittedBatch, Store, TouchedKeys};

use crate::cluster::HeaderFields;
use crate::watch::outbox::{Outbox, PolledResponse};

/// How long the watch thread sleeps without work. This is also the precision of progress notifications.
const TICK: Duration = Duration::from_millis(100);

/// How often the thread finds the slowest watcher and frees memory. With a million watchers that takes about 10 ms.
const SWEEP_MS: u64 = 1_000;

/// From this many watchers on, batches that have queued up are sent as one. So a backlog makes each event cheaper.
const JOINING_WATCHERS_MIN: usize = 64;

/// The threads that prefetch. They mostly wait for the disk.
const PREFETCH_THREADS: usize = 8;

/// Bounds and intervals of the watch thread.
#[derive(Clone)]
pub struct WatchOptions {
    /// The size at which a response is split, if the watcher asked for fragments.
    pub fragment_bytes: usize,
    pub progress_interval_ms: u64,
    /// Bytes of changes that may wait for the watch thread.
    pub feed_bytes_max: usize,
    /// Bytes of recent changes that are cached for slightly unsynced watchers.
    pub recent_bytes_max: usize,
    /// Bytes that may wait for one client, or more while it reads fast. Past this its watchers become unsynced, and its
    /// next requests stay unread.
    pub stream_bytes_max: usize,
    /// The memory budget for all unread responses.
    pub budget: Budget,
    pub limits: WatchLimits,
}

struct WatchQueue {
    inbox: Inbox<WatchMessage>,
    /// Bytes of the changes that wait in `inbox`.
    waiting_bytes: AtomicUsize,
    next_stream: AtomicU64,
    /// The lowest revision that an unsynced watcher needs, as last measured. 0 when all are synced.
    slowest: AtomicI64,
    lag: WatchLag,
    // A lock, since the watch thread replaces the list and I/O workers copy it.
    lagging: Mutex<Vec<LaggingWatcher>>,
}

enum WatchMessage {
    Input(WatchInput),
    StreamRequest(StreamRequest),
    /// A batch, its bytes, and the time since its commit.
    Changes(CommittedBatch, usize, Stopwatch),
    Stop,
}

/// A client's request on its stream.
struct StreamRequest {
    stream: u64,
    /// Bytes of memory that the request holds.
    bytes: usize,
    input: WatchInput,
}

impl WatchQueue {
    fn new() -> Self {
        Self {
            inbox: Inbox::new(),
            waiting_bytes: AtomicUsize::new(0),
            next_stream: AtomicU64::new(0),
            slowest: AtomicI64::new(0),
            lag: WatchLag::default(),
            lagging: Mutex::default(),
        }
    }

    fn run(&self, read: StoreRead) {
        self.inbox.push(WatchMessage::Input(WatchInput::Read(read.run())));
    }
}

/// Opens streams. Cheap to clone.
#[derive(Clone)]
pub struct WatchHub {
    queue: Arc<WatchQueue>,
}

/// Apply's handle for sending committed changes to the watch thread.
pub struct WatchFeed {
    queue: Arc<WatchQueue>,
    bytes_max: usize,
}

/// The running watch thread, and its pools.
pub struct WatchThread {
    queue: Arc<WatchQueue>,
    threads: Vec<JoinHandle<()>>,
}

impl WatchThread {
    /// Closes every stream and ends the thread.
    pub fn stop(self) {
        self.queue.inbox.push(WatchMessage::Stop);
        for thread in self.threads {
            thread.join().expect("the watch threads do not panic: they have no input that they trust");
        }
    }
}

pub fn start(
    store: Store,
    header_fields: Arc<HeaderFields>,
    options: WatchOptions,
    started: Instant,
) -> std::io::Result<(WatchHub, WatchFeed, WatchThread)> {
    let (hub, feed, queue) = channels(&options);
    let mut threads = Vec::new();
    let pools = ReadPools {
        prefetches: start_pool("watch-prefetch", PREFETCH_THREADS, &queue, &mut threads)?,
        histories: start_pool("watch-history", HISTORY_READS_MAX, &queue, &mut threads)?,
    };
    let (ready_tx, ready_rx) = crossbeam_channel::bounded::<()>(0);
    let thread = std::thread::Builder::new().name("watch".into()).spawn({
        let queue = Arc::clone(&queue);
        move || {
            let mut watch_loop = WatchLoop::new(queue, WatchCore::new(store, header_fields, options));
            watch_loop.pools = Some(pools);
            drop(ready_tx);
            let mut wait = TICK;
            while watch_loop.run_turn(wait, || now_ms(started)) {
                let counts = watch_loop.core.counts();
                // Without a stream, only the sweep is ever due.
                wait = if counts.streams == 0 { Duration::from_millis(SWEEP_MS) } else { TICK };
                set_gauges(counts);
            }
        }
    })?;
    // The core begins at the store's revision, so no commit may precede its creation. This returns when the sender is
    // dropped.
    ready_rx.recv().ok();
    threads.push(thread);
    Ok((hub, feed, WatchThread { queue, threads }))
}

type ReadQueue = crossbeam_channel::Sender<(StoreRead, Option<Operation>)>;

struct ReadPools {
    prefetches: ReadQueue,
    histories: ReadQueue,
}

/// Starts threads that run reads until their queue is dropped.
fn start_pool(
    name: &str,
    count: usize,
    queue: &Arc<WatchQueue>,
    threads: &mut Vec<JoinHandle<()>>,
) -> std::io::Result<ReadQueue> {
    let (sender, reads): (ReadQueue, _) = crossbeam_channel::bounded(PREFETCHES_MAX);
    for (queue, reads) in std::iter::repeat_n((Arc::clone(queue), reads), count) {
        let run = move || {
            for (read, prefetch) in reads {
                queue.run(read);
                prefetch.inspect(|prefetch| queue.lag.record(prefetch.begun.elapsed()));
            }
        };
        threads.push(std::thread::Builder::new().name(name.into()).spawn(run)?);
    }
    Ok(sender)
}

/// Makes the watch loop without its thread, for the simulation.
#[cfg(any(test, feature = "testing"))]
pub fn without_thread(
    store: Store,
    header_fields: Arc<HeaderFields>,
    options: WatchOptions,
) -> (WatchHub, WatchFeed, WatchLoop) {
    let (hub, feed, queue) = channels(&options);
    (hub, feed, WatchLoop::new(queue, WatchCore::new(store, header_fields, options)))
}

fn channels(options: &WatchOptions) -> (WatchHub, WatchFeed, Arc<WatchQueue>) {
    let queue = Arc::new(WatchQueue::new());
    let hub = WatchHub { queue: Arc::clone(&queue) };
    let feed = WatchFeed { queue: Arc::clone(&queue), bytes_max: options.feed_bytes_max };
    (hub, feed, queue)
}

/// The loop of the watch thread, driven turn by turn.
pub struct WatchLoop {
    queue: Arc<WatchQueue>,
    core: WatchCore,
    /// `None` in the simulation, where a turn runs its reads itself.
    pools: Option<ReadPools>,
    /// Requests that wait for a turn.
    requests: VecDeque<StreamRequest>,
    /// With more requests than this, those of closed streams are dropped. Only an open stream bounds its own.
    purge_above: usize,
    /// True when the next turn has work and must not wait for messages.
    has_work: bool,
    next_sweep_ms: u64,
}

impl WatchLoop {
    fn new(queue: Arc<WatchQueue>, core: WatchCore) -> Self {
        Self { queue, core, pools: None, requests: VecDeque::new(), purge_above: 0, has_work: false, next_sweep_ms: 0 }
    }

    /// Takes one turn. Reads the messages that have arrived, and waits for them if there is no other work. Returns
    /// false after a stop.
    pub fn run_turn(&mut self, wait: Duration, now_ms: impl FnOnce() -> u64) -> bool {
        let mut messages = Vec::new();
        self.queue.inbox.take(&mut messages, if self.has_work { Duration::ZERO } else { wait });
        let (mut handled, requests_max) = (0, self.core.limits().requests_per_turn);
        if self.core.counts().watchers >= JOINING_WATCHERS_MIN {
            messages.dedup_by(join_batches);
        }
        for message in messages {
            match message {
                WatchMessage::Input(input) => self.core.handle(input),
                WatchMessage::StreamRequest(request) => {
                    self.requests.push_back(request);
                    handled += usize::from(handled < requests_max && self.handle_next());
                }
                WatchMessage::Changes(committed, bytes, age) => {
                    self.queue.waiting_bytes.fetch_sub(bytes, Ordering::AcqRel);
                    metrics::get().watch.events.increment(committed.changes.len() as u64);
                    self.core.handle(WatchInput::Committed(committed));
                    self.queue.lag.record(age.elapsed());
                }
                WatchMessage::Stop => {
                    self.core.close_all();
                    return false;
                }
            }
        }
        while handled < requests_max && self.handle_next() {
            handled += 1;
        }
        if self.requests.len() > self.purge_above {
            self.requests.retain(|request| self.core.is_open(request.stream));
            self.purge_above = 2 * self.requests.len();
        }
        let now_ms = now_ms();
        self.core.handle(WatchInput::Tick { now_ms });
        if now_ms >= self.next_sweep_ms {
            self.next_sweep_ms = now_ms + SWEEP_MS;
            let slowest = self.core.sweep().map_or(0, |revision| revision.0);
            self.queue.slowest.store(slowest, Ordering::Relaxed);
            self.queue.lag.sweep();
            let lagging = self.core.lagging();
            *self.queue.lagging.lock() = lagging;
        }
        self.has_work = self.core.run_turn() || !self.requests.is_empty();
        self.core.take_reads().into_iter().for_each(|read| self.begin_read(read));
        true
    }

    fn begin_read(&self, read: StoreRead) {
        let Some(pools) = &self.pools else { return self.queue.run(read) };
        let queued = match read {
            StoreRead::Prefetch(..) => pools.prefetches.try_send((read, Some(self.queue.lag.prefetches.begin()))),
            StoreRead::History(..) => pools.histories.try_send((read, None)),
        };
        assert!(queued.is_ok(), "the core has requested more reads than its bound");
    }

    /// Handles the oldest request. Returns false if there is none. A request of a closed stream costs next to
    /// nothing.
    fn handle_next(&mut self) -> bool {
        let Some(StreamRequest { stream, bytes, input }) = self.requests.pop_front() else {
            self.requests.shrink_to(self.core.limits().requests_per_turn);
            return false;
        };
        self.core.handle(input);
        self.core.finish_request(stream, bytes);
        true
    }

    /// Returns true when a turn would find work, whatever the time.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_due(&self) -> bool {
        self.has_work || !self.queue.inbox.is_empty()
    }
}

/// Moves a batch's changes to the batch before it. Returns false if the messages are not two such batches.
fn join_batches(later: &mut WatchMessage, earlier: &mut WatchMessage) -> bool {
    let (WatchMessage::Changes(later, more_bytes, _), WatchMessage::Changes(earlier, bytes, _)) = (later, earlier)
    else {
        return false;
    };
    if earlier.changes.is_empty() || later.changes.is_empty() {
        return false;
    }
    earlier.changes.append(&mut later.changes);
    (earlier.revision, earlier.compacted, *bytes) = (later.revision, later.compacted, *bytes + *more_bytes);
    true
}

/// The approximate memory that a batch holds.
fn batch_bytes(committed: &CommittedBatch) -> usize {
    let bytes = |change: &Change| {
        let previous = if let PreviousVersion::Known(kv) = &change.previous { kv.value.len() } else { 0 };
        size_of::<Change>() + change.kv.key.len() + change.kv.value.len() + previous
    };
    committed.changes.iter().map(bytes).chain(committed.omitted.iter().map(TouchedKeys::bytes)).sum()
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats, and counts stay far below 2^53")]
fn set_gauges(counts: WatchCounts) {
    let metrics = &metrics::get().watch;
    metrics.streams.set(counts.streams as f64);
    metrics.watchers.set(counts.watchers as f64);
    metrics.slow_watchers.set(counts.slow_watchers as f64);
}

impl WatchFeed {
    /// Passes committed changes on to the watch thread. Never waits for a client.
    pub fn publish(&mut self, mut committed: CommittedBatch) {
        let waiting = self.queue.waiting_bytes.load(Ordering::Acquire);
        if waiting > self.bytes_max {
            committed.omit_changes();
            // Summaries are small, but they need a bound too.
            committed.omitted.take_if(|_| waiting / 4 > self.bytes_max);
        }
        let bytes = batch_bytes(&committed);
        self.queue.waiting_bytes.fetch_add(bytes, Ordering::AcqRel);
        self.queue.inbox.push(WatchMessage::Changes(committed, bytes, Stopwatch::start()));
    }

    /// Notifies the watch thread that another store has replaced the one in use. Watchers catch up from the new store.
    pub fn replace_store(&mut self, store: Store) {
        let (revision, compacted) = (store.revision(), store.compacted());
        store.retain_history(compacted);
        self.queue.inbox.push(WatchMessage::Input(WatchInput::Replaced { store, revision, compacted }));
    }
}

impl WatchHub {
    /// The lowest revision that an unsynced watcher needs, up to a second old. `None` when all are synced.
    pub fn slowest_watcher(&self) -> Option<Revision> {
        let slowest = self.queue.slowest.load(Ordering::Relaxed);
        (slowest != 0).then_some(Revision(slowest))
    }

    /// The longest time that a change has waited for the watch thread or for its `prev_kv`, within the last second or
    /// two.
    pub fn lag(&self) -> Duration {
        self.queue.lag.recent()
    }

    /// The watchers that lag most, the slowest first, as of the last sweep.
    pub fn lagging(&self) -> Vec<LaggingWatcher> {
        self.queue.lagging.lock().clone()
    }

    /// How long a write should wait before it is proposed, so that this member keeps up with its events.
    pub fn write_delay(&self) -> Duration {
        self.queue.lag.write_delay()
    }

    /// Opens a stream for a client. `None` if too many new streams wait for the watch thread.
    pub fn try_open(&self) -> Option<(WatchRequests, WatchResponses)> {
        let (stream, outbox) = (self.queue.next_stream.fetch_add(1, Ordering::Relaxed), Outbox::default());
        self.queue.inbox.offer(WatchMessage::Input(WatchInput::Open(stream, outbox.clone())), 0).ok()?;
        Some(self.halves(stream, outbox))
    }

    /// Opens a stream in any case. The caller must bound its rate, as a lock does with its write.
    pub fn open(&self) -> (WatchRequests, WatchResponses) {
        let stream = self.queue.next_stream.fetch_add(1, Ordering::Relaxed);
        let outbox = Outbox::default();
        self.queue.inbox.push(WatchMessage::Input(WatchInput::Open(stream, outbox.clone())));
        self.halves(stream, outbox)
    }

    fn halves(&self, stream: u64, outbox: Outbox) -> (WatchRequests, WatchResponses) {
        let requests = WatchRequests { queue: Arc::clone(&self.queue), stream, outbox: outbox.clone() };
        (requests, WatchResponses { queue: Arc::clone(&self.queue), stream, outbox })
    }
}

/// The client's side of a stream, which makes requests. Dropping it leaves the stream open, because a client without
/// further requests still wants its events.
pub struct WatchRequests {
    queue: Arc<WatchQueue>,
    stream: u64,
    outbox: Outbox,
}

impl WatchRequests {
    /// Waits until the client may make another request. It may do so when few of its requests wait for the watch thread
    /// and it has read most of its responses.
    pub async fn wait_ready(&self) {
        self.outbox.wait_ready().await;
    }

    /// Names the client and its port, for [`WatchHub::lagging`].
    pub fn set_owner(&self, caller: CallerName, port: u16) {
        self.queue.inbox.push(WatchMessage::Input(WatchInput::Owner(self.stream, caller, port)));
    }

    pub fn create(&self, request: WatchCreateRequest) {
        let bytes = request.encoded_len();
        self.send(WatchInput::Create(self.stream, request), bytes);
    }

    /// Refuses a create request, in order with the stream's other responses.
    pub fn refuse(&self, reason: String) {
        let bytes = reason.len();
        self.send(WatchInput::Refuse { stream: self.stream, reason }, bytes);
    }

    pub fn cancel(&self, id: i64) {
        self.send(WatchInput::Cancel { stream: self.stream, id }, 0);
    }

    pub fn request_progress(&self) {
        self.send(WatchInput::Progress(self.stream), 0);
    }

    /// Reports that the client has half-closed the stream. The stream ends with its last watcher.
    pub fn half_close(&self) {
        self.send(WatchInput::HalfClosed(self.stream), 0);
    }

    /// Ends the stream after a last progress notification for each watcher.
    pub fn end(&self) {
        self.send(WatchInput::End(self.stream), 0);
    }

    fn send(&self, input: WatchInput, more_bytes: usize) {
        let bytes = size_of::<WatchMessage>() + more_bytes;
        self.outbox.add_request(bytes);
        self.queue.inbox.push(WatchMessage::StreamRequest(StreamRequest { stream: self.stream, bytes, input }));
    }
}

/// The server's side of a stream, which yields the responses in order. Dropping it ends the stream's watchers.
pub struct WatchResponses {
    queue: Arc<WatchQueue>,
    stream: u64,
    outbox: Outbox,
}

impl WatchResponses {
    /// Waits for the next response. Returns `None` when the stream has ended or the node stops.
    pub async fn next(&mut self) -> Option<EncodedWatchResponse> {
        self.next_run(0).await.map(ResponseRun::into_first)
    }

    /// Like [`Self::next`], but returns further responses of the same watcher too, up to about `bytes_max` in all.
    pub async fn next_run(&mut self, bytes_max: usize) -> Option<ResponseRun> {
        loop {
            let polled = self.outbox.next(bytes_max).await?;
            if let Some(run) = self.unpack(polled) {
                return Some(run);
            }
        }
    }

    /// Returns true when nothing more can happen on the stream.
    pub fn has_ended(&self) -> bool {
        self.outbox.has_ended()
    }

    /// Like [`Self::next_run`], but only if there is a response already.
    pub fn next_run_now(&mut self, bytes_max: usize) -> Option<ResponseRun> {
        let polled = self.outbox.take_run(bytes_max);
        self.unpack(polled)
    }

    fn unpack(&self, polled: PolledResponse<ResponseRun>) -> Option<ResponseRun> {
        if polled.resumes {
            self.queue.inbox.push(WatchMessage::Input(WatchInput::Drained(self.stream)));
        }
        polled.response
    }
}

impl Drop for WatchResponses {
    fn drop(&mut self) {
        self.outbox.abandon();
        self.queue.inbox.push(WatchMessage::Input(WatchInput::Close(self.stream)));
    }
}

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::query::ChangeKind;
    use kuorum_store::mvcc::revision::ChangeId;
    use kuorum_store::mvcc::{self, LastApplied, MvccOptions};
    use kuorum_store::storage::Storage;
    use kuorum_store::storage::memory::MemoryEngine;
    use kuorum_wal::{Index, Term};

    use super::*;
    use crate::cluster::{ClusterId, MemberId};
    use futures::FutureExt as _;
    use futures::executor::block_on;

    fn committed(revision: i64, value_bytes: usize) -> CommittedBatch {
        let id = ChangeId { main: Revision(revision), sub: 0 };
        let kv = kuorum_proto::mvccpb::KeyValue { value: vec![b'v'; value_bytes].into(), ..Default::default() };
        let change = Change { id, kind: ChangeKind::Put, kv, previous: PreviousVersion::Absent };
        let changes = if value_bytes == 0 { Vec::new() } else { vec![change] };
        CommittedBatch { revision: Revision(revision), compacted: Revision(-1), changes, omitted: None }
    }

    #[test]
    fn changes_past_the_bound_are_not_passed_on_while_others_wait() {
        let queue = Arc::new(WatchQueue::new());
        let mut feed = WatchFeed { queue: Arc::clone(&queue), bytes_max: 1_000 };
        for (revision, bytes) in [(2, 10), (3, 2_000), (4, 10)] {
            feed.publish(committed(revision, bytes));
        }
        let mut messages = Vec::new();
        queue.inbox.take(&mut messages, Duration::ZERO);
        messages.dedup_by(join_batches);
        let [WatchMessage::Changes(joined, bytes, _), WatchMessage::Changes(last, ..)] = &messages[..] else {
            panic!("{} messages of other kinds", messages.len());
        };
        assert_eq!((joined.changes.len(), joined.revision), (2, Revision(3)));
        assert_eq!((last.changes.len(), last.revision, last.omitted.is_some()), (0, Revision(4), true));
        queue.waiting_bytes.fetch_sub(*bytes, Ordering::AcqRel);
        feed.publish(committed(5, 10));
        let mut messages = Vec::new();
        queue.inbox.take(&mut messages, Duration::ZERO);
        assert!(matches!(&messages[..], [WatchMessage::Changes(batch, ..)] if batch.changes.len() == 1));
    }

    #[test]
    fn short_lived_streams_do_not_pile_up() {
        let floor = CompactionFloor::new();
        let storage = Storage::in_memory(&MemoryEngine::default(), floor.filters());
        let (store, ..) = mvcc::open(storage, floor, MvccOptions::small(std::path::PathBuf::new(), 3)).unwrap();
        let header_fields = Arc::new(HeaderFields::new(ClusterId(1), MemberId(2)));
        let (hub, _, mut watch_loop) = without_thread(store, header_fields, model::options());
        let visit = || hub.try_open().map(|(requests, _responses)| requests.request_progress());
        assert_eq!(std::iter::from_fn(visit).take(20_000).count(), 16_384);
        let (requests, mut responses) = hub.open();
        requests.create(WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() });
        for _ in 0..2 {
            watch_loop.run_turn(Duration::ZERO, || 0);
        }
        assert!(responses.next().now_or_never().unwrap().unwrap().decode().created);
        assert!(hub.try_open().is_some());
    }

    #[test]
    fn a_commit_right_after_a_store_swap_is_delivered_once() {
        let floor = CompactionFloor::new();
        let storage = Storage::in_memory(&MemoryEngine::default(), floor.filters());
        let options = MvccOptions::small(std::path::PathBuf::new(), 3);
        let (store, mut writer, _) = mvcc::open(storage, floor, options).unwrap();
        let header_fields = Arc::new(HeaderFields::new(ClusterId(1), MemberId(2)));
        let (hub, mut feed, mut watch_loop) = without_thread(store.clone(), header_fields, model::options());
        let (requests, mut responses) = hub.open();
        requests.create(WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() });
        watch_loop.run_turn(Duration::ZERO, || 0);
        feed.replace_store(store);
        let mut txn = writer.txn();
        txn.put("a".into(), "1".into(), 0);
        txn.finish();
        let committed = writer.commit(LastApplied { index: Index::new(1), term: Term::new(1) }).unwrap();
        // The watch thread gets a turn between the two.
        watch_loop.run_turn(Duration::ZERO, || 0);
        feed.publish(committed);
        watch_loop.run_turn(Duration::ZERO, || 0);
        let mut next = || responses.next().now_or_never().flatten().map(|response| response.decode());
        assert!(next().unwrap().created);
        assert_eq!(next().unwrap().events.len(), 1);
        assert_eq!(next(), None);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the thread wants to know when the process started")]
    fn a_stream_gets_what_is_committed_until_the_node_stops() {
        let directory = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&directory.path().join("store"), floor.filters()).unwrap();
        let options = MvccOptions::small(directory.path().join("index"), 3);
        let (store, mut writer, _) = mvcc::open(storage, floor, options).unwrap();
        let header_fields = Arc::new(HeaderFields::new(ClusterId(1), MemberId(2)));
        let (hub, mut feed, running) = start(store, header_fields, model::options(), Instant::now()).unwrap();
        let (requests, mut responses) = hub.open();
        block_on(requests.wait_ready());
        requests.create(WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() });
        let mut next = || block_on(responses.next()).map(|response| response.decode());
        assert!(next().unwrap().created);
        for index in 1..=3 {
            let mut txn = writer.txn();
            txn.put("a".into(), format!("{index}").into(), 0);
            txn.finish();
            feed.publish(writer.commit(LastApplied { index: Index::new(index), term: Term::new(1) }).unwrap());
            let response = next().unwrap();
            assert_eq!(response.events[0].kv.as_ref().unwrap().mod_revision, response.header.unwrap().revision);
        }
        requests.request_progress();
        assert_eq!(next().unwrap().header.unwrap().revision, 4);
        running.stop();
        assert_eq!(next(), None);
        assert_eq!(requests.wait_ready().now_or_never(), Some(()));
    }
}
