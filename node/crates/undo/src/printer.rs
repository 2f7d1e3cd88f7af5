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

/// Prints text or one JSON object to standard output. [`Self::flush`] reports a failed write.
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

    /// Returns true if a write has failed, so that further output is lost, as when `head` has closed the pipe.
    pub(super) fn is_closed(&self) -> bool {
        self.failure.is_some()
    }

    /// Prints bytes as they are, unless an earlier write has failed.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        if self.failure.is_none() {
            self.failure = self.out.write_all(bytes).err();
        }
    }

    /// Prints one line, with its control characters escaped.
    pub(super) fn line(&mut self, text: &str) {
        self.bytes(escaped(text).as_bytes());
        self.bytes(b"\n");
    }

    /// Prints a value as indented lines of text. A value that is not plain text is printed as `hex:00ff`, and so is a
    /// text that itself starts with `hex:`.
    pub(super) fn value(&mut self, indent: &str, value: &[u8]) {
        if let Ok(text) = std::str::from_utf8(value)
            && escaped_lines(text) == text
            && !text.starts_with("hex:")
        {
            for line in text.split('\n') {
                self.bytes(format!("{indent}{line}\n").as_bytes());
            }
        } else {
            self.line(&format!("{indent}hex:{}", hex(value)));
        }
    }

    /// Adds the members of `object` to the JSON object that is being printed.
    pub(super) fn fields(&mut self, object: &Value) {
        for (name, value) in object.as_object().expect("fields are those of an object") {
            self.member(&format!("{}:{value}", json!(name)));
        }
    }

    /// Begins an array as the member `name` of the JSON object that is being printed.
    pub(super) fn open_array(&mut self, name: &str) {
        self.member(&format!("{}:[", json!(name)));
        self.separator = "";
    }

    /// Adds a value to the open JSON array.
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

    /// Prints the next member of the JSON object or array, after the separator that it needs.
    fn member(&mut self, json: &str) {
        let separator = std::mem::replace(&mut self.separator, ",");
        self.bytes(separator.as_bytes());
        // Escaping does not change the meaning of JSON.
        self.bytes(escaped(json).as_bytes());
    }

    /// Flushes the output. Fails if anything could not be written. A closed pipe is not an error.
    pub(super) fn flush(&mut self) -> Result<()> {
        if self.failure.is_none() {
            self.failure = self.out.flush().err();
        }

        match self.failure.take_if(|error| error.kind() != io::ErrorKind::BrokenPipe) {
            Some(error) => Err(error).context(UNWRITABLE),
            None => Ok(()),
        }
    }
}

/// Returns the JSON fields of a value: its bytes in Base64, and its text if it is UTF-8.
pub(super) fn value_json(value: &[u8]) -> Value {
    json!({ "value": std::str::from_utf8(value).ok(), "value_base64": STANDARD.encode(value) })
}

/// Returns a count with its noun, such as `1 key` or `2 keys`.
pub(super) fn keys_text(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// A list of names for a message. It keeps the first names, and counts the others.
#[derive(Default)]
pub(super) struct Names {
    first: Vec<String>,
    more: u64,
}

impl Names {
    /// Adds a name, or only counts it if the list is full.
    pub(super) fn add(&mut self, name: &str) {
        if self.first.len() < NAMES_MAX {
            self.first.push(name.to_owned());
        } else {
            self.more += 1;
        }
    }

    /// Returns the list as text, such as `a, b and 3 more`. Returns `None` if the list is empty.
    pub(super) fn text(&self) -> Option<String> {
        if self.first.is_empty() {
            return None;
        }

        let names = self.first.join(", ");
        if self.more == 0 { Some(names) } else { Some(format!("{names} and {} more", self.more)) }
    }
}
