//! `kuorum check disk`: measures fdatasync with the WAL's own file operations.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use kuorum_base::clock::Stopwatch;
use kuorum_client::output::{self, OutputFormat, millis_text};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::{exit_code, units};
use kuorum_wal::{Disk as _, FileDisk, ZERO_FILL_BYTES};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

/// etcd's advice for the p99 of the WAL's fsyncs.
const P99_MAX: Duration = Duration::from_millis(10);
/// The size of an append, as in the fio job that etcd recommends.
const RECORD_BYTES: usize = 2_300;
/// The file is made anew when it is full, as a WAL segment is. It is smaller than one, since a member may use the disk.
const FILE_BYTES: u64 = 64 * ZERO_FILL_BYTES;
/// The check ends after this many syncs, even if time is left.
const SYNCS_MAX: usize = 1_000_000;
/// The magic numbers of tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

#[derive(Subcommand, Debug)]
pub(super) enum CheckCommand {
    /// Measure fdatasync as the WAL does it. The exit code is 1 if the p99 is over 10 ms, or the directory is in
    /// memory.
    ///
    /// The command writes one temporary file of 12 MiB. It slows down a member that uses the same disk.
    Disk(DiskArgs),
}

#[derive(Args, Debug)]
pub(super) struct DiskArgs {
    /// An existing directory on the disk that will hold the WAL.
    dir: PathBuf,
    /// How long to measure: seconds, or a duration such as 2m.
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = units::seconds)]
    duration: Duration,
    /// The output format.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

/// Succeeds if the disk suits a WAL.
pub(super) fn execute(CheckCommand::Disk(DiskArgs { dir, duration, output }): CheckCommand) -> Result<ExitCode> {
    if !dir.is_dir() {
        bail!("{} is not a directory; name an existing one on the disk that will hold the WAL", dir.display());
    }
    let kind = rustix::fs::statfs(&dir).with_context(|| dir.display().to_string())?.f_type;
    let is_in_memory = u32::try_from(kind).is_ok_and(|kind| IN_MEMORY.contains(&kind));
    let syncs = kuorum_client::block_on(measure_until_signal(dir.clone(), duration))?;
    let [p50, p99, longest] = percentiles(syncs.clone());
    let problem = assess(p99, is_in_memory);
    let [p50_us, p99_us, max_us] = [p50, p99, longest].map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    match output {
        OutputFormat::Json => output::json(&json!({
            "dir": dir.to_string_lossy(),
            "syncs": syncs.len(),
            "p50_us": p50_us,
            "p99_us": p99_us,
            "max_us": max_us,
            "limit_us": P99_MAX.as_micros(),
            "ok": problem.is_none(),
            "problem": problem,
        })),
        OutputFormat::Table => {
            let [p50, p99, longest] = [p50_us, p99_us, max_us].map(millis_text);
            output::line(&format!(
                "{} fdatasyncs in {}: p50 {p50}, p99 {p99}, longest {longest}",
                syncs.len(),
                dir.display()
            ));
            output::line(&problem.map_or("ok: the p99 is within 10 ms".to_owned(), |text| format!("failed: {text}")));
        }
    }
    Ok(exit_code(problem.is_none()))
}

/// Returns the reason why the disk is not suitable for a WAL, or `None` if it is suitable.
fn assess(p99: Duration, is_in_memory: bool) -> Option<&'static str> {
    match p99 {
        _ if is_in_memory => Some("the directory is in memory, so a reboot loses all data; choose one on a disk"),
        p99 if p99 > P99_MAX => Some(
            "the p99 is over 10 ms, which slows writes and can cause elections; give the WAL a local SSD that nothing \
             else writes to (--wal-dir)",
        ),
        _ => None,
    }
}

/// Returns the p50, the p99 and the maximum, by nearest rank. There must be at least one time.
fn percentiles(mut times: Vec<Duration>) -> [Duration; 3] {
    times.sort_unstable();
    [50, 99, 100].map(|percent| times[(times.len() * percent).div_ceil(100) - 1])
}

/// Measures on another thread, so that a signal does not leave the file behind.
async fn measure_until_signal(dir: PathBuf, duration: Duration) -> Result<Vec<Duration>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let is_stopped = Arc::new(AtomicBool::new(false));
    let stop = Arc::clone(&is_stopped);
    let mut measured = tokio::task::spawn_blocking(move || {
        let syncs = measure(&ScratchDir::within(&dir)?.0, duration, &is_stopped);
        syncs.with_context(|| format!("{} can't be written", dir.display()))
    });
    tokio::select! {
        syncs = &mut measured => return syncs?,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    stop.store(true, Ordering::Relaxed);
    measured.await??;
    bail!("interrupted")
}

/// Appends records to a preallocated file that is zero-filled just ahead of them, and times the sync after each.
fn measure(dir: &Path, duration: Duration, is_stopped: &AtomicBool) -> std::io::Result<Vec<Duration>> {
    let disk = FileDisk::open(dir)?;
    let begun = Stopwatch::start();
    let mut syncs = Vec::new();
    // Random, since some file systems compress.
    let mut record = [0; RECORD_BYTES];
    loop {
        let file = disk.create("segment")?;
        file.preallocate(FILE_BYTES)?;
        file.sync()?;
        disk.sync_dir()?;
        let mut filled = 0;
        for offset in (0..FILE_BYTES - ZERO_FILL_BYTES).step_by(RECORD_BYTES) {
            let end = offset + RECORD_BYTES as u64;
            if end > filled {
                filled = end + ZERO_FILL_BYTES;
                file.fill(end..filled)?;
            }
            rand::fill(&mut record);
            file.write_at(&record, offset)?;
            syncs.push(file.sync()?);
            if begun.elapsed() >= duration || syncs.len() == SYNCS_MAX || is_stopped.load(Ordering::Relaxed) {
                return Ok(syncs);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_slow_syncs_in_a_hundred_fail_the_check_and_one_does_not() {
        let check = |slow: usize| {
            let times = (0..100).map(|number| Duration::from_millis(if number < slow { 11 } else { 10 }));
            assess(percentiles(times.collect())[1], false).is_none()
        };
        assert_eq!([0, 1, 2].map(check), [true, true, false]);
        assert_eq!(percentiles(vec![P99_MAX]), [P99_MAX; 3]);
        assert!(assess(Duration::ZERO, true).is_some());
    }
}
