//! `kuorum top`: the largest prefixes, the busiest prefixes, callers and methods, the holders of leases, and watchers
//! that lag.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use kuorum_client::access::ClusterFlags;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::{self, size_text, time_text};
use kuorum_client::usage;
use kuorum_net::channel::AuthChannel;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{
    CallCounts, CallerName, Child, ChildrenRequest, ChildrenResponse, LaggingWatcher, LeaseHolder, TopCaller,
    TopMethod, TopPrefix, TopRequest, TopResponse,
};
use serde_json::{Value, json};
use tonic::{Response, Status};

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
    let (large, top) = kuorum_client::block_on(async {
        // First, so that it does not count the calls below.
        let top = async |service| MonitorClient::new(service).top(request.clone()).await;
        let (connection, top) = cluster.open_upgraded("this command", top).await?;
        let large = connection.read(async |_, serializable| {
            let level = ChildrenRequest { limit, largest: true, serializable, ..Default::default() };
            largest(connection.service.clone(), &request, level).await.map(Response::new)
        });
        Ok((large.await?, top))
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

/// The largest prefixes of all levels, with the keys of the first. A child is never larger than its parent, so only the
/// rows that are kept need to be opened.
async fn largest(
    service: AuthChannel,
    request: &TopRequest,
    each: ChildrenRequest,
) -> Result<ChildrenResponse, Status> {
    let mut client = KeysClient::new(service);
    let below = |prefix: Bytes| ChildrenRequest { prefix, ..each.clone() };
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
    let row = |child: &Child| {
        vec![size_text(child.bytes), share(child.bytes, large.bytes), child.keys.to_string(), name(&child.name)]
    };
    table(&["SIZE", "SHARE", "KEYS", "PREFIX OR KEY"], large.children.iter().map(row).collect());

    let total = top.total.unwrap_or_default();
    let span_ms = top.span_ms.max(1);
    let rate = |count: u64| {
        let tenths = (count * 10_000 + span_ms / 2) / span_ms;
        if tenths == 0 && count > 0 { "<0.1".to_owned() } else { format!("{}.{}", tenths / 10, tenths % 10) }
    };
    let row = |counts: Option<CallCounts>, name: String| {
        let CallCounts { calls, reads, writes, written_bytes, errors } = counts.unwrap_or_default();
        let written = size_text(written_bytes * 1_000 / span_ms);
        vec![rate(calls), share(calls, total.calls), rate(reads), rate(writes), written, rate(errors), name]
    };
    let headings = |last| ["CALLS/S", "SHARE", "READS/S", "WRITES/S", "WRITTEN/S", "ERRORS/S", last];
    output::line("");
    output::line(&format!("Busiest, of {} calls in the last {}", total.calls, time_text(span_ms / 1_000)));
    table(
        &headings("PREFIX OR KEY"),
        top.prefixes.iter().map(|prefix| row(prefix.counts, name(&prefix.name))).collect(),
    );
    output::line("");
    output::line("Callers");
    let caller = |caller: &TopCaller| row(caller.counts, caller_text(&caller.caller));
    table(&headings("CALLER"), top.callers.iter().map(caller).collect());
    output::line("");
    output::line("Methods");
    let method = |method: &TopMethod| {
        let errors: Vec<_> = method.errors.iter().map(|error| format!("{} {}", error.count, error.code)).collect();
        vec![rate(method.calls), share(method.calls, total.calls), method.method.clone(), errors.join(", ")]
    };
    table(&["CALLS/S", "SHARE", "METHOD", "ERRORS"], top.methods.iter().map(method).collect());
    output::line("");
    output::line(&if top.leases > 0 { format!("Leases, of {} in all", top.leases) } else { "Leases".to_owned() });
    let holder = |holder: &LeaseHolder| {
        vec![
            holder.leases.to_string(),
            holder.keys.to_string(),
            rate(holder.grants),
            rate(holder.renewals),
            caller_text(&holder.caller),
        ]
    };
    table(&["HOLDS", "KEYS", "GRANTS/S", "RENEWALS/S", "CALLER"], top.lease_holders.iter().map(holder).collect());
    output::line("");
    output::line("Watchers that lag");
    table(
        &["LAG", "REVISIONS", "READS", "MEMBER", "CALLER", "PORT", "PREFIX OR KEY"],
        top.watchers.iter().map(watcher_row).collect(),
    );
}

fn watcher_row(watcher: &LaggingWatcher) -> Vec<String> {
    let lag = time_text(watcher.lag_ms / 1_000);
    let reads = if watcher.is_stalled { "no" } else { "yes" }.to_owned();
    let key = name(if watcher.is_range && *watcher.key == [0] { b"" } else { &watcher.key });
    vec![
        lag,
        watcher.revisions.to_string(),
        reads,
        watcher.member.clone(),
        caller_text(&watcher.caller),
        watcher.port.to_string(),
        key,
    ]
}

fn name(key: &[u8]) -> String {
    let escaped = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    let shown = |character: char| {
        if character.is_control() { escaped(character.to_string().as_bytes()) } else { character.to_string() }
    };
    let text: String = key
        .utf8_chunks()
        .flat_map(|chunk| chunk.valid().chars().map(shown).chain([escaped(chunk.invalid())]))
        .collect();
    match text.char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None if key.is_empty() => "(all keys)".to_owned(),
        None => text,
    }
}

fn table(headings: &[&str], rows: Vec<Vec<String>>) {
    if rows.is_empty() { output::line("none") } else { output::headed_table(headings, rows.into_iter()) }
}

fn caller_text(caller: &Option<CallerName>) -> String {
    let Some(CallerName { user, certificate, address }) = caller else { return "the member itself".to_owned() };
    match (user.as_str(), certificate.as_str()) {
        ("", "") => address.clone(),
        ("", certificate) => format!("CN={certificate} at {address}"),
        (user, _) => format!("{user} at {address}"),
    }
}

fn as_json(large: &ChildrenResponse, top: &TopResponse) -> Value {
    let with_counts = |mut row: Value, counts: Option<CallCounts>| {
        let CallCounts { calls, reads, writes, written_bytes, errors } = counts.unwrap_or_default();
        for (name, count) in [
            ("calls", calls),
            ("reads", reads),
            ("writes", writes),
            ("written_bytes", written_bytes),
            ("errors", errors),
        ] {
            row[name] = count.into();
        }
        row
    };
    let child = |child: &Child| {
        json!({
            "name": key_text(&child.name),
            "is_prefix": child.is_prefix,
            "keys": child.keys,
            "bytes": child.bytes
        })
    };
    let prefix = |prefix: &TopPrefix| {
        with_counts(json!({ "name": key_text(&prefix.name), "is_prefix": prefix.is_prefix }), prefix.counts)
    };
    let with_caller = |mut row: Value, caller: &Option<CallerName>| {
        let CallerName { user, certificate, address } = caller.clone().unwrap_or_default();
        [row["user"], row["certificate"], row["address"]] = [user, certificate, address].map(Value::from);
        row
    };
    let caller = |caller: &TopCaller| with_counts(with_caller(json!({}), &caller.caller), caller.counts);
    let method = |method: &TopMethod| {
        let errors = Value::from_iter(method.errors.iter().map(|error| (error.code.clone(), error.count)));
        json!({ "method": method.method, "calls": method.calls, "errors": errors })
    };
    let holder = |holder: &LeaseHolder| {
        with_caller(
            json!({
                "leases": holder.leases,
                "keys": holder.keys,
                "grants": holder.grants,
                "renewals": holder.renewals
            }),
            &holder.caller,
        )
    };
    let watcher = |watcher: &LaggingWatcher| {
        let row = json!({
            "key": key_text(&watcher.key),
                "is_range": watcher.is_range, "lag_ms": watcher.lag_ms, "revisions": watcher.revisions,
            "is_stalled": watcher.is_stalled, "member": watcher.member, "port": watcher.port,
        });
        with_caller(row, &watcher.caller)
    };
    json!({
        "keys": large.keys,
        "bytes": large.bytes,
        "largest": Value::from_iter(large.children.iter().map(child)),
        "span_ms": top.span_ms,
        "total": with_counts(json!({}), top.total),
        "busiest": Value::from_iter(top.prefixes.iter().map(prefix)),
        "callers": Value::from_iter(top.callers.iter().map(caller)),
        "methods": Value::from_iter(top.methods.iter().map(method)),
        "leases": top.leases,
        "lease_holders": Value::from_iter(top.lease_holders.iter().map(holder)),
        "lagging_watchers": Value::from_iter(top.watchers.iter().map(watcher)),
        "missing_members": top.missing,
    })
}
