//! Text for messages. Keys and values may be long, and the host cuts a message at 1 KiB.

use std::fmt::{self, Display, Write};

/// Bytes of each part of a message that comes from a request or an expression.
const PART_BYTES_MAX: usize = 200;

/// The beginning of a text, with control characters escaped. The rest is never formatted.
pub(crate) fn brief(text: impl Display) -> String {
    let mut brief = Brief(String::new());
    if write!(brief, "{text}").is_err() {
        brief.0.push('…');
    }
    brief.0
}

/// The beginning of a key, in quotes. Bytes that are not UTF-8 appear as `\xff`.
pub(crate) fn quote(key: &[u8]) -> String {
    let escaped = fmt::from_fn(|f| {
        key.utf8_chunks()
            .try_for_each(|chunk| write!(f, "{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii()))
    });
    format!("\"{}\"", brief(escaped))
}

/// Fails once it is full.
struct Brief(String);

impl Write for Brief {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for letter in text.chars() {
            if self.0.len() >= PART_BYTES_MAX {
                return Err(fmt::Error);
            }
            if letter.is_control() { self.0.extend(letter.escape_debug()) } else { self.0.push(letter) }
        }
        Ok(())
    }
}
