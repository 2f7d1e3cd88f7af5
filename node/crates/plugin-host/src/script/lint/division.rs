//! Finds a division of BigInts that is meant to give a fraction. It rounds down, so a share is 0 until it is whole.

use super::{BIGINTS, Lint, ORDERINGS};
use crate::script::tokens::{DECLARATIONS, is_name};

/// The sizes of which other sizes are a part.
const WHOLES: [&str; 2] = ["quotaBytes", "dbBytes"];

impl Lint<'_> {
    pub(super) fn rounded_division(&self, at: usize) -> Option<String> {
        if self.tokens.near(at, 0) != "/" {
            return None;
        }
        let (start, end) = (self.start_of_operand(at.checked_sub(1)?), self.end_of_operand(at + 1));
        let (dividend, divisor) = (self.tokens.near(at, -1), self.tokens.near(end, 0));
        if !self.is_bigint(at - 1) && !self.is_bigint(end) {
            return None;
        }
        let is_scaled = self.tokens.near(start, -1) == "*" || (start..at).any(|at| self.tokens.near(at, 0) == "*");
        let is_part = dividend == ")" || (self.is_bigint(at - 1) && dividend.to_lowercase().ends_with("bytes"));
        let is_share = WHOLES.contains(&divisor) && is_part && !is_scaled;
        (is_share || self.meets_fraction(start, end)).then(|| {
            "a division of BigInts rounds down, and so gives no fraction: compare with kuorum.quotaShare(0.8), or \
             divide Number(a) by Number(b)"
                .to_owned()
        })
    }

    fn is_bigint(&self, at: usize) -> bool {
        let name = self.tokens.near(at, 0);
        let is_literal = name.starts_with(|first: char| first.is_ascii_digit()) && name.ends_with('n');
        let is_field = self.is_of_input(at) || self.tokens.near(at, -1) == "." && name == "bytes";
        is_literal || (BIGINTS.contains(&name) && is_field && !self.own.contains(name))
    }

    /// Returns the first token of `a.b.c` or `(a - b)`, for the place of the last.
    fn start_of_operand(&self, last: usize) -> usize {
        match self.tokens.near(last, 0) {
            ")" => last.checked_sub(1).and_then(|inside| self.tokens.opening(inside)).unwrap_or(last),
            _ => self.root(last),
        }
    }

    /// Returns the last token of `a.b.c`, for the place of the first.
    fn end_of_operand(&self, mut at: usize) -> usize {
        while self.tokens.near(at, 1) == "." && is_name(self.tokens.near(at, 2)) {
            at += 2;
        }
        at
    }

    /// Returns whether the expression, or the variable that it is assigned to, is compared with a fraction.
    fn meets_fraction(&self, mut start: usize, mut end: usize) -> bool {
        let near = |at, distance| self.tokens.near(at, distance);
        if near(start, -1) == "(" && near(end, 1) == ")" {
            (start, end) = (start - 1, end + 1);
        }
        let is_compared = |start: usize, end: usize| {
            (ORDERINGS.contains(&near(end, 1)) && self.is_fraction(self.end_of_operand(end + 2)))
                || (start >= 2 && ORDERINGS.contains(&near(start, -1)) && self.is_fraction(start - 2))
        };
        let is_declared = near(start, -1) == "=" && DECLARATIONS.contains(&near(start, -3));
        let variable = is_declared.then(|| near(start, -2));
        is_compared(start, end)
            || variable.is_some_and(|name| self.tokens.places_of(name).iter().any(|at| is_compared(*at, *at)))
    }

    /// Returns whether a token is a literal such as 0.8, or a name that is given one.
    fn is_fraction(&self, at: usize) -> bool {
        let is_literal = |at: usize| {
            let text = self.tokens.near(at, 0);
            text == "." || text.parse::<f64>().is_ok_and(|number| number.is_finite() && number.fract() != 0.0)
        };
        let is_given = |at: &usize| [":", "="].contains(&self.tokens.near(*at, 1)) && is_literal(at + 2);
        is_literal(at) || self.tokens.places_of(self.tokens.near(at, 0)).iter().any(is_given)
    }
}
