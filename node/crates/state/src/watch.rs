//! Watches send every change to the clients that asked for it, in order and only once.
//!
//! One thread, the *watch* thread, owns every watcher ([`core`]). The apply thread hands it each batch of changes
//! right after the commit, and streams hand it their requests. The watch thread puts encoded responses into each
//! stream's outbox, and the stream's I/O worker sends them from there. There is only one queue into the thread. So a
//! request made after a write was acknowledged is handled after that write.
//!
//! The thread works in *turns* of bounded length. However many requests wait, it notifies watchers of new changes after a few.
//! A stream's requests are bounded, because it reads the next one only when few wait ([`WatchRequests::wait_ready`]).
//!
//! Four bounds hold. [`Options::feed_bytes_max`] limits the changes that wait for the thread. Past it the changes are
//! not passed on, and watchers catch up from the store. [`Options::recent_bytes_max`] limits the recent changes that
//! are kept. [`Options::stream_bytes_max`] limits the bytes that wait for one client, and [`Options::budget`] those
//! that wait for all clients.

#[cfg(feature = "testing")]
pub mod bench;
mod core;
mod encode;
mod excerpt;
#[cfg(test)]
mod golden;
mod groups;
mod intervals;
#[cfg(test)]
mod model;
mod outbox;
mod recent;
mod stream;
mod watcher;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kuorum_proto::etcdserverpb::WatchCreateRequest;
use prost::Message as _;

use self::core::{Core, Counts, Event};
pub use self::encode::Response;
use kuorum_base::budget::Budget;
use kuorum_base::clock::now_ms;
use kuorum_base::inbox::Inbox;
use kuorum_base::metrics;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{Committed, Store};

use crate::cluster::Facts;
use crate::watch::outbox::{Outbox, Taken};

/// How long the watch thread sleeps without work. This is also the precision of progress notifications.
const TICK: Duration = Duration::from_millis(100);

/// How often the thread finds the slowest watcher and frees memory. With a million watchers that takes about 10 ms.
const LOOK_MS: u64 = 1_000;

/// How many requests one turn handles. They take a millisecond or two, and changes wait for them. Tests use 2, so
/// that they reach the bound.
const REQUESTS_PER_TURN: usize = if cfg!(any(test, feature = "testing")) { 2 } else { 1_024 };

/// Bounds and intervals of the watch thread.
#[derive(Clone)]
pub struct Options {
    /// The size at which a response is split, if the watcher asked for fragments.
    pub fragment_bytes: usize,
    pub progress_interval_ms: u64,
    /// Bytes of changes that may wait for the watch thread.
    pub feed_bytes_max: usize,
    /// Bytes of recent changes that are cached for slightly unsynced watchers.
    pub recent_bytes_max: usize,
    /// Bytes that may wait for one client. Past this its watchers become unsynced, and its next requests stay unread.
    pub stream_bytes_max: usize,
    /// The memory budget for all unread responses.
    pub budget: Budget,
}

struct Queue {
    events: Inbox<Message>,
    /// Bytes of the changes that wait in `events`.
    waiting_bytes: AtomicUsize,
    next_stream: AtomicU64,
    /// The lowest revision that an unsynced watcher needs, as last measured. 0 when all are synced.
    slowest: AtomicI64,
}

enum Message {
    Event(Event),
    Request(Request),
    Changes(Committed, usize),
    Stop,
}

/// A client's request on its stream.
struct Request {
    stream: u64,
    /// Bytes of memory that the request holds.
    bytes: usize,
    event: Event,
}

impl Queue {
    fn new() -> Queue {
        Queue {
            events: Inbox::new(),
            waiting_bytes: AtomicUsize::new(0),
            next_stream: AtomicU64::new(0),
            slowest: AtomicI64::new(0),
        }
    }
}

/// Opens streams. Cheap to clone.
#[derive(Clone)]
pub struct Hub {
    queue: Arc<Queue>,
    unread_bytes_max: usize,
}

/// Apply's handle for sending committed changes to the watch thread.
pub struct Feed {
    queue: Arc<Queue>,
    bytes_max: usize,
}

/// The running watch thread.
pub struct Running {
    queue: Arc<Queue>,
    thread: JoinHandle<()>,
}

impl Running {
    /// Closes every stream and ends the thread.
    pub fn stop(self) {
        self.queue.events.push(Message::Stop);
        self.thread.join().expect("the watch thread does not panic: it has no input that it trusts");
    }
}

/// Starts the watch thread.
pub fn start(
    store: Store,
    facts: Arc<Facts>,
    options: Options,
    started: Instant,
) -> std::io::Result<(Hub, Feed, Running)> {
    let (hub, feed, queue) = ways_in(&options);
    let (made, is_made) = crossbeam_channel::bounded::<()>(0);
    let thread = std::thread::Builder::new().name("watch".into()).spawn({
        let queue = Arc::clone(&queue);
        move || {
            let mut turns = Turns::new(queue, Core::new(store, facts, options));
            drop(made);
            while turns.take(TICK, || now_ms(started)) {
                show(turns.core.counts());
            }
        }
    })?;
    // The core begins at the store's revision, so no commit may precede its creation. This returns when the sender is dropped.
    is_made.recv().ok();
    Ok((hub, feed, Running { queue, thread }))
}

/// Makes the watch loop without its thread, for the simulation.
#[cfg(any(test, feature = "testing"))]
pub fn in_turns(store: Store, facts: Arc<Facts>, options: Options) -> (Hub, Feed, Turns) {
    let (hub, feed, queue) = ways_in(&options);
    (hub, feed, Turns::new(queue, Core::new(store, facts, options)))
}

fn ways_in(options: &Options) -> (Hub, Feed, Arc<Queue>) {
    let queue = Arc::new(Queue::new());
    let hub = Hub { queue: Arc::clone(&queue), unread_bytes_max: options.stream_bytes_max };
    let feed = Feed { queue: Arc::clone(&queue), bytes_max: options.feed_bytes_max };
    (hub, feed, queue)
}

/// The loop of the watch thread, driven turn by turn.
pub struct Turns {
    queue: Arc<Queue>,
    core: Core,
    /// Requests that wait for a turn.
    requests: VecDeque<Request>,
    /// True when the next turn has work and must not wait for messages.
    more: bool,
    next_look_ms: u64,
}

impl Turns {
    fn new(queue: Arc<Queue>, core: Core) -> Turns {
        Turns { queue, core, requests: VecDeque::new(), more: false, next_look_ms: 0 }
    }

    /// Takes one turn. Reads the messages that have arrived, and waits for them if there is no other work. Returns
    /// false after a stop.
    pub fn take(&mut self, wait: Duration, now_ms: impl FnOnce() -> u64) -> bool {
        let mut messages = Vec::new();
        self.queue.events.take(&mut messages, if self.more { Duration::ZERO } else { wait });
        let mut answered = 0;
        for message in messages {
            match message {
                Message::Event(event) => self.core.handle(event),
                Message::Request(request) => {
                    self.requests.push_back(request);
                    answered += usize::from(answered < REQUESTS_PER_TURN && self.answer_next());
                }
                Message::Changes(committed, bytes) => {
                    self.queue.waiting_bytes.fetch_sub(bytes, Ordering::AcqRel);
                    let Committed { revision, compacted, changes } = committed;
                    metrics::get().watch.events.increment(changes.len() as u64);
                    self.core.handle(Event::Published { revision, compacted, changes });
                }
                Message::Stop => {
                    self.core.close_all();
                    return false;
                }
            }
        }
        while answered < REQUESTS_PER_TURN && self.answer_next() {
            answered += 1;
        }
        let now_ms = now_ms();
        self.core.handle(Event::Tick { now_ms });
        if now_ms >= self.next_look_ms {
            self.next_look_ms = now_ms + LOOK_MS;
            let slowest = self.core.slowest().map_or(0, |revision| revision.0);
            self.queue.slowest.store(slowest, Ordering::Relaxed);
            self.core.look_for_memory();
        }
        self.more = self.core.take_turn() || !self.requests.is_empty();
        true
    }

    /// Handles the oldest request. Returns false if there is none. A request of a closed stream costs next to
    /// nothing.
    fn answer_next(&mut self) -> bool {
        let Some(Request { stream, bytes, event }) = self.requests.pop_front() else {
            self.requests.shrink_to(REQUESTS_PER_TURN);
            return false;
        };
        self.core.handle(event);
        self.core.finish_request(stream, bytes);
        true
    }

    /// Returns true when a turn would find work, whatever the time.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_due(&self) -> bool {
        self.more || !self.queue.events.is_empty()
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats, and counts stay far below 2^53")]
fn show(counts: Counts) {
    let metrics = &metrics::get().watch;
    metrics.streams.set(counts.streams as f64);
    metrics.watchers.set(counts.watchers as f64);
    metrics.slow_watchers.set(counts.slow_watchers as f64);
}

impl Feed {
    /// Passes committed changes on to the watch thread. Never waits for a client.
    pub fn publish(&mut self, committed: Committed) {
        let size = |change: &kuorum_store::mvcc::query::Change| change.kv.key.len() + change.kv.value.len() + 64;
        let bytes: usize = committed.changes.iter().map(size).sum();
        let waiting = self.queue.waiting_bytes.load(Ordering::Acquire);
        // A batch without changes costs no memory, so it always passes. Above all, a compaction must not unsync every watcher.
        if bytes > 0 && waiting > 0 && waiting + bytes > self.bytes_max {
            let Committed { revision, compacted, .. } = committed;
            self.queue.events.push(Message::Event(Event::Skipped { revision, compacted }));
            return;
        }
        self.queue.waiting_bytes.fetch_add(bytes, Ordering::AcqRel);
        self.queue.events.push(Message::Changes(committed, bytes));
    }
}

impl Feed {
    /// Tells the watch thread that another store has replaced the one in use. Watchers catch up from the new store.
    pub fn replace_store(&mut self, store: Store) {
        let (revision, compacted) = (store.revision(), store.compacted());
        self.queue.events.push(Message::Event(Event::Replaced { store, revision, compacted }));
    }
}

impl Hub {
    /// The lowest revision that an unsynced watcher needs, up to a second old. `None` when all are synced.
    pub fn slowest_watcher(&self) -> Option<Revision> {
        let slowest = self.queue.slowest.load(Ordering::Relaxed);
        (slowest != 0).then_some(Revision(slowest))
    }

    /// Opens a stream for one client.
    pub fn open(&self) -> (WatchRequests, WatchResponses) {
        let stream = self.queue.next_stream.fetch_add(1, Ordering::Relaxed);
        let outbox = Outbox::default();
        self.queue.events.push(Message::Event(Event::Open { stream, outbox: outbox.clone() }));
        let requests = WatchRequests {
            queue: Arc::clone(&self.queue),
            stream,
            outbox: outbox.clone(),
            unread_bytes_max: self.unread_bytes_max,
        };
        (requests, WatchResponses { queue: Arc::clone(&self.queue), stream, outbox })
    }
}

/// The client's side of a stream, which makes requests. Dropping it leaves the stream open, because a client without
/// further requests still wants its events.
pub struct WatchRequests {
    queue: Arc<Queue>,
    stream: u64,
    outbox: Outbox,
    unread_bytes_max: usize,
}

impl WatchRequests {
    /// Waits until the client may make another request. It may do so when few of its requests wait for the watch thread
    /// and it has read most of its responses.
    pub async fn wait_ready(&self) {
        self.outbox.wait_ready(self.unread_bytes_max).await;
    }

    pub fn create(&self, request: WatchCreateRequest) {
        let bytes = request.encoded_len();
        self.ask(Event::Create { stream: self.stream, request }, bytes);
    }

    /// Refuses a create request, in order with the stream's other responses.
    pub fn refuse(&self, reason: String) {
        let bytes = reason.len();
        self.ask(Event::Refuse { stream: self.stream, reason }, bytes);
    }

    pub fn cancel(&self, id: i64) {
        self.ask(Event::Cancel { stream: self.stream, id }, 0);
    }

    pub fn ask_progress(&self) {
        self.ask(Event::Progress { stream: self.stream }, 0);
    }

    /// Reports that the client has half-closed the stream. The stream ends with its last watcher.
    pub fn end(&self) {
        self.ask(Event::AskedAll { stream: self.stream }, 0);
    }

    fn ask(&self, event: Event, more_bytes: usize) {
        let bytes = size_of::<Message>() + more_bytes;
        self.outbox.add_request(bytes);
        self.queue.events.push(Message::Request(Request { stream: self.stream, bytes, event }));
    }
}

/// The server's side of a stream, which yields the responses in order. Dropping it ends the stream's watchers.
pub struct WatchResponses {
    queue: Arc<Queue>,
    stream: u64,
    outbox: Outbox,
}

impl WatchResponses {
    /// Waits for the next response. Returns `None` when the stream has ended or the node stops.
    pub async fn next(&mut self) -> Option<Response> {
        loop {
            let taken = self.outbox.next().await?;
            if let Some(response) = self.unpack(taken) {
                return Some(response);
            }
        }
    }

    /// Returns true when nothing more can happen on the stream.
    pub fn has_ended(&self) -> bool {
        self.outbox.has_ended()
    }

    /// Returns the next response if there is one already.
    pub fn next_now(&mut self) -> Option<Response> {
        let taken = self.outbox.take();
        self.unpack(taken)
    }

    fn unpack(&self, taken: Taken) -> Option<Response> {
        if taken.resumes {
            self.queue.events.push(Message::Event(Event::Drained { stream: self.stream }));
        }
        taken.response
    }
}

impl Drop for WatchResponses {
    fn drop(&mut self) {
        self.outbox.abandon();
        self.queue.events.push(Message::Event(Event::Close { stream: self.stream }));
    }
}

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::filter::Floor;
    use kuorum_store::mvcc::query::{Change, ChangeKind, Previous};
    use kuorum_store::mvcc::revision::ChangeId;
    use kuorum_store::mvcc::{self, AppliedMark, MvccOptions};
    use kuorum_store::storage::Storage;
    use kuorum_store::storage::memory::Memory;
    use kuorum_wal::{Index, Term};

    use super::*;
    use crate::cluster::{ClusterId, MemberId};
    use futures::FutureExt as _;
    use futures::executor::block_on;

    fn committed(revision: i64, value_bytes: usize) -> Committed {
        let id = ChangeId { main: Revision(revision), sub: 0 };
        let kv = kuorum_proto::mvccpb::KeyValue { value: vec![b'v'; value_bytes].into(), ..Default::default() };
        let change = Change { id, kind: ChangeKind::Put, kv, previous: Previous::Absent };
        let changes = if value_bytes == 0 { Vec::new() } else { vec![change] };
        Committed { revision: Revision(revision), compacted: Revision(-1), changes }
    }

    #[test]
    fn changes_past_the_bound_are_not_passed_on_while_others_wait() {
        let queue = Arc::new(Queue::new());
        let mut feed = Feed { queue: Arc::clone(&queue), bytes_max: 1_000 };
        // The first batch passes whatever its size, and a batch without changes always passes.
        for (revision, bytes) in [(2, 5_000), (3, 10), (3, 0)] {
            feed.publish(committed(revision, bytes));
        }
        let mut messages = Vec::new();
        queue.events.take(&mut messages, Duration::ZERO);
        let [
            Message::Changes(first, bytes),
            Message::Event(Event::Skipped { revision, .. }),
            Message::Changes(last, 0),
        ] = &messages[..]
        else {
            panic!("{} messages of other kinds", messages.len());
        };
        assert_eq!((first.changes.len(), *revision, last.changes.len()), (1, Revision(3), 0));
        queue.waiting_bytes.fetch_sub(*bytes, Ordering::AcqRel);
        feed.publish(committed(4, 10));
        let mut messages = Vec::new();
        queue.events.take(&mut messages, Duration::ZERO);
        assert!(matches!(messages[..], [Message::Changes(..)]));
    }

    #[test]
    fn what_a_new_store_commits_before_watchers_hear_of_it_comes_once() {
        let floor = Floor::new();
        let storage = Storage::in_memory(&Memory::default(), floor.filters());
        let options = MvccOptions::new(std::path::PathBuf::new(), 3);
        let (store, mut writer, _) = mvcc::open(storage, floor, options).unwrap();
        let facts = Arc::new(Facts::new(ClusterId(1), MemberId(2)));
        let (hub, mut feed, mut turns) = in_turns(store.clone(), facts, model::options());
        let (requests, mut responses) = hub.open();
        requests.create(WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() });
        turns.take(Duration::ZERO, || 0);
        feed.replace_store(store);
        let mut txn = writer.txn();
        txn.put("a".into(), "1".into(), 0);
        txn.finish();
        let committed = writer.commit(AppliedMark { index: Index::new(1), term: Term::new(1) }).unwrap();
        // The watch thread gets a turn between the two.
        turns.take(Duration::ZERO, || 0);
        feed.publish(committed);
        turns.take(Duration::ZERO, || 0);
        let mut next = || responses.next().now_or_never().flatten().map(|response| response.decode());
        assert!(next().unwrap().created);
        assert_eq!(next().unwrap().events.len(), 1);
        assert_eq!(next(), None);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the thread wants to know when the process started")]
    fn a_stream_gets_what_is_committed_until_the_node_stops() {
        let directory = tempfile::tempdir().unwrap();
        let floor = Floor::new();
        let storage = Storage::open(&directory.path().join("store"), floor.filters()).unwrap();
        let options = MvccOptions::new(directory.path().join("index"), 3);
        let (store, mut writer, _) = mvcc::open(storage, floor, options).unwrap();
        let facts = Arc::new(Facts::new(ClusterId(1), MemberId(2)));
        let (hub, mut feed, running) = start(store, facts, model::options(), Instant::now()).unwrap();
        let (requests, mut responses) = hub.open();
        block_on(requests.wait_ready());
        requests.create(WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() });
        let mut next = || block_on(responses.next()).map(|response| response.decode());
        assert!(next().unwrap().created);
        for index in 1..=3 {
            let mut txn = writer.txn();
            txn.put("a".into(), format!("{index}").into(), 0);
            txn.finish();
            feed.publish(writer.commit(AppliedMark { index: Index::new(index), term: Term::new(1) }).unwrap());
            let response = next().unwrap();
            assert_eq!(response.events[0].kv.as_ref().unwrap().mod_revision, response.header.unwrap().revision);
        }
        requests.ask_progress();
        assert_eq!(next().unwrap().header.unwrap().revision, 4);
        running.stop();
        assert_eq!(next(), None);
        assert_eq!(requests.wait_ready().now_or_never(), Some(()));
    }
}
