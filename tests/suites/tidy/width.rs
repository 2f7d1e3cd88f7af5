//! The width of the node's Rust lines. rustfmt keeps code within it, but leaves comments, literals and macros alone.
//!
//! A line may be longer only if a break would change its meaning, or has no place.

use super::{Source, sources};

/// The `max_width` in `rustfmt.toml`.
const COLUMNS_MAX: usize = 120;
/// A longer run of characters without a space, such as a URL or a key in base64, fits into no indented line.
const WORD_CHARS_MAX: usize = 80;

fn problems_of(source: &Source) -> Vec<String> {
    if !source.path.starts_with("node/") {
        return Vec::new();
    }
    let mut problems = Vec::new();
    let mut raw_strings = RawStrings::default();
    let mut is_in_code_block = false;
    for (index, line) in source.code.iter().chain(&source.tests).enumerate() {
        let columns = line.chars().count();
        let has_raw_string = raw_strings.touch(line);
        let comment = comment_of(line);
        is_in_code_block = comment.is_some_and(|text| is_in_code_block != text.starts_with("```"));
        // Tables, diagrams and the layouts of records have their meaning in their columns.
        let has_layout = is_in_code_block || comment.is_some_and(|text| text.starts_with('|'));
        if columns > COLUMNS_MAX && !has_raw_string && !has_layout && !has_long_word(line) {
            problems.push(format!("{}:{}: {columns} columns, {COLUMNS_MAX} at most", source.path, index + 1));
        }
    }
    problems
}

/// The text of a line that is a comment, without its indentation.
fn comment_of(line: &str) -> Option<&str> {
    Some(line.trim_start().strip_prefix("//")?.trim_start_matches(['/', '!', ' ']))
}

/// Whether a comment or a literal on the line has a word that fits nowhere.
fn has_long_word(line: &str) -> bool {
    let text = line.find('"').into_iter().chain(line.find("//")).min().map_or("", |start| &line[start..]);
    text.split(' ').any(|word| word.chars().count() > WORD_CHARS_MAX)
}

/// Follows raw strings from line to line. They have no escapes, so a break would be a part of their value.
#[derive(Default)]
struct RawStrings {
    /// The end of the open raw string, such as `"#`.
    closing: Option<String>,
}

impl RawStrings {
    /// Reads the next line. Returns whether it has a part of a raw string.
    fn touch(&mut self, line: &str) -> bool {
        let mut is_touched = self.closing.is_some();
        let mut rest = line;
        loop {
            if let Some(closing) = &self.closing {
                let Some((_, after)) = rest.split_once(closing) else { return is_touched };
                (self.closing, rest) = (None, after);
            }
            let Some((hashes, contents)) = split_at_opening(rest) else { return is_touched };
            (self.closing, rest, is_touched) = (Some(format!("\"{hashes}")), contents, true);
        }
    }
}

/// Finds the first raw string. Returns its hashes, and the text after its opening quote.
fn split_at_opening(code: &str) -> Option<(&str, &str)> {
    code.match_indices('r').find_map(|(start, _)| {
        let before = code[..start].trim_end_matches('b');
        let after = &code[start + 1..];
        let (hashes, quoted) = after.split_at(after.len() - after.trim_start_matches('#').len());
        // After an odd number of quotes, `r"` is the end of an ordinary string.
        let is_outside = !hashes.is_empty() || before.matches('"').count().is_multiple_of(2);
        let begins = before.is_empty() || before.ends_with([' ', '(', '[', '&']);
        Some((hashes, quoted.strip_prefix('"').filter(|_| begins && is_outside)?))
    })
}

#[test]
fn the_lines_of_the_node_fit_into_120_columns() {
    let problems: Vec<String> = sources().iter().flat_map(problems_of).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn only_lines_that_cannot_be_broken_may_be_longer() {
    let count = |text: String| problems_of(&Source::of_text("node/src/main.rs", &text)).len();
    let words = "word ".repeat(30);
    assert_eq!(count(format!("// {words}")), 1);
    assert_eq!(count(format!("let a = \"{words} r\";\n// {words}")), 2);
    assert_eq!(count(format!("let a = r#\"\n\"{words}\n\"#;\n// {words}")), 1);
    assert_eq!(count(format!("{}call();", "a.b().".repeat(30))), 1);
    assert_eq!(count(format!("let a = br\"{words}\";")), 0);
    assert_eq!(count(format!("//! | {words} |")), 0);
    assert_eq!(count(format!("//! ```text\n//! {words}\n//! ```\n//! {words}")), 1);
    assert_eq!(count(format!("// https://example.com/{}", "a".repeat(COLUMNS_MAX))), 0);
    assert_eq!(count(format!("// {}", "é ".repeat(58))), 0, "a column is a character");
}
