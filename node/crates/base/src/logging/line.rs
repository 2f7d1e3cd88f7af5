//! Formats a log line as zap's encoders do with etcd's settings, except that more characters are escaped.
//!
//! The module is pure. Time and caller are arguments.

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Caller, Level, LogFormat, escaped};
use crate::clock::date;
use crate::files::pinned;
use crate::url_secrets::redacted;

/// A name and a borrowed value.
pub struct Field<'a> {
    name: &'a str,
    value: &'a dyn FieldValue,
}

impl<'a> Field<'a> {
    /// `name` may be a literal as `stringify!` leaves it. Its quotes are removed.
    pub fn new(name: &'a str, value: &'a dyn FieldValue) -> Self {
        Field { name, value }
    }
}

/// The value of a log field.
pub trait FieldValue {
    /// Appends the value as JSON.
    fn write_json(&self, out: &mut Vec<u8>);
}

impl<T: FieldValue + ?Sized> FieldValue for &T {
    fn write_json(&self, out: &mut Vec<u8>) {
        (**self).write_json(out);
    }
}

/// `None` is null.
impl<T: FieldValue> FieldValue for Option<T> {
    fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Some(value) => value.write_json(out),
            None => out.extend_from_slice(b"null"),
        }
    }
}

impl<T: FieldValue> FieldValue for [T] {
    fn write_json(&self, out: &mut Vec<u8>) {
        out.push(b'[');
        for (index, value) in self.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            value.write_json(out);
        }
        out.push(b']');
    }
}

impl<T: FieldValue> FieldValue for Vec<T> {
    fn write_json(&self, out: &mut Vec<u8>) {
        self.as_slice().write_json(out);
    }
}

macro_rules! bare {
    ($($kind:ty),*) => {$(
        impl FieldValue for $kind {
            fn write_json(&self, out: &mut Vec<u8>) {
                push_display(out, format_args!("{self}"));
            }
        }
    )*};
}

bare!(bool, u8, u16, u32, u64, usize, i32, i64, isize);

macro_rules! quoted {
    ($($kind:ty),*) => {$(
        impl FieldValue for $kind {
            fn write_json(&self, out: &mut Vec<u8>) {
                push_string(out, format_args!("{self}"));
            }
        }
    )*};
}

quoted!(str, String, std::net::SocketAddr, std::io::Error, anyhow::Error, fmt::Arguments<'_>);
quoted!(dyn std::error::Error, dyn std::error::Error + Send + Sync, Box<dyn std::error::Error + Send + Sync>);

impl FieldValue for std::path::Path {
    fn write_json(&self, out: &mut Vec<u8>) {
        push_string(out, format_args!("{}", self.display()));
    }
}

impl FieldValue for std::path::PathBuf {
    fn write_json(&self, out: &mut Vec<u8>) {
        self.as_path().write_json(out);
    }
}

/// Writes a duration as Go does (`1.5ms`), but in Rust's form, which has no minutes: `120s`, not `2m0s`.
impl FieldValue for Duration {
    fn write_json(&self, out: &mut Vec<u8>) {
        push_string(out, format_args!("{self:?}"));
    }
}

/// Logs any `Display` value as a string: `error = Shown(&error)`.
pub struct Shown<T>(pub T);

impl<T: fmt::Display> FieldValue for Shown<T> {
    fn write_json(&self, out: &mut Vec<u8>) {
        push_string(out, format_args!("{}", self.0));
    }
}

/// The content of a line.
pub(super) struct LogEvent<'a> {
    pub(super) level: Level,
    pub(super) at: SystemTime,
    pub(super) caller: Caller,
    pub(super) message: &'a str,
    pub(super) fields: &'a [Field<'a>],
}

/// Appends the line and a newline.
pub(super) fn build(out: &mut Vec<u8>, format: LogFormat, event: &LogEvent<'_>) {
    match format {
        LogFormat::Json => build_json(out, event),
        LogFormat::Console => build_console(out, event),
    }
    out.push(b'\n');
}

/// A line for the user of a command, with a newline.
pub(super) fn plain(message: &str, fields: &[Field<'_>]) -> Vec<u8> {
    let mut out = format!("warning: {}", escaped(&redacted(message))).into_bytes();
    for (index, field) in fields.iter().enumerate() {
        let separator = if index == 0 { " (" } else { ", " };
        push_display(&mut out, format_args!("{separator}{}: ", field.name.trim_matches('"')));
        field.value.write_json(&mut out);
    }
    out.extend_from_slice(if fields.is_empty() { b"\n" } else { b")\n" });
    out
}

fn build_json(out: &mut Vec<u8>, event: &LogEvent<'_>) {
    push_display(out, format_args!(r#"{{"level":"{}","ts":"{}","caller":"#, event.level.as_str(), timestamp(event.at)));
    push_string(out, format_args!("{}:{}", short_path(event.caller.file), event.caller.line));
    out.extend_from_slice(b",\"msg\":");
    push_string(out, format_args!("{}", event.message));
    for field in event.fields {
        out.push(b',');
        push_key(out, field);
        out.push(b':');
        field.value.write_json(out);
    }
    out.push(b'}');
}

fn build_console(out: &mut Vec<u8>, event: &LogEvent<'_>) {
    let (time, level, Caller { file, line }) = (timestamp(event.at), event.level.as_str(), event.caller);
    push_display(
        out,
        format_args!("{time}\t{level}\t{}:{line}\t{}", short_path(file), escaped(&redacted(event.message))),
    );
    if event.fields.is_empty() {
        return;
    }
    out.extend_from_slice(b"\t{");
    for (index, field) in event.fields.iter().enumerate() {
        if index > 0 {
            out.extend_from_slice(b", ");
        }
        push_key(out, field);
        out.extend_from_slice(b": ");
        field.value.write_json(out);
    }
    out.push(b'}');
}

/// Appends the name of a field. etcd spells its fields with dashes, which no Rust name can have.
fn push_key(out: &mut Vec<u8>, field: &Field<'_>) {
    let start = out.len();
    push_string(out, format_args!("{}", field.name.trim_matches('"')));
    out[start..].iter_mut().filter(|byte| **byte == b'_').for_each(|byte| *byte = b'-');
}

/// Shortens the path of a line's caller. A library's file keeps its last two segments, as in zap's short caller. A file
/// of Kuorum begins with its subject, so that a search for `backup/` finds all lines about backups.
fn short_path(path: &str) -> &str {
    /// The crates that have one subject. In the others, each top module has its own.
    const SUBJECT_CRATES: [&str; 2] = ["backup/", "external/"];

    let Some(from_crate) = path.strip_prefix("node/crates/").or(path.strip_prefix("node/")) else {
        return path.rmatch_indices('/').nth(1).map_or(path, |(at, _)| &path[at + 1..]);
    };
    if SUBJECT_CRATES.iter().any(|name| from_crate.starts_with(name)) {
        return from_crate;
    }
    match from_crate.split_once("src/") {
        Some((_, from_module)) if from_module.contains('/') => from_module,
        _ => from_crate,
    }
}

fn push_display(out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a Vec does not fail");
}

fn push_string(out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
    out.push(b'"');
    JsonEscaper(out).write_fmt(text).expect("writing to a Vec does not fail");
    out.push(b'"');
}

/// Writes text with the escapes that JSON needs in a string, and those that terminals need.
struct JsonEscaper<'a>(&'a mut Vec<u8>);

impl fmt::Write for JsonEscaper<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let named = pinned::with_names(text);
        let safe = redacted(&named);
        let mut rest = &*safe;
        while let Some(at) = rest.find(['"', '\\', '\n', '\r', '\t']) {
            self.0.extend_from_slice(escaped(&rest[..at]).as_bytes());
            self.0.extend(rest.as_bytes()[at].escape_ascii());
            rest = &rest[at + 1..];
        }
        self.0.extend_from_slice(escaped(rest).as_bytes());
        Ok(())
    }
}

/// Formats a time like the timestamp of a log line.
pub fn time(unix_ms: u64) -> String {
    date::with_microseconds(Duration::from_millis(unix_ms))
}

/// Formats a time as `2026-12-01T01:02:03.456789Z`. A clock before 1970 reads as 1970.
fn timestamp(at: SystemTime) -> String {
    date::with_microseconds(at.duration_since(UNIX_EPOCH).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_names_its_top_module() {
        let paths = [
            "node/crates/raft/src/transport/link/dialer.rs",
            "node/crates/wal/src/tail.rs",
            "node/src/server.rs",
            "raft-0.7.0/src/raft.rs",
        ];
        let short = ["transport/link/dialer.rs", "wal/src/tail.rs", "src/server.rs", "src/raft.rs"];
        assert_eq!(paths.map(short_path), short);
        assert_eq!(short_path("node/crates/backup/src/runner/losses.rs"), "backup/src/runner/losses.rs");
    }

    fn check(format: LogFormat, message: &str, fields: &[Field<'_>]) -> String {
        let at = UNIX_EPOCH + Duration::new(1_796_086_923, 456_789_999);
        let caller = Caller { file: "node/src/server/listen.rs", line: 120 };
        let mut out = Vec::new();
        build(&mut out, format, &LogEvent { level: Level::Info, at, caller, message, fields });
        String::from_utf8(out).expect("UTF-8")
    }

    #[test]
    fn a_plain_line_has_no_time_and_no_caller() {
        let fields = [Field::new("path", &"a\nb"), Field::new("\"count\"", &7u64)];
        assert_eq!(plain("keys are left", &fields), b"warning: keys are left (path: \"a\\nb\", count: 7)\n");
        assert_eq!(plain("keys are left", &[]), b"warning: keys are left\n");
    }

    #[test]
    fn json_lines_are_zaps() {
        let urls = vec!["http://a:1", "http://b:2"];
        let line = check(
            LogFormat::Json,
            "ready to serve client requests",
            &[
                Field::new("local_member_id", &"8e9e05c52164694d"),
                Field::new("urls", &urls),
                Field::new("\"took\"", &7u64),
            ],
        );
        assert_eq!(
            line,
            "{\"level\":\"info\",\"ts\":\"2026-12-01T01:02:03.456789Z\",\"caller\":\"server/listen.rs:120\",\
             \"msg\":\"ready to serve client requests\",\"local-member-id\":\"8e9e05c52164694d\",\
             \"urls\":[\"http://a:1\",\"http://b:2\"],\"took\":7}\n"
        );
    }

    #[test]
    fn console_lines_are_zaps() {
        let fields = [Field::new("name", &"a"), Field::new("count", &2u32)];
        assert_eq!(
            check(LogFormat::Console, "started", &fields),
            "2026-12-01T01:02:03.456789Z\tinfo\tserver/listen.rs:120\tstarted\t{\"name\": \"a\", \"count\": 2}\n"
        );
        assert_eq!(
            check(LogFormat::Console, "started", &[]),
            "2026-12-01T01:02:03.456789Z\tinfo\tserver/listen.rs:120\tstarted\n"
        );
    }

    #[test]
    fn text_is_escaped() {
        let line = check(LogFormat::Json, "a \"quoted\"\n\\ line\u{1}", &[Field::new("none", &None::<u64>)]);
        assert!(line.contains(r#""msg":"a \"quoted\"\n\\ line\u0001","none":null}"#), "{line}");
        serde_json::from_str::<serde_json::Value>(&line).expect("JSON");
        for format in [LogFormat::Json, LogFormat::Console] {
            let foreign = "\u{1b}\u{7f}\u{9b}\u{202e}";
            let line = check(format, foreign, &[Field::new(foreign, &foreign)]);
            assert_eq!(line.matches(r"\u001b\u007f\u009b\u202e").count(), 3, "{line}");
        }
        // Plugins choose names too.
        let name = "a\":1,\"msg\":\"forged\\";
        let line = check(LogFormat::Json, "said", &[Field::new(name, &2u64)]);
        let read: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&read["msg"], &read[name]), (&"said".into(), &2.into()), "{line}");
    }
}
