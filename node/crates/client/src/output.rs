//! The output of the commands: lines, tables and JSON.

mod warnings;

use std::io::{self, Write as _};

use bytes::Bytes;
use clap::ValueEnum;
use kuorum_base::hex;
use kuorum_base::logging::escaped;
use kuorum_proto::kuorum::v1::{PluginMode, PluginStanding};
use parking_lot::Mutex;
use serde_json::Value;

pub use self::warnings::{warn, warn_later, with_one_warning};

/// Spaces between columns.
const GAP: usize = 2;

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutputFormat {
    Table,
    Json,
}

/// Makes untrusted text safe for one terminal line. Control characters become spaces, and bidi controls are escaped.
pub fn sanitize(text: &str) -> String {
    escaped(&text.replace(char::is_control, " ")).into_owned()
}

/// Writes untrusted text to standard error, as one line.
pub fn say(text: &str) {
    super::say(&sanitize(text));
}

/// Writes a line for people.
pub fn line(text: &str) {
    try_line(&sanitize(text));
}

/// The first error of writing to standard output. A closed pipe is not an error.
static FAILURE: Mutex<Option<io::Error>> = Mutex::new(None);

/// Returns the error if something could not be written.
pub fn check_written() -> io::Result<()> {
    FAILURE.lock().take().map_or(Ok(()), Err)
}

/// Writes a line, with control characters escaped. Returns whether that worked. If not, [`check_written`] has the
/// error.
pub fn try_line(text: &str) -> bool {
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
pub fn json(value: &Value) {
    try_line(&value.to_string());
}

/// Writes a command's result in the chosen format.
pub fn json_or_line(format: OutputFormat, value: &Value, text: &str) {
    match format {
        OutputFormat::Json => json(value),
        OutputFormat::Table => line(text),
    }
}

pub fn headed_table(headings: &[&str], rows: impl Iterator<Item = Vec<String>>) {
    table(std::iter::once(headings.iter().map(ToString::to_string).collect()).chain(rows).collect());
}

/// Writes rows of equal length as a table.
pub fn table(rows: Vec<Vec<String>>) {
    for text in table_lines(rows) {
        line(&text);
    }
}

/// Returns the lines of [`table`], one for each row.
pub fn table_lines(rows: Vec<Vec<String>>) -> Vec<String> {
    let rows: Vec<Vec<String>> = rows.into_iter().map(|row| row.iter().map(|cell| sanitize(cell)).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    let text = |row: &Vec<String>| {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(cell);
            // `format!` panics at a width above 65,535.
            line.push_str(&" ".repeat(width + GAP - cell.chars().count()));
        }
        line.trim_end().to_owned()
    };
    rows.iter().map(text).collect()
}

/// Formats microseconds as milliseconds, with two decimals.
pub fn millis_text(micros: u64) -> String {
    format!("{}.{:02} ms", micros / 1_000, micros % 1_000 / 10)
}

pub fn mode_text(mode: PluginMode) -> &'static str {
    match mode {
        PluginMode::Off => "off",
        PluginMode::Shadow => "shadow",
        PluginMode::Enforce => "enforce",
    }
}

pub fn status_of<'a>(statuses: &'a [PluginStanding], name: &str, revision: u64) -> Option<&'a PluginStanding> {
    statuses.iter().find(|status| status.name == name && status.revision == revision)
}

/// Formats a key as `--kv-read` takes it: as text, or else as `hex:00ff`.
pub fn key_text(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.starts_with("hex:") && !text.contains(char::is_control) => text.to_owned(),
        Ok(_) | Err(_) => format!("hex:{}", hex(key)),
    }
}

/// Formats a list of prefixes. The empty prefix stands for all keys.
pub fn prefixes_text(prefixes: &[Bytes]) -> String {
    let text = |prefix: &Bytes| if prefix.is_empty() { "all keys".to_owned() } else { key_text(prefix) };
    if prefixes.is_empty() { "nothing".to_owned() } else { prefixes.iter().map(text).collect::<Vec<_>>().join(" ") }
}

/// Returns a member's name, or its id if it has no name.
pub fn member_label(id: u64, name: &str, is_learner: bool) -> String {
    let name = if name.is_empty() { format!("{id:x}") } else { name.to_owned() };
    if is_learner { format!("{name} (learner)") } else { name }
}

pub fn keys(keys: &[Bytes]) -> Vec<String> {
    keys.iter().map(|key| key_text(key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_of_everything_looks_unlike_one_of_nothing() {
        let shown = |prefixes: &[&'static str]| {
            prefixes_text(&prefixes.iter().map(|prefix| Bytes::from_static(prefix.as_bytes())).collect::<Vec<_>>())
        };
        assert_eq!((shown(&[]).as_str(), shown(&[""]).as_str()), ("nothing", "all keys"));
        assert_eq!(shown(&["/a/", "hex:"]), "/a/ hex:6865783a");
    }

    #[test]
    fn a_column_may_have_any_width() {
        let lines = table_lines(vec![vec!["é".repeat(70_000), "a".into()], vec!["b".into(), "c".into()]]);
        assert_eq!(lines[1], format!("b{}c", " ".repeat(69_999 + GAP)));
    }
}
