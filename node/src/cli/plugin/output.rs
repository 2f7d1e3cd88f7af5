//! The output of the commands: lines, tables and JSON.

use std::io::{self, Write as _};

use bytes::Bytes;
use kuorum_base::logging::escaped;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginAck, PluginBackupFailure, PluginChange, PluginHealth, PluginLimits, PluginMode, PluginOutside,
    PluginRevision, PluginStanding,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::arguments::OutputFormat;
use super::grants;

/// Spaces between columns.
const GAP: usize = 2;

/// Makes untrusted text safe for one terminal line. Control characters become spaces, and bidi controls are escaped.
pub(super) fn sanitize(text: &str) -> String {
    escaped(&text.replace(char::is_control, " ")).into_owned()
}

/// Writes untrusted text to standard error, as one line.
pub(in crate::cli) fn say(text: &str) {
    crate::cli::say(&sanitize(text));
}

/// Writes a line for people.
pub(in crate::cli) fn line(text: &str) {
    try_line(&sanitize(text));
}

/// The first error of writing to standard output. A closed pipe is not an error.
static FAILURE: Mutex<Option<io::Error>> = Mutex::new(None);

/// Returns the error if something could not be written.
pub(in crate::cli) fn check_written() -> io::Result<()> {
    FAILURE.lock().take().map_or(Ok(()), Err)
}

/// Writes a line, with control characters escaped. Returns whether that worked. If not, [`check_written`] has the error.
pub(super) fn try_line(text: &str) -> bool {
    let mut out = io::stdout();
    let outcome = writeln!(out, "{}", escaped(text)).and_then(|()| out.flush());
    let is_written = outcome.is_ok();
    if let Err(error) = outcome
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        FAILURE.lock().get_or_insert(error);
    }
    is_written
}

/// Writes JSON on one line. Escaping does not change its meaning.
pub(in crate::cli) fn json(value: &Value) {
    try_line(&value.to_string());
}

/// Writes a command's result in the chosen format.
pub(in crate::cli) fn json_or_line(format: OutputFormat, value: &Value, text: &str) {
    match format {
        OutputFormat::Json => json(value),
        OutputFormat::Table => line(text),
    }
}

pub(in crate::cli) fn headed_table(headings: &[&str], rows: impl Iterator<Item = Vec<String>>) {
    table(std::iter::once(headings.iter().map(ToString::to_string).collect()).chain(rows).collect());
}

/// Writes rows of equal length as a table.
pub(in crate::cli) fn table(rows: Vec<Vec<String>>) {
    let rows: Vec<Vec<String>> = rows.into_iter().map(|row| row.iter().map(|cell| sanitize(cell)).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}", width = width + GAP));
        line(cells.collect::<String>().trim_end());
    }
}

/// Microseconds as milliseconds, with two decimals.
pub(in crate::cli) fn millis_text(micros: u64) -> String {
    format!("{}.{:02} ms", micros / 1_000, micros % 1_000 / 10)
}

pub(in crate::cli) fn mode_text(mode: PluginMode) -> &'static str {
    match mode {
        PluginMode::Off => "off",
        PluginMode::Shadow => "shadow",
        PluginMode::Enforce => "enforce",
    }
}

pub(super) fn health_text(health: PluginHealth) -> &'static str {
    match health {
        PluginHealth::Preparing => "preparing",
        PluginHealth::Failed => "failed",
        PluginHealth::Ok => "ok",
        PluginHealth::Quarantined => "quarantined",
        PluginHealth::Tried => "tried",
    }
}

pub(super) fn status_of<'a>(statuses: &'a [PluginStanding], name: &str, revision: u64) -> Option<&'a PluginStanding> {
    statuses.iter().find(|status| status.name == name && status.revision == revision)
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A key as `--kv-read` takes it.
pub(in crate::cli) fn key_text(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.starts_with("hex:") && !text.contains(char::is_control) => text.to_owned(),
        Ok(_) | Err(_) => format!("hex:{}", hex(key)),
    }
}

/// Prefixes as text. The empty one stands for all keys.
pub(super) fn prefixes_text(prefixes: &[Bytes]) -> String {
    let text = |prefix: &Bytes| if prefix.is_empty() { "all keys".to_owned() } else { key_text(prefix) };
    if prefixes.is_empty() { "nothing".to_owned() } else { prefixes.iter().map(text).collect::<Vec<_>>().join(" ") }
}

/// A member's name, or its id if it has no name.
pub(in crate::cli) fn member_label(id: u64, name: &str, is_learner: bool) -> String {
    let name = if name.is_empty() { format!("{id:x}") } else { name.to_owned() };
    if is_learner { format!("{name} (learner)") } else { name }
}

/// A plugin as JSON. `here` is a revision's status on the member that responded, if it is known.
pub(super) fn plugin(plugin: &Plugin, statuses: &[PluginStanding]) -> Value {
    let slot = |slot: &Option<PluginRevision>| {
        let Some(stored) = slot else { return Value::Null };
        let mut shown = revision(stored);
        if let Some(known) = status_of(statuses, &plugin.name, stored.number) {
            shown["here"] = status(known);
        }
        shown
    };
    let backup_failures =
        statuses.iter().filter(|status| status.name == plugin.name).flat_map(|status| &status.backup_failures);
    json!({
        "name": plugin.name,
        "current": slot(&plugin.current),
        "candidate": slot(&plugin.candidate),
        "previous": slot(&plugin.previous),
        "changes": plugin.changes.iter().map(change).collect::<Vec<_>>(),
        "backup_failures": backup_failures.map(backup_failure).collect::<Vec<_>>(),
    })
}

fn backup_failure(failure: &PluginBackupFailure) -> Value {
    let PluginBackupFailure { member_id, member_name, cause, since_ms, last_ms, .. } = failure;
    json!({ "id": format!("{member_id:x}"), "name": member_name, "cause": cause, "since_ms": since_ms, "last_ms": last_ms })
}

fn limits(limits: Option<PluginLimits>) -> Value {
    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits.unwrap_or_default();
    json!({ "fuel": fuel, "memory_bytes": memory_bytes, "deadline_ms": deadline_ms })
}

fn change(change: &PluginChange) -> Value {
    let PluginChange { change, revision, user, remote, at_ms } = change;
    json!({ "change": change, "revision": revision, "user": user, "remote": remote, "at_ms": at_ms })
}

/// The author of a change: the user, or the address of an anonymous caller.
pub(super) fn author(change: &PluginChange) -> &str {
    match change.user.as_str() {
        "" => change.remote.rsplit_once(':').map_or(change.remote.as_str(), |(address, _)| address),
        user => user,
    }
}

pub(super) fn keys(keys: &[Bytes]) -> Vec<String> {
    keys.iter().map(|key| key_text(key)).collect()
}

fn status(status: &PluginStanding) -> Value {
    json!({
        "health": health_text(status.health()),
        "failures": status.failures,
        "kinds": status.kinds,
        "version": status.version,
        "description": status.description,
        "kv_read_asked": keys(&status.kv_read_asked),
        "limits": limits(status.limits),
    })
}

fn revision(revision: &PluginRevision) -> Value {
    let ack = |ack: &PluginAck| {
        json!({
            "id": format!("{:x}", ack.member_id),
            "ready": ack.failure.is_empty(),
            "failure": ack.failure,
            "unusable": ack.unusable,
        })
    };
    json!({
        "revision": revision.number,
        "mode": mode_text(revision.mode()),
        "sha256": hex(&revision.sha256),
        "component_bytes": revision.component_bytes,
        "source": revision.source,
        "config": serde_json::from_str(&revision.config).unwrap_or_else(|_| Value::String(revision.config.clone())),
        "kv_read": keys(&revision.kv_read),
        "outside": grants::json(revision.outside.as_ref().unwrap_or(&PluginOutside::default())),
        "limits": limits(revision.limits),
        "identity": hex(&revision.identity),
        "signature": hex(&revision.signature),
        "acks": revision.acks.iter().map(ack).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_its_author() {
        let mut change = PluginChange { remote: "[::1]:4711".to_owned(), ..PluginChange::default() };
        assert_eq!(author(&change), "[::1]");
        change.user = "ann".to_owned();
        assert_eq!(author(&change), "ann");
    }

    #[test]
    fn a_grant_of_everything_looks_unlike_one_of_nothing() {
        let shown = |prefixes: &[&'static str]| {
            prefixes_text(&prefixes.iter().map(|prefix| Bytes::from_static(prefix.as_bytes())).collect::<Vec<_>>())
        };
        assert_eq!((shown(&[]).as_str(), shown(&[""]).as_str()), ("nothing", "all keys"));
        assert_eq!(shown(&["/a/", "hex:"]), "/a/ hex:6865783a");
    }
}
