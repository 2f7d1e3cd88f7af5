//! Replaces the parts of a transcript that differ between runs by placeholders, such as `<time>`.
//!
//! Ports and IDs are numbered in the order in which they appear, so that a reader sees which of them are equal.

use std::path::Path;

const HOST: &str = "127.0.0.1:";
const CALLER: &str = r#""caller":""#;
/// How a time begins, in RFC 3339 and in the name of a backup. A zero stands for any digit.
const TIME_SHAPES: [&str; 2] = ["0000-00-00T00:00:00", "00000000T000000"];
/// The time that messages give as an example.
const EXAMPLE_TIME: &str = "2026-12-19T18:20:00Z";

/// Returns the transcript with placeholders for `dir`, ports, IDs, times, and the source lines in logs.
pub(super) fn insert(transcript: &str, dir: &Path) -> String {
    let real_dir = dir.canonicalize().unwrap();
    let text = transcript.replace(real_dir.to_str().unwrap(), "<dir>").replace(dir.to_str().unwrap(), "<dir>");
    let command = text.lines().next().unwrap_or_default();

    let mut ports = Vec::new();
    let mut ids = Vec::new();
    let mut result = String::new();
    let mut rest = text.as_str();
    while let Some(first) = rest.chars().next() {
        let word = prefix_of(rest, |letter| letter.is_ascii_alphanumeric());
        let port = prefix_of(rest, |letter| letter.is_ascii_digit());

        let (original, replacement) = if result.ends_with(HOST) && !port.is_empty() {
            (port, format!("<port-{}>", number_of(port, &mut ports)))
        } else if result.ends_with(CALLER) {
            (prefix_of(rest, |letter| letter != '"'), "<source>".to_owned())
        } else if let Some(time) = leading_time(rest) {
            let is_fixed = time == EXAMPLE_TIME || command.contains(time);
            let shown = if is_fixed { time } else { "<time>" };
            (time, shown.to_owned())
        } else if is_id(word) {
            (word, format!("<id-{}>", number_of(word, &mut ids)))
        } else if word.is_empty() {
            (&rest[..first.len_utf8()], first.to_string())
        } else {
            (word, word.to_owned())
        };

        result.push_str(&replacement);
        rest = &rest[original.len()..];
    }
    result
}

/// Replaces each number in the lines that contain `marker` by `<n>`. The padding of a table cell becomes two spaces,
/// because it depends on the number's width.
pub(super) fn hide_numbers(transcript: &str, marker: &str) -> String {
    let mut result = String::new();
    for line in transcript.split_inclusive('\n') {
        if !line.contains(marker) {
            result.push_str(line);
            continue;
        }

        let mut rest = line;
        while let Some(first) = rest.chars().next() {
            let digits = prefix_of(rest, |letter| letter.is_ascii_digit());
            if digits.is_empty() || !result.ends_with(' ') {
                result.push(first);
                rest = &rest[first.len_utf8()..];
                continue;
            }

            result.push_str("<n>");
            rest = &rest[digits.len()..];
            if rest.starts_with("  ") {
                result.push_str("  ");
                rest = rest.trim_start_matches(' ');
            }
        }
    }
    result
}

/// Returns the longest prefix of `text` whose letters all match.
fn prefix_of(text: &str, matches: impl Fn(char) -> bool) -> &str {
    let end = text.find(|letter| !matches(letter)).unwrap_or(text.len());
    &text[..end]
}

/// Returns the position of `value` in `seen`, counted from 1. Appends a value that is new.
fn number_of<'a>(value: &'a str, seen: &mut Vec<&'a str>) -> usize {
    if let Some(index) = seen.iter().position(|known| *known == value) {
        return index + 1;
    }
    seen.push(value);
    seen.len()
}

/// Returns the time in UTC that `text` begins with, if there is one.
fn leading_time(text: &str) -> Option<&str> {
    let time = text.split_inclusive('Z').next()?;
    let start: String = time.chars().take(TIME_SHAPES[0].len()).collect();
    let shape = start.replace(|letter: char| letter.is_ascii_digit(), "0");
    TIME_SHAPES.iter().any(|known| shape.starts_with(known)).then_some(time)
}

/// Returns true for the ID of a member or a cluster: 64 bits in hex, perhaps without leading zeros.
fn is_id(word: &str) -> bool {
    (11..=16).contains(&word.len()) && word.chars().all(|letter| letter.is_ascii_hexdigit())
}
