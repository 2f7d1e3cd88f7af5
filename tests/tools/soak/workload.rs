//! Clients that behave well. They make small puts at a steady pace, watch each member, and renew leases.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::{block_on, kv};
use tokio_stream::wrappers::ReceiverStream;

/// The number of clients of each member.
const CLIENTS: usize = 8;
/// The time between two puts of a client.
const PACE: Duration = Duration::from_millis(20);
/// A put without an answer within this time counts as an error. etcd's own clients wait for seven seconds.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);
const PREFIX: &str = "workloads/";
/// The number of leases of each member's clients.
const LEASES: i64 = 20;
/// The TTL of each lease.
const LEASE_SECONDS: i64 = 10;
const RENEWAL: Duration = Duration::from_secs(2);
/// An event that is later than this was held up.
const LATE: Duration = Duration::from_secs(1);

/// The notes of all clients.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Notes>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.0.lock().expect("no client panics while it writes down what it saw")
    }
}

struct Notes {
    latency_us: Histogram<u64>,
    watch_us: Histogram<u64>,
    errors: BTreeMap<String, u64>,
    last_answer: Instant,
    pause: Duration,
    /// Puts whose event has not reached every watch, by revision. Each has its time and the number of watches that
    /// still wait.
    under_way: BTreeMap<i64, (Instant, i64)>,
    lost: Vec<String>,
}

impl Default for Notes {
    fn default() -> Notes {
        let histogram = || Histogram::new_with_bounds(1, 120_000_000, 2).expect("the bounds are in order");
        Notes {
            latency_us: histogram(),
            watch_us: histogram(),
            errors: BTreeMap::new(),
            last_answer: now(),
            pause: Duration::ZERO,
            under_way: BTreeMap::new(),
            lost: Vec::new(),
        }
    }
}

/// The figures of one phase.
pub(crate) struct Seen {
    latency_us: Histogram<u64>,
    watch_us: Histogram<u64>,
    errors: BTreeMap<String, u64>,
    pause: Duration,
    lost: Vec<String>,
}

impl Seen {
    pub(crate) fn header() -> &'static str {
        "| attack | puts | p50 ms | p99 ms | longest pause ms | events p99 ms | errors | memory MiB |\n\
         |---|---:|---:|---:|---:|---:|---:|---:|"
    }

    #[expect(clippy::cast_precision_loss, reason = "microseconds of a phase are far below 2^53")]
    pub(crate) fn row(&self, name: &str, peak_mib: u64) -> String {
        let ms = |us: u64| us as f64 / 1_000.0;
        format!(
            "| {name} | {} | {:.1} | {:.1} | {} | {:.1} | {} | {peak_mib} |",
            self.latency_us.len(),
            ms(self.latency_us.value_at_quantile(0.5)),
            ms(self.latency_us.value_at_quantile(0.99)),
            self.pause.as_millis(),
            ms(self.watch_us.value_at_quantile(0.99)),
            self.errors.values().sum::<u64>(),
        )
    }

    pub(crate) fn p99(&self) -> Duration {
        Duration::from_micros(self.latency_us.value_at_quantile(0.99))
    }

    /// Describes everything that must not have happened.
    pub(crate) fn problems(&self, p99_max: Duration) -> Vec<String> {
        let mut problems = self.lost.clone();
        if self.p99() > p99_max {
            problems.push(format!("the slowest hundredth of puts took {:?}, more than {p99_max:?}", self.p99()));
        }
        let events_p99 = Duration::from_micros(self.watch_us.value_at_quantile(0.99));
        if events_p99 > LATE.max(p99_max) {
            problems.push(format!("the slowest hundredth of events took {events_p99:?}"));
        }
        problems.extend(self.errors.iter().map(|(error, count)| format!("{count} times: {error}")));
        problems
    }
}

/// The running clients, on a thread of their own.
pub(crate) struct Workload {
    notes: Shared,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Workload {
    pub(crate) fn start(endpoints: Vec<String>) -> Workload {
        let notes = Shared::default();
        let stop = Arc::new(AtomicBool::new(false));
        let thread = std::thread::spawn({
            let notes = notes.clone();
            let stop = Arc::clone(&stop);
            move || block_on(run(&endpoints, &notes, &stop))
        });
        Workload { notes, stop, thread }
    }

    /// The figures since the last call.
    pub(crate) fn seen(&self) -> Seen {
        let mut notes = self.notes.lock();
        let pause = notes.pause.max(now() - notes.last_answer);
        notes.pause = Duration::ZERO;
        let histogram = |histogram: &mut Histogram<u64>| {
            let seen = histogram.clone();
            histogram.reset();
            seen
        };
        Seen {
            latency_us: histogram(&mut notes.latency_us),
            watch_us: histogram(&mut notes.watch_us),
            errors: std::mem::take(&mut notes.errors),
            pause,
            lost: std::mem::take(&mut notes.lost),
        }
    }

    /// Ends the clients. Returns the leases and events that they lost.
    pub(crate) fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Release);
        self.thread.join().expect("the clients do not panic");
        let mut notes = self.notes.lock();
        let mut lost = std::mem::take(&mut notes.lost);
        if !notes.under_way.is_empty() {
            lost.push(format!("{} events never reached a watch", notes.under_way.len()));
        }
        lost
    }
}

async fn run(endpoints: &[String], notes: &Shared, stop: &AtomicBool) {
    let watches = i64::try_from(endpoints.len()).expect("a cluster has a few members");
    for endpoint in endpoints {
        let (ready, is_ready) = tokio::sync::oneshot::channel();
        tokio::spawn(watch(Client::new(endpoint), notes.clone(), ready));
        is_ready.await.expect("a watch is opened on a healthy member");
        tokio::spawn(keep_leases(Client::new(endpoint), notes.clone()));
    }
    let clients = endpoints.iter().flat_map(|endpoint| {
        let client = Client::new(endpoint);
        (0..CLIENTS).map(move |number| put_steadily(client.clone(), number, watches, notes, stop))
    });
    futures::future::join_all(clients).await;
    // The last events may still be on their way.
    tokio::time::sleep(LATE).await;
}

async fn put_steadily(client: Client, number: usize, watches: i64, notes: &Shared, stop: &AtomicBool) {
    let mut pace = tokio::time::interval(PACE);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut kv = client.kv;
    while !stop.load(Ordering::Acquire) {
        pace.tick().await;
        let begun = now();
        let answer = tokio::time::timeout(PUT_TIMEOUT, kv.put(kv::put(format!("{PREFIX}{number}"), "steady"))).await;
        let ended = now();
        let mut notes = notes.lock();
        match answer {
            Ok(Ok(answer)) => {
                let revision = answer.into_inner().header.map_or(0, |header| header.revision);
                let took = u64::try_from((ended - begun).as_micros()).unwrap_or(u64::MAX);
                notes.latency_us.saturating_record(took);
                let pause = ended - notes.last_answer;
                notes.pause = notes.pause.max(pause);
                notes.last_answer = ended;
                notes.expect_event(revision, ended, watches);
            }
            Ok(Err(status)) => notes.error(&status.to_string()),
            Err(_) => notes.error("a put was not answered"),
        }
    }
}

impl Notes {
    fn error(&mut self, error: &str) {
        *self.errors.entry(error.to_owned()).or_default() += 1;
    }

    /// Notes an answered put. This many watches must get its event, and some may have it already.
    fn expect_event(&mut self, revision: i64, at: Instant, watches: i64) {
        let entry = self.under_way.entry(revision).or_insert((at, 0));
        entry.1 += watches;
        self.settle(revision);
    }

    /// Notes that a watch got the event of this revision.
    fn event(&mut self, revision: i64, at: Instant) {
        let (answered, left) = self.under_way.entry(revision).or_insert((at, 0));
        let late = at.saturating_duration_since(*answered);
        *left -= 1;
        self.watch_us.saturating_record(u64::try_from(late.as_micros()).unwrap_or(u64::MAX).max(1));
        self.settle(revision);
    }

    /// Forgets a put once its client and all watches have seen it. A watch may get the event before the client gets
    /// its answer.
    fn settle(&mut self, revision: i64) {
        if self.under_way.get(&revision).is_some_and(|(_, left)| *left == 0) {
            self.under_way.remove(&revision);
        }
    }
}

async fn watch(client: Client, notes: Shared, ready: tokio::sync::oneshot::Sender<()>) {
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let range_end = format!("{}0", &PREFIX[..PREFIX.len() - 1]).into();
    let create = pb::WatchCreateRequest { key: PREFIX.into(), range_end, ..Default::default() };
    requests.send(kv::create_watch(create)).await.expect("the receiver is here");
    let mut watch = client.watch;
    let opened = watch.watch(ReceiverStream::new(receiver)).await;
    let mut responses = opened.expect("a watch is opened on a healthy member").into_inner();
    responses.message().await.expect("a watch is created on a healthy member");
    ready.send(()).expect("the clients wait for this");
    let mut last = 0;
    loop {
        match responses.message().await {
            Ok(Some(response)) => {
                let at = now();
                let mut notes = notes.lock();
                for event in response.events {
                    let revision = event.kv.map_or(0, |kv| kv.mod_revision);
                    if revision <= last {
                        notes.lost.push(format!("a watch was told of revision {revision} after {last}"));
                    }
                    last = revision;
                    notes.event(revision, at);
                }
                if response.canceled {
                    notes.lost.push(format!("a watch was canceled: {}", response.cancel_reason));
                    return;
                }
            }
            Ok(None) => return notes.lock().lost.push("a watch ended".into()),
            Err(status) => return notes.lock().lost.push(format!("a watch was lost: {status}")),
        }
    }
}

async fn keep_leases(client: Client, notes: Shared) {
    let mut service = client.lease;
    let mut ids = Vec::new();
    for _ in 0..LEASES {
        let grant = pb::LeaseGrantRequest { ttl: LEASE_SECONDS, ..Default::default() };
        ids.push(service.lease_grant(grant).await.expect("a healthy member grants leases").into_inner().id);
    }
    let (requests, receiver) = tokio::sync::mpsc::channel(ids.len());
    let answers = service.lease_keep_alive(ReceiverStream::new(receiver)).await;
    let mut answers = answers.expect("leases are renewed on a healthy member").into_inner();
    let mut pace = tokio::time::interval(RENEWAL);
    loop {
        pace.tick().await;
        for id in &ids {
            if requests.send(pb::LeaseKeepAliveRequest { id: *id }).await.is_err() {
                return notes.lock().lost.push("a stream of renewals ended".into());
            }
        }
        for id in &ids {
            match answers.message().await {
                Ok(Some(answer)) if answer.ttl > 0 && answer.id == *id => {}
                Ok(answer) => return notes.lock().lost.push(format!("lease {id} was lost: {answer:?}")),
                Err(status) => return notes.lock().lost.push(format!("renewals were refused: {status}")),
            }
        }
    }
}
