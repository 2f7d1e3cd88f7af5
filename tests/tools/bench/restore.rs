//! The benchmark row of a restore: from a snapshot on the disk to the first linearizable get.
//!
//! Each server restores the snapshot that it has saved of the same keys, and starts with default flags.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kuorum_proto::etcdserverpb::SnapshotRequest;
use kuorum_tests::clock::Stopwatch;
use kuorum_tests::member::Member;
use kuorum_tests::process::{Mark, ended_children_cpu, resident_bytes};
use kuorum_tests::subject::{Subject, isolated, oracle};

use super::load::{Length, block_on};
use super::report::{Measure, Report};
use super::servers;
use super::stages::{Plan, SETTLE, in_row, process, run_load, start_until_get, thousands};
use super::upkeep::CLIENTS;
use super::workloads::{BulkFill, Count, Fill, Keys, Source};

const VALUE_BYTES: usize = 1_024;
/// A snapshot is synced in steps of this size. One sync of gigabytes would stall the member's WAL on the same disk.
const SYNC_BYTES: usize = 8 << 20;

/// Runs the row on both servers in turn.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let keys = Keys { prefix: "/bench/s/", count: plan.large_keys };
    let row = format!("restore of {} keys of {VALUE_BYTES} bytes until the first get", thousands(keys.count));
    if !plan.wants(&row) {
        return Ok(());
    }
    let place = tempfile::tempdir().map_err(|error| format!("no room for snapshots: {error}"))?;
    let subjects = plan.subjects();
    let snapshot = |subject: &Subject| -> PathBuf { place.path().join(subject.name) };
    for subject in &subjects {
        let member = servers::member(subject, None);
        let mut fill = BulkFill(Fill::new(Source::with_values_of(VALUE_BYTES, keys, plan.seed)));
        run_load(&member, CLIENTS, &mut fill, Length::Whole).map_err(in_row(&row, &member))?;
        block_on(save(&member, &snapshot(subject))).map_err(in_row(&row, &member))?;
    }
    for subject in (0..plan.alternations).flat_map(|_| &subjects) {
        std::thread::sleep(SETTLE);
        let mut member = Member::new(subject, &[]);
        let begun = Stopwatch::start();
        let cpu_before = ended_children_cpu();
        restore(&member, &snapshot(subject)).map_err(in_row(&row, &member))?;
        let restoring = Duration::from_micros(begun.elapsed_us());
        let restoring_cpu = ended_children_cpu() - cpu_before;
        let starting = start_until_get(&mut member, keys, plan.seed).map_err(in_row(&row, &member))?;
        let took = Duration::from_micros(begun.elapsed_us());
        let processes = [process(&member)];
        let starting_cpu = Mark::new(&[]).taken(&processes).cpu;
        let cpu_us = Some((restoring_cpu + starting_cpu).as_secs_f64() * 1e6);
        report.add(&row, subject.name, Measure { cpu_us, ..Measure::of_wait(took, resident_bytes(&processes)) });
        report.say(format!(
            "{row}: {} restored in {restoring:.1?} ({restoring_cpu:.1?} of CPU), and started in {starting:.1?} \
             ({starting_cpu:.1?} of CPU).",
            subject.name
        ));
        // A restore that loses keys would look fast.
        let length = Length::Time { warm_up: Duration::ZERO, measured: SETTLE };
        run_load(&member, 1, &mut Count(keys), length).map_err(in_row(&row, &member))?;
    }
    report.print_row(&row);
    Ok(())
}

/// Saves a snapshot and syncs it, so that its write-back slows no restore.
pub(crate) async fn save(member: &Member, path: &Path) -> Result<(), String> {
    let failed = |status: tonic::Status| status.to_string();
    let unwritten = |error: std::io::Error| format!("{}: {error}", path.display());
    let mut client = member.client();
    let mut file = File::create(path).map_err(unwritten)?;
    let mut parts = client.maintenance.snapshot(SnapshotRequest {}).await.map_err(failed)?.into_inner();
    let mut unsynced_bytes = 0;
    while let Some(part) = parts.message().await.map_err(failed)? {
        file.write_all(&part.blob).map_err(unwritten)?;
        unsynced_bytes += part.blob.len();
        if unsynced_bytes >= SYNC_BYTES {
            file.sync_data().map_err(unwritten)?;
            unsynced_bytes = 0;
        }
    }
    file.sync_all().map_err(unwritten)
}

/// Restores a snapshot into the member's data directory, with its server's own tool.
pub(crate) fn restore(member: &Member, snapshot: &Path) -> Result<(), String> {
    let mut command = command(member, snapshot);
    let output = command.output().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// The command of [`restore`].
pub(crate) fn command(member: &Member, snapshot: &Path) -> Command {
    let tool = if member.subject.is_etcd { oracle("etcdutl") } else { member.subject.binary.clone() };
    let name = &member.name;
    let peer_url = member.advertised_peer_url();
    let mut command = isolated(&tool);
    command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(member.data_dir());
    command.args(["--name", name, "--initial-advertise-peer-urls", &peer_url]);
    command.arg(format!("--initial-cluster={name}={peer_url}"));
    command
}
