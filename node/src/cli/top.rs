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
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_window)]
    window: Duration,
    /// The output format.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

fn parse_window(text: &str) -> Result<Duration, &'static str> {
    let window = units::seconds(text)?;
    if window > WINDOW_MAX {
        return Err("expected at most 5m");
    }
    Ok(window)
}

/// Asks one member for the calls of the whole cluster and for the largest prefixes, and prints both.
pub(super) fn execute(TopArgs { prefix, depth, limit, window, output, cluster }: TopArgs) -> Result<()> {
    let window_s = u32::try_from(window.as_secs())?;
    let request = TopRequest { prefix: prefix.unwrap_or_default(), depth, window_s, limit };

    let (largest, top) = kuorum_client::block_on(async {
        // The calls are counted first, so that they do not include those that find the largest prefixes.
        let ask_top = async |service| MonitorClient::new(service).top(request.clone()).await;
        let (connection, top) = cluster.open_upgraded("this command", ask_top).await?;

        let largest = connection.read(async |_, serializable| {
            let template = ChildrenRequest { limit, largest: true, serializable, ..Default::default() };
            find_largest(connection.service.clone(), &request, template).await.map(Response::new)
        });
        Ok((largest.await?, top))
    })?;

    match output {
        OutputFormat::Json => output::json(&top_json(&largest, &top)),
        OutputFormat::Table => {
            print_largest(&largest);
            print_activity(&top);
        }
    }
    if !top.missing.is_empty() {
        output::say(&format!(
            "These members sent no statistics, so the figures leave out the client calls that they served: {}. Check \
             them with `kuorum status`.",
            top.missing.join(", ")
        ));
    }
    Ok(())
}

/// Returns the largest prefixes of all levels down to the request's depth, and the largest keys of the first level.
/// `template` has the settings for each call.
async fn find_largest(
    service: AuthChannel,
    request: &TopRequest,
    template: ChildrenRequest,
) -> Result<ChildrenResponse, Status> {
    let mut client = KeysClient::new(service);
    let children_of = |prefix: Bytes| ChildrenRequest { prefix, ..template.clone() };
    let mut largest = client.children(children_of(request.prefix.clone())).await?.into_inner();

    let mut level = largest.children.clone();
    for _ in 1..request.depth {
        let mut next_level = Vec::new();
        for parent in level {
            // A child is never larger than its parent, so only the prefixes that are among the largest are opened.
            if parent.is_prefix && largest.children.contains(&parent) {
                let children = client.children(children_of(parent.name)).await?.into_inner().children;
                next_level.extend(children.into_iter().filter(|child| child.is_prefix));
            }
        }

        largest.children.extend(next_level.iter().cloned());
        largest.children.sort_by_key(|child| Reverse(child.bytes));
        largest.children.truncate(request.limit as usize);
        level = next_level;
    }
    Ok(largest)
}

fn print_largest(largest: &ChildrenResponse) {
    let mut rows = Vec::new();
    for child in &largest.children {
        let share = percent_text(child.bytes, largest.bytes);
        rows.push(vec![size_text(child.bytes), share, child.keys.to_string(), printable_key(&child.name)]);
    }

    output::line(&format!("Largest, of {} keys with {}", largest.keys, size_text(largest.bytes)));
    print_rows(&["SIZE", "SHARE", "KEYS", "PREFIX OR KEY"], rows);
}

/// Prints the tables of the busiest prefixes, callers and methods, of lease holders, and of watchers that lag.
fn print_activity(top: &TopResponse) {
    let window = Window { span_ms: top.span_ms.max(1), total_calls: top.total.unwrap_or_default().calls };
    let call_headings = |last| ["CALLS/S", "SHARE", "READS/S", "WRITES/S", "WRITTEN/S", "ERRORS/S", last];

    let span = time_text(window.span_ms / 1_000);
    print_title(&format!("Busiest, of {} calls in the last {span}", window.total_calls));
    let rows = top.prefixes.iter().map(|prefix| window.calls_row(prefix.counts, printable_key(&prefix.name)));
    print_rows(&call_headings("PREFIX OR KEY"), rows.collect());

    print_title("Callers");
    let rows = top.callers.iter().map(|caller| window.calls_row(caller.counts, caller_text(&caller.caller)));
    print_rows(&call_headings("CALLER"), rows.collect());

    print_title("Methods");
    let rows = top.methods.iter().map(|method| window.method_row(method));
    print_rows(&["CALLS/S", "SHARE", "METHOD", "ERRORS"], rows.collect());

    if top.leases > 0 {
        print_title(&format!("Leases, of {} in all", top.leases));
    } else {
        print_title("Leases");
    }
    let rows = top.lease_holders.iter().map(|holder| window.lease_holder_row(holder));
    print_rows(&["HOLDS", "KEYS", "GRANTS/S", "RENEWALS/S", "CALLER"], rows.collect());

    print_title("Watchers that lag");
    let rows = top.watchers.iter().map(watcher_row);
    print_rows(&["LAG", "REVISIONS", "READS", "MEMBER", "CALLER", "PORT", "PREFIX OR KEY"], rows.collect());
}

/// The time over which calls were counted. It turns counts into rates and shares.
struct Window {
    /// Never 0.
    span_ms: u64,
    total_calls: u64,
}

impl Window {
    /// Returns a count per second, rounded to one decimal. A rate above zero is never shown as zero.
    fn rate_text(&self, count: u64) -> String {
        let tenths = (count * 10_000 + self.span_ms / 2) / self.span_ms;
        if tenths == 0 && count > 0 { "<0.1".to_owned() } else { format!("{}.{}", tenths / 10, tenths % 10) }
    }

    /// Returns the table row for the calls to one prefix, or from one caller.
    fn calls_row(&self, counts: Option<CallCounts>, name: String) -> Vec<String> {
        let CallCounts { calls, reads, writes, written_bytes, errors } = counts.unwrap_or_default();
        vec![
            self.rate_text(calls),
            percent_text(calls, self.total_calls),
            self.rate_text(reads),
            self.rate_text(writes),
            size_text(written_bytes * 1_000 / self.span_ms),
            self.rate_text(errors),
            name,
        ]
    }

    fn method_row(&self, method: &TopMethod) -> Vec<String> {
        let errors: Vec<_> = method.errors.iter().map(|error| format!("{} {}", error.count, error.code)).collect();
        let share = percent_text(method.calls, self.total_calls);
        vec![self.rate_text(method.calls), share, method.method.clone(), errors.join(", ")]
    }

    fn lease_holder_row(&self, holder: &LeaseHolder) -> Vec<String> {
        vec![
            holder.leases.to_string(),
            holder.keys.to_string(),
            self.rate_text(holder.grants),
            self.rate_text(holder.renewals),
            caller_text(&holder.caller),
        ]
    }
}

/// Returns `part` in percent of `whole`, rounded to the nearest integer.
fn percent_text(part: u64, whole: u64) -> String {
    format!("{}%", (part * 100 + whole / 2) / whole.max(1))
}

fn watcher_row(watcher: &LaggingWatcher) -> Vec<String> {
    let is_reading = if watcher.is_stalled { "no" } else { "yes" };
    // In etcd's API, a range that starts at the key 0x00 covers all keys.
    let watches_all_keys = watcher.is_range && *watcher.key == [0];
    vec![
        time_text(watcher.lag_ms / 1_000),
        watcher.revisions.to_string(),
        is_reading.to_owned(),
        watcher.member.clone(),
        caller_text(&watcher.caller),
        watcher.port.to_string(),
        printable_key(if watches_all_keys { b"" } else { &watcher.key }),
    ]
}

/// Returns a key or prefix for a table. Control characters and invalid UTF-8 are escaped, and a long key is truncated.
fn printable_key(key: &[u8]) -> String {
    if key.is_empty() {
        return "(all keys)".to_owned();
    }

    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() {
                text += &hex_escapes(character.to_string().as_bytes());
            } else {
                text.push(character);
            }
        }
        text += &hex_escapes(chunk.invalid());
    }

    match text.char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

fn hex_escapes(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

fn print_title(title: &str) {
    output::line("");
    output::line(title);
}

fn print_rows(headings: &[&str], rows: Vec<Vec<String>>) {
    if rows.is_empty() { output::line("none") } else { output::headed_table(headings, rows.into_iter()) }
}

/// Names a caller by its address, and by its user or else its certificate.
fn caller_text(caller: &Option<CallerName>) -> String {
    let Some(CallerName { user, certificate, address }) = caller else { return "the member itself".to_owned() };
    match (user.as_str(), certificate.as_str()) {
        ("", "") => address.clone(),
        ("", certificate) => format!("CN={certificate} at {address}"),
        (user, _) => format!("{user} at {address}"),
    }
}

fn top_json(largest: &ChildrenResponse, top: &TopResponse) -> Value {
    json!({
        "keys": largest.keys,
        "bytes": largest.bytes,
        "largest": Value::from_iter(largest.children.iter().map(child_json)),
        "span_ms": top.span_ms,
        "total": with_counts(json!({}), top.total),
        "busiest": Value::from_iter(top.prefixes.iter().map(prefix_json)),
        "callers": Value::from_iter(top.callers.iter().map(caller_json)),
        "methods": Value::from_iter(top.methods.iter().map(method_json)),
        "leases": top.leases,
        "lease_holders": Value::from_iter(top.lease_holders.iter().map(lease_holder_json)),
        "lagging_watchers": Value::from_iter(top.watchers.iter().map(watcher_json)),
        "missing_members": top.missing,
    })
}

fn child_json(child: &Child) -> Value {
    json!({ "name": key_text(&child.name), "is_prefix": child.is_prefix, "keys": child.keys, "bytes": child.bytes })
}

fn prefix_json(prefix: &TopPrefix) -> Value {
    with_counts(json!({ "name": key_text(&prefix.name), "is_prefix": prefix.is_prefix }), prefix.counts)
}

fn caller_json(caller: &TopCaller) -> Value {
    with_counts(with_caller(json!({}), &caller.caller), caller.counts)
}

fn method_json(method: &TopMethod) -> Value {
    let errors = Value::from_iter(method.errors.iter().map(|error| (error.code.clone(), error.count)));
    json!({ "method": method.method, "calls": method.calls, "errors": errors })
}

fn lease_holder_json(LeaseHolder { leases, keys, grants, renewals, caller, .. }: &LeaseHolder) -> Value {
    with_caller(json!({ "leases": leases, "keys": keys, "grants": grants, "renewals": renewals }), caller)
}

fn watcher_json(watcher: &LaggingWatcher) -> Value {
    let row = json!({
        "key": key_text(&watcher.key),
        "is_range": watcher.is_range,
        "lag_ms": watcher.lag_ms,
        "revisions": watcher.revisions,
        "is_stalled": watcher.is_stalled,
        "member": watcher.member,
        "port": watcher.port,
    });
    with_caller(row, &watcher.caller)
}

/// Adds the counts of calls to a JSON object. Missing counts are 0.
fn with_counts(mut row: Value, counts: Option<CallCounts>) -> Value {
    let counts = counts.unwrap_or_default();
    row["calls"] = counts.calls.into();
    row["reads"] = counts.reads.into();
    row["writes"] = counts.writes.into();
    row["written_bytes"] = counts.written_bytes.into();
    row["errors"] = counts.errors.into();
    row
}

/// Adds a caller's names to a JSON object. For the member itself they are empty.
fn with_caller(mut row: Value, caller: &Option<CallerName>) -> Value {
    let caller = caller.clone().unwrap_or_default();
    row["user"] = caller.user.into();
    row["certificate"] = caller.certificate.into();
    row["address"] = caller.address.into();
    row
}
