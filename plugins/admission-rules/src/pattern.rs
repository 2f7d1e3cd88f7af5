//! Regular expressions: their syntax, and what a match may cost.

use std::convert::Infallible;

use regex::{Regex, RegexBuilder};
use regex_syntax::{
    ast::{self, Ast, ClassPerlKind, ClassSetItem},
    hir::{Hir, HirKind},
};

use crate::budget::{self, Exceeded};

/// Memory of a compiled pattern, and of its cache.
const COMPILED_BYTES_MAX: usize = 1 << 20;
const CACHE_BYTES_MAX: usize = 256 << 10;
/// Nested groups and repetitions. The compiler is recursive.
const NESTING_MAX: u32 = 50;
const MATCH_FUEL: u64 = 2_000;
/// For each byte and each active state, in the slowest engine.
const STATE_FUEL: u64 = 180;

/// A compiled pattern.
pub(crate) struct Pattern {
    pub(crate) regex: Regex,
    pub(crate) cost: MatchCost,
}

/// The number of a pattern's states that can be active at a time.
#[derive(Clone, Copy)]
pub(crate) struct MatchCost(u64);

impl Pattern {
    /// `\d`, `\s`, `\w` and `\b` are ASCII, as in RE2 and JavaScript. Rust's own have all of Unicode.
    pub(crate) fn compile(source: &str) -> Result<Self, String> {
        let invalid = |why: &dyn std::fmt::Display| format!("invalid regular expression: {why}");
        let ast = ast::parse::ParserBuilder::new().nest_limit(NESTING_MAX).build().parse(source);
        let ast = ast.map_err(|error| invalid(error.kind()))?;
        let Ok(ascii) = ast::visit(&ast, AsciiClasses { source, copied: 0, ascii: String::new() });
        let hir = regex_syntax::parse(&ascii).map_err(|error| match error {
            regex_syntax::Error::Translate(error) => invalid(error.kind()),
            error => invalid(&error),
        })?;
        let regex = RegexBuilder::new(&ascii).size_limit(COMPILED_BYTES_MAX).dfa_size_limit(CACHE_BYTES_MAX).build();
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

/// A word counts once, in any case of its letters, since a subject rarely matches it at several offsets.
fn states(hir: &Hir) -> u64 {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => 0,
        HirKind::Literal(_) | HirKind::Class(_) => 1,
        HirKind::Capture(group) => states(&group.sub),
        HirKind::Repetition(it) => states(&it.sub).max(1).saturating_mul(it.max.unwrap_or(it.min).max(1).into()),
        HirKind::Alternation(parts) => parts.iter().map(states).fold(0, u64::saturating_add),
        HirKind::Concat(parts) => {
            let is_text = |part: &Hir| matches!(part.kind(), HirKind::Literal(_) | HirKind::Class(_));
            parts.chunk_by(|a, b| is_text(a) && is_text(b)).map(|word| states(&word[0])).fold(0, u64::saturating_add)
        }
    }
}

struct AsciiClasses<'a> {
    source: &'a str,
    /// The end of the part of `source` that is in `ascii`.
    copied: usize,
    ascii: String,
}

impl AsciiClasses<'_> {
    fn replace(&mut self, span: ast::Span, text: &str) {
        self.ascii.extend([&self.source[self.copied..span.start.offset], text]);
        self.copied = span.end.offset;
    }

    fn replace_class(&mut self, class: &ast::ClassPerl) {
        let name = match class.kind {
            ClassPerlKind::Digit => "digit",
            ClassPerlKind::Space => "space",
            ClassPerlKind::Word => "word",
        };
        self.replace(class.span, &format!("[[:{}{name}:]]", if class.negated { "^" } else { "" }));
    }
}

impl ast::Visitor for AsciiClasses<'_> {
    type Output = String;
    type Err = Infallible;

    fn finish(self) -> Result<String, Infallible> {
        Ok(self.ascii + &self.source[self.copied..])
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), Infallible> {
        match ast {
            Ast::ClassPerl(class) => self.replace_class(class),
            Ast::Assertion(it) if it.kind == ast::AssertionKind::WordBoundary => self.replace(it.span, r"(?-u:\b)"),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        if let ClassSetItem::Perl(class) = item {
            self.replace_class(class);
        }
        Ok(())
    }
}
