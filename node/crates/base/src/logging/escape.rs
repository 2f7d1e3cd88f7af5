//! Makes untrusted text safe for terminals. Log lines, the audit log, metric labels and CLI output all go through here.
//!
//! Control characters can start escape sequences, bidi controls reorder a line, and invisible characters make two names
//! look alike. Each becomes `\uXXXX`. That is JSON's own escape, so a line of JSON keeps its meaning.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Escapes every character that a terminal would interpret or hide, including newlines and tabs.
pub fn escaped(text: &str) -> Cow<'_, str> {
    escaped_except(text, &[])
}

/// Like [`escaped`], but keeps newlines and tabs.
pub fn escaped_lines(text: &str) -> Cow<'_, str> {
    escaped_except(text, &['\n', '\t'])
}

fn escaped_except<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |character| is_unprintable(character) && !kept.contains(&character);
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        if !is_escaped(character) {
            safe.push(character);
            continue;
        }
        for unit in character.encode_utf16(&mut [0; 2]) {
            write!(safe, "\\u{unit:04x}").expect("a String takes any text");
        }
    }
    Cow::Owned(safe)
}

/// C0, DEL and C1; the line and paragraph separators; and Unicode's format characters that have no glyph.
fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{1bca0}'..='\u{1bca3}'
                | '\u{1d173}'..='\u{1d17a}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_are_escaped_and_letters_are_not() {
        let text = "a\n\t\r\u{1b}\u{7f}\u{9b}\u{202e}\u{2066}\u{2028}\u{e0041}";
        assert_eq!(escaped(text), r"a\u000a\u0009\u000d\u001b\u007f\u009b\u202e\u2066\u2028\udb40\udc41");
        assert!(escaped_lines(text).starts_with("a\n\t\\u000d\\u001b"));
        assert_eq!(escaped("größe שלום 鍵 \\ \""), "größe שלום 鍵 \\ \"");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let all: String = ('\0'..='\u{e0100}').flat_map(|character| ['\\', character]).collect();
        let line = serde_json::to_string(&all).unwrap();
        assert!(serde_json::from_str::<String>(&escaped(&line)).unwrap() == all);
    }
}
