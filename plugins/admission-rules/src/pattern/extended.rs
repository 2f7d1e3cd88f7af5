//! Accepts syntax that only the regex crate has, such as `(?x)`, unless RE2 would read a part of the pattern differently.

use regex_syntax::ast::{self, AssertionKind, Ast, ClassPerlKind, ClassSetItem};

use super::{Dialect, NESTING_MAX};

pub(super) fn translate(source: &str, dialect: Dialect) -> Option<String> {
    let ast = ast::parse::ParserBuilder::new().nest_limit(NESTING_MAX).build().parse(source).ok()?;
    let ascii = ast::visit(&ast, AsciiClasses { source, copied: 0, ascii: String::new() }).ok()?;
    Some(if dialect == Dialect::Re2 { ascii } else { source.into() })
}

struct Ambiguous;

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
    type Err = Ambiguous;

    fn finish(self) -> Result<String, Ambiguous> {
        Ok(self.ascii + &self.source[self.copied..])
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), Ambiguous> {
        match ast {
            Ast::ClassPerl(class) => self.replace_class(class),
            Ast::Assertion(assertion) => match assertion.kind {
                AssertionKind::WordBoundary => self.replace(assertion.span, r"(?-u:\b)"),
                AssertionKind::WordBoundaryStartAngle | AssertionKind::WordBoundaryEndAngle => return Err(Ambiguous),
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Ambiguous> {
        match item {
            ClassSetItem::Perl(class) => self.replace_class(class),
            ClassSetItem::Bracketed(_) => return Err(Ambiguous),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ast::ClassSetBinaryOp) -> Result<(), Ambiguous> {
        Err(Ambiguous)
    }
}
