//! Watchers that count and time their events, and a writer that stays just ahead of them.
//!
//! The writer sends a put only while few of its puts ([`Audience::ahead_max`]) are still on their way to a watcher.
//! The row measures delivery, and an endless backlog would measure the length of the row instead. Each value begins
//! with the time of its put. So latency goes from the sending of the put to the arrival of the event.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use kuorum_tests::clock::now;
use kuorum_tests::http2::Said;
use kuorum_tests::process::{Mark, Process, Taken, resident_bytes};
use kuorum_tests::random::Random;
use prost::Message as _;
use tokio::sync::Notify;

use super::events::{self, Event, TIME_BYTES};
use super::load::{Connection, Endpoint, LONG_PAUSE, Run, block_on, new_histogram};
use super::workloads::{Keys, PUT, Source};

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// The number of watchers on one stream. Many share one, as in etcd's benchmark.
const WATCHERS_PER_STREAM: usize = 10;
/// The number of streams on one connection.
const STREAMS_PER_CONNECTION: usize = 10;
/// How many puts may be on their way to watchers if each reaches all of them.
const AHEAD_OF_ALL_MAX: u64 = 32;
/// How many puts may be on their way to watchers if each reaches only one.
const AHEAD_OF_ONE_MAX: u64 = 256;
/// If no watcher is created or reached for so long, the server hangs.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The watchers and their keys.
#[derive(Clone, Copy)]
pub(crate) struct Audience {
    pub(crate) watchers: usize,
    /// True when each watcher has a key of its own. Otherwise all watch the whole prefix.
    pub(crate) own_keys: bool,
    pub(crate) keys: Keys,
}

impl Audience {
    fn ahead_max(self) -> u64 {
        if self.own_keys { AHEAD_OF_ONE_MAX } else { AHEAD_OF_ALL_MAX }
    }

    /// The number of watchers that one put reaches.
    fn reach(self) -> u64 {
        if self.own_keys { 1 } else { u64::try_from(self.watchers).expect("a count fits") }
    }

    fn request(self, watcher: usize) -> Vec<u8> {
        let (key, range_end) = match self.own_keys {
            true => (self.keys.key(u64::try_from(watcher).expect("a count fits")), Bytes::new()),
            false => (Bytes::from(self.keys.prefix), self.keys.end()),
        };
        let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
    }
}

struct Shared {
    start: Instant,
    created: usize,
    /// The number of events since the start.
    delivered: u64,
    /// The number of events in the measured time.
    counted: u64,
    counting: bool,
    stopping: bool,
    latency_us: Histogram<u64>,
    last_event: Instant,
    pause: Duration,
    long_pauses: u64,
}

/// Measures delivery for `measured`, after `warm_up`. Each delivered event counts as a call in the result.
pub(crate) fn run(
    endpoint: &Endpoint,
    process: Process,
    audience: Audience,
    source: &mut Source,
    warm_up: Duration,
    measured: Duration,
) -> Result<Run, String> {
    let shared = RefCell::new(Shared {
        start: now(),
        created: 0,
        delivered: 0,
        counted: 0,
        counting: false,
        stopping: false,
        latency_us: new_histogram(),
        last_event: now(),
        pause: Duration::ZERO,
        long_pauses: 0,
    });
    let progress = Notify::new();
    let per_connection = WATCHERS_PER_STREAM * STREAMS_PER_CONNECTION;
    let taken = block_on(async {
        let watching = (0..audience.watchers).step_by(per_connection).map(|first| {
            let last = audience.watchers.min(first + per_connection);
            watch(endpoint, audience, first..last, &shared, &progress)
        });
        let watching = futures::future::try_join_all(watching);
        let conduct = async {
            while shared.borrow().created < audience.watchers {
                heard(&progress).await?;
            }
            let (_, taken) = futures::future::try_join(
                write(endpoint, audience, source, &shared, &progress),
                conduct(process, &shared, warm_up, measured),
            )
            .await?;
            Ok::<Taken, String>(taken)
        };
        tokio::select! {
            taken = conduct => taken,
            ended = watching => Err(ended.err().unwrap_or_else(|| "the watchers ended".into())),
        }
    })?;
    let shared = shared.into_inner();
    Ok(Run {
        calls: shared.counted,
        taken,
        latency_us: shared.latency_us,
        pause: shared.pause,
        long_pauses: shared.long_pauses,
        resident_bytes: resident_bytes(&[process]),
    })
}

async fn heard(progress: &Notify) -> Result<(), String> {
    let heard = tokio::time::timeout(SILENCE_MAX, progress.notified());
    heard.await.map_err(|_| format!("nothing reached a watcher within {} s", SILENCE_MAX.as_secs()))
}

async fn conduct(
    process: Process,
    shared: &RefCell<Shared>,
    warm_up: Duration,
    measured: Duration,
) -> Result<Taken, String> {
    tokio::time::sleep(warm_up).await;
    let mark = Mark::new(&[process]);
    {
        let mut shared = shared.borrow_mut();
        shared.counting = true;
        shared.last_event = now();
    }
    tokio::time::sleep(measured).await;
    let mut shared = shared.borrow_mut();
    (shared.counting, shared.stopping) = (false, true);
    Ok(mark.taken(&[process]))
}

/// Runs the watchers of one connection.
async fn watch(
    endpoint: &Endpoint,
    audience: Audience,
    watchers: std::ops::Range<usize>,
    shared: &RefCell<Shared>,
    progress: &Notify,
) -> Result<(), String> {
    let mut connection = Connection::open(endpoint).await?;
    let mut stream = 0;
    for (number, watcher) in watchers.enumerate() {
        let request = audience.request(watcher);
        match number % WATCHERS_PER_STREAM {
            0 => stream = connection.wire.call(WATCH, &request, false),
            _ => connection.wire.send(stream, &request, false),
        }
    }
    loop {
        connection.flush().await?;
        connection.read().await?;
        let shared = &mut *shared.borrow_mut();
        let now = now();
        let mut problem = Ok(());
        connection.wire.hear(|said| match said {
            Said::Message { message, .. } => {
                if let Err(cause) = shared.hear(message, now) {
                    problem = Err(cause);
                }
            }
            Said::End { .. } => problem = Err("a watch ended".into()),
        })?;
        problem?;
        progress.notify_one();
    }
}

impl Shared {
    fn hear(&mut self, message: &[u8], now: Instant) -> Result<(), String> {
        let response = events::read(message, |event| self.event(event, now))?;
        self.created += usize::from(response.is_created);
        Ok(())
    }

    fn event(&mut self, event: Event, now: Instant) -> Result<(), String> {
        self.delivered += 1;
        if !self.counting {
            return Ok(());
        }
        self.counted += 1;
        self.pause = self.pause.max(now - self.last_event);
        self.long_pauses += u64::from(now - self.last_event > LONG_PAUSE);
        self.last_event = now;
        let micros = u64::try_from((now - self.start).as_micros()).unwrap_or(u64::MAX);
        self.latency_us.saturating_record(micros.saturating_sub(event.due_us));
        Ok(())
    }
}

/// Sends puts, never far ahead of the watchers. Stops when the measurement is over and everything is delivered.
async fn write(
    endpoint: &Endpoint,
    audience: Audience,
    source: &mut Source,
    shared: &RefCell<Shared>,
    progress: &Notify,
) -> Result<(), String> {
    let mut connection = Connection::open(endpoint).await?;
    let already = shared.borrow().delivered;
    let mut sent = 0;
    let mut answered = 0;
    loop {
        let delivered = shared.borrow().delivered - already;
        let stopping = shared.borrow().stopping;
        let arrived = delivered / audience.reach();
        if stopping && arrived == sent && answered == sent {
            return Ok(());
        }
        while !stopping && sent - arrived.min(answered) < audience.ahead_max() {
            let micros = shared.borrow().start.elapsed().as_micros();
            connection.wire.call(PUT, &put(audience, source, u64::try_from(micros).unwrap_or(u64::MAX)), true);
            sent += 1;
        }
        connection.flush().await?;
        tokio::select! {
            read = connection.read() => read?,
            heard = heard(progress) => heard?,
        }
        let mut refused = false;
        connection.wire.hear(|said| {
            if let Said::End { messages, .. } = said {
                answered += 1;
                refused |= messages == 0;
            }
        })?;
        if refused {
            return Err("a put was refused".into());
        }
    }
}

fn put(audience: Audience, source: &mut Source, micros: u64) -> Vec<u8> {
    let Audience { watchers, own_keys, keys } = audience;
    let among = if own_keys { u64::try_from(watchers).expect("a count fits") } else { keys.count };
    let random: &mut Random = &mut source.random;
    let key = keys.key(random.below(among));
    let mut value = source.values.draw(random).to_vec();
    value[..TIME_BYTES].copy_from_slice(&micros.to_be_bytes());
    PutRequest { key, value: value.into(), ..PutRequest::default() }.encode_to_vec()
}
