//! Hides secrets in what a server sends back.
//!
//! Encoders differ in which characters they escape, and how. So a secret is matched character by character, and each
//! character may have any of its spellings: plain, percent-encoded, or escaped for JSON or XML.

use std::collections::BTreeSet;

use crate::client::header;
use crate::messages::Response;

const HIDDEN: u8 = b'*';
/// The bytes with which an escaped character begins.
const ESCAPE_STARTS: &[u8] = b"%+\\&";

/// Replaces secrets by `*`. It has no `Debug`, so that no secret gets into a log.
#[derive(Default)]
pub(crate) struct Redactor {
    secrets: Vec<Vec<Character>>,
}

/// One character of a secret.
struct Character {
    plain: String,
    /// These match in either case.
    escapes: Vec<String>,
}

impl Redactor {
    pub(crate) fn new(secrets: impl IntoIterator<Item = String>) -> Self {
        let mut texts = BTreeSet::new();
        for secret in secrets.into_iter().filter(|secret| !secret.is_empty()) {
            // An error of S3 also shows the request as hexadecimal bytes.
            texts.insert(secret.bytes().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" "));
            texts.insert(secret);
        }
        Self { secrets: texts.iter().map(|text| text.chars().map(Character::new).collect()).collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.secrets.is_empty()
    }

    /// Returns the length of the longest spelling of a secret. A stream holds back that many bytes.
    pub(crate) fn match_bytes_max(&self) -> usize {
        let bytes_max = |secret: &Vec<Character>| secret.iter().map(Character::bytes_max).sum();
        self.secrets.iter().map(bytes_max).max().unwrap_or(0)
    }

    pub(crate) fn redact(&self, bytes: Vec<u8>) -> Vec<u8> {
        if self.is_empty() {
            return bytes;
        }
        let mut redacted = Vec::with_capacity(bytes.len());
        let mut hidden_end = 0;
        for (at, byte) in bytes.iter().enumerate() {
            let matched = self.secrets.iter().filter_map(|secret| match_length(secret, &bytes[at..])).max();
            if at >= hidden_end {
                redacted.push(if matched.is_some() { HIDDEN } else { *byte });
            }
            // Secrets may overlap.
            hidden_end = hidden_end.max(at + matched.unwrap_or(0));
        }
        redacted
    }

    pub(crate) fn redact_text(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.redact(text.into())).into_owned()
    }
}

/// Returns the length of the longest spelling of `secret` that `bytes` begins with.
fn match_length(secret: &[Character], bytes: &[u8]) -> Option<usize> {
    let first = bytes.first()?;
    if secret.first()?.plain.as_bytes().first() != Some(first) && !ESCAPE_STARTS.contains(first) {
        return None;
    }
    // A text such as `%25` is one escaped character or three plain ones, so a match may have several ends.
    let mut ends = BTreeSet::from([0]);
    for character in secret {
        ends = ends.iter().flat_map(|end| character.lengths(&bytes[*end..]).map(move |length| end + length)).collect();
        if ends.is_empty() {
            return None;
        }
    }
    ends.pop_last()
}

impl Character {
    fn new(character: char) -> Self {
        let plain = character.to_string();
        let percent: String = plain.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let unicode: String = plain.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect();
        let code = u32::from(character);
        // A server that quotes an escaped request escapes it a second time.
        let mut escapes = vec![percent.replace('%', "%25"), percent, unicode];
        escapes.extend([format!("&#{code};"), format!("&#x{code:x};")]);
        let short_escapes: &[&str] = match character {
            ' ' => &["+"],
            '/' => &[r"\/"],
            '\\' => &[r"\\", r"\\\\"],
            '"' => &[r#"\""#, r#"\\\""#, "&quot;"],
            '\'' => &[r"\'", "&apos;"],
            '\n' => &[r"\n", r"\\n"],
            '\r' => &[r"\r", r"\\r"],
            '\t' => &[r"\t", r"\\t"],
            '&' => &["&amp;"],
            '<' => &["&lt;"],
            '>' => &["&gt;"],
            _ => &[],
        };
        escapes.extend(short_escapes.iter().map(|escape| (*escape).to_owned()));
        Self { plain, escapes }
    }

    fn bytes_max(&self) -> usize {
        self.escapes.iter().map(String::len).fold(self.plain.len(), usize::max)
    }

    /// Returns the lengths of the spellings that `bytes` begins with.
    fn lengths(&self, bytes: &[u8]) -> impl Iterator<Item = usize> {
        let plain = bytes.starts_with(self.plain.as_bytes()).then_some(self.plain.len());
        let is_next = move |escape: &&String| {
            bytes.get(..escape.len()).is_some_and(|next| next.eq_ignore_ascii_case(escape.as_bytes()))
        };
        plain.into_iter().chain(self.escapes.iter().filter(is_next).map(String::len))
    }
}

/// Returns whether the head of a response announces a whole JSON or XML document.
pub(crate) fn announces_document(response: &Response) -> bool {
    let content_type = header(&response.headers, "content-type").unwrap_or_default().to_ascii_lowercase();
    let is_range = response.status == 206 || header(&response.headers, "content-range").is_some();
    !is_range && (content_type.contains("json") || content_type.contains("xml"))
}

/// Returns whether a response is a JSON or XML document, such as a listing. A backup is binary, so it is no document
/// even if it is served as one. The body may be only the beginning.
pub(crate) fn is_document(response: &Response) -> bool {
    // The beginning of a text may end within a character.
    let is_utf8 = || std::str::from_utf8(&response.body).err().is_none_or(|error| error.error_len().is_none());
    let has_opener = matches!(response.body.trim_ascii_start().first(), Some(b'{' | b'[' | b'<'));
    announces_document(response) && has_opener && is_utf8() && !response.body.contains(&0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_hidden_in_each_spelling() {
        let redactor = Redactor::new([r#"k/é "&%25\"#, "abc", "bcd", ""].map(str::to_owned));
        for echo in [
            r#"k/é "&%25\"#,
            "k%2F%C3%A9%20%22%26%2525%5C",
            "%6b/%c3%a9+%22%26%2525%5c",
            "k%252F%25C3%25A9%2520%2522%2526%252525%255C",
            r#"k\/\u00E9 \"\u0026%25\\"#,
            r#"k/é \\\"&%25\\\\"#,
            r"k&#x2F;&#233; &quot;&amp;%25\",
            "61 62 63",
            "abcd",
        ] {
            assert_eq!(redactor.redact_text(&format!("<{echo}> ab")), "<*> ab", "{echo}");
        }
        assert_eq!(redactor.redact(b"\xffABC abc".to_vec()), b"\xffABC *");
    }
}
