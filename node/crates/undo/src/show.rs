//! `kuorum keys list`, `get` and `diff`: the commands that only read.

use std::io::{self, IsTerminal as _};

use anyhow::{Result, bail};
use clap::Args;
use kuorum_base::progress::Progress;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::{positive, size_text};
use kuorum_client::usage::UsageError;
use kuorum_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::Invocation;
use super::arguments::{KeyFlags, PastFlags, PointInTime, Selection, refuse_idle_work_dir};
use super::cluster::{Cluster, Fields, ReadAt};
use super::cursor::{Cursor, first_key};
use super::origin;
use super::printer::{Printer, keys_text, value_json};
use super::source::{self, Source};

#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Stop after this many keys.
    #[arg(long, value_name = "N", value_parser = positive)]
    limit: Option<u64>,
    #[command(flatten)]
    past: PastFlags,
}

#[derive(Args, Debug)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Write the exact bytes of one key's value to a file or a pipe. Without this flag, a binary value is shown as
    /// hex:00ff.
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    past: PastFlags,
}

#[derive(Args, Debug)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Show the old and the new value of each key.
    #[arg(long)]
    values: bool,
    #[command(flatten)]
    past: PastFlags,
}

/// Runs `kuorum keys list`, which prints the keys and their metadata.
pub(super) fn list(ListArgs { keys, limit, past }: &ListArgs, invocation: &Invocation) -> Result<()> {
    let selection = keys.resolve()?;
    with_source(past, invocation, |source| {
        let mut keys = Cursor::new(source.scan(selection.range(), Fields::All))?;
        let mut printer = begin_output(source, past.output);
        let mut progress = progress_bar("reading");
        if past.output == OutputFormat::Table && keys.key().is_some() {
            printer.line(&format!("{:>12}  {:>10}  {:5}  KEY", "MOD REVISION", "SIZE", "LEASE"));
        }

        let mut count = 0;
        let mut bytes = 0;
        while Some(count) != *limit
            && !printer.is_closed()
            && let Some(key) = keys.key().cloned()
            && let Some(kv) = keys.take(&key)?
        {
            count += 1;
            bytes += kv.value.len() as u64;
            if let Some(progress) = &mut progress {
                progress.add(pair_bytes(&kv));
            }

            match past.output {
                OutputFormat::Table => {
                    let size = size_text(kv.value.len() as u64);
                    let lease = if kv.lease == 0 { "" } else { "yes" };
                    printer.line(&format!("{:>12}  {size:>10}  {lease:5}  {}", kv.mod_revision, key_text(&key)));
                }
                OutputFormat::Json => printer.item(&key_json(&kv)),
            }
        }
        drop(progress);

        let has_more = keys.key().is_some();
        let summary = if count == 0 {
            selection.none_at(source.revision())
        } else {
            let more = if has_more { ", and more" } else { "" };
            format!("{}, {}{more}", keys_text(count), size_text(bytes))
        };
        end_output(printer, past.output, &json!({ "count": count, "more": has_more }), &summary)
    })
}

/// Runs `kuorum keys get`, which prints the keys and their values. Fails if there is no such key.
pub(super) fn get(GetArgs { keys, raw, past }: &GetArgs, invocation: &Invocation) -> Result<()> {
    let selection = keys.resolve()?;
    if *raw && (past.output == OutputFormat::Json || !matches!(selection, Selection::Key(_))) {
        let text = "--raw writes the value of one KEY: name a KEY, and leave out --prefix, --all and --output json";
        bail!(UsageError(text.to_owned()));
    }
    if *raw && io::stdout().is_terminal() {
        bail!(UsageError("--raw does not write to a terminal: redirect the output to a file".to_owned()));
    }

    with_source(past, invocation, |source| {
        let mut keys = Cursor::new(source.scan(selection.range(), Fields::All))?;
        if keys.key().is_none() {
            bail!("{}; `kuorum keys log` shows when keys were deleted", selection.none_at(source.revision()));
        }

        let mut printer = begin_output(source, past.output);
        let mut progress = progress_bar("reading");
        let mut count = 0;
        while !printer.is_closed()
            && let Some(key) = keys.key().cloned()
            && let Some(kv) = keys.take(&key)?
        {
            count += 1;
            if let Some(progress) = &mut progress {
                progress.add(pair_bytes(&kv));
            }

            match past.output {
                OutputFormat::Table if *raw => printer.bytes(&kv.value),
                OutputFormat::Table => {
                    printer.line(&key_text(&key));
                    printer.value("", &kv.value);
                }
                OutputFormat::Json => printer.item(&merge_objects(key_json(&kv), value_json(&kv.value))),
            }
        }
        end_output(printer, past.output, &json!({ "count": count }), "")
    })
}

/// Runs `kuorum keys diff`, which compares the keys at an earlier point in time with the live keys.
pub(super) fn diff(arguments: &DiffArgs, invocation: &Invocation) -> Result<()> {
    let past = &arguments.past;
    let selection = arguments.keys.resolve()?;
    let point_in_time = past.earlier_point()?;
    refuse_idle_work_dir(past.work_dir.as_deref(), &past.archive)?;

    let cluster = Cluster::open(&past.connection, invocation)?;
    Source::open(past, point_in_time, Some(&cluster))
        .and_then(|source| compare(&source, &cluster, &selection, arguments))
        .map_err(|error| source::point_to_backups(error, &cluster, point_in_time, &invocation.line))
}

/// Prints each key whose value differs between `source` and the live cluster, and then the counts.
fn compare(source: &Source<'_>, cluster: &Cluster, selection: &Selection, arguments: &DiffArgs) -> Result<()> {
    let format = arguments.past.output;
    let current = cluster.revision()?;
    if let Some(other_cluster) = origin::check(source, cluster, selection.range())? {
        output::warn(&[other_cluster.warning]);
    }

    let mut past = Cursor::new(source.scan(selection.range(), Fields::All))?;
    let mut live = Cursor::new(cluster.scan(selection.range(), ReadAt::Present(current), Fields::All))?;
    let mut printer = begin_output(source, format);
    let mut progress = progress_bar("comparing");
    let mut deleted = 0_u64;
    let mut changed = 0_u64;
    let mut created = 0_u64;
    let mut unchanged = 0_u64;
    while !printer.is_closed()
        && let Some(key) = first_key([past.key(), live.key()])
    {
        let then = past.take(&key)?;
        let now = live.take(&key)?;
        if let Some(progress) = &mut progress {
            progress.add(then.as_ref().map_or(0, pair_bytes) + now.as_ref().map_or(0, pair_bytes));
        }

        let (change, count) = match (&then, &now) {
            (Some(then), Some(now)) if then.value == now.value => {
                unchanged += 1;
                continue;
            }
            (Some(_), Some(_)) => ("changed", &mut changed),
            (Some(_), None) => ("deleted", &mut deleted),
            (None, _) => ("created", &mut created),
        };
        *count += 1;
        Difference { key: &key, change, then, now }.print(&mut printer, arguments);
    }
    drop(progress);

    let counts = json!({
        "current_revision": current, "deleted": deleted, "changed": changed, "created": created, "unchanged": unchanged,
    });
    let summary = format!(
        "By revision {current}: {deleted} deleted, {changed} changed, {created} created, {unchanged} unchanged"
    );
    end_output(printer, format, &counts, &summary)
}

/// A key that was deleted, changed or created since the point in time.
struct Difference<'a> {
    key: &'a [u8],
    change: &'static str,
    then: Option<KeyValue>,
    now: Option<KeyValue>,
}

impl Difference<'_> {
    /// Prints the key as a JSON item or as a line. `--values` adds the old and the new value.
    fn print(&self, printer: &mut Printer, arguments: &DiffArgs) {
        let Self { key, change, then, now } = self;
        if arguments.past.output == OutputFormat::Json {
            let then = then.as_ref().map(|kv| version_json(kv, arguments));
            let now = now.as_ref().map(|kv| version_json(kv, arguments));
            printer.item(&json!({ "key": key_text(key), "change": change, "then": then, "now": now }));
            return;
        }

        let has_lease = [then, now].into_iter().flatten().any(|kv| kv.lease != 0);
        let lease = if has_lease { "  (lease)" } else { "" };
        printer.line(&format!("{change}  {}{lease}", key_text(key)));
        if arguments.values {
            if let Some(then) = then {
                printer.value("  - ", &then.value);
            }
            if let Some(now) = now {
                printer.value("  + ", &now.value);
            }
        }
    }
}

/// Opens the source that the flags name, and calls `show` with it. It connects to the cluster only without `--from`.
fn with_source(past: &PastFlags, invocation: &Invocation, show: impl FnOnce(&Source<'_>) -> Result<()>) -> Result<()> {
    let point_in_time: PointInTime = past.point_in_time()?;
    refuse_idle_work_dir(past.work_dir.as_deref(), &past.archive)?;
    if past.archive.from.is_some() {
        return show(&Source::open(past, point_in_time, None)?);
    }

    let cluster = Cluster::open(&past.connection, invocation)?;
    let shown = Source::open(past, point_in_time, Some(&cluster)).and_then(|source| show(&source));
    shown.map_err(|error| source::point_to_backups(error, &cluster, point_in_time, &invocation.line))
}

/// Prints which point in time is read. For a table that goes to standard error, so that standard output has only keys.
fn begin_output(source: &Source<'_>, format: OutputFormat) -> Printer {
    let mut printer = Printer::new();
    match format {
        OutputFormat::Table => output::say(&format!("At {source}:")),
        OutputFormat::Json => {
            printer.fields(&source.json());
            printer.open_array("keys");
        }
    }
    printer
}

/// Ends JSON with the fields of `counts`, and a table with `summary` on standard error.
fn end_output(mut printer: Printer, format: OutputFormat, counts: &Value, summary: &str) -> Result<()> {
    if format == OutputFormat::Json {
        printer.close_array();
        printer.fields(counts);
        printer.close_object();
    }
    printer.flush()?;

    if format == OutputFormat::Table && !summary.is_empty() && !printer.is_closed() {
        output::say(summary);
    }
    Ok(())
}

/// Starts a progress bar. Returns `None` if the keys go to the terminal, since the bar would be drawn across them.
fn progress_bar(step: &'static str) -> Option<Progress> {
    if io::stdout().is_terminal() { None } else { Some(Progress::new(step, 0)) }
}

/// Returns the size of a key and its value together.
pub(super) fn pair_bytes(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

fn key_json(kv: &KeyValue) -> Value {
    merge_objects(json!({ "key": key_text(&kv.key) }), metadata_json(kv))
}

/// Returns the metadata of a key's version as JSON, with the value if `--values` is given.
fn version_json(kv: &KeyValue, arguments: &DiffArgs) -> Value {
    let metadata = metadata_json(kv);
    if arguments.values { merge_objects(metadata, value_json(&kv.value)) } else { metadata }
}

fn metadata_json(kv: &KeyValue) -> Value {
    json!({
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": (kv.lease != 0).then(|| format!("{:x}", kv.lease)),
        "value_bytes": kv.value.len(),
    })
}

/// Returns a JSON object with the fields of two objects.
fn merge_objects(first: Value, second: Value) -> Value {
    let (Value::Object(mut fields), Value::Object(more_fields)) = (first, second) else {
        unreachable!("both are objects")
    };
    fields.extend(more_fields);
    Value::Object(fields)
}
