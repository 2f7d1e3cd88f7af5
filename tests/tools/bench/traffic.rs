//! Writers and watchers of the same keys, in an open or a closed loop. All run on one thread.
//!
//! Each value begins with the time at which its put was due, so a server that makes a writer wait hides no lag. A trial fails
//! on a missing event or `prev_kv`, an event out of order, a canceled watcher, a refused call, and a lag above its limit.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hdrhistogram::Histogram;
use kuorum_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{self as pb, RangeRequest, RequestOp};
use kuorum_tests::clock::now;
use kuorum_tests::http2::{Said, Wire};
use kuorum_tests::process::{Mark, Process, Taken};
use prost::Message as _;

use super::events::{self, Event, TIME_BYTES};
use super::load::{self, Connection, Endpoint, Length, Target, block_on, new_histogram};
use super::rates::Rates;
use super::watchers::WATCH;
use super::workloads::{Fill, Keys, PUT, RANGE, Source, TXN};

const COMPACT: &str = "/etcdserverpb.KV/Compact";
const FILLING_CLIENTS: usize = 100;
const PAGE_KEYS: u64 = 500;
const SLOW_BYTES_PER_SECOND: u64 = 1_000_000;
const POLL: Duration = Duration::from_millis(20);

/// One kind of object. All its keys exist before a trial.
#[derive(Clone, Copy)]
pub(crate) struct Resource {
    pub(crate) keys: Keys,
    pub(crate) value_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Keeps this many puts in flight.
    Put(usize),
    /// Begins a write after each such interval, whether or not earlier ones are answered.
    WriteEvery(Duration),
    /// Writes by compare-and-put transactions, with values that compress to a half.
    Compare,
    /// Makes a get for each write.
    Get,
    Watch,
    /// Watches as Kubernetes does from 1.38 on.
    WithoutPrevKv,
    /// Gets the revision after each such interval, asks for progress, and waits until the watch has reached it.
    ReadConsistentlyEvery(Duration),
    /// Reads all keys in pages, once, in the middle of the trial.
    Relist,
    /// Compacts after each such interval, to the revision of the round before.
    CompactEvery(Duration),
    /// Opens this many watches, and reads nothing.
    NeverRead(usize),
    ReadSlowly,
}

/// The plan of one connection.
pub(crate) struct Role {
    /// The connection goes to this member, modulo their number.
    pub(crate) member: usize,
    pub(crate) resource: Resource,
    pub(crate) duties: Vec<Duty>,
}

pub(crate) struct Trial {
    pub(crate) roles: Vec<Role>,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
    /// A call or an event that takes longer ends the trial.
    pub(crate) lag_max: Duration,
    pub(crate) seed: u64,
}

/// Times in microseconds.
pub(crate) struct Latencies {
    /// From the time when a put was due to its event, and to its acknowledgement.
    pub(crate) lag: Histogram<u64>,
    pub(crate) write: Histogram<u64>,
    /// From the acknowledgement to the event. 0 if the event came first.
    pub(crate) after_ack: Histogram<u64>,
    pub(crate) consistent_read: Histogram<u64>,
}

pub(crate) struct Outcome {
    pub(crate) latencies: Latencies,
    /// The acknowledged writes, with those of the warm-up.
    pub(crate) rates: Rates,
    pub(crate) server: Taken,
    pub(crate) client: Taken,
}

struct Tally {
    /// Set once all watchers are created.
    start: Option<Instant>,
    /// The time from the start at which the clients stop.
    end: Duration,
    latencies: Latencies,
    rates: Rates,
    /// The time of each acknowledgement, by revision.
    acknowledged: HashMap<u64, Duration>,
    revision: u64,
    /// By prefix: the created watchers, and the events that they still lack, of all writes that were sent.
    watched: HashMap<&'static str, (i64, i64)>,
}

impl Trial {
    /// Puts all keys of the roles, and waits until each member has applied them.
    pub(crate) fn fill(&self, target: &Target) -> Result<(), String> {
        let mut filled = Vec::new();
        for Resource { keys, value_bytes } in self.roles.iter().map(|role| role.resource) {
            if keys.count > 0 && !filled.contains(&keys.prefix) {
                filled.push(keys.prefix);
                let mut fill = Fill::new(Source::with_values_of(value_bytes, keys, self.seed));
                load::run(target, FILLING_CLIENTS, &mut fill, Length::Whole)?;
            }
        }
        // A watcher on a follower that lags would get the last of these puts, as events that no trial has written.
        for endpoint in &target.endpoints {
            block_on(read_barrier(endpoint))?;
        }
        Ok(())
    }

    /// # Errors
    /// The reason why the server has failed the trial.
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome, String> {
        self.run_until(target, &AtomicBool::new(false))
    }

    /// Like [`Trial::run`], and ends early when the flag is set.
    pub(crate) fn run_until(&self, target: &Target, is_over: &AtomicBool) -> Result<Outcome, String> {
        let [lag, write, after_ack, consistent_read] = std::array::from_fn(|_| new_histogram());
        let latencies = Latencies { lag, write, after_ack, consistent_read };
        let acknowledged = HashMap::new();
        let end = self.warm_up + self.measured;
        let watched = HashMap::new();
        let rates = Rates::start();
        let tally = RefCell::new(Tally { start: None, end, latencies, rates, acknowledged, revision: 0, watched });
        let (server, client) = block_on(async {
            let serve = |(seed, role): (u64, _)| Client::new(self, role, &tally, seed).run(&target.endpoints);
            let mut clients: FuturesUnordered<_> = (self.seed..).zip(&self.roles).map(serve).collect();
            tokio::select! {
                taken = self.conduct(target, &tally, is_over) => taken,
                Some(Err(problem)) = tokio::task::coop::unconstrained(clients.next()) => Err(problem),
            }
        })?;
        let Tally { latencies, rates, .. } = tally.into_inner();
        Ok(Outcome { latencies, rates, server, client })
    }

    async fn conduct(
        &self,
        target: &Target,
        tally: &RefCell<Tally>,
        is_over: &AtomicBool,
    ) -> Result<(Taken, Taken), String> {
        let watchers = self.roles.iter().map(|role| i64::from(role.duties.contains(&Duty::Watch))).sum::<i64>();
        let created = || tally.borrow().watched.values().map(|(watchers, _)| watchers).sum::<i64>();
        until(10 * self.lag_max, || created() == watchers).await.ok_or("a watcher was not created")?;
        let start = *tally.borrow_mut().start.insert(now());
        tally.borrow_mut().rates = Rates::start();
        tokio::time::sleep(self.warm_up).await;
        let own = [Process(std::process::id())];
        let server = Mark::new(&target.processes);
        let client = Mark::new(&own);
        if until(self.measured, || is_over.load(Ordering::Acquire)).await.is_some() {
            tally.borrow_mut().end = now() - start;
        }
        let taken = (server.taken(&target.processes), client.taken(&own));
        let missing = || tally.borrow().watched.values().map(|(_, missing)| missing.abs()).sum::<i64>();
        until(self.lag_max, || missing() == 0).await.ok_or_else(|| format!("{} events are missing", missing()))?;
        Ok(taken)
    }

    /// Records the time from `due` to `now`, unless it is part of the warm-up.
    fn record(&self, histogram: &mut Histogram<u64>, due: Duration, now: Duration) -> Result<(), String> {
        let took = now.saturating_sub(due);
        if due >= self.warm_up {
            histogram.saturating_record(micros(took));
        }
        if took > self.lag_max { Err(format!("a call or an event took {took:.1?}")) } else { Ok(()) }
    }
}

/// Makes a linearizable get. The member answers it once it has applied all acknowledged writes.
async fn read_barrier(endpoint: &Endpoint) -> Result<(), String> {
    let mut connection = Connection::open(endpoint).await?;
    let request = RangeRequest { key: "barrier".into(), ..Default::default() };
    connection.wire.call(RANGE, &request.encode_to_vec(), true);

    let mut responses = None;
    while responses.is_none() {
        connection.flush().await?;
        connection.read().await?;
        connection.wire.hear(|said| {
            if let Said::End { messages, .. } = said {
                responses = Some(messages);
            }
        })?;
    }
    if responses == Some(0) { Err("the get after the fill was refused".into()) } else { Ok(()) }
}

async fn until(timeout: Duration, is_done: impl Fn() -> bool) -> Option<()> {
    let polls = async {
        while !is_done() {
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(timeout, polls).await.ok()
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[derive(Clone, Copy)]
enum Call {
    Write { due: Duration },
    List { due: Duration },
    Page,
    Other,
}

/// One connection. Its times count from the start of the trial.
struct Client<'a> {
    trial: &'a Trial,
    role: &'a Role,
    tally: &'a RefCell<Tally>,
    source: Source,
    calls: HashMap<u32, Call>,
    /// The watch's stream, and the revision that it has reached.
    watch: u32,
    reached: u64,
    /// The consistent lists that wait for the watch: when each was due, and its revision.
    lists: Vec<(Duration, u64)>,
    wants_progress: bool,
    /// The number of keys that the relist has requested.
    relisted: u64,
    compacts_to: u64,
}

impl<'a> Client<'a> {
    fn new(trial: &'a Trial, role: &'a Role, tally: &'a RefCell<Tally>, seed: u64) -> Self {
        let source = Source::with_values_of(role.resource.value_bytes, role.resource.keys, seed);
        let calls = HashMap::new();
        let lists = Vec::new();
        let wants_progress = false;
        Self {
            trial,
            role,
            tally,
            source,
            calls,
            watch: 0,
            reached: 0,
            lists,
            wants_progress,
            relisted: 0,
            compacts_to: 0,
        }
    }

    async fn run(mut self, endpoints: &[Endpoint]) -> Result<(), String> {
        let mut connection = Connection::open(&endpoints[self.role.member % endpoints.len()]).await?;
        connection.wire.is_like_go = true;
        let key = self.source.keys.prefix.into();
        let range_end = self.source.keys.end();
        let prev_kv = self.wants_prev_kv();
        let create = pb::WatchCreateRequest { key, range_end, prev_kv, ..Default::default() };
        let create = watch_request(RequestUnion::CreateRequest(create));
        match self.role.duties[..] {
            [Duty::NeverRead(count)] => return neglect(connection, &create, count, None).await,
            [Duty::ReadSlowly] => return neglect(connection, &create, 1, Some(SLOW_BYTES_PER_SECOND)).await,
            _ if self.role.duties.contains(&Duty::Watch) => self.watch = connection.wire.call(WATCH, &create, false),
            _ => {}
        }
        let mut due = vec![POLL; self.role.duties.len()];
        loop {
            let start = self.tally.borrow().start;
            let wake =
                start.map_or(now() + POLL, |start| start + self.send(&mut connection.wire, &mut due, now() - start));
            connection.flush().await?;
            tokio::time::timeout_at(wake.into(), connection.read()).await.unwrap_or(Ok(()))?;
            let elapsed = self.tally.borrow().start.map_or(Duration::ZERO, |start| now() - start);
            let mut problem = None;
            connection.wire.hear(|said| problem = problem.take().or(self.hear(said, elapsed).err()))?;
            problem.map_or(Ok(()), Err)?;
        }
    }

    fn wants_prev_kv(&self) -> bool {
        !self.role.duties.contains(&Duty::WithoutPrevKv)
    }

    /// Makes the calls that are due. Returns when the next one is.
    fn send(&mut self, wire: &mut Wire, due: &mut [Duration], now: Duration) -> Duration {
        let end = self.tally.borrow().end;
        let mut next = now + Duration::from_secs(1);
        for (duty, due) in self.role.duties.iter().zip(due).filter(|_| now < end) {
            let interval = match *duty {
                Duty::WriteEvery(interval) | Duty::CompactEvery(interval) | Duty::ReadConsistentlyEvery(interval) => {
                    interval
                }
                Duty::Put(clients) => {
                    (self.calls.len()..clients).for_each(|_| self.write(wire, now));
                    continue;
                }
                Duty::Relist if now > end / 2 => {
                    self.relist(wire);
                    continue;
                }
                _ => continue,
            };
            while *due <= now {
                match duty {
                    Duty::WriteEvery(_) => self.write(wire, *due),
                    Duty::CompactEvery(_) => self.compact(wire),
                    _ => {
                        // The timer fires up to two milliseconds late, which is longer than a read takes.
                        self.range(wire, self.source.keys.prefix.into(), Bytes::new(), Call::List { due: now });
                        self.wants_progress = true;
                    }
                }
                *due += interval;
            }
            next = next.min(*due);
        }
        if std::mem::take(&mut self.wants_progress) && !self.lists.is_empty() {
            wire.send(self.watch, &watch_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})), false);
        }
        next
    }

    fn write(&mut self, wire: &mut Wire, due: Duration) {
        let key = self.source.any_key();
        let compares = self.role.duties.contains(&Duty::Compare);
        let mut value = self.source.values.draw(&mut self.source.random).to_vec();
        value[..TIME_BYTES].copy_from_slice(&micros(due).to_be_bytes());
        if compares {
            value[self.role.resource.value_bytes / 2..].fill(b' ');
        }
        let put = pb::PutRequest { key: key.clone(), value: value.into(), ..Default::default() };
        let stream = match compares {
            true => wire.call(TXN, &update(put).encode_to_vec(), true),
            false => wire.call(PUT, &put.encode_to_vec(), true),
        };
        self.calls.insert(stream, Call::Write { due });
        if let Some((watchers, missing)) = self.tally.borrow_mut().watched.get_mut(self.source.keys.prefix) {
            *missing += *watchers;
        }
        if self.role.duties.contains(&Duty::Get) {
            self.range(wire, key, Bytes::new(), Call::Other);
        }
    }

    fn range(&mut self, wire: &mut Wire, key: Bytes, range_end: Bytes, call: Call) {
        let request = RangeRequest { key, range_end, ..Default::default() };
        self.calls.insert(wire.call(RANGE, &request.encode_to_vec(), true), call);
    }

    fn relist(&mut self, wire: &mut Wire) {
        let keys = self.source.keys;
        if self.relisted < keys.count && !self.calls.values().any(|call| matches!(call, Call::Page)) {
            self.range(wire, keys.key(self.relisted), keys.key(self.relisted + PAGE_KEYS), Call::Page);
            self.relisted += PAGE_KEYS;
        }
    }

    fn compact(&mut self, wire: &mut Wire) {
        let revision = std::mem::replace(&mut self.compacts_to, self.tally.borrow().revision);
        if revision > 0 && revision < self.compacts_to {
            let request = pb::CompactionRequest { revision: revision.cast_signed(), physical: false };
            self.calls.insert(wire.call(COMPACT, &request.encode_to_vec(), true), Call::Other);
        }
    }

    fn hear(&mut self, said: Said<'_>, now: Duration) -> Result<(), String> {
        let tally = &mut *self.tally.borrow_mut();
        match said {
            Said::End { stream, .. } if stream == self.watch => return Err("a watch ended".into()),
            Said::End { messages: 0, .. } => return Err("a call was refused".into()),
            Said::End { .. } => {}
            Said::Message { stream, message } if stream == self.watch => {
                let response = events::read(message, |event| self.count(tally, event, now))?;
                tally.watched.entry(self.source.keys.prefix).or_default().0 += i64::from(response.is_created);
                if !response.has_events {
                    self.reached = events::revision(message)?;
                }
            }
            Said::Message { stream, message } => match self.calls.remove(&stream) {
                Some(Call::Write { due }) => {
                    let revision = events::revision(message)?;
                    tally.revision = tally.revision.max(revision);
                    tally.acknowledged.insert(revision, now);
                    tally.rates.count();
                    self.trial.record(&mut tally.latencies.write, due, now)?;
                }
                Some(Call::List { due }) => {
                    self.lists.push((due, events::revision(message)?));
                    self.wants_progress = true;
                }
                Some(Call::Page | Call::Other) | None => {}
            },
        }
        let mut listed = self.lists.extract_if(.., |(_, revision)| *revision <= self.reached);
        listed.try_for_each(|(due, _)| self.trial.record(&mut tally.latencies.consistent_read, due, now))
    }

    fn count(&mut self, tally: &mut Tally, event: Event, now: Duration) -> Result<(), String> {
        let Event { revision, due_us, has_previous } = event;
        if revision <= std::mem::replace(&mut self.reached, revision) || has_previous != self.wants_prev_kv() {
            return Err(format!("the event of revision {revision} is out of order, or its prev_kv is wrong"));
        }
        tally.watched.entry(self.source.keys.prefix).or_default().1 -= 1;
        let acknowledged = tally.acknowledged.get(&revision).copied().unwrap_or(now);
        self.trial.record(&mut tally.latencies.after_ack, acknowledged, now)?;
        self.trial.record(&mut tally.latencies.lag, Duration::from_micros(due_us), now)
    }
}

/// Opens watches, and reads them at this rate or not at all. The server may end them.
async fn neglect(mut connection: Connection, create: &[u8], count: usize, rate: Option<u64>) -> Result<(), String> {
    for _ in 0..count {
        connection.wire.call(WATCH, create, false);
    }
    connection.flush().await?;
    while let Some(bytes_per_second) = rate
        && connection.read().await.is_ok()
    {
        let pause = Duration::from_micros(connection.wire.input.len() as u64 * 1_000_000 / bytes_per_second);
        if connection.wire.hear(|_| ()).is_err() || connection.flush().await.is_err() {
            break;
        }
        tokio::time::sleep(pause).await;
    }
    std::future::pending().await
}

fn watch_request(request: RequestUnion) -> Vec<u8> {
    pb::WatchRequest { request_union: Some(request) }.encode_to_vec()
}

/// An API server's update. Its compare always holds, so that an open loop need not wait for a key's last revision.
fn update(put: pb::PutRequest) -> pb::TxnRequest {
    let exists = pb::Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Mod.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::ModRevision(0)),
        ..Default::default()
    };
    let get = RangeRequest { key: put.key.clone(), ..Default::default() };
    let [success, failure] =
        [Request::RequestPut(put), Request::RequestRange(get)].map(|op| vec![RequestOp { request: Some(op) }]);
    pb::TxnRequest { compare: vec![exists], success, failure }
}
