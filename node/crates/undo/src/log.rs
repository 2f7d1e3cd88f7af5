//! `kuorum keys log`: the changes of keys by time and prefix, each with the command that undoes exactly it. Which of
//! them was a mistake is for the user to say.

mod archived;
mod live;

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::Args;
use kuorum_base::clock::date;
use kuorum_base::command::{Command, Keys, KeysRestore, PastPoint, WriteKinds};
use kuorum_client::access::ClusterFlags;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::positive;
use kuorum_proto::kuorum::v1::LogEntry;
use kuorum_store::bursts::Kind;
use serde_json::{Value, json};

use super::Invocation;
use super::archive::{ArchiveFlags, ArchiveSource};
use super::arguments::{self, KeyFlags, PointInTime, Selection};
use super::cluster::Cluster;
use super::command::CommandLine;
use super::source::{Warnings, is_unimplemented};

const SEVERAL_ROWS: &str = "Undo several rows one by one, the newest first. For one plan, give their lowest \
    --revision, their highest --through, a --prefix that has all, and --keep-new. If the rows differ in kind, leave \
    out --puts and --deletes.";
const UNCERTAIN_ROWS: &str = "An uncertain row was written somewhere between its two times. Its revisions are exact.";

#[derive(Args, Debug)]
pub(crate) struct LogArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Show only writes after a time, such as 2026-12-19T18:20:00Z or '10m ago'.
    #[arg(long, value_name = "TIME", value_parser = arguments::time)]
    since: Option<u64>,
    /// Show only deletes.
    #[arg(long)]
    deletes: bool,
    /// Show this many of the newest rows.
    #[arg(long, value_name = "N", default_value = "20", value_parser = positive)]
    limit: u64,
    /// The directory for the scratch data of --from (default: the system's temporary directory).
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// The output format.
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    archive: ArchiveFlags,
    #[command(flatten)]
    connection: ClusterFlags,
}

/// The rows that the user asks for.
#[derive(Clone)]
struct Query {
    keys: Selection,
    since: Option<u64>,
    is_deletes_only: bool,
    limit: usize,
}

struct Log {
    /// The newest first.
    entries: Vec<LogEntry>,
    /// Whether `--limit` has left out entries.
    has_more: bool,
    end: End,
    warnings: Vec<String>,
    /// The command that reads the same source.
    line: CommandLine,
}

/// The oldest part of the history that was read.
struct End {
    /// Writes up to this revision are not listed. 0 if the history is whole.
    compact_revision: i64,
    oldest_ms: u64,
    /// For people. It ends with `next`.
    text: String,
    /// The command that reads earlier writes from backups.
    next: Option<CommandLine>,
}

pub(super) fn execute(arguments: &LogArgs, invocation: &Invocation) -> Result<()> {
    let LogArgs { since, deletes, limit, work_dir, archive, .. } = arguments;
    let limit = usize::try_from(*limit).unwrap_or(usize::MAX);
    let query = Query { keys: arguments.keys.resolve()?, since: *since, is_deletes_only: *deletes, limit };
    arguments::check_work_dir(work_dir.as_deref())?;
    arguments::refuse_idle_work_dir(work_dir.as_deref(), archive)?;
    let (line, warnings) = (&invocation.line, &Warnings::default());
    let source = ArchiveSource {
        flags: archive,
        point_in_time: PointInTime::Newest,
        work_dir: work_dir.as_deref(),
        live_cluster: None,
        warnings,
    };
    let log = match source.with_history(|history| archived::read(history, &query, line, warnings))? {
        Some(log) => log,
        None => {
            live::read(&Cluster::open(&arguments.connection, invocation)?, &query, line).map_err(explain_missing)?
        }
    };
    match arguments.output {
        OutputFormat::Table => log.print(&query),
        OutputFormat::Json => output::json(&log.json(&query.keys, warnings)),
    }
    Ok(())
}

fn explain_missing(error: anyhow::Error) -> anyhow::Error {
    match is_unimplemented(&error) {
        true => {
            anyhow!("the member is an etcd or an older Kuorum, and lacks the calls for log: name an upgraded member")
        }
        false => error,
    }
}

/// Takes turns between the entries that have ended last and those that have begun last. By their ends alone, steady
/// traffic would crowd out all else. Returns whether any entry went.
fn keep_newest(entries: &mut Vec<LogEntry>, limit: usize) -> bool {
    let has_more = entries.len() > limit;
    entries.sort_by_key(|entry| Reverse(entry.last_revision));
    let mut by_start = Vec::from_iter(0..entries.len());
    by_start.sort_by_key(|at| Reverse(entries[*at].first_revision));
    let mut seen = HashSet::new();
    let turns = by_start.into_iter().enumerate().flat_map(|(by_end, by_start)| [by_end, by_start]);
    let kept = BTreeSet::from_iter(turns.filter(|at| seen.insert(*at)).take(limit));
    *entries = kept.into_iter().map(|at| entries[at].clone()).collect();
    has_more
}

impl Log {
    /// `None` for keys with a lease, which no restore writes.
    fn command(&self, keys: &Selection, entry: &LogEntry) -> Option<String> {
        let kinds = match Kind::of(entry) {
            Kind::Leased => return None,
            Kind::Deletes => WriteKinds::Deletes,
            Kind::Puts => WriteKinds::Puts,
            Kind::Both => WriteKinds::Both,
        };
        let keys = match keys {
            Selection::Prefix { .. } if entry.created + entry.changed + entry.deleted > 1 => {
                Keys::Below(&entry.common_prefix)
            }
            Selection::Key(_) | Selection::Prefix { .. } => Keys::One(&entry.common_prefix),
        };
        let restore = KeysRestore {
            keys,
            point: PastPoint::Revision(entry.first_revision - 1),
            through: Some((entry.last_revision, kinds)),
            overwrites: false,
            deletes_new: false,
            rest: &self.line.source_words(),
        };
        Some(Command::KeysRestore(restore).to_string())
    }

    fn print(&self, query: &Query) {
        if self.has_more {
            let advice = if query.is_deletes_only { "" } else { ", or pass --deletes" };
            output::line(&format!("There are more rows: raise --limit, or name a longer --prefix{advice}."));
        }
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_by_key(|entry| entry.first_revision);
        if entries.is_empty() {
            let since = query.since.map_or_else(String::new, |since| format!(" since {}", date::exact(since)));
            let kind = if query.is_deletes_only { "delete" } else { "write" };
            output::line(&format!("The log has no {kind} of these keys{since}."));
        } else {
            let headings = ["TIME", "UNTIL", "REVISIONS", "CREATED", "CHANGED", "DELETED", "KEYS"].map(str::to_owned);
            let rows = std::iter::once(headings.to_vec()).chain(entries.iter().copied().map(row));
            let lines = output::table_lines(rows.collect());
            output::line(&lines[0]);
            for (entry, line) in entries.iter().zip(&lines[1..]) {
                output::line(line);
                let leased = || "(these had a lease, as in an expiry, and can't return)".to_owned();
                output::line(&format!("  {}", self.command(&query.keys, entry).unwrap_or_else(leased)));
            }
            output::line("Each command prints the plan that undoes its row.");
        }
        if entries.len() > 1 {
            output::line(SEVERAL_ROWS);
        }
        if entries.iter().any(|entry| entry.uncertainty_ms > 0) {
            output::line(UNCERTAIN_ROWS);
        }
        output::line(&self.end.text);
        output::warn(&self.warnings);
    }

    fn json(&self, keys: &Selection, source_warnings: &Warnings) -> Value {
        let time = |at_ms: u64| (at_ms > 0).then(|| date::exact(at_ms));
        let entry = |entry: &LogEntry| {
            json!({
                "first_revision": entry.first_revision,
                "last_revision": entry.last_revision,
                "first_time": time(entry.first_ms),
                "last_time": time(entry.last_ms),
                "earliest_time": time(earliest_ms(entry)),
                "uncertain": entry.uncertainty_ms > 0,
                "created": entry.created,
                "changed": entry.changed,
                "deleted": entry.deleted,
                "common_prefix": key_text(&entry.common_prefix),
                "leased": entry.is_leased,
                "command": self.command(keys, entry),
            })
        };
        let deletes = self.entries.iter().filter(|entry| entry.deleted > 0 && !entry.is_leased);
        let largest_delete = deletes.rev().max_by_key(|entry| entry.deleted);
        json!({
            "entries": Vec::from_iter(self.entries.iter().map(entry)),
            "more": self.has_more,
            "compact_revision": self.end.compact_revision,
            "oldest_time": time(self.end.oldest_ms),
            "command": largest_delete.and_then(|entry| self.command(keys, entry)),
            "earlier_command": self.end.next.as_ref().map(ToString::to_string),
            "warnings": ([source_warnings.to_vec(), self.warnings.clone()].concat()),
        })
    }
}

/// The earliest time at which a row may have begun. 0 if it is unknown.
fn earliest_ms(entry: &LogEntry) -> u64 {
    entry.first_ms.saturating_sub(entry.uncertainty_ms)
}

fn row(entry: &LogEntry) -> Vec<String> {
    let [first, last] = [earliest_ms(entry), entry.last_ms].map(|at_ms| match at_ms {
        0 => "unknown".to_owned(),
        _ => date::text(at_ms),
    });
    let mut until = match (first.split_once('T'), last.split_once('T')) {
        _ if first == last => String::new(),
        (Some((first_day, _)), Some((day, time))) if first_day == day => time.to_owned(),
        _ => last.clone(),
    };
    if entry.uncertainty_ms > 0 {
        until += " (uncertain)";
    }

    let LogEntry { created, changed, deleted, .. } = *entry;
    let keys = format!("{}{}", key_text(&entry.common_prefix), if created + changed + deleted > 1 { "*" } else { "" });
    vec![first, until, revisions_text(entry), created.to_string(), changed.to_string(), deleted.to_string(), keys]
}

fn revisions_text(&LogEntry { first_revision, last_revision, .. }: &LogEntry) -> String {
    if first_revision == last_revision {
        first_revision.to_string()
    } else {
        format!("{first_revision}-{last_revision}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_rows_are_neither_hidden_nor_all_that_is_shown() {
        let row = |(first_revision, last_revision)| LogEntry { first_revision, last_revision, ..LogEntry::default() };
        let mut entries = [(2, 99), (3, 98), (4, 97), (50, 50), (40, 41), (30, 30)].map(row).to_vec();
        assert!(keep_newest(&mut entries, 4));
        assert_eq!(entries, [(2, 99), (3, 98), (50, 50), (40, 41)].map(row));
    }
}
