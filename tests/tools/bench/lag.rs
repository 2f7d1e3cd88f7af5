//! Benchmark rows for the lag of watchers: under writers that never pause, at the highest steady rate, and under the traffic of
//! Kubernetes. The latency columns have the time from when a put was due to its event. Each trial has new servers.

use std::time::Duration;

use hdrhistogram::Histogram;
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::process::peak_bytes;
use kuorum_tests::subject::Subject;

use super::load::{CLIENTS_PER_CONNECTION, Run, Target};
use super::report::{Measure, Report};
use super::servers;
use super::stages::{Plan, thousands};
use super::traffic::{Duty, Latencies, Outcome, Resource, Role, Trial};
use super::workloads::Keys;

pub(crate) const POD_BYTES: usize = 15_000;
pub(crate) const NODE_BYTES: usize = 10_000;
pub(crate) const EVENT_BYTES: usize = 700;
pub(crate) const LEASE_BYTES: usize = 500;
/// How often an API server begins a consistent list, and repeats its progress request.
const LIST_INTERVAL: Duration = Duration::from_millis(100);
const API_SERVERS: usize = 3;
/// Each API server watches this many resources that do not change, beside the four that do.
const QUIET_RESOURCES: usize = 58;
const WRITER_CONNECTIONS: usize = 10;
/// The length of a long trial, and the time between its compactions, in turns of other rows.
const LONG_TURNS: u32 = 12;
const COMPACTION_TURNS: u32 = 2;
/// A search ends when the load that failed exceeds the one that passed by at most one part in this many.
const PRECISION: u32 = 8;
const LOAD_MIN: u32 = 100;

/// The servers of a trial.
#[derive(Clone, Copy)]
struct Servers<'a> {
    count: usize,
    secured: Option<&'a Secured>,
}

/// Runs all wanted rows.
///
/// # Errors
/// A sentence that says what went wrong. A trial that a server fails is reported, and is no error.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let certificates = tempfile::tempdir().map_err(|error| format!("no room for certificates: {error}"))?;
    let secured = Secured::by(&Authority::new(certificates.path(), "bench"));
    let alone = Servers { count: 1, secured: None };
    let clients = Duty::Put(CLIENTS_PER_CONNECTION);
    for (count, named) in [(1, "1 member"), (3, "3 members")] {
        for keys in [plan.pods / 4, plan.pods] {
            let row = format!("lag: 100 clients put 15 KB on {} keys, {named}", thousands(keys));
            flat_out(plan, report, &row, Servers { count, ..alone }, watched_puts(plan, pods(keys), clients))?;
        }
        let keys = plan.pods / 4;
        let row = format!("lag without prev_kv: 100 clients put 15 KB on {} keys, {named}", thousands(keys));
        let mut roles = watched_puts(plan, pods(keys), clients);
        for role in roles.iter_mut().filter(|role| role.duties.contains(&Duty::Watch)) {
            role.duties.push(Duty::WithoutPrevKv);
        }
        flat_out(plan, report, &row, Servers { count, ..alone }, roles)?;
        let row = format!("Kubernetes: most nodes, {named}");
        let search = Search { first: 2_500, trial: &|nodes| kubernetes(plan, nodes), passes: serves_kubernetes };
        search.run(plan, report, &row, Servers { count, secured: Some(&secured) })?;
    }
    let mut roles = watched_puts(plan, pods(plan.pods / 4), clients);
    roles.extend((0..100).map(|member| Role { member, resource: pods(0), duties: vec![Duty::NeverRead(10)] }));
    flat_out(plan, report, "lag: 100 clients put 15 KB beside 1,000 watchers that never read", alone, roles)?;
    for (value_bytes, named, first) in [(POD_BYTES, "15 KB", 2_000), (LEASE_BYTES, "500 B", 8_000)] {
        let trial = |rate: u32| {
            let writes = Duty::WriteEvery(Duration::from_secs(WRITER_CONNECTIONS as u64) / rate);
            let roles = watched_puts(plan, Resource { value_bytes, ..pods(plan.pods / 10) }, writes);
            Trial { measured: plan.measured, ..long_trial(plan, roles) }
        };
        let search = Search { first, trial: &trial, passes: |latencies| p99(&latencies.lag).as_millis() < 100 };
        search.run(plan, report, &format!("lag: most puts of {named} with a p99 under 100 ms"), alone)?;
    }
    Ok(())
}

pub(crate) fn pods(count: u64) -> Resource {
    Resource { keys: Keys { prefix: "/registry/pods/", count }, value_bytes: POD_BYTES }
}

fn long_trial(plan: &Plan, roles: Vec<Role>) -> Trial {
    let warm_up = plan.warm_up;
    let measured = plan.measured * LONG_TURNS;
    Trial { roles, warm_up, measured, lag_max: Duration::from_secs(1), seed: plan.seed }
}

fn compactor(plan: &Plan) -> Role {
    Role { member: 0, resource: pods(0), duties: vec![Duty::CompactEvery(plan.measured * COMPACTION_TURNS)] }
}

fn watched_puts(plan: &Plan, resource: Resource, writes: Duty) -> Vec<Role> {
    let roles = |count, duty| (0..count).map(move |member| Role { member, resource, duties: vec![duty] });
    roles(WRITER_CONNECTIONS, writes).chain(roles(API_SERVERS, Duty::Watch)).chain([compactor(plan)]).collect()
}

/// The traffic of a cluster in which a pod starts on every fiftieth node each second. A start makes six writes and four events.
pub(crate) fn kubernetes(plan: &Plan, nodes: u32) -> Trial {
    let of = |prefix, value_bytes| Resource { keys: Keys { prefix, count: nodes.into() }, value_bytes };
    // The time between two writes for one node, in milliseconds.
    let changing = [
        (of("/registry/leases/", LEASE_BYTES), 10_000, None),
        (of("/registry/minions/", NODE_BYTES), 300_000, Some(Duty::ReadConsistentlyEvery(LIST_INTERVAL))),
        (pods(nodes.into()), 50_000 / 6, Some(Duty::Get)),
        (of("/registry/events/", EVENT_BYTES), 50_000 / 4, None),
    ];
    let quiet = Resource { keys: Keys { prefix: "/registry/quiet/", count: 0 }, value_bytes: LEASE_BYTES };
    let mut roles = vec![compactor(plan)];
    for member in 0..API_SERVERS {
        for (resource, interval_ms, more) in changing {
            let writes = Duty::WriteEvery(Duration::from_millis(interval_ms * API_SERVERS as u64) / nodes);
            let duties = [writes, Duty::Compare, Duty::Watch].into_iter().chain(more).collect();
            roles.push(Role { member, resource, duties });
        }
        roles.extend((0..QUIET_RESOURCES).map(|_| Role { member, resource: quiet, duties: vec![Duty::Watch] }));
    }
    let others = [Duty::Relist, Duty::NeverRead(1), Duty::ReadSlowly].into_iter().enumerate();
    roles.extend(others.map(|(member, duty)| Role { member, resource: pods(nodes.into()), duties: vec![duty] }));
    long_trial(plan, roles)
}

fn serves_kubernetes(latencies: &Latencies) -> bool {
    p99(&latencies.after_ack).as_millis() < 10 && p99(&latencies.write).as_millis() < 50
}

fn p99(histogram: &Histogram<u64>) -> Duration {
    Duration::from_micros(histogram.value_at_quantile(0.99))
}

fn flat_out(plan: &Plan, report: &mut Report, row: &str, servers: Servers<'_>, roles: Vec<Role>) -> Result<(), String> {
    if !plan.wants(row) {
        return Ok(());
    }
    let trial = Trial { lag_max: Duration::from_secs(20), ..long_trial(plan, roles) };
    for subject in (0..plan.alternations).flat_map(|_| plan.subjects()) {
        match servers.run(&subject, &trial)? {
            Ok((measure, outcome)) => {
                eprintln!("{row}: {}: {}", subject.name, summary(&outcome));
                report.add(row, subject.name, measure);
            }
            Err(problem) => report.say(format!("{row}: {} failed a turn: {problem}.", subject.name)),
        }
    }
    report.print_row(row);
    Ok(())
}

/// A search for the highest load that passes. The column of the rate has that load.
struct Search<'a> {
    first: u32,
    trial: &'a dyn Fn(u32) -> Trial,
    passes: fn(&Latencies) -> bool,
}

impl Search<'_> {
    fn run(&self, plan: &Plan, report: &mut Report, row: &str, servers: Servers<'_>) -> Result<(), String> {
        if !plan.wants(row) {
            return Ok(());
        }
        for subject in (0..plan.alternations).flat_map(|_| plan.subjects()) {
            let mut load = self.first;
            let mut passed = 0;
            let mut failed = None;
            let mut best = Measure::default();
            let mut sentence = format!("{row}: {} passes no trial.", subject.name);
            while load >= LOAD_MIN && failed.is_none_or(|failed| failed > passed + passed / PRECISION) {
                let tried = servers.run(&subject, &(self.trial)(load))?;
                let result = tried.as_ref().map_or_else(String::clone, |(_, outcome)| summary(outcome));
                let result = format!("{row}: {} at {}: {result}.", subject.name, thousands(load.into()));
                eprintln!("{result}");
                match tried.ok().filter(|(_, outcome)| (self.passes)(&outcome.latencies)) {
                    Some((measure, _)) => (passed, best, sentence) = (load, measure, result),
                    None => failed = Some(load),
                }
                load = failed.map_or(2 * load, |failed| passed.midpoint(failed));
            }
            report.say(sentence);
            report.add(row, subject.name, Measure { per_second: Some(passed.into()), ..best });
        }
        report.print_row(row);
        Ok(())
    }
}

pub(crate) fn summary(Outcome { latencies, server, client, .. }: &Outcome) -> String {
    let [lag, write, after_ack, list] =
        [&latencies.lag, &latencies.write, &latencies.after_ack, &latencies.consistent_read].map(p99);
    let [server, client] = [server, client].map(|taken| taken.cpu.div_duration_f64(taken.time));
    let list =
        if latencies.consistent_read.is_empty() { String::new() } else { format!(", of consistent lists {list:.1?}") };
    format!(
        "p99 of lag {lag:.1?}, of writes {write:.1?}, from acknowledgement to event {after_ack:.1?}{list}; the servers take \
         {server:.2} cores, the client {client:.2}"
    )
}

impl Servers<'_> {
    /// Starts and fills the servers, and runs the trial. The inner error is the reason why they failed it.
    fn run(self, subject: &Subject, trial: &Trial) -> Result<Result<(Measure, Outcome), String>, String> {
        let cluster = servers::cluster(subject, self.count, self.secured);
        let target = Target::of(&cluster.members);
        trial.fill(&target)?;
        Ok(trial.run(&target).map(|outcome| (measure_of(&outcome, &outcome.latencies.lag, &target), outcome)))
    }
}

/// The rate and the cost of a trial's writes, with these latencies and the peak memory of the servers.
pub(crate) fn measure_of(outcome: &Outcome, latency_us: &Histogram<u64>, target: &Target) -> Measure {
    let run = Run {
        calls: outcome.latencies.write.len(),
        taken: outcome.server,
        latency_us: latency_us.clone(),
        pause: Duration::ZERO,
        long_pauses: 0,
        resident_bytes: target.processes.iter().copied().map(peak_bytes).sum(),
    };
    Measure { pause_ms: None, ..Measure::of(&run) }
}
