//! Benchmark rows for a second site: three voters, and a standby behind a relay with 80 ms of round trip.
//!
//! The standby runs on the same cores, so a hung one frees some. CPU and memory count for the voters alone. etcd has no
//! such feature.

use std::time::Duration;

use kuorum_tests::clock::{Deadline, now};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::relay::Relay;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, kv};

use super::load::{self, Length, Target, Workload};
use super::report::{Measure, Report};
use super::servers::FLAGS;
use super::stages::{FILLING_CLIENTS, Plan, SETTLE};
use super::workloads::{Fill, Keys, Puts, Source};

const KEYS: Keys = Keys { prefix: "/bench/s/", count: 10_000 };
const CLIENTS: usize = 99;
const ROUND_TRIP: Duration = Duration::from_millis(80);
const PACED_PER_SECOND: u32 = 2_000;
const PACED_CLIENTS: usize = 30;
/// The time in which the preferred member is due to lead.
const RETURN_TIME: Duration = Duration::from_mins(1);

type Row = fn(&Plan, &str, &mut Report) -> Result<Measure, String>;

/// Runs the wanted rows in turn, each on a new cluster.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let rows: [(&str, Row); 5] = [
        ("sites: put without a standby", |plan, _, _| full_load(plan, &voters(plan, &[])?)),
        ("sites: put with a hung standby", with_hung_standby),
        ("sites: 2,000 puts a second with a standby", with_standby),
        ("sites: failover, until the first put", failover),
        ("sites: 2,000 puts a second while the preferred leader returns", with_returning_leader),
    ];
    let rows = Vec::from_iter(rows.into_iter().filter(|(row, _)| plan.wants(row)));
    for (row, measure) in (0..plan.alternations).flat_map(|_| &rows) {
        let measure = measure(plan, row, report).map_err(|problem| format!("{row}: {problem}"))?;
        report.add(row, Subject::shipped().name, measure);
    }
    rows.iter().for_each(|(row, _)| report.print_row(row));
    Ok(())
}

fn voters(plan: &Plan, flags: &[&str]) -> Result<Cluster, String> {
    let mut cluster = Cluster::with_only(&Subject::shipped(), 3, &[&FLAGS[..], flags].concat(), None);
    block_on(cluster.start());
    let mut fill = Fill::new(Source::new(KEYS, plan.seed));
    load::run(&Target::of(&cluster.members), FILLING_CLIENTS, &mut fill, Length::Whole)?;
    std::thread::sleep(SETTLE);
    Ok(cluster)
}

fn two_sites(plan: &Plan) -> Result<(Cluster, Relay), String> {
    let mut cluster = voters(plan, &[])?;
    let relay = cluster.standby(&FLAGS, ROUND_TRIP);
    block_on(cluster.members[3].start_ready());
    std::thread::sleep(SETTLE);
    Ok((cluster, relay))
}

fn puts(plan: &Plan) -> Puts {
    Puts { source: Source::new(KEYS, plan.seed), left: u64::MAX }
}

fn full_load(plan: &Plan, cluster: &Cluster) -> Result<Measure, String> {
    Ok(Measure::of(&load::run(&Target::of(&cluster.members[..3]), CLIENTS, &mut puts(plan), plan.length())?))
}

fn with_hung_standby(plan: &Plan, _: &str, _: &mut Report) -> Result<Measure, String> {
    let (cluster, _relay) = two_sites(plan)?;
    cluster.members[3].signal("STOP");
    full_load(plan, &cluster)
}

/// Puts at a fixed rate, until `is_done`. It holds up the thread of all clients, and does not make up for a pause.
struct Paced<F> {
    puts: Puts,
    next: std::time::Instant,
    is_done: F,
}

impl<F: Fn() -> bool> Workload for Paced<F> {
    fn next(&mut self, client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        let step = Duration::from_secs(1) / PACED_PER_SECOND;
        self.next = self.next.max(now().checked_sub(step * 20)?) + step;
        std::thread::sleep(self.next.saturating_duration_since(now()));
        self.puts.next(client, message).filter(|_| !(self.is_done)())
    }
}

/// Puts through these members while `watch` runs.
fn paced<T: Send>(plan: &Plan, members: &[Member], watch: impl FnOnce() -> T + Send) -> Result<(Measure, T), String> {
    let target = Target::of(members);
    std::thread::scope(|scope| {
        let watching = scope.spawn(watch);
        let mut paced = Paced { puts: puts(plan), next: now(), is_done: || watching.is_finished() };
        let run = load::run(&target, PACED_CLIENTS, &mut paced, Length::Whole);
        Ok((Measure::of(&run?), watching.join().map_err(|_| "the watching thread has panicked")?))
    })
}

/// A field of a member, as `kuorum status` gives it.
fn reported(endpoint: &str, name: &str, field: &str) -> Option<serde_json::Value> {
    let printed = run_with(&[], &["status", "--output=json", "--endpoints", endpoint]);
    let status: serde_json::Value = serde_json::from_str(&printed.out).ok()?;
    Some(status["members"].as_array()?.iter().find(|member| member["name"] == name)?[field].clone())
}

fn with_standby(plan: &Plan, row: &str, report: &mut Report) -> Result<Measure, String> {
    let (cluster, _relay) = two_sites(plan)?;
    let (endpoint, end) = (cluster.members[0].endpoint(), Deadline::after(plan.warm_up + 2 * plan.measured));
    let (measure, lag_ms) = paced(plan, &cluster.members[..3], || {
        let mut highest = 0;
        while !end.has_passed() {
            highest = reported(&endpoint, "standby", "standby_lag_ms")?.as_u64()?.max(highest);
        }
        Some(highest)
    })?;
    report.say(format!("{row}: its highest lag was {} ms.", lag_ms.ok_or("the status gave no lag")?));
    Ok(measure)
}

/// The voters hang, which takes longer to find out than that they are down.
fn failover(plan: &Plan, _: &str, _: &mut Report) -> Result<Measure, String> {
    let (mut cluster, _relay) = two_sites(plan)?;
    cluster.members[..3].iter().for_each(|voter| voter.signal("STOP"));
    let standby = &mut cluster.members[3];
    standby.stop();
    standby.flags.extend(["--force-new-cluster", "--notify-clients"].map(str::to_owned));
    let start = now();
    block_on(async { standby.start_ready().await.put_for_sure(kv::put("k", "v")).await });
    Ok(Measure::of_wait(now() - start, standby.resident_bytes()))
}

fn with_returning_leader(plan: &Plan, row: &str, report: &mut Report) -> Result<Measure, String> {
    let mut cluster = voters(plan, &["--leader-priority=n3=1"])?;
    let endpoint = cluster.members[0].endpoint();
    let time_to_lead = || {
        let end = Deadline::after(2 * RETURN_TIME);
        while reported(&endpoint, "n3", "role").is_none_or(|role| role != "leader") {
            std::thread::sleep(Duration::from_secs(1));
            (!end.has_passed()).then_some(())?;
        }
        Some(end.elapsed())
    };
    time_to_lead().ok_or("the preferred member does not lead")?;
    cluster.members[2].kill();
    std::thread::sleep(SETTLE);
    cluster.members[2].start();
    let (measure, took) = paced(plan, &cluster.members[..2], time_to_lead)?;
    let took = took.ok_or("the preferred member does not lead again")?;
    report.say(format!("{row}: it led {:.0} s after its start.", took.as_secs_f64()));
    Ok(measure)
}
