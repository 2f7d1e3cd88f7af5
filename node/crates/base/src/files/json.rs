//! Parses hand-written JSON. An error names the most likely mistake.

use anyhow::{Result, anyhow};
use serde::de::DeserializeOwned;

/// Parses JSON text. The error has the line and column.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_str(text).map_err(|error| match likely_mistake(text, &error) {
        Some(mistake) => anyhow!("{mistake}, at line {} column {}", error.line(), error.column()),
        None => anyhow!("{error}"),
    })
}

fn likely_mistake(text: &str, error: &serde_json::Error) -> Option<&'static str> {
    let lines_before: usize = text.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    let at = text.floor_char_boundary(lines_before + error.column().saturating_sub(1));
    let (before, rest) = text.split_at(at);
    match rest.chars().next().filter(|_| error.is_syntax())? {
        '}' | ']' if before.trim_end().ends_with(',') => {
            Some("JSON allows no comma before a closing bracket: remove it")
        }
        '/' | '#' => Some("JSON has no comments: remove it"),
        '\'' | '\u{2018}' | '\u{2019}' | '\u{201c}' | '\u{201d}' => Some("JSON takes straight double quotes (\") only"),
        '\u{a0}' | '\u{200b}' | '\u{feff}' => Some("there is an invisible character here: remove it"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;

    #[test]
    fn common_mistakes_are_named() {
        for (text, expected) in [
            ("{\n  \"a\": 1,\n}", "no comma before a closing bracket: remove it, at line 3 column 1"),
            ("{\"ü\": [1, ]}", "no comma before a closing bracket"),
            ("{\n  // why\n}", "no comments: remove it, at line 2 column 3"),
            ("{\"a\": 1 /* why */}", "no comments"),
            ("{'a': 1}", "straight double quotes"),
            ("{\"a\": \u{201c}b\u{201d}}", "straight double quotes"),
            ("{\u{a0}}", "invisible character"),
            ("{\"a\": ", "EOF while parsing"),
        ] {
            let message = parse::<IgnoredAny>(text).unwrap_err().to_string();
            assert!(message.contains(expected), "{text:?} gave {message}");
        }
    }
}
