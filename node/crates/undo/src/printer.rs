//! Standard output for results of any size. They are buffered, never held whole, and have no control characters.

use std::io::{self, BufWriter, Stdout, Write as _};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_base::hex;
use kuorum_base::logging::{escaped, escaped_lines};
use kuorum_client::UNWRITABLE;
use serde_json::{Value, json};

/// The most keys or objects that one line names.
const NAMES_MAX: usize = 10;

pub(super) struct Printer {
    out: BufWriter<Stdout>,
    /// The first error. Nothing is written after it.
    failure: Option<io::Error>,
    /// The text before the next member of the JSON object or array.
    separator: &'static str,
}

impl Printer {
    pub(super) fn new() -> Self {
        Self { out: BufWriter::new(io::stdout()), failure: None, separator: "{" }
    }

    /// Whether further output is lost, as when `head` has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        if self.failure.is_none() {
            self.failure = self.out.write_all(bytes).err();
        }
    }

    pub(super) fn line(&mut self, text: &str) {
        self.bytes(escaped(text).as_bytes());
        self.bytes(b"\n");
    }

    /// Prints a value as its lines of text, or else as `hex:00ff`.
    pub(super) fn value(&mut self, indent: &str, value: &[u8]) {
        match std::str::from_utf8(value) {
            Ok(text) if escaped_lines(text) == text && !text.starts_with("hex:") => {
                text.split('\n').for_each(|line| self.bytes(format!("{indent}{line}\n").as_bytes()));
            }
            Ok(_) | Err(_) => self.line(&format!("{indent}hex:{}", hex(value))),
        }
    }

    /// Adds the members of `object` to the JSON object that is being printed.
    pub(super) fn fields(&mut self, object: &Value) {
        for (name, value) in object.as_object().expect("fields are those of an object") {
            self.member(&format!("{}:{value}", json!(name)));
        }
    }

    pub(super) fn open_array(&mut self, name: &str) {
        self.member(&format!("{}:[", json!(name)));
        self.separator = "";
    }

    pub(super) fn item(&mut self, value: &Value) {
        self.member(&value.to_string());
    }

    pub(super) fn close_array(&mut self) {
        self.bytes(b"]");
        self.separator = ",";
    }

    pub(super) fn close_object(&mut self) {
        self.bytes(b"}\n");
    }

    fn member(&mut self, json: &str) {
        let separator = std::mem::replace(&mut self.separator, ",");
        self.bytes(separator.as_bytes());
        // Escaping does not change the meaning of JSON.
        self.bytes(escaped(json).as_bytes());
    }

    /// Fails if anything could not be written. A closed pipe is not an error.
    pub(super) fn flush(&mut self) -> Result<()> {
        if self.failure.is_none() {
            self.failure = self.out.flush().err();
        }
        self.failure.take_if(|error| error.kind() != io::ErrorKind::BrokenPipe).map_or(Ok(()), Err).context(UNWRITABLE)
    }
}

/// A value's bytes, and its text if it is UTF-8.
pub(super) fn value_json(value: &[u8]) -> Value {
    json!({ "value": std::str::from_utf8(value).ok(), "value_base64": STANDARD.encode(value) })
}

/// A count with its noun, such as `1 key` or `2 keys`.
pub(super) fn keys_text(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// Keeps the first names, and counts the others.
#[derive(Default)]
pub(super) struct Names {
    first: Vec<String>,
    more: u64,
}

impl Names {
    pub(super) fn add(&mut self, name: &str) {
        match self.first.len() < NAMES_MAX {
            true => self.first.push(name.to_owned()),
            false => self.more += 1,
        }
    }

    /// `None` without a name.
    pub(super) fn text(&self) -> Option<String> {
        let more = if self.more == 0 { String::new() } else { format!(" and {} more", self.more) };
        (!self.first.is_empty()).then(|| format!("{}{more}", self.first.join(", ")))
    }
}
