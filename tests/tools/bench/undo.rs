//! The benchmark rows of `kuorum keys restore`: deleted keys return from the live history.
//!
//! The time is compared with that of loading the same keys into an empty member, in two ways. etcd has no such command.
//! [`from_backups`] has the same for a delete that is compacted.

mod from_backups;

use std::process::Stdio;
use std::time::Duration;

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use kuorum_tests::clock::POLL;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::process::{KillOnDrop, Mark, Process, Taken, ended_children_cpu, peak_bytes};
use kuorum_tests::subject::{Subject, isolated};

use super::load::{Length, Workload, block_on};
use super::report::{Measure, Report, mebibytes};
use super::servers;
use super::stages::{FILLING_CLIENTS, Plan, SETTLE, in_row, process, run_load, thousands};
use super::upkeep::CLIENTS;
use super::workloads::{BulkFill, Fill, Keys, Source};

const VALUE_BYTES: usize = 1_024;
/// The keys of one delete, and of one read that verifies the restore.
const PAGE_KEYS: u16 = 10_000;
const OUTPUT: &str = "output";

/// The cost of the command.
struct Restore {
    /// The time, and the member's CPU time.
    taken: Taken,
    command_cpu: Duration,
    command_peak_bytes: u64,
}

/// Runs the row for a small and a large store.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    for count in [plan.read_keys, plan.large_keys] {
        let row = format!("undo of a delete of {} keys of {VALUE_BYTES} bytes", thousands(count));
        if !plan.wants(&row) {
            continue;
        }
        for _ in 0..plan.alternations {
            measure(&row, Keys { prefix: "/bench/u/", count }, plan.seed, report)?;
        }
        report.print_row(&row);
    }
    from_backups::run(plan, report)
}

fn measure(row: &str, keys: Keys, seed: u64, report: &mut Report) -> Result<(), String> {
    let source = || Source::with_values_of(VALUE_BYTES, keys, seed);
    let (_, puts) = load(row, FILLING_CLIENTS, &mut Fill::new(source()))?;
    let (member, txns) = load(row, CLIENTS, &mut BulkFill(Fill::new(source())))?;
    let revision = block_on(delete(&member, keys)).map_err(in_row(row, &member))?;
    std::thread::sleep(SETTLE);
    let Restore { taken, command_cpu, command_peak_bytes } =
        restore(&member, keys, revision).map_err(in_row(row, &member))?;
    block_on(verify(&member, source())).map_err(in_row(row, &member))?;

    let cpu_us = Some((taken.cpu + command_cpu).as_secs_f64() * 1e6);
    report.add(row, member.subject.name, Measure { cpu_us, ..Measure::of_wait(taken.time, command_peak_bytes) });
    let beside = |load: Taken| {
        let ratio = taken.time.div_duration_f64(load.time);
        format!("{:.2?} ({:.2?} of the member's CPU; ratio {ratio:.2})", load.time, load.cpu)
    };
    report.say(format!(
        "{row}: restored in {:.2?} ({:.2?} of the member's CPU, {command_cpu:.2?} of the command's), with a peak RSS of \
         {:.0} MiB in the command. Loaded by the puts of {FILLING_CLIENTS} clients in {}, and by the txns of {CLIENTS} \
         clients in {}.",
        taken.time,
        taken.cpu,
        mebibytes(command_peak_bytes),
        beside(puts),
        beside(txns),
    ));
    Ok(())
}

/// Starts an empty member and fills it.
fn load(row: &str, clients: usize, fill: &mut dyn Workload) -> Result<(Member, Taken), String> {
    let member = servers::member(&Subject::shipped(), None);
    std::thread::sleep(SETTLE);
    let run = run_load(&member, clients, fill, Length::Whole).map_err(in_row(row, &member))?;
    Ok((member, run.taken))
}

/// Deletes the keys, and returns the last revision that had them all.
async fn delete(member: &Member, keys: Keys) -> Result<i64, String> {
    let mut client = member.client();
    let revision = client.status().await.header.unwrap_or_default().revision;
    let mut deleted = 0;
    for first in (0..keys.count).step_by(PAGE_KEYS.into()) {
        let key = keys.key(first);
        let range_end = keys.key(first + u64::from(PAGE_KEYS));
        let response = client.kv.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await;
        deleted += response.map_err(|status| status.to_string())?.into_inner().deleted.cast_unsigned();
    }
    if deleted == keys.count { Ok(revision) } else { Err(format!("deleted {deleted} of {} keys", keys.count)) }
}

fn restore(member: &Member, keys: Keys, revision: i64) -> Result<Restore, String> {
    let words = ["keys", "restore", "--prefix", keys.prefix, "--revision", &revision.to_string(), "--yes"];
    run_command(member, &[&words[..], &["--endpoints", &member.endpoint()]].concat())
}

/// Runs `kuorum`, with its output in the member's [`OUTPUT`].
fn run_command(member: &Member, words: &[&str]) -> Result<Restore, String> {
    let failed = |error: std::io::Error| format!("kuorum {}: {error}", words.join(" "));
    let errors = member.home().join("restore.log");
    let mut command = isolated(&member.subject.binary);
    command.args(words).env("TMPDIR", member.home()).env("XDG_CACHE_HOME", member.home());
    command.stdin(Stdio::null()).stdout(std::fs::File::create(member.home().join(OUTPUT)).map_err(failed)?);
    command.stderr(std::fs::File::create(&errors).map_err(failed)?);

    let processes = [process(member)];
    let mark = Mark::new(&processes);
    let cpu_before = ended_children_cpu();
    let mut child = KillOnDrop(command.spawn().map_err(failed)?);
    let mut command_peak_bytes = 0;
    // The kernel forgets the peak when the process ends, so the last poll has it.
    let status = loop {
        command_peak_bytes = command_peak_bytes.max(peak_bytes(Process(child.0.id())));
        match child.0.try_wait().map_err(failed)? {
            Some(status) => break status,
            None => std::thread::sleep(POLL),
        }
    };
    if !status.success() {
        return Err(format!(
            "kuorum {}: {status}: {}",
            words.join(" "),
            std::fs::read_to_string(errors).map_err(failed)?
        ));
    }
    Ok(Restore { taken: mark.taken(&processes), command_cpu: ended_children_cpu() - cpu_before, command_peak_bytes })
}

/// Compares every key and value with those that a [`Fill`] from this source puts.
async fn verify(member: &Member, mut source: Source) -> Result<(), String> {
    let mut client = member.client();
    let keys = source.keys;
    let mut number = 0;
    loop {
        let page = RangeRequest { limit: PAGE_KEYS.into(), ..kv::range(keys.key(number), keys.end()) };
        let page = client.kv.range(page).await.map_err(|status| status.to_string())?.into_inner();
        for found in page.kvs {
            if found.key != keys.key(number) || found.value != source.values.draw(&mut source.random) {
                return Err(format!("key {number} has not returned as it was loaded"));
            }
            number += 1;
        }
        if !page.more {
            break;
        }
    }
    if number == keys.count { Ok(()) } else { Err(format!("{number} of {} keys have returned", keys.count)) }
}
