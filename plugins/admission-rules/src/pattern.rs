//! Regular expressions: their syntax, and what a match may cost.

mod extended;
mod re2;

use regex::{Regex, RegexBuilder};
use regex_syntax::{
    ParserBuilder,
    hir::{Hir, HirKind},
};

use crate::budget::{self, Exceeded};

/// Memory of a compiled pattern, and of its cache.
const COMPILED_BYTES_MAX: usize = 1 << 20;
const CACHE_BYTES_MAX: usize = 256 << 10;
/// Nested groups and repetitions. The compiler is recursive.
const NESTING_MAX: u32 = 56;
const MATCH_FUEL: u64 = 2_000;
/// For each byte and each active state, in the slowest engine.
const STATE_FUEL: u64 = 180;

/// The meaning of `\s`, `\b` and `\B`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// They know only ASCII.
    #[default]
    Re2,
    /// They are left to boon.
    Schema,
}

/// A compiled pattern.
pub(crate) struct Pattern {
    pub(crate) regex: Regex,
    pub(crate) cost: MatchCost,
}

/// The number of a pattern's states that can be active at a time.
#[derive(Clone, Copy)]
pub(crate) struct MatchCost(u64);

impl Pattern {
    pub(crate) fn compile(source: &str) -> Result<Self, String> {
        let translated = translate(source, Dialect::Re2)?;
        let hir =
            ParserBuilder::new().nest_limit(NESTING_MAX).build().parse(&translated).map_err(|error| match error {
                regex_syntax::Error::Parse(error) => invalid(error.kind()),
                regex_syntax::Error::Translate(error) => invalid(error.kind()),
                error => invalid(&error),
            })?;
        let regex =
            RegexBuilder::new(&translated).size_limit(COMPILED_BYTES_MAX).dfa_size_limit(CACHE_BYTES_MAX).build();
        let regex = regex.map_err(|error| match error {
            regex::Error::CompiledTooBig(_) => invalid(&"it repeats too much: bound the length separately"),
            error => invalid(&error),
        })?;
        Ok(Self { regex, cost: MatchCost(states(&hir).max(1)) })
    }
}

impl MatchCost {
    pub(crate) fn pay(self, subject: &str) -> Result<(), Exceeded> {
        let bytes = subject.len() as u64;
        budget::spend(MATCH_FUEL + STATE_FUEL * bytes * self.0.min(bytes))
    }
}

/// The pattern in the syntax of the regex crate.
pub(crate) fn translate(source: &str, dialect: Dialect) -> Result<String, String> {
    re2::translate(source, dialect).or_else(|why| extended::translate(source, dialect).ok_or_else(|| invalid(&why)))
}

fn invalid(why: &dyn std::fmt::Display) -> String {
    format!("invalid regular expression: {why}")
}

/// A word counts once, in any case of its letters, since a subject rarely matches it at several offsets.
fn states(hir: &Hir) -> u64 {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => 0,
        HirKind::Literal(_) | HirKind::Class(_) => 1,
        HirKind::Capture(group) => states(&group.sub),
        HirKind::Repetition(repetition) => {
            states(&repetition.sub).max(1).saturating_mul(repetition.max.unwrap_or(repetition.min).max(1).into())
        }
        HirKind::Alternation(parts) => parts.iter().map(states).fold(0, u64::saturating_add),
        HirKind::Concat(parts) => {
            let is_text = |part: &Hir| matches!(part.kind(), HirKind::Literal(_) | HirKind::Class(_));
            parts.chunk_by(|a, b| is_text(a) && is_text(b)).map(|word| states(&word[0])).fold(0, u64::saturating_add)
        }
    }
}
