//! A simulation as tables with sparklines.

use kuorum_client::output;
use kuorum_client::units::size_text;
use kuorum_policy::plugin_simulator::{AlarmLevel, EventKind, Report, Sample, SimulatedBackup, Tally};

use super::Outcome;
use super::units::{span_text, time_text};
use crate::test_run::shortened;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// The characters of a sparkline. Over 30 days, each covers half a day.
const COLUMNS: u64 = 60;
/// The chains of backups that are listed.
const CHAINS_MAX: usize = 40;

/// A line of the first table: its name, its value in a sample, and the text of a value.
type Series = (&'static str, fn(&Sample) -> u64, fn(u64) -> String);

const OF_THE_STORE: [Series; 5] = [
    ("writes/s", |sample| sample.writes_per_s.into(), |count| count.to_string()),
    ("history kept", |sample| sample.history_ms, span_text),
    ("size", |sample| sample.db_bytes, size_text),
    ("size in use", |sample| sample.in_use_bytes, size_text),
    ("alarms", |sample| sample.alarm as u64, alarm_text),
];
const OF_BACKUPS: [Series; 4] = [
    ("restore points", |sample| sample.restore_points, |count| count.to_string()),
    ("age of the oldest", |sample| sample.oldest_restore_point_age_ms, span_text),
    ("age of the newest", |sample| sample.newest_restore_point_age_ms, span_text),
    ("size of backups", |sample| sample.backup_bytes, size_text),
];

pub(super) fn print(outcome: &Outcome<'_>) {
    let report = &outcome.report;
    output::line(&outcome.title());
    output::line(&format!("load: {}", outcome.load));
    output::line("");
    let series = OF_THE_STORE.iter().chain(OF_BACKUPS.iter().filter(|_| outcome.has_backups()));
    output::headed_table(&["", "OVER TIME", "PEAK", "LATELY"], series.map(|series| series_row(report, series)));
    let (held_back, happened): (Vec<&Tally>, _) =
        report.totals.iter().partition(|tally| tally.first.what == EventKind::HeldBack);
    output::line("");
    if happened.is_empty() {
        output::line("nothing happened: the plugin changed nothing");
    } else {
        let rows = happened.iter().map(|tally| tally_row(report, tally, Some(kind_text(tally.first.what))));
        output::headed_table(&["WHAT HAPPENED", "TIMES", "FIRST", "LAST", "THE FIRST TIME"], rows);
    }
    output::line("");
    if held_back.is_empty() {
        output::line("the host held back nothing");
    } else {
        let rows = held_back.iter().map(|tally| tally_row(report, tally, None));
        output::headed_table(&["TIMES", "FIRST", "LAST", "HELD BACK BY THE HOST, AND WHY"], rows);
    }
    if outcome.has_backups() {
        output::line("");
        print_chains(report);
    }
    if report.state_changes > 0 {
        output::line("");
        output::line(&format!("the state changed in {} of {} calls", report.state_changes, report.calls));
    }
    for (kind, state) in &report.states {
        output::line(&output::sanitize(&format!("the {kind} state at the end: {}", shortened(&state.to_string()))));
    }
    for note in notes(report) {
        output::line(&note);
    }
}

fn series_row(report: &Report, (name, value, text): &Series) -> Vec<String> {
    let peak = report.series.iter().map(value).max().unwrap_or(0);
    let full = if *name == "alarms" { AlarmLevel::Nospace as u64 } else { peak.max(1) };
    let duration_ms = (report.end_ms - report.start_ms).max(1);
    let mut samples = report.series.iter().peekable();
    let mut line = String::new();
    let mut last = 0;
    for column in 1..=COLUMNS {
        let until_ms = report.start_ms + duration_ms * column / COLUMNS;
        let within = std::iter::from_fn(|| samples.next_if(|sample| sample.at_ms <= until_ms));
        last = within.map(value).max().unwrap_or(last);
        let bar = (u128::from(last) * (BARS.len() as u128 - 1)).div_ceil(full.into());
        line.push(BARS[usize::try_from(bar).expect("no value is above the peak")]);
    }
    vec![(*name).to_owned(), line, text(peak), text(report.series.last().map_or(0, value))]
}

fn tally_row(report: &Report, tally: &Tally, name: Option<&str>) -> Vec<String> {
    let after = |at_ms: u64| format!("+{}", span_text(at_ms - report.start_ms));
    let cells = [tally.count.to_string(), after(tally.first.at_ms), after(tally.last_ms), tally.first.text.clone()];
    name.map(str::to_owned).into_iter().chain(cells).collect()
}

/// Lists what can be restored at the end.
fn print_chains(report: &Report) {
    // The full backup, the last one, and the number and size of all. The end of a chain is taken before the next full
    // backup.
    let mut chains: Vec<(&SimulatedBackup, &SimulatedBackup, u64, u64)> = Vec::new();
    for backup in report.backups.iter().filter(|backup| backup.deleted_ms.is_none()) {
        match chains.last_mut().filter(|_| backup.base.is_some()) {
            Some((_, last, count, bytes)) => {
                (*last, *count, *bytes) = (backup, *count + 1, bytes.saturating_add(backup.bytes))
            }
            None => chains.push((backup, backup, 1, backup.bytes)),
        }
    }
    if chains.is_empty() {
        return output::line("at the end there is no backup");
    }
    let rows = chains.iter().rev().take(CHAINS_MAX).map(|(full, last, count, bytes)| {
        let until = if *count > 1 { time_text(last.taken_ms) } else { String::new() };
        vec![time_text(full.taken_ms), until, count.to_string(), size_text(*bytes)]
    });
    output::headed_table(&["RESTORABLE AT THE END", "UNTIL", "BACKUPS", "SIZE"], rows);
    if chains.len() > CHAINS_MAX {
        output::line(&format!("and {} older chains: see --output json", chains.len() - CHAINS_MAX));
    }
}

fn notes(report: &Report) -> impl Iterator<Item = String> {
    let Report { refused_writes, writes, assumed_failures, keeps_state, .. } = *report;
    let notes = [
        (refused_writes > 0, format!("{refused_writes} of {} writes were refused", writes + refused_writes)),
        (
            assumed_failures > 0,
            format!("{assumed_failures} calls were skipped and counted as failed, since the calls before them failed"),
        ),
        (
            keeps_state,
            "the plugin keeps state between calls in its memory, but a member starts a new instance for each call: \
             return the data as the plugin's state"
                .to_owned(),
        ),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| format!("note: {note}"))
}

fn alarm_text(level: u64) -> String {
    let names = [(AlarmLevel::Warn, "warn"), (AlarmLevel::Nospace, "NOSPACE")];
    names.into_iter().find(|(known, _)| *known as u64 == level).map_or("none", |(_, name)| name).to_owned()
}

pub(super) fn kind_text(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Compaction => "compaction",
        EventKind::AutoCompaction => "auto-compaction",
        EventKind::Defragmentation => "defragmentation",
        EventKind::WatcherCancelled => "watcher cancelled",
        EventKind::Alarm => "alarm",
        EventKind::Limits => "prefix limits",
        EventKind::WritesRefused => "writes refused",
        EventKind::FullBackup => "full backup",
        EventKind::IncrementalBackup => "incremental backup",
        EventKind::BackupDeleted => "backup deleted",
        EventKind::BackupFailed => "backup failed",
        EventKind::HeldBack => "held back",
        EventKind::Failure => "plugin failed",
        EventKind::Quarantine => "quarantine",
        EventKind::Recovery => "plugin recovered",
        EventKind::Notice => "notice",
        EventKind::NoticeEnded => "notice ended",
    }
}
