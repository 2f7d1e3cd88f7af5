//! `kuorum keys log`: when keys were written, from the live history. It ends with the command that undoes the likely
//! mistake.

mod undo;

use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use kuorum_api::service::keys::bursts;
use kuorum_base::clock::date;
use kuorum_base::progress::Progress;
use kuorum_client::access::ClusterFlags;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::positive;
use kuorum_client::usage::UsageError;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::{HistoryRequest, LogEntry, LogRequest, MomentRequest, MomentResponse};
use kuorum_proto::mvccpb::event::EventType;
use serde_json::{Value, json};

use self::undo::Undo;
use super::Invocation;
use super::arguments::{self, KeyFlags, Selection};
use super::cluster::{self, Cluster};
use super::source::{is_unimplemented, moment};

/// The most entries that a member returns in one page.
const PAGE_ENTRIES_MAX: u32 = 1_000;

#[derive(Args, Debug)]
pub(crate) struct LogArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Show only writes after a time, such as 2026-12-19T18:20:00Z or '10m ago'.
    #[arg(long, value_name = "TIME", value_parser = arguments::time)]
    since: Option<u64>,
    /// Show only requests that deleted a key.
    #[arg(long)]
    deletes: bool,
    /// Show this many rows, the newest first.
    #[arg(long, value_name = "N", default_value = "20", value_parser = positive)]
    limit: u64,
    /// Declared only to be refused with advice.
    #[arg(long, hide = true)]
    from: Option<PathBuf>,
    /// The output format.
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    connection: ClusterFlags,
}

pub(super) fn execute(arguments: &LogArgs, invocation: &Invocation) -> Result<()> {
    let selection = arguments.keys.resolve()?;
    if arguments.from.is_some() {
        let text =
            "log reads only the live history: leave out --from, or compare a backup with `kuorum keys diff --from`";
        bail!(UsageError(text.to_owned()));
    }
    let cluster = Cluster::open(&arguments.connection, invocation)?;
    let log = read(&cluster, &selection, arguments).map_err(|error| match is_unimplemented(&error) {
        true => {
            anyhow!("the member is an etcd or an older Kuorum, and lacks the calls for log: name an upgraded member")
        }
        false => error,
    })?;
    let restore = invocation.line.keys_and_connection().renamed("restore");
    let undos = undo::of(&cluster, &selection, &log.entries, &restore)?;
    match arguments.output {
        OutputFormat::Table => log.print(arguments, &undos),
        OutputFormat::Json => output::json(&log.json(undos.last())),
    }
    Ok(())
}

struct Log {
    /// The newest first.
    entries: Vec<LogEntry>,
    /// Whether `--limit` has left out entries.
    has_more: bool,
    /// The revision of `--since`, or 0.
    after: i64,
    /// The state of the history after the read.
    history: MomentResponse,
}

fn read(cluster: &Cluster, selection: &Selection, arguments: &LogArgs) -> Result<Log> {
    let start = moment(cluster, MomentRequest { at_ms: arguments.since.map_or(0, |since| since.max(1)), revision: 0 })?;
    if let Some(since) = arguments.since.filter(|since| *since > start.now_ms) {
        bail!(
            "--since {} is in the future: the member's clock is at {}",
            date::exact(since),
            date::exact(start.now_ms)
        );
    }
    let reader = LogReader {
        cluster,
        after: arguments.since.map_or(0, |_| start.revision),
        start,
        is_deletes_only: arguments.deletes,
        limit: usize::try_from(arguments.limit).unwrap_or(usize::MAX),
    };
    let mut entries = match selection {
        Selection::Key(key) => reader.versions(key)?,
        Selection::Prefix { prefix, .. } => reader.bursts(prefix)?,
    };
    let has_more = entries.len() > reader.limit;
    entries.truncate(reader.limit);
    Ok(Log { entries, has_more, after: reader.after, history: moment(cluster, MomentRequest::default())? })
}

/// Reads until it has more than `limit` entries, or the history ends.
struct LogReader<'a> {
    cluster: &'a Cluster,
    start: MomentResponse,
    after: i64,
    is_deletes_only: bool,
    limit: usize,
}

impl LogReader<'_> {
    fn bursts(&self, prefix: &Bytes) -> Result<Vec<LogEntry>> {
        let newest = self.start.current_revision;
        let total = (newest - self.after.max(self.start.compact_revision)).unsigned_abs();
        let mut progress = Progress::of_items("reading revisions", total);
        let mut entries = Vec::new();
        let mut request = LogRequest {
            prefix: prefix.clone(),
            revision: newest,
            after_revision: self.after,
            limit: PAGE_ENTRIES_MAX,
            deletes_only: self.is_deletes_only,
        };
        loop {
            let page = self.cluster.call(async |service| KeysClient::new(service).log(request.clone()).await)?;
            bursts::append_page(&mut entries, page.entries);
            request.revision = page.next_revision;
            if request.revision == 0
                || (entries.len() > self.limit && !self.has_open_deletes(&entries, request.revision)?)
            {
                return Ok(entries);
            }
            progress.set((newest - request.revision).unsigned_abs());
        }
    }

    /// Whether a shown burst of deletes may continue at the next revision. Its first revision would then undo only a
    /// part.
    fn has_open_deletes(&self, entries: &[LogEntry], next: i64) -> Result<bool> {
        match entries.iter().rposition(|entry| entry.deleted > 0) {
            Some(oldest) if oldest < self.limit => Ok(bursts::may_reach(&entries[oldest], next, self.time_of(next)?)),
            Some(_) | None => Ok(false),
        }
    }

    /// An entry for each write of one key.
    fn versions(&self, key: &Bytes) -> Result<Vec<LogEntry>> {
        let newest = self.start.current_revision;
        let mut progress = Progress::of_items("reading versions", 0);
        let mut entries = Vec::new();
        let mut request = HistoryRequest { key: key.clone(), revision: newest, limit: PAGE_ENTRIES_MAX };
        let client = |service| KeysClient::new(service).max_decoding_message_size(usize::MAX);
        while request.revision > self.after && entries.len() <= self.limit {
            let page = match self.cluster.call(async |service| client(service).history(request.clone()).await) {
                Err(error) if cluster::refusal(&error).is_some_and(cluster::is_compacted) => break,
                page => page?,
            };
            for event in page.events {
                let is_delete = event.r#type() == EventType::Delete;
                let kv = event.kv.unwrap_or_default();
                let is_wanted =
                    kv.mod_revision > self.after.max(page.compact_revision) && (is_delete || !self.is_deletes_only);
                progress.add(1);
                if !is_wanted || entries.len() > self.limit {
                    continue;
                }
                let at_ms = self.time_of(kv.mod_revision)?;
                entries.push(LogEntry {
                    first_revision: kv.mod_revision,
                    last_revision: kv.mod_revision,
                    first_ms: at_ms,
                    last_ms: at_ms,
                    created: u64::from(kv.version == 1),
                    changed: u64::from(kv.version > 1),
                    deleted: u64::from(is_delete),
                    common_prefix: key.clone(),
                });
            }
            request.revision = page.next_revision;
        }
        Ok(entries)
    }

    /// 0 if it is unknown.
    fn time_of(&self, revision: i64) -> Result<u64> {
        Ok(moment(self.cluster, MomentRequest { at_ms: 0, revision })?.at_ms)
    }
}

impl Log {
    fn print(&self, arguments: &LogArgs, undos: &[Undo]) {
        if self.entries.is_empty() {
            let since = arguments.since.map_or_else(String::new, |since| format!(" since {}", date::exact(since)));
            let kind = if arguments.deletes { "delete" } else { "write" };
            output::line(&format!("The live history has no {kind} of these keys{since}."));
        } else {
            let headings = ["TIME", "UNTIL", "REVISIONS", "CREATED", "CHANGED", "DELETED", "KEYS"];
            output::headed_table(&headings, self.entries.iter().map(row));
        }
        if self.has_more {
            let advice = if arguments.deletes { "" } else { ", or pass --deletes" };
            output::line(&format!("There are earlier writes: raise --limit{advice}."));
        }
        output::line(&self.history_text());
        undos.iter().for_each(Undo::print);
    }

    /// Says where the history ends.
    fn history_text(&self) -> String {
        let MomentResponse { compact_revision, oldest_ms, .. } = self.history;
        if compact_revision == 0 {
            return "The live history is complete: nothing is compacted.".to_owned();
        }
        let begins = format!("The live history begins after revision {compact_revision} ({})", date::text(oldest_ms));
        match self.after >= compact_revision {
            true => format!("{begins}."),
            false => format!("{begins}. Earlier writes are only in backups: see `kuorum keys diff --from`."),
        }
    }

    fn json(&self, undo: Option<&Undo>) -> Value {
        let time = |at_ms: u64| (at_ms > 0).then(|| date::exact(at_ms));
        let entry = |entry: &LogEntry| {
            json!({
                "first_revision": entry.first_revision,
                "last_revision": entry.last_revision,
                "first_time": time(entry.first_ms),
                "last_time": time(entry.last_ms),
                "created": entry.created,
                "changed": entry.changed,
                "deleted": entry.deleted,
                "common_prefix": key_text(&entry.common_prefix),
            })
        };
        json!({
            "entries": Vec::from_iter(self.entries.iter().map(entry)),
            "more": self.has_more,
            "compact_revision": self.history.compact_revision,
            "oldest_time": time(self.history.oldest_ms),
            "command": undo.map(|undo| undo.command.to_string()),
            "warnings": undo.map_or(&[][..], |undo| &undo.warnings),
        })
    }
}

fn row(entry: &LogEntry) -> Vec<String> {
    let [first, last] = [entry.first_ms, entry.last_ms].map(|at_ms| match at_ms {
        0 => "unknown".to_owned(),
        _ => date::text(at_ms),
    });
    let until = match (first.split_once('T'), last.split_once('T')) {
        _ if first == last => String::new(),
        (Some((first_day, _)), Some((day, time))) if first_day == day => time.to_owned(),
        _ => last.clone(),
    };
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
