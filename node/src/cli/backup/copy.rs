//! `kuorum backup copy`: copies backups to a second place, once or continuously.
//!
//! A worker thread does the copy, since a call to a directory on a dead server may never return. The main thread
//! watches it, and handles the signals.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args, FromArgMatches as _};
use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError};
use kuorum_backup::restore_input::is_plugin;
use kuorum_backup::{BackupId, Copier, CopyLocation, CopyReport, CopySettings, NewestCopy};
use kuorum_base::backoff;
use kuorum_base::clock::{Stopwatch, date};
use kuorum_client::usage::UsageError;
use kuorum_client::{block_on, output, units};
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target::{self, Access, LocalTarget};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::{BackupFormat, FAULTS_SHOWN, OutputFlag};

/// The longest pause after failures, unless the interval is longer.
const BACKOFF_MAX: Duration = Duration::from_mins(5);
/// How long the worker has to abort its upload after a signal.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub(in crate::cli) struct CopyArgs {
    /// Where to copy from: a directory or URL as in --backup-to, or a backup-target plugin. It is only read.
    source: PathBuf,
    /// Where to copy to: a directory, a URL or a backup-target plugin. A directory must exist.
    destination: PathBuf,
    /// Keep copying until SIGTERM or SIGINT, also after failures.
    #[arg(long)]
    follow: bool,
    /// With --follow, the pause between two runs. It applies for each 1,000 objects in SOURCE or DESTINATION, whichever
    /// has more: 2,500 objects give three times this pause.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = units::duration, requires = "follow")]
    interval: Duration,
    /// Delete the destination's backups when they are this old (default: delete none).
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    keep: Option<Duration>,
    /// Do not copy the tail segments of --backup-tail-interval. Use this for a destination with Object Lock.
    #[arg(long)]
    without_tail: bool,
    /// Fail if one read, write or deletion takes this long. With --follow, print a message and keep waiting.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = units::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputFlag,
    #[command(flatten, next_help_heading = "Backup-target plugin (SOURCE if that is one, else DESTINATION)")]
    plugin: PluginSetup,
    #[command(flatten, next_help_heading = "Backup-target plugin (DESTINATION)")]
    to: DestinationFlags,
}

/// The flags of [`PluginSetup`] for the destination, with the prefix `to-`. That type checks their values.
#[derive(Args, Debug)]
struct DestinationFlags {
    /// The destination's --config.
    #[arg(long, value_name = "FILE")]
    to_config: Option<OsString>,
    /// The destination's --config-json.
    #[arg(long, value_name = "TEXT")]
    to_config_json: Option<OsString>,
    /// The destination's --http.
    #[arg(long, value_name = "NAME=URL")]
    to_http: Vec<OsString>,
    /// The destination's --credentials.
    #[arg(long, value_name = "NAME=ENTRY")]
    to_credentials: Vec<OsString>,
    /// The destination's --files.
    #[arg(long, value_name = "NAME=DIR")]
    to_files: Vec<OsString>,
    /// The destination's --credentials-file. The destination never gets the source's credentials.
    #[arg(long, value_name = "FILE")]
    to_credentials_file: Option<OsString>,
    /// The destination's --fuel.
    #[arg(long, value_name = "N")]
    to_fuel: Option<OsString>,
    /// The destination's --memory-bytes.
    #[arg(long, value_name = "N")]
    to_memory_bytes: Option<OsString>,
    /// The destination's --deadline-ms.
    #[arg(long, value_name = "N")]
    to_deadline_ms: Option<OsString>,
}

impl DestinationFlags {
    /// Parses these flags as the setup of the destination's plugin.
    fn setup(&self) -> Result<PluginSetup, UsageError> {
        let values = [
            ("config", self.to_config.as_slice()),
            ("config-json", self.to_config_json.as_slice()),
            ("http", &self.to_http),
            ("credentials", &self.to_credentials),
            ("files", &self.to_files),
            ("credentials-file", self.to_credentials_file.as_slice()),
            ("fuel", self.to_fuel.as_slice()),
            ("memory-bytes", self.to_memory_bytes.as_slice()),
            ("deadline-ms", self.to_deadline_ms.as_slice()),
        ];
        let mut flags = Vec::new();
        for (name, values) in values {
            for value in values {
                let mut flag = OsString::from(format!("--{name}="));
                flag.push(value);
                flags.push(flag);
            }
        }

        let matches =
            PluginSetup::augment_args(clap::Command::new("copy").no_binary_name(true)).try_get_matches_from(flags);
        let setup = matches.and_then(|matches| PluginSetup::from_arg_matches(&matches));
        setup.map_err(|error| UsageError(UsageError::from(error).0.replace("'--", "'--to-")))
    }
}

/// The call that the worker waits for.
#[derive(Clone, Copy)]
struct Call {
    name: &'static str,
    since: Stopwatch,
}

/// The thread that does the copy.
struct Worker {
    arguments: CopyArgs,
    /// A lock, since a worker that hangs can't answer.
    call: Arc<Mutex<Option<Call>>>,
    /// Closes when the worker is to stop.
    stop: Receiver<()>,
}

pub(super) fn execute(mut arguments: CopyArgs) -> Result<()> {
    for place in [&mut arguments.source, &mut arguments.destination] {
        *place = local_target::checked_place(place)?;
    }
    let follows = arguments.follow;
    let timeout = arguments.timeout;
    let call = Arc::new(Mutex::new(None::<Call>));
    let (stop, stopped) = crossbeam_channel::bounded(0);
    let worker = Worker { arguments, call: Arc::clone(&call), stop: stopped };
    block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let (done, mut outcome) = oneshot::channel();
        // Nobody waits for the outcome of a worker that has hung.
        std::thread::Builder::new().name("copy".into()).spawn(move || drop(done.send(worker.run())))?;
        let mut ticks = tokio::time::interval(WATCH_INTERVAL);
        loop {
            tokio::select! {
                outcome = &mut outcome => return outcome.context("the copy panicked: run the command again")?,
                _ = interrupt.recv() => break,
                _ = terminate.recv() => break,
                _ = ticks.tick() => {}
            }
            let mut call = call.lock();
            let Some(hung) = call.as_mut().filter(|call| call.since.elapsed() >= timeout) else { continue };
            let text = format!("{} got no answer for {}", hung.name, time_text(hung.since.lap()));
            if !follows {
                bail!("{text} (--timeout): check its disk or server");
            }
            output::say(&format!("{text}, and the copy is still waiting: check its disk or server"));
        }
        drop(stop);
        // The next run removes what a worker that hangs leaves behind.
        tokio::time::timeout(STOP_TIME_MAX, outcome).await.ok();
        if follows { Ok(()) } else { Err(anyhow!("the copy was interrupted: run the command again to copy the rest")) }
    })
}

impl Worker {
    /// Opens both places, and copies once or until the worker is to stop.
    fn run(self) -> Result<()> {
        let CopyArgs { source, destination, plugin, to, keep, without_tail, .. } = &self.arguments;
        let to = to.setup()?;
        let none = PluginSetup::default();
        let (source_setup, destination_setup) = match (is_plugin(source), *plugin == none, to == none) {
            (false, false, true) => (&none, plugin),
            _ => (plugin, &to),
        };
        let same = || anyhow!("{} is both the source and the destination: name two places", source.display());
        if source == destination && source_setup == destination_setup {
            return Err(same());
        }
        let mut source_plugin = open(source, source_setup, Access::Read).context("the source")?;
        let mut destination_plugin = open(destination, destination_setup, Access::Write).context("the destination")?;
        let from = place(source, &mut source_plugin);
        let to = place(destination, &mut destination_plugin);
        self.announce("opening the source or the destination");
        if from.is_same_directory(&to) {
            return Err(same());
        }
        let keep_ms = keep.map(|keep| u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
        let mut copier = Copier::new(from, to, CopySettings { keep_ms, copies_tail: !without_tail });
        if self.arguments.follow {
            self.follow(&mut copier);
            return Ok(());
        }
        let report = copier.run(&|call| self.announce(call));
        show(&report, self.arguments.output.format);
        match problems(&report) {
            Some(problems) => Err(anyhow!(problems)),
            None => Ok(()),
        }
    }

    /// Repeats the copy until the worker is to stop. Prints only the runs that have something to report.
    fn follow(&self, copier: &mut Copier<'_>) {
        let mut failures = 0;
        let mut is_first = true;
        loop {
            let report = copier.run(&|call| self.announce(call));
            *self.call.lock() = None;
            if is_first || failures > 0 || has_news(&report) {
                output::with_one_warning(|| show(&report, self.arguments.output.format));
            }
            is_first = false;

            failures = if report.failures.is_empty() { 0 } else { failures + 1 };
            let pause = pause(self.arguments.interval, report.pages, failures);
            if let Some(problems) = problems(&report) {
                output::say(&format!("{problems}; the next run is in {}", time_text(pause)));
            }
            if self.stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Records the call that begins now, for the timeout. Returns false if the worker is to stop.
    fn announce(&self, name: &'static str) -> bool {
        *self.call.lock() = Some(Call { name, since: Stopwatch::start() });
        self.stop.try_recv() == Err(TryRecvError::Empty)
    }
}

/// Starts the plugin at `path`. Returns `None` for a directory.
fn open(path: &Path, setup: &PluginSetup, access: Access) -> Result<Option<LocalTarget>> {
    if is_plugin(path) {
        return LocalTarget::open_for(access, path, setup).map(Some);
    }
    local_target::refuse_flags(path, setup).map(|()| None)
}

fn place<'a>(path: &'a Path, plugin: &'a mut Option<LocalTarget>) -> CopyLocation<'a> {
    plugin.as_mut().map_or(CopyLocation::Directory(path), |plugin| CopyLocation::Plugin(plugin.target()))
}

/// Returns the pause before the next run. It grows with the listing, so that the requests of an hour do not.
fn pause(interval: Duration, pages: u32, failures: u32) -> Duration {
    let regular = interval.saturating_mul(pages.max(1));
    backoff::doubled(regular, failures, BACKOFF_MAX).max(regular)
}

fn time_text(time: Duration) -> String {
    if time < Duration::from_secs(1) { format!("{} ms", time.as_millis()) } else { units::time_text(time.as_secs()) }
}

/// Returns true if a run has changed the destination, or has a warning or a problem.
fn has_news(report: &CopyReport) -> bool {
    let CopyReport { copied, deleted, copied_segments, removed_segments, warnings, .. } = report;
    copied.len() + deleted.len() + copied_segments + removed_segments + warnings.len() > 0 || problems(report).is_some()
}

/// Returns the failures and faults of a run on one line, or `None` if it has none.
fn problems(report: &CopyReport) -> Option<String> {
    let mut all: Vec<String> = report.failures.iter().chain(&report.faults).cloned().collect();
    let more = all.len().saturating_sub(FAULTS_SHOWN);
    all.truncate(FAULTS_SHOWN);
    if more > 0 {
        all.push(format!("and {more} more"));
    }
    if all.is_empty() { None } else { Some(all.join("; ")) }
}

/// Prints the outcome of a run, without its failures and faults unless the format is JSON.
fn show(report: &CopyReport, format: BackupFormat) {
    output::warn(&report.warnings);
    if format == BackupFormat::Json {
        return output::json(&to_json(report));
    }
    let CopyReport { copied, deleted, copied_segments, removed_segments, held, newest, .. } = report;
    for backup in copied {
        output::line(&format!("Copied {} ({}).", describe_backup(&backup.id), units::size_text(backup.bytes)));
    }
    for id in deleted {
        output::line(&format!("Deleted {}, which had expired at the destination.", describe_backup(id)));
    }
    if copied_segments + removed_segments > 0 {
        output::line(&format!(
            "Tail segments (the writes since the last backup): {copied_segments} copied, {removed_segments} removed."
        ));
    }
    if *held > 0 {
        output::line(&format!(
            "Expired backups at the destination: {held}. They are kept until the source has a new backup."
        ));
    }
    if let Some(NewestCopy { revision, taken_ms }) = newest {
        output::line(&format!(
            "The destination can be restored up to revision {revision}, from {}.",
            date::exact(*taken_ms)
        ));
    }
}

/// Describes a backup by the revision and the time in its id.
fn describe_backup(id: &str) -> String {
    match BackupId::parse(id) {
        Some(backup) => format!("the backup of revision {}, from {}", backup.revision.0, date::exact(backup.taken_ms)),
        None => id.to_owned(),
    }
}

fn to_json(report: &CopyReport) -> Value {
    let copied: Vec<Value> =
        report.copied.iter().map(|backup| json!({ "id": backup.id, "bytes": backup.bytes })).collect();
    json!({
        "copied": copied,
        "deleted": report.deleted,
        "copiedPieces": report.copied_segments,
        "removedPieces": report.removed_segments,
        "held": report.held,
        "newest": report.newest.map(|newest| json!({
            "revision": newest.revision,
            "time": date::exact(newest.taken_ms)
        })),
        "faults": report.faults,
        "failures": report.failures,
        "warnings": report.warnings,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_listing_and_with_failures_up_to_a_bound() {
        let seconds = |(pages, failures)| pause(Duration::from_secs(30), pages, failures).as_secs();
        assert_eq!([(1, 0), (4, 0), (1, 1), (1, 4), (1, 900), (20, 3)].map(seconds), [30, 120, 60, 300, 300, 600]);
    }
}
