//! Benchmark rows with incompressible values of the size of Kubernetes' pods.
//!
//! These rows write gigabytes, so each turn has new servers, and only one is on the disk at a time. Memory and disk are peaks.
//! After each turn, a bare loop writes as many bytes in the same time, to show the disk's own pauses.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_tests::member::Member;
use kuorum_tests::process::peak_bytes;

use super::disk;
use super::load::{self, Run, Target};
use super::report::{Measure, Report, mebibytes};
use super::servers;
use super::stages::{Plan, Row, in_row, process};
use super::workloads::{Keys, Puts, Source, Updates};

const VALUE_BYTES: usize = 15_000;
const KEYS: Keys = Keys { prefix: "/registry/pods/", count: 10_000 };
const POLL: Duration = Duration::from_millis(200);

/// Runs all wanted rows.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    for (members, clients, named) in [(1, 100, "1 member"), (3, 99, "3 members")] {
        let name = |what| format!("15 KB: {what}, {named}, {clients} clients");
        let puts = Row::new(&name("put"), clients, |source| Puts { source, left: u64::MAX });
        let updates = Row::new(&name("txn compare+put"), clients, move |source| Updates::new(source, clients));
        for row in [puts, updates] {
            measure(plan, &row.name, members, report, |members| {
                let mut workload = (row.workload)(Source::with_values_of(VALUE_BYTES, KEYS, plan.seed));
                let run = || load::run(&Target::of(members), clients, workload.as_mut(), plan.length());
                plan.profiled(&row.name, &members[0], run)
            })?;
        }
    }
    Ok(())
}

/// Measures the turns of one row on clusters of `count` members.
#[expect(clippy::cast_precision_loss, reason = "counts of a benchmark stay far below 2^53")]
fn measure(
    plan: &Plan,
    row: &str,
    count: usize,
    report: &mut Report,
    turn: impl Fn(&[Member]) -> Result<Run, String>,
) -> Result<(), String> {
    if !plan.wants(row) {
        return Ok(());
    }
    for subject in (0..plan.alternations).flat_map(|_| plan.subjects()) {
        let cluster = servers::cluster(&subject, count, None);
        let members = &cluster.members[..];
        let disk_peak = |is_over: &AtomicBool| {
            let used_bytes = || members.iter().map(|member| disk::used_bytes(member.data_dir())).sum::<u64>();
            Ok(polls(is_over).map(|()| used_bytes()).max().unwrap_or(0))
        };
        let (run, disk_bytes) = beside(disk_peak, || turn(members)).map_err(in_row(row, &members[0]))?;
        let resident_bytes = members.iter().map(|member| peak_bytes(process(member))).sum();
        drop(cluster);
        let bare = disk::bare_pause(run.taken.written_bytes, run.taken.time);
        let measure = Measure {
            written: Some(run.taken.written_bytes as f64 / (run.calls as f64 * VALUE_BYTES as f64)),
            disk_mib: Some(mebibytes(disk_bytes)),
            bare_ms: Some(bare.map_err(|error| format!("{row}: the bare loop: {error}"))?.as_secs_f64() * 1e3),
            ..Measure::of(&Run { resident_bytes, ..run })
        };
        report.add(row, subject.name, measure);
    }
    report.print_row(row);
    Ok(())
}

/// Runs `side` on a thread of its own for as long as `main` runs. The flag tells it when to return.
fn beside<M, S: Send>(
    side: impl FnOnce(&AtomicBool) -> Result<S, String> + Send,
    main: impl FnOnce() -> Result<M, String>,
) -> Result<(M, S), String> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let side = scope.spawn(|| side(&is_over));
        let main = main();
        is_over.store(true, Ordering::Release);
        Ok((main?, side.join().expect("a side job does not panic")?))
    })
}

/// Yields after each [`POLL`], until the flag is set.
fn polls(is_over: &AtomicBool) -> impl Iterator<Item = ()> {
    std::iter::repeat_with(|| std::thread::sleep(POLL)).take_while(|()| !is_over.load(Ordering::Acquire))
}
