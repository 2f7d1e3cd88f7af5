//! `kuorum keys log`: the changes of keys by time and prefix, each with the command that undoes exactly it. Which of
//! them was a mistake is for the user to say.
//!
//! A *row*, or [`LogEntry`], is a burst of writes: all of one kind, below one prefix, within a span of revisions.

mod archived;
mod live;

use std::cmp::Reverse;
use std::collections::BTreeSet;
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

const SEVERAL_ROWS: &str = "Undo several rows one by one, the newest first. To undo them in one command, give their \
    lowest --revision, their highest --through, a --prefix that covers all their keys, and --keep-new. If they mix \
    puts and deletes, leave out --puts and --deletes.";
const UNCERTAIN_ROWS: &str =
    "An uncertain row was written at some point between its TIME and UNTIL. Its revisions are exact.";
/// Stands in place of the command for a row whose keys had a lease.
const LEASED_ROW: &str = "(these keys had a lease and may have expired; they can't be restored)";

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
    /// The directory in which --from is restored (default: the system's temporary directory).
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
    /// The rows, the newest first.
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
    /// The last line of the table, which says where the history begins. It ends with the command in `next`.
    text: String,
    /// The command that reads earlier writes from backups.
    next: Option<CommandLine>,
}

/// Runs `kuorum keys log`, on the archive that `--from` names, or else on the live history.
pub(super) fn execute(arguments: &LogArgs, invocation: &Invocation) -> Result<()> {
    let query = Query {
        keys: arguments.keys.resolve()?,
        since: arguments.since,
        is_deletes_only: arguments.deletes,
        limit: usize::try_from(arguments.limit).unwrap_or(usize::MAX),
    };
    let work_dir = arguments.work_dir.as_deref();
    arguments::check_work_dir(work_dir)?;
    arguments::refuse_idle_work_dir(work_dir, &arguments.archive)?;

    let line = &invocation.line;
    let warnings = &Warnings::default();
    let source = ArchiveSource {
        flags: &arguments.archive,
        point_in_time: PointInTime::Newest,
        work_dir,
        live_cluster: None,
        warnings,
    };
    let log = match source.with_history(|history| archived::read(history, &query, line, warnings))? {
        Some(log) => log,
        None => {
            let cluster = Cluster::open(&arguments.connection, invocation)?;
            live::read(&cluster, &query, line).map_err(explain_unimplemented)?
        }
    };

    match arguments.output {
        OutputFormat::Table => log.print(&query),
        OutputFormat::Json => output::json(&log.json(&query.keys, warnings)),
    }
    Ok(())
}

/// Replaces the gRPC error of a server that has no log with advice. Returns any other error unchanged.
fn explain_unimplemented(error: anyhow::Error) -> anyhow::Error {
    if !is_unimplemented(&error) {
        return error;
    }
    anyhow!(
        "the member is an etcd or an older Kuorum, and does not support `kuorum keys log`: name an upgraded member \
         in --endpoints"
    )
}

/// Keeps the `limit` newest entries, sorted by their last revision, the newest first. Returns whether any was removed.
///
/// It picks in turn the entry that ended last and the entry that began last. If only the ends counted, steady traffic
/// would crowd out all other rows.
fn keep_newest(entries: &mut Vec<LogEntry>, limit: usize) -> bool {
    let has_more = entries.len() > limit;
    entries.sort_by_key(|entry| Reverse(entry.last_revision));
    let mut indexes_by_start: Vec<usize> = (0..entries.len()).collect();
    indexes_by_start.sort_by_key(|index| Reverse(entries[*index].first_revision));

    let mut kept = BTreeSet::new();
    for (index_by_end, index_by_start) in indexes_by_start.into_iter().enumerate() {
        for index in [index_by_end, index_by_start] {
            if kept.len() < limit {
                kept.insert(index);
            }
        }
    }

    *entries = kept.into_iter().map(|index| entries[index].clone()).collect();
    has_more
}

impl Log {
    /// Returns the command that undoes a row. `None` for keys with a lease, which no restore writes.
    fn undo_command(&self, keys: &Selection, entry: &LogEntry) -> Option<String> {
        let kinds = match Kind::of(entry) {
            Kind::Leased => return None,
            Kind::Deletes => WriteKinds::Deletes,
            Kind::Puts => WriteKinds::Puts,
            Kind::Both => WriteKinds::Both,
        };
        let keys = match keys {
            Selection::Prefix { .. } if write_count(entry) > 1 => Keys::Below(&entry.common_prefix),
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

    /// Prints the rows as a table, the oldest first, with the notes that explain them.
    fn print(&self, query: &Query) {
        if self.has_more {
            let advice = if query.is_deletes_only { "" } else { ", or pass --deletes" };
            output::line(&format!("There are more rows: raise --limit, or name a longer --prefix{advice}."));
        }

        if self.entries.is_empty() {
            let since = query.since.map(|since| format!(" since {}", date::exact(since))).unwrap_or_default();
            let kind = if query.is_deletes_only { "delete" } else { "write" };
            output::line(&format!("The log has no {kind} of these keys{since}."));
        } else {
            self.print_table(&query.keys);
            output::line("Each command prints the plan that undoes its row.");
        }

        if self.entries.len() > 1 {
            output::line(SEVERAL_ROWS);
        }
        if self.entries.iter().any(|entry| entry.uncertainty_ms > 0) {
            output::line(UNCERTAIN_ROWS);
        }
        output::line(&self.end.text);
        output::warn(&self.warnings);
    }

    /// Prints the headings, and each row with the command that undoes it.
    fn print_table(&self, keys: &Selection) {
        let mut entries: Vec<&LogEntry> = self.entries.iter().collect();
        entries.sort_by_key(|entry| entry.first_revision);

        let headings = ["TIME", "UNTIL", "REVISIONS", "CREATED", "CHANGED", "DELETED", "KEYS"].map(str::to_owned);
        let mut rows = vec![headings.to_vec()];
        rows.extend(entries.iter().copied().map(table_cells));
        let lines = output::table_lines(rows);

        output::line(&lines[0]);
        for (entry, line) in entries.iter().zip(&lines[1..]) {
            output::line(line);
            let command = self.undo_command(keys, entry);
            output::line(&format!("  {}", command.as_deref().unwrap_or(LEASED_ROW)));
        }
    }

    /// Returns the whole log as JSON. Its `command` undoes the row with the most deletes, or the newest of several.
    fn json(&self, keys: &Selection, source_warnings: &Warnings) -> Value {
        let entries: Vec<Value> = self.entries.iter().map(|entry| self.entry_json(keys, entry)).collect();
        let deletes = self.entries.iter().filter(|entry| entry.deleted > 0 && !entry.is_leased);
        let largest_delete = deletes.rev().max_by_key(|entry| entry.deleted);
        let warnings = [source_warnings.to_vec(), self.warnings.clone()].concat();
        json!({
            "entries": entries,
            "more": self.has_more,
            "compact_revision": self.end.compact_revision,
            "oldest_time": known_time(self.end.oldest_ms),
            "command": largest_delete.and_then(|entry| self.undo_command(keys, entry)),
            "earlier_command": self.end.next.as_ref().map(ToString::to_string),
            "warnings": warnings,
        })
    }

    fn entry_json(&self, keys: &Selection, entry: &LogEntry) -> Value {
        json!({
            "first_revision": entry.first_revision,
            "last_revision": entry.last_revision,
            "first_time": known_time(entry.first_ms),
            "last_time": known_time(entry.last_ms),
            "earliest_time": known_time(earliest_ms(entry)),
            "uncertain": entry.uncertainty_ms > 0,
            "created": entry.created,
            "changed": entry.changed,
            "deleted": entry.deleted,
            "common_prefix": key_text(&entry.common_prefix),
            "leased": entry.is_leased,
            "command": self.undo_command(keys, entry),
        })
    }
}

/// Formats a Unix time for JSON. Returns `None` for 0, which means unknown.
fn known_time(at_ms: u64) -> Option<String> {
    (at_ms > 0).then(|| date::exact(at_ms))
}

/// Returns the earliest time at which a row may have begun, or 0 if that is unknown.
fn earliest_ms(entry: &LogEntry) -> u64 {
    entry.first_ms.saturating_sub(entry.uncertainty_ms)
}

fn write_count(entry: &LogEntry) -> u64 {
    entry.created + entry.changed + entry.deleted
}

/// Returns the cells of a row, in the order of the table's headings.
fn table_cells(entry: &LogEntry) -> Vec<String> {
    let first = time_cell(earliest_ms(entry));
    let mut until = until_cell(&first, time_cell(entry.last_ms));
    if entry.uncertainty_ms > 0 {
        until += " (uncertain)";
    }

    let wildcard = if write_count(entry) > 1 { "*" } else { "" };
    let keys = format!("{}{wildcard}", key_text(&entry.common_prefix));
    let LogEntry { created, changed, deleted, .. } = *entry;
    vec![first, until, revisions_text(entry), created.to_string(), changed.to_string(), deleted.to_string(), keys]
}

fn time_cell(at_ms: u64) -> String {
    if at_ms == 0 { "unknown".to_owned() } else { date::text(at_ms) }
}

/// Shortens a row's last time: to nothing if it equals the first, and to the time of day if the date is the same.
fn until_cell(first: &str, last: String) -> String {
    if first == last {
        return String::new();
    }
    match (first.split_once('T'), last.split_once('T')) {
        (Some((first_day, _)), Some((last_day, time))) if first_day == last_day => time.to_owned(),
        _ => last,
    }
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
