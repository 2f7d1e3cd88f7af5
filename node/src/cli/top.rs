//! `kuorum top`: the largest prefixes, the busiest prefixes, and the busiest callers.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use kuorum_net::channel::AuthChannel;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{
    CallCounts, CallerName, Child, ChildrenRequest, ChildrenResponse, TopCaller, TopPrefix, TopRequest, TopResponse,
};
use serde_json::{Value, json};
use tonic::{Response, Status};

use super::access::ClusterFlags;
use super::usage;
use crate::client::output::{self, OutputFormat, key_text};
use crate::client::units::{self, size_text, time_text};

const WINDOW_MAX: Duration = Duration::from_secs(300);
/// Longer names are cut in tables, and whole in JSON.
const NAME_CHARS_MAX: usize = 200;

#[derive(Args, Debug)]
pub(super) struct TopArgs {
    /// Look only below this prefix. Write bytes as hex:00ff.
    #[arg(value_parser = |text: &str| usage::prefix("PREFIX", text))]
    prefix: Option<Bytes>,
    /// How many levels below the prefix to show, up to 8. A level ends at a slash.
    #[arg(long, value_name = "LEVELS", default_value = "2", value_parser = clap::value_parser!(u32).range(1..=8))]
    depth: u32,
    /// The rows of each table, up to 100.
    #[arg(long, value_name = "ROWS", default_value = "10", value_parser = clap::value_parser!(u32).range(1..=100))]
    limit: u32,
    /// How far back calls are counted, up to 5m.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = window)]
    window: Duration,
    /// The output format.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

fn window(text: &str) -> Result<Duration, &'static str> {
    Some(units::seconds(text)?).filter(|window| *window <= WINDOW_MAX).ok_or("expected at most 5m")
}

pub(super) fn execute(TopArgs { prefix, depth, limit, window, output, cluster }: TopArgs) -> Result<()> {
    let window_s = u32::try_from(window.as_secs())?;
    let request = TopRequest { prefix: prefix.unwrap_or_default(), depth, window_s, limit };
    let (large, top) = cluster.call_upgraded("this command", async |service| {
        // First, so that it does not count the calls below.
        let top = MonitorClient::new(service.clone()).top(request.clone()).await?.into_inner();
        Ok(Response::new((largest(service, &request).await?, top)))
    })?;
    match output {
        OutputFormat::Json => output::json(&as_json(&large, &top)),
        OutputFormat::Table => show(&large, &top),
    }
    if !top.missing.is_empty() {
        output::say(&format!("The calls to these members are missing: {}. See kuorum status.", top.missing.join(", ")));
    }
    Ok(())
}

/// The largest prefixes of all levels, with the keys of the first. A child is never larger than its parent, so only the rows
/// that are kept need to be opened.
async fn largest(service: AuthChannel, request: &TopRequest) -> Result<ChildrenResponse, Status> {
    let mut client = KeysClient::new(service);
    let below = |prefix: Bytes| ChildrenRequest { prefix, limit: request.limit, largest: true, start: Bytes::new() };
    let mut all = client.children(below(request.prefix.clone())).await?.into_inner();
    let mut level = all.children.clone();
    for _ in 1..request.depth {
        let mut next = Vec::new();
        for parent in level.into_iter().filter(|child| child.is_prefix && all.children.contains(child)) {
            let children = client.children(below(parent.name)).await?.into_inner().children;
            next.extend(children.into_iter().filter(|child| child.is_prefix));
        }
        all.children.extend(next.iter().cloned());
        all.children.sort_by_key(|child| Reverse(child.bytes));
        all.children.truncate(request.limit as usize);
        level = next;
    }
    Ok(all)
}

fn show(large: &ChildrenResponse, top: &TopResponse) {
    let share = |part: u64, whole: u64| format!("{}%", (part * 100 + whole / 2) / whole.max(1));
    output::line(&format!("Largest, of {} keys with {}", large.keys, size_text(large.bytes)));
    let row = |it: &Child| vec![size_text(it.bytes), share(it.bytes, large.bytes), it.keys.to_string(), name(&it.name)];
    table(&["SIZE", "SHARE", "KEYS", "PREFIX OR KEY"], large.children.iter().map(row).collect());

    let (total, span_ms) = (top.total.unwrap_or_default(), top.span_ms.max(1));
    let rate = |count: u64| {
        let tenths = (count * 10_000 + span_ms / 2) / span_ms;
        if tenths == 0 && count > 0 { "<0.1".to_owned() } else { format!("{}.{}", tenths / 10, tenths % 10) }
    };
    let row = |counts: Option<CallCounts>, name: String| {
        let CallCounts { calls, reads, writes, written_bytes } = counts.unwrap_or_default();
        let written = size_text(written_bytes * 1_000 / span_ms);
        vec![rate(calls), share(calls, total.calls), rate(reads), rate(writes), written, name]
    };
    let headings = |last| ["CALLS/S", "SHARE", "READS/S", "WRITES/S", "WRITTEN/S", last];
    output::line("");
    output::line(&format!("Busiest, of {} calls in the last {}", total.calls, time_text(span_ms / 1_000)));
    table(&headings("PREFIX OR KEY"), top.prefixes.iter().map(|it| row(it.counts, name(&it.name))).collect());
    output::line("");
    output::line("Callers");
    let caller = |it: &TopCaller| row(it.counts, caller_text(&it.caller.clone().unwrap_or_default()));
    table(&headings("CALLER"), top.callers.iter().map(caller).collect());
}

fn name(key: &[u8]) -> String {
    let text = key_text(key);
    match text.char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None if key.is_empty() => "(all keys)".to_owned(),
        None => text,
    }
}

fn table(headings: &[&str], rows: Vec<Vec<String>>) {
    if rows.is_empty() { output::line("none") } else { output::headed_table(headings, rows.into_iter()) }
}

fn caller_text(CallerName { user, certificate, address }: &CallerName) -> String {
    match (user.as_str(), certificate.as_str()) {
        ("", "") => address.clone(),
        ("", certificate) => format!("CN={certificate} at {address}"),
        (user, _) => format!("{user} at {address}"),
    }
}

fn as_json(large: &ChildrenResponse, top: &TopResponse) -> Value {
    let with_counts = |mut row: Value, counts: Option<CallCounts>| {
        let CallCounts { calls, reads, writes, written_bytes } = counts.unwrap_or_default();
        for (name, count) in [("calls", calls), ("reads", reads), ("writes", writes), ("written_bytes", written_bytes)]
        {
            row[name] = count.into();
        }
        row
    };
    let child = |it: &Child| json!({ "name": key_text(&it.name), "is_prefix": it.is_prefix, "keys": it.keys, "bytes": it.bytes });
    let prefix =
        |it: &TopPrefix| with_counts(json!({ "name": key_text(&it.name), "is_prefix": it.is_prefix }), it.counts);
    let caller = |it: &TopCaller| {
        let CallerName { user, certificate, address } = it.caller.clone().unwrap_or_default();
        with_counts(json!({ "user": user, "certificate": certificate, "address": address }), it.counts)
    };
    json!({
        "keys": large.keys,
        "bytes": large.bytes,
        "largest": Value::from_iter(large.children.iter().map(child)),
        "span_ms": top.span_ms,
        "total": with_counts(json!({}), top.total),
        "busiest": Value::from_iter(top.prefixes.iter().map(prefix)),
        "callers": Value::from_iter(top.callers.iter().map(caller)),
        "missing_members": top.missing,
    })
}
