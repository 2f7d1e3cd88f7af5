//! Splits a script into tokens, for the lint. This is no parser: it accepts any text, and only QuickJS says what is
//! valid.

use std::collections::BTreeMap;

/// The longer ones come first.
const OPERATORS: [&str; 19] = [
    "===", "!==", "...", "??=", "||=", "&&=", "=>", "==", "!=", "<=", ">=", "++", "--", "+=", "-=", "*=", "&&", "||",
    "?.",
];
pub(super) const DECLARATIONS: [&str; 5] = ["const", "let", "var", "function", "class"];

pub(super) struct Token<'a> {
    /// A string has its quotes. `?.` reads as `.`.
    pub(super) text: &'a str,
    pub(super) line: u32,
    /// The number of brackets around it. A bracket is outside of itself.
    pub(super) depth: usize,
}

pub(super) struct Tokens<'a> {
    pub(super) all: Vec<Token<'a>>,
    places: BTreeMap<&'a str, Vec<usize>>,
}

impl<'a> Tokens<'a> {
    pub(super) fn of(source: &'a str) -> Self {
        let mut tokens = Self { all: Vec::new(), places: BTreeMap::new() };
        // For each open bracket, whether it is the `${` of a template.
        let (mut rest, mut line, mut brackets) = (source, 1, Vec::new());
        while let Some(first) = rest.chars().next() {
            let is_template = first == '`' || (matches!(first, ')' | ']' | '}') && brackets.pop() == Some(true));
            let previous = tokens.all.last().map_or("", |token| token.text);
            let length = if is_template { end_of(rest, &["`", "${"]) } else { length_of(rest, first, previous) };
            let (text, after) = rest.split_at(length);
            if !first.is_whitespace() && !text.starts_with("//") && !text.starts_with("/*") {
                let text = if text == "?." { "." } else { text };
                tokens.places.entry(text).or_default().push(tokens.all.len());
                tokens.all.push(Token { text, line, depth: brackets.len() });
            }
            if matches!(text, "(" | "[" | "{") || (is_template && text.ends_with("${")) {
                brackets.push(is_template);
            }
            line += u32::try_from(text.matches('\n').count()).unwrap_or(0);
            rest = after;
        }
        tokens
    }

    /// Returns the text at a distance from a token. Empty beyond the ends.
    pub(super) fn near(&self, at: usize, distance: isize) -> &'a str {
        at.checked_add_signed(distance).and_then(|at| self.all.get(at)).map_or("", |token| token.text)
    }

    pub(super) fn places_of(&self, text: &str) -> &[usize] {
        self.places.get(text).map_or(&[], Vec::as_slice)
    }

    /// Returns the first place of these tokens in a row.
    pub(super) fn find(&self, row: &[&str]) -> Option<usize> {
        self.places_of(row[0])
            .iter()
            .copied()
            .find(|at| (0..).zip(row).all(|(distance, text)| self.near(*at, distance) == *text))
    }

    pub(super) fn has(&self, row: &[&str]) -> bool {
        self.find(row).is_some()
    }

    pub(super) fn declares(&self, name: &str) -> bool {
        self.places_of(name).iter().any(|at| DECLARATIONS.contains(&self.near(*at, -1)))
    }

    /// Returns the text of a string, without its quotes.
    pub(super) fn string(&self, at: usize) -> Option<&'a str> {
        self.near(at, 0).strip_prefix(['\'', '"', '`'])?.strip_suffix(['\'', '"', '`'])
    }

    /// Returns the innermost open bracket around a token.
    pub(super) fn opening(&self, at: usize) -> Option<usize> {
        (0..at).rfind(|earlier| self.all[*earlier].depth < self.all[at].depth)
    }

    /// Returns the bracket that closes this one.
    pub(super) fn closing(&self, at: usize) -> usize {
        (at + 1..self.all.len()).find(|later| self.all[*later].depth <= self.all[at].depth).unwrap_or(self.all.len())
    }
}

fn is_word_part(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '$')
}

pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| is_word_part(first) && !first.is_ascii_digit())
}

/// Returns the length in bytes of the token, comment or space at the start.
fn length_of(rest: &str, first: char, previous: &str) -> usize {
    let follows_value =
        previous != "return" && previous.ends_with(|last| is_word_part(last) || ")]'\"`".contains(last));
    let end = match first {
        '/' if rest.starts_with("//") => rest.find(['\n', '\r']),
        '/' if rest.starts_with("/*") => rest[2..].find("*/").map(|end| end + "/**/".len()),
        '/' if !follows_value => Some(end_of_pattern(rest)),
        '\'' | '"' => Some(end_of(rest, &[&rest[..1], "\n"])),
        '0'..='9' => rest.find(|character| !is_word_part(character) && character != '.'),
        _ if is_word_part(first) => rest.find(|character| !is_word_part(character)),
        _ => Some(
            OPERATORS
                .iter()
                .find(|operator| rest.starts_with(**operator))
                .map_or(first.len_utf8(), |operator| operator.len()),
        ),
    };
    end.unwrap_or(rest.len())
}

/// Returns the length in bytes up to and with the first of these ends that is not escaped. The first character is
/// skipped.
fn end_of(text: &str, ends: &[&str]) -> usize {
    let mut characters = text.char_indices().skip(1);
    while let Some((at, character)) = characters.next() {
        if character == '\\' {
            characters.next();
        } else if let Some(end) = ends.iter().find(|end| text[at..].starts_with(**end)) {
            return at + end.len();
        }
    }
    text.len()
}

/// Returns the length in bytes of a regular expression. A slash in a class does not end it.
fn end_of_pattern(text: &str) -> usize {
    let mut end = end_of(text, &["/", "[", "\n"]);
    while end < text.len() && text[..end].ends_with(['[', ']']) {
        let ends: &[&str] = if text[..end].ends_with('[') { &["]", "\n"] } else { &["/", "[", "\n"] };
        end += end_of(&text[end - 1..], ends) - 1;
    }
    end
}
