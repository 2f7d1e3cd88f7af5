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
    /// Write the exact bytes of one key's value, to a file or a pipe. Otherwise a value that is not text is shown as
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
    /// Show the values too.
    #[arg(long)]
    values: bool,
    #[command(flatten)]
    past: PastFlags,
}

pub(super) fn list(ListArgs { keys, limit, past }: &ListArgs, invocation: &Invocation) -> Result<()> {
    let selection = keys.resolve()?;
    read(past, invocation, |source| {
        let mut keys = Cursor::new(source.scan(selection.range(), Fields::All))?;
        let mut printer = begin(source, past.output);
        let mut progress = progress("reading");
        let mut count = 0;
        let mut bytes = 0;
        if past.output == OutputFormat::Table && keys.key().is_some() {
            printer.line(&format!("{:>12}  {:>10}  {:5}  KEY", "MOD REVISION", "SIZE", "LEASE"));
        }
        while Some(count) != *limit
            && !printer.is_closed()
            && let Some(key) = keys.key().cloned()
            && let Some(kv) = keys.take(&key)?
        {
            (count, bytes) = (count + 1, bytes + kv.value.len() as u64);
            progress.iter_mut().for_each(|progress| progress.add(pair_bytes(&kv)));
            let size = size_text(kv.value.len() as u64);
            let lease = if kv.lease == 0 { "" } else { "yes" };
            match past.output {
                OutputFormat::Table => {
                    printer.line(&format!("{:>12}  {size:>10}  {lease:5}  {}", kv.mod_revision, key_text(&key)));
                }
                OutputFormat::Json => printer.item(&key_json(&kv)),
            }
        }
        let has_more = keys.key().is_some();
        let summary = match count {
            0 => selection.none_at(source.revision()),
            _ => format!("{}, {}{}", keys_text(count), size_text(bytes), if has_more { ", and more" } else { "" }),
        };
        drop(progress);
        end(printer, past.output, &json!({ "count": count, "more": has_more }), &summary)
    })
}

pub(super) fn get(GetArgs { keys, raw, past }: &GetArgs, invocation: &Invocation) -> Result<()> {
    let selection = keys.resolve()?;
    if *raw && (past.output == OutputFormat::Json || !matches!(selection, Selection::Key(_))) {
        bail!(UsageError("--raw writes the value of one KEY, and no JSON".to_owned()));
    }
    if *raw && io::stdout().is_terminal() {
        bail!(UsageError("--raw does not write to a terminal: redirect the output to a file".to_owned()));
    }
    read(past, invocation, |source| {
        let mut keys = Cursor::new(source.scan(selection.range(), Fields::All))?;
        if keys.key().is_none() {
            bail!("{}; `kuorum keys log` shows when keys were deleted", selection.none_at(source.revision()));
        }
        let mut printer = begin(source, past.output);
        let mut progress = progress("reading");
        let mut count = 0;
        while !printer.is_closed()
            && let Some(key) = keys.key().cloned()
            && let Some(kv) = keys.take(&key)?
        {
            count += 1;
            progress.iter_mut().for_each(|progress| progress.add(pair_bytes(&kv)));
            match past.output {
                OutputFormat::Table if *raw => printer.bytes(&kv.value),
                OutputFormat::Table => {
                    printer.line(&key_text(&key));
                    printer.value("", &kv.value);
                }
                OutputFormat::Json => printer.item(&joined(key_json(&kv), value_json(&kv.value))),
            }
        }
        end(printer, past.output, &json!({ "count": count }), "")
    })
}

pub(super) fn diff(arguments: &DiffArgs, invocation: &Invocation) -> Result<()> {
    let past = &arguments.past;
    let selection = arguments.keys.resolve()?;
    let point_in_time = arguments.past.earlier_point()?;
    refuse_idle_work_dir(past.work_dir.as_deref(), &past.archive)?;
    let cluster = Cluster::open(&past.connection, invocation)?;
    let compare = || compare(&Source::open(past, point_in_time, Some(&cluster))?, &cluster, &selection, arguments);
    compare().map_err(|error| source::point_to_backups(error, &cluster, point_in_time, &invocation.line))
}

fn compare(source: &Source<'_>, cluster: &Cluster, selection: &Selection, arguments: &DiffArgs) -> Result<()> {
    let format = arguments.past.output;
    let current = cluster.revision()?;
    output::warn(origin::check(source, cluster, selection.range())?.map(|other| other.warning).as_slice());
    let mut past = Cursor::new(source.scan(selection.range(), Fields::All))?;
    let mut live = Cursor::new(cluster.scan(selection.range(), ReadAt::Present(current), Fields::All))?;
    let mut printer = begin(source, format);
    let mut progress = progress("comparing");
    let mut deleted = 0_u64;
    let mut changed = 0_u64;
    let mut created = 0_u64;
    let mut unchanged = 0_u64;
    while !printer.is_closed()
        && let Some(key) = first_key([past.key(), live.key()])
    {
        let then = past.take(&key)?;
        let now = live.take(&key)?;
        progress.iter_mut().for_each(|progress| progress.add(then.iter().chain(&now).map(pair_bytes).sum()));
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
        if format == OutputFormat::Json {
            let side = |kv: &KeyValue| match arguments.values {
                true => joined(metadata_json(kv), value_json(&kv.value)),
                false => metadata_json(kv),
            };
            let then = then.as_ref().map(side);
            let now = now.as_ref().map(side);
            printer.item(&json!({ "key": key_text(&key), "change": change, "then": then, "now": now }));
            continue;
        }
        let lease = if then.iter().chain(&now).any(|kv| kv.lease != 0) { "  (lease)" } else { "" };
        printer.line(&format!("{change}  {}{lease}", key_text(&key)));
        for (indent, kv) in [("  - ", then), ("  + ", now)].into_iter().filter(|_| arguments.values) {
            kv.iter().for_each(|kv| printer.value(indent, &kv.value));
        }
    }
    drop(progress);
    let counts = json!({
        "current_revision": current, "deleted": deleted, "changed": changed, "created": created, "unchanged": unchanged,
    });
    let summary = format!(
        "By revision {current}: {deleted} deleted, {changed} changed, {created} created, {unchanged} unchanged"
    );
    end(printer, format, &counts, &summary)
}

/// Runs a command that needs the cluster only for its history.
fn read(past: &PastFlags, invocation: &Invocation, show: impl FnOnce(&Source<'_>) -> Result<()>) -> Result<()> {
    let point_in_time: PointInTime = past.point_in_time()?;
    refuse_idle_work_dir(past.work_dir.as_deref(), &past.archive)?;
    if past.archive.from.is_some() {
        return show(&Source::open(past, point_in_time, None)?);
    }
    let cluster = Cluster::open(&past.connection, invocation)?;
    let shown = Source::open(past, point_in_time, Some(&cluster)).and_then(|source| show(&source));
    shown.map_err(|error| source::point_to_backups(error, &cluster, point_in_time, &invocation.line))
}

/// Says which moment was chosen. That goes to standard error, so that standard output has only keys.
fn begin(source: &Source<'_>, format: OutputFormat) -> Printer {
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

fn end(mut printer: Printer, format: OutputFormat, counts: &Value, summary: &str) -> Result<()> {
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

/// A bar would be drawn across the keys, if they go to the terminal too.
fn progress(step: &'static str) -> Option<Progress> {
    (!io::stdout().is_terminal()).then(|| Progress::new(step, 0))
}

pub(super) fn pair_bytes(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

fn key_json(kv: &KeyValue) -> Value {
    joined(json!({ "key": key_text(&kv.key) }), metadata_json(kv))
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

/// The fields of two objects.
fn joined(first: Value, second: Value) -> Value {
    let fields = |object| if let Value::Object(fields) = object { fields } else { unreachable!("both are objects") };
    Value::Object(fields(first).into_iter().chain(fields(second)).collect())
}
