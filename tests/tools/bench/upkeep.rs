//! Benchmark rows for maintenance of a large store: puts during a compaction, a defragmentation and a snapshot, a restart
//! after kill -9 in the middle of puts, and gets of random keys.
//!
//! One server at a time has its store on the disk. Memory is the peak while the row ran.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb::{CompactionRequest, DefragmentRequest, RangeRequest, SnapshotRequest};
use kuorum_proto::kuorum::v1::SearchRequest;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_tests::client::Client;
use kuorum_tests::clock::Stopwatch;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::process::resident_bytes;
use kuorum_tests::subject::Subject;

use super::copies;
use super::load::{LONG_PAUSE, Length, Run, Workload, block_on};
use super::report::{Measure, Report};
use super::servers;
use super::stages::{
    End, FILLING_CLIENTS, Plan, in_row, kill_under_puts, process, restart_member, run_load, thousands,
};
use super::workloads::{BulkFill, Fill, Keys, Puts, Reads, Source};

/// Clients that fill the store.
pub(crate) const CLIENTS: usize = 100;
/// The largest value of a put during maintenance. Larger ones would fill the disk meanwhile.
const PUT_BYTES_MAX: usize = 1_024;
/// Clients that put during a backup. More would write many times as much as the store holds meanwhile.
const BACKUP_CLIENTS: usize = 10;
const BACKUP_LOOK_EVERY: Duration = Duration::from_secs(1);
/// One key in this many has a second version when the history is compacted.
const OVERWRITTEN_ONE_IN: u64 = 2;
/// The most that is written for that. Each value counts as 1 KiB at least.
const OVERWRITTEN_KIB_MAX: u64 = 2_000_000;
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The maintenance operation that runs in parallel with the puts.
#[derive(Clone, Copy)]
pub(crate) enum Upkeep {
    Nothing,
    Compaction,
    Defragmentation,
    Snapshot,
    /// The first backup of a member, until its metrics show it in this state.
    Backup(&'static str),
    /// `kuorum backup now --full`.
    FullBackup,
    /// A search of all keys for a text that none has.
    Search {
        in_values: bool,
    },
}

/// Runs the rows on each server in turn.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let count = plan.upkeep_keys;
    let value_bytes = plan.upkeep_value_bytes;
    let clients = plan.upkeep_clients;
    let keys = Keys { prefix: "/bench/u/", count };
    let name = |what: &str| format!("upkeep of {} keys of {value_bytes} bytes: {what}", thousands(count));
    let beside = [
        ("nothing", Upkeep::Nothing),
        ("compaction", Upkeep::Compaction),
        ("defragmentation", Upkeep::Defragmentation),
        ("snapshot", Upkeep::Snapshot),
    ]
    .map(|(what, upkeep)| (name(&format!("put, {clients} clients, beside {what}")), name(what), upkeep));
    let restart = name("restart after kill -9 beside puts until the first get");
    let gets = name(&format!("get, {clients} clients, after the restart"));
    if !beside.iter().flat_map(|(puts, alone, _)| [puts, alone]).chain([&restart, &gets]).any(|row| plan.wants(row)) {
        return Ok(());
    }
    for subject in plan.subjects() {
        let mut member = servers::member(&subject, None);
        let source = || Source::with_values_of(value_bytes, keys, plan.seed);
        run_load(&member, CLIENTS, &mut BulkFill(Fill::new(source())), Length::Whole)?;
        let left = (count / OVERWRITTEN_ONE_IN).min(OVERWRITTEN_KIB_MAX / value_bytes.div_ceil(1_024) as u64);
        let mut overwrites = Puts { source: source(), left };
        run_load(&member, FILLING_CLIENTS, &mut overwrites, Length::Whole)?;
        let source = || Source::with_values_of(value_bytes.min(PUT_BYTES_MAX), keys, plan.seed);
        for (puts, alone, upkeep) in &beside {
            let (run, took) = run_beside(&member, clients, source(), *upkeep, plan).map_err(in_row(puts, &member))?;
            report.add(puts, subject.name, Measure::of(&run));
            report.say(format!("{puts}: {} had {} pauses over {LONG_PAUSE:?}.", subject.name, run.long_pauses));
            if !matches!(upkeep, Upkeep::Nothing) {
                report.add(alone, subject.name, Measure::of_wait(took, run.resident_bytes));
            }
            // Kuorum comes last, so the rows are whole now.
            if !subject.is_etcd {
                report.print_row(puts);
                report.print_row(alone);
            }
        }
        kill_under_puts(&mut member, clients, source(), plan).map_err(in_row(&restart, &member))?;
        let took = restart_member(&mut member, End::Killed, keys, plan.seed).map_err(in_row(&restart, &member))?;
        report.add(&restart, subject.name, Measure::of_wait(took, resident_bytes(&[process(&member)])));
        let mut reads = Reads { source: source(), span: 1, serializable: false };
        report.add(&gets, subject.name, Measure::of(&run_load(&member, clients, &mut reads, plan.length())?));
    }
    report.print_row(&restart);
    report.print_row(&gets);
    Ok(())
}

/// Runs the rows of a full backup to the data disk, and of its verification. etcd takes no backups.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run_backup(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let keys = Keys { prefix: "/bench/u/", count: plan.upkeep_keys };
    let name = |what| format!("backup of {} keys of {} bytes: {what}", thousands(keys.count), plan.upkeep_value_bytes);
    let rows = [
        (name("puts before it"), Upkeep::Nothing),
        (name("puts beside it"), Upkeep::Backup("whole")),
        (name("puts beside its trial"), Upkeep::Backup("verified")),
        (name("puts after it"), Upkeep::Nothing),
    ];
    if !rows.iter().any(|(row, _)| plan.wants(row)) {
        return Ok(());
    }
    let mut member = servers::member(&Subject::shipped(), None);
    let stored = Source::with_values_of(plan.upkeep_value_bytes, keys, plan.seed);
    run_load(&member, CLIENTS, &mut BulkFill(Fill::new(stored)), Length::Whole)?;
    let place = tempfile::tempdir().map_err(|error| format!("no room for backups: {error}"))?;
    for (row, upkeep) in &rows {
        if matches!(upkeep, Upkeep::Backup("whole")) {
            report.say(format!("{row}: from here on, Kuorum also has --backup-dir."));
            member.flags.push(format!("--backup-dir={}", place.path().display()));
            restart_member(&mut member, End::Terminated, keys, plan.seed)?;
        }
        let source = Source::new(Keys { prefix: "/bench/w/", count: 10_000 }, plan.seed);
        let (run, took) = run_beside(&member, BACKUP_CLIENTS, source, *upkeep, plan).map_err(in_row(row, &member))?;
        let row = format!("{row}, for {} s", took.as_secs());
        report.add(&row, member.subject.name, Measure::of(&run));
        report.print_row(&row);
    }
    Ok(())
}

/// Puts for as long as the maintenance operation takes. Returns that time too.
pub(crate) fn run_beside(
    member: &Member,
    clients: usize,
    source: Source,
    upkeep: Upkeep,
    plan: &Plan,
) -> Result<(Run, Duration), String> {
    let port = member.client_port;
    let process = process(member);
    let measured = plan.measured;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let upkeep = scope.spawn(|| {
            let begun = Stopwatch::start();
            let mut peak_bytes = 0;
            let outcome = block_on(async {
                let mut done = std::pin::pin!(carry_out(port, upkeep, measured));
                loop {
                    tokio::select! {
                        outcome = &mut done => return outcome,
                        () = tokio::time::sleep(LOOK_EVERY) => peak_bytes = peak_bytes.max(resident_bytes(&[process])),
                    }
                }
            });
            is_over.store(true, Ordering::Release);
            outcome.map(|()| (Duration::from_micros(begun.elapsed_us()), peak_bytes))
        });
        let mut puts =
            Until { puts: Puts { source, left: u64::MAX }, is_over: &is_over, bears_refusals: member.subject.is_etcd };
        let run = run_load(member, clients, &mut puts, Length::Whole);
        let (took, peak_bytes) = upkeep.join().expect("waiting for upkeep does not panic")?;
        Ok((Run { resident_bytes: peak_bytes, ..run? }, took))
    })
}

async fn carry_out(port: u16, upkeep: Upkeep, measured: Duration) -> Result<(), String> {
    let mut client = Client::new(&format!("127.0.0.1:{port}"));
    let failed = |status: tonic::Status| status.to_string();
    match upkeep {
        Upkeep::Nothing => tokio::time::sleep(measured).await,
        Upkeep::Compaction => {
            let answer = client.kv.range(RangeRequest { key: "x".into(), ..RangeRequest::default() }).await;
            let revision = answer.map_err(failed)?.into_inner().header.map_or(0, |header| header.revision);
            client.kv.compact(CompactionRequest { revision, physical: true }).await.map_err(failed)?;
        }
        Upkeep::Defragmentation => {
            client.maintenance.defragment(DefragmentRequest {}).await.map_err(failed)?;
        }
        Upkeep::Snapshot => {
            let mut parts = client.maintenance.snapshot(SnapshotRequest {}).await.map_err(failed)?.into_inner();
            while parts.message().await.map_err(failed)?.is_some() {}
        }
        Upkeep::FullBackup => {
            let command = tokio::task::spawn_blocking(move || copies::back_up_fully(&Subject::shipped().binary, port));
            command.await.map_err(|error| error.to_string())??;
        }
        Upkeep::Search { in_values } => {
            let mut keys = KeysClient::new(client.channel);
            let mut request =
                SearchRequest { text: "Nowhere".into(), in_values, ignore_case: true, ..Default::default() };
            loop {
                request.start = keys.search(request.clone()).await.map_err(failed)?.into_inner().next;
                if request.start.is_empty() {
                    break;
                }
            }
        }
        Upkeep::Backup(state) => loop {
            tokio::time::sleep(BACKUP_LOOK_EVERY).await;
            let metrics = Answer::ask(port, "GET", "/metrics", "", b"").text();
            let is_set = |name: &str| metrics.lines().any(|line| line.starts_with(name) && !line.ends_with(" 0"));
            if is_set("kuorum_backup_failures_total") {
                return Err("the backup failed".to_owned());
            }
            if is_set(&format!("kuorum_backup_revision{{state=\"{state}\"}}")) {
                break;
            }
        },
    }
    Ok(())
}

/// Puts until the concurrent maintenance operation ends.
struct Until<'a> {
    puts: Puts,
    is_over: &'a AtomicBool,
    /// etcd lets puts time out while it defragments a large store. Kuorum must not.
    bears_refusals: bool,
}

impl Workload for Until<'_> {
    fn next(&mut self, client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        if self.is_over.load(Ordering::Acquire) { None } else { self.puts.next(client, message) }
    }

    fn bears_refusals(&self) -> bool {
        self.bears_refusals
    }
}
