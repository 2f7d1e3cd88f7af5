//! Benchmark rows for three members that write all day: flushes, merges, compaction and garbage collection all run.
//!
//! Each turn has new servers, and only one cluster runs at a time. So all that the disk gets is theirs.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb::PutRequest;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::client::Client;
use kuorum_tests::kv;
use kuorum_tests::process::{Process, resident_bytes};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use prost::Message as _;

use super::disk::DeviceMark;
use super::lag;
use super::load::{self, Length, Target, Workload};
use super::rates::Rates;
use super::report::{Measure, Report, mebibytes};
use super::servers;
use super::stages::{Plan, thousands};
use super::traffic::{Duty, Resource, Role, Trial};
use super::workloads::{Keys, PUT, TXN};

const MEMBERS: usize = 3;
const CLIENTS: usize = 99;
const CONNECTIONS: usize = 9;
const VALUE_BYTES: usize = 1_024;
const RETENTION: Duration = Duration::from_secs(10);
const NODES: u64 = 5_000;
/// The puts in one transaction of the fill.
const FILL_PUTS: usize = 32;
const SIZE_POLL: Duration = Duration::from_millis(500);

/// Runs all wanted rows.
///
/// # Errors
/// A sentence that names the row and the problem.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let puts = format!("sustained: 99 clients put 1 KB on {} keys", thousands(plan.sustained_keys));
    measure(plan, report, &puts, put_turn)?;
    measure(plan, report, "sustained, production: Kubernetes' writes and watchers, mTLS, backups", production_turn)
}

/// The result of a turn.
struct Turn {
    measure: Measure,
    /// The rate and the memory of each minute.
    minutes: Vec<String>,
    /// The highest dbSize of a member over the bytes of all keys and values, if all keys were written first.
    peak_size_ratio: Option<f64>,
}

fn measure(
    plan: &Plan,
    report: &mut Report,
    row: &str,
    turn: fn(&Plan, &Subject) -> Result<Turn, String>,
) -> Result<(), String> {
    if !plan.wants(row) {
        return Ok(());
    }
    for _ in 0..plan.sustained_turns {
        for subject in plan.subjects() {
            let Turn { measure, minutes, peak_size_ratio } =
                turn(plan, &subject).map_err(|problem| format!("{row}: {}: {problem}", subject.name))?;
            eprintln!("{row}: {}: {}", subject.name, measure.summary());
            report.add(row, subject.name, measure);
            if minutes.len() > 1 {
                report.say(format!("{row}: {} by the minute: {}.", subject.name, minutes.join("; ")));
            }
            if let Some(ratio) = peak_size_ratio {
                report.say(format!("{row}: {}: the peak dbSize is {ratio:.2} times the live data.", subject.name));
            }
        }
    }
    report.print_row(row);
    Ok(())
}

fn put_turn(plan: &Plan, subject: &Subject) -> Result<Turn, String> {
    let retention = format!("--auto-compaction-retention={}s", RETENTION.as_secs());
    let cluster = servers::cluster_with(subject, MEMBERS, None, &[&retention]);
    let target = Target::of(&cluster.members);
    let keys = Keys { prefix: "/bench/s/", count: plan.sustained_keys };
    if plan.fills_sustained {
        let mut fill = FreshFill { keys, numbers: 0..keys.count, random: Random::new(!plan.seed) };
        load::run(&target, CONNECTIONS, &mut fill, Length::Whole)?;
    }
    let device = DeviceMark::new(cluster.members[0].data_dir())?;
    let mut puts = FreshPuts {
        keys,
        random: Random::new(plan.seed),
        rates: Rates::start(),
        processes: &target.processes,
        resident_bytes: Vec::new(),
    };

    let length = Length::Time { warm_up: Duration::ZERO, measured: plan.sustained };
    let run = || load::run(&target, CLIENTS, &mut puts, length);
    let endpoints = Vec::from_iter(cluster.members.iter().map(|member| member.endpoint()));
    let has_ended = AtomicBool::new(!plan.fills_sustained);
    let (run, peak_bytes) = std::thread::scope(|scope| {
        let peak_bytes = scope.spawn(|| peak_db_size(&endpoints, &has_ended));
        let run = plan.profiled_for(plan.sustained, "sustained", &cluster.members[0], run);
        has_ended.store(true, Ordering::Relaxed);
        (run, peak_bytes.join().expect("the members report their status"))
    });
    let run = run?;
    let live_bytes = keys.count * (keys.key(0).len() + VALUE_BYTES) as u64;
    let peak_size_ratio = plan.fills_sustained.then_some(mebibytes(peak_bytes?) / mebibytes(live_bytes));
    let measure = with_disk(Measure::of(&run), &puts.rates, device.written_bytes()?, plan.sustained);

    let mut minutes = Vec::new();
    puts.resident_bytes.push(run.resident_bytes);
    for (rate, bytes) in puts.rates.by_minute(plan.sustained).into_iter().zip(puts.resident_bytes) {
        minutes.push(format!("{}/s, {:.0} MiB", thousands(rate), mebibytes(bytes)));
    }
    Ok(Turn { measure, minutes, peak_size_ratio })
}

/// The highest dbSize that any member reports until the turn has ended.
fn peak_db_size(endpoints: &[String], has_ended: &AtomicBool) -> Result<u64, String> {
    load::block_on(async {
        let clients = Vec::from_iter(endpoints.iter().map(|endpoint| Client::new(endpoint)));
        let mut peak_bytes = 0;
        while !has_ended.load(Ordering::Relaxed) {
            for client in &clients {
                peak_bytes = peak_bytes.max(client.status().await.db_size.unsigned_abs());
            }
            tokio::time::sleep(SIZE_POLL).await;
        }
        Ok(peak_bytes)
    })
}

/// The latency columns have the lag of the watchers. etcd takes no backups, since it has no such feature.
fn production_turn(plan: &Plan, subject: &Subject) -> Result<Turn, String> {
    let scratch = tempfile::tempdir().map_err(|error| format!("no room for certificates and backups: {error}"))?;
    let secured = Secured::by(&Authority::new(scratch.path(), "bench"));
    let backups = scratch.path().join("backups");
    std::fs::create_dir(&backups).map_err(|error| format!("{}: {error}", backups.display()))?;
    let backup_to = format!("--backup-to={}", backups.display());
    let flags: &[&str] = if subject.is_etcd { &[] } else { &[&backup_to] };
    let cluster = servers::cluster_with(subject, MEMBERS, Some(&secured), flags);
    let target = Target::of(&cluster.members);
    let trial = Trial {
        roles: api_servers(),
        warm_up: Duration::ZERO,
        measured: plan.sustained,
        lag_max: Duration::from_secs(20),
        seed: plan.seed,
    };
    trial.fill(&target)?;

    let device = DeviceMark::new(cluster.members[0].data_dir())?;
    let outcome = trial.run(&target)?;
    let measure = lag::measure_of(&outcome, &outcome.latencies.lag, &target);
    let measure = with_disk(measure, &outcome.rates, device.written_bytes()?, plan.sustained);
    Ok(Turn { measure, minutes: Vec::new(), peak_size_ratio: None })
}

/// Three API servers with 33 updates in flight each. The kinds of objects have their shares in [`lag::kubernetes`].
fn api_servers() -> Vec<Role> {
    let of = |prefix, value_bytes| Resource { keys: Keys { prefix, count: NODES }, value_bytes };
    let writers = [
        (of("/registry/leases/", lag::LEASE_BYTES), 11),
        (of("/registry/minions/", lag::NODE_BYTES), 1),
        (lag::pods(NODES), 12),
        (of("/registry/events/", lag::EVENT_BYTES), 9),
    ];
    let mut roles = vec![Role { member: 0, resource: lag::pods(0), duties: vec![Duty::CompactEvery(RETENTION)] }];
    for member in 0..MEMBERS {
        for (resource, clients) in writers {
            let duties = vec![Duty::Put(clients), Duty::Compare, Duty::Watch, Duty::WithoutPrevKv];
            roles.push(Role { member, resource, duties });
        }
    }
    roles
}

/// Adds the worst second, and the bytes that the device got for each write and member.
#[expect(clippy::cast_precision_loss, reason = "counts of a benchmark stay far below 2^53")]
fn with_disk(measure: Measure, rates: &Rates, device_bytes: u64, length: Duration) -> Measure {
    let writes = rates.total().max(1) as f64;
    Measure {
        worst_per_second: Some(rates.worst_second(length) as f64),
        device_kb: Some(device_bytes as f64 / 1e3 / writes / MEMBERS as f64),
        ..measure
    }
}

/// Puts every key once, in transactions, with values like those of [`FreshPuts`].
struct FreshFill {
    keys: Keys,
    /// The keys that are left.
    numbers: Range<u64>,
    random: Random,
}

impl Workload for FreshFill {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        if self.numbers.is_empty() {
            return None;
        }
        let put = |number| Request::RequestPut(kv::put(self.keys.key(number), self.random.bytes(VALUE_BYTES)));
        kv::txn(self.numbers.by_ref().take(FILL_PUTS).map(put)).encode(message).expect("a vector grows");
        Some(TXN)
    }
}

/// Puts random keys. No two values share any bytes, so not even a block of several compresses.
struct FreshPuts<'a> {
    keys: Keys,
    random: Random,
    rates: Rates,
    processes: &'a [Process],
    /// The memory of the servers at the end of each minute.
    resident_bytes: Vec<u64>,
}

impl Workload for FreshPuts<'_> {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        let key = self.keys.key(self.random.below(self.keys.count));
        let put = PutRequest { key, value: self.random.bytes(VALUE_BYTES).into(), ..PutRequest::default() };
        put.encode(message).expect("a vector grows");
        Some(PUT)
    }

    fn answered(&mut self, _client: usize, _message: &[u8]) -> Result<(), String> {
        self.rates.count();
        if self.rates.whole_minutes() > self.resident_bytes.len() {
            self.resident_bytes.push(resident_bytes(self.processes));
        }
        Ok(())
    }

    fn clients_per_connection(&self) -> usize {
        CLIENTS / CONNECTIONS
    }
}
