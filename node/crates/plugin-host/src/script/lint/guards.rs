//! Finds the mistakes that make a guard allow what it seems to refuse.

use kuorum_plugin_support::spelling;

use super::{EQUALITIES, Lint, ORDERINGS};
use crate::{Manifest, OpKind};

const OP_TYPES: [(&str, OpKind); 3] =
    [("put", OpKind::Put), ("delete", OpKind::Delete), ("lease-grant", OpKind::LeaseGrant)];
/// The methods of a string that test a key.
const KEY_TESTS: [&str; 7] = ["startsWith", "endsWith", "includes", "indexOf", "match", "slice", "split"];

impl Lint<'_> {
    pub(super) fn idle_guard(&self, at: usize, manifest: &Manifest) -> Option<String> {
        self.wrong_type(at, manifest)
            .or_else(|| self.unmatched_prefix(at, manifest))
            .or_else(|| self.missed_range(at, manifest).or_else(|| self.idle_idiom(at)).map(str::to_owned))
    }

    /// Returns a warning about a text that the type of an operation is compared with, and never has.
    fn wrong_type(&self, at: usize, manifest: &Manifest) -> Option<String> {
        let (text, names) = (self.tokens.string(at)?, OP_TYPES.map(|(name, _)| name));
        let field =
            self.compared_field(at).filter(|at| self.tokens.near(*at, 0) == "type" && !self.is_in_document(*at));
        let is_of_op = field.is_some_and(|at| self.tokens.near(at, -2) == "op");
        if let Some((_, kind)) = OP_TYPES.iter().find(|(name, _)| *name == text) {
            let is_matched = manifest.rules().iter().any(|rule| rule.selects(*kind));
            let is_sought = is_of_op && !self.tokens.near(at, -1).starts_with('!');
            return (is_sought && !is_matched)
                .then(|| format!("check never gets a {text}, since no rule of the manifest has it in its ops"));
        }
        let is_like_delete = text.to_ascii_lowercase().contains("del");
        let nearest = if is_like_delete { Some("delete") } else { spelling::nearest(text, &names) };
        let is_of_element = field.is_some_and(|at| ["it", "o", "]"].contains(&self.tokens.near(at, -2)));
        (text == "plain-delete" || is_of_op || (is_of_element && nearest.is_some())).then(|| match nearest {
            Some(meant) => format!("no operation has the type '{text}': did you mean '{meant}'?"),
            None => format!("no operation has the type '{text}': there are {}", names.join(", ")),
        })
    }

    /// Returns the place of `b` for that of the text in `a.b === 'text'`, `switch (a.b) { case 'text'` or
    /// `['text'].includes(a.b)`.
    fn compared_field(&self, at: usize) -> Option<usize> {
        let tokens = self.tokens;
        if EQUALITIES.contains(&tokens.near(at, -1)) {
            return at.checked_sub(2);
        }
        let opening = tokens.opening(at)?;
        if tokens.near(at, -1) == "case" {
            return opening.checked_sub(2);
        }
        let end = tokens.closing(opening);
        ([0, 1, 2, 3].map(|distance| tokens.near(end, distance)) == ["]", ".", "includes", "("])
            .then(|| tokens.closing(end + 3) - 1)
    }

    fn unmatched_prefix(&self, at: usize, manifest: &Manifest) -> Option<String> {
        let is_argument = [-2, -1, 1].map(|distance| self.tokens.near(at, distance)) == ["touches", "(", ")"];
        let text = self.tokens.string(at).filter(|text| is_argument && !text.contains('\\'))?;
        if text.ends_with('*') {
            return Some("touches takes a prefix, and no pattern: leave out the *".to_owned());
        }
        let mut prefixes = manifest.rules().iter().map(|rule| rule.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0));
        let overlaps =
            prefixes.any(|prefix| text.as_bytes().starts_with(prefix) || prefix.starts_with(text.as_bytes()));
        (!overlaps)
            .then(|| format!("check is not asked about keys under {text}: add a rule with that prefix to the manifest"))
    }

    fn missed_range(&self, at: usize, manifest: &Manifest) -> Option<&'static str> {
        let near = |distance| self.tokens.near(at, distance);
        let is_tested = (near(1) == "." && KEY_TESTS.contains(&near(2)))
            || EQUALITIES.contains(&near(1))
            || [near(-4), near(-3), near(-1)] == ["test", "(", "."];
        let misses_ranges = || {
            manifest.rules().iter().any(|rule| rule.selects(OpKind::Delete))
                && !self.tokens.has(&["rangeEnd"])
                && !self.tokens.has(&["touches"])
        };
        (near(0) == "key" && is_tested && misses_ranges())
            .then_some("a delete of a range may begin at another key, and would pass: use op.touches(prefix)")
    }

    fn idle_idiom(&self, at: usize) -> Option<&'static str> {
        let near = |distance| self.tokens.near(at, distance);
        let denies = |at| matches!([0, 1, 2].map(|offset| self.tokens.near(at, offset)), ["return" | "(", "{", "deny"]);
        match [0, 1, 2, 3, 4].map(near) {
            ["forEach", "(", ..] if (at..self.tokens.closing(at + 1)).any(denies) => {
                Some("forEach drops the verdict that its function returns: write for (const op of ops)")
            }
            ["op", "in", "ops", ..] | ["op", "in", _, ".", "ops"] => {
                Some("`in` gives the positions of the operations: write for (const op of ops)")
            }
            ["valueBytes", ".", "length" | "size", ..] => Some("valueBytes is the length: compare it directly"),
            ["lastVerifiedBackup", "(", ")", ".", "ageMs"] if near(5).starts_with('>') => {
                Some("this is false while there is no backup: ask whether one is fresh, with <, and deny otherwise")
            }
            [operator, ..] if ORDERINGS.contains(&operator) && self.tokens.string(at + 1).is_some_and(has_unit) => {
                Some("no number is above or below a text with a unit: write a number, or kuorum.ms('1h')")
            }
            _ => None,
        }
    }
}

/// Returns whether a text is like `1h` or `4KiB`.
fn has_unit(text: &str) -> bool {
    let unit = text.trim_start_matches(|character: char| character.is_ascii_digit());
    unit.len() < text.len() && !unit.is_empty() && unit.chars().all(char::is_alphabetic)
}
