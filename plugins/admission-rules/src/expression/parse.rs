//! Parses an expression, and finds the line and column of a mistake.

use cel::{
    IdedExpr, ParseErrors,
    parser::{
        PrattParser,
        pratt_parser::{Lexer, TokenKind},
    },
};

use super::check::Mistake;

/// Nested brackets. The parser is recursive.
const NESTING_MAX: usize = 24;
/// Operators and brackets. This bounds the depth of a chain such as `a + b + c`, which the parser does not.
const OPERATORS_MAX: usize = 500;

pub(super) fn parse(source: &str) -> Result<IdedExpr, String> {
    check_tokens(source)?;
    parser().parse(source).map_err(|errors| {
        // An error without a position follows others, which have one.
        let first = errors.errors.iter().find(|error| error.pos.0 > 0).or(errors.errors.first());
        let offset = first.and_then(|error| offset_of(&errors, error.expr_id));
        let message = first.map_or("", |error| error.msg.trim_start_matches("Syntax error: "));
        at(source, offset.unwrap_or(0), &format!("syntax error: {message}"))
    })
}

/// The text of a mistake in the tree of `source`, with its position.
pub(super) fn locate(source: &str, mistake: &Mistake) -> String {
    // The parser gives out the offsets of its nodes only with an error.
    let offset = parser().parse(&format!("{source}\n)")).err().and_then(|errors| offset_of(&errors, mistake.node));
    let offset = offset.unwrap_or(0);
    // A call is located at its parenthesis.
    let name = source.get(..offset).and_then(|before| before.trim_end().strip_suffix(&mistake.function));
    at(source, name.filter(|_| !mistake.function.is_empty()).map_or(offset, str::len), &mistake.message)
}

fn parser() -> PrattParser {
    PrattParser::new().enable_optional_syntax(true).enable_ident_escape_syntax(true)
}

/// Refuses what the parser might not survive. It panics on some tokens that the lexer rejects, such as `é`.
fn check_tokens(source: &str) -> Result<(), String> {
    use TokenKind::*;
    let mut lexer = Lexer::new(source);
    let (mut nesting, mut operators) = (0_usize, 0);
    loop {
        let token = lexer.lex();
        let refuse = |message: &str| Err(at(source, token.start, message));
        match token.kind {
            TokEnd => return Ok(()),
            TokError => {
                return refuse(&format!("syntax error: {}", lexer.get_error().map_or("", |error| &error.message)));
            }
            TokEqual => return refuse("syntax error: compare with ==, not with ="),
            TokWhitespace | TokComment | TokComma | TokIdent | TokString | TokInt | TokFloat => continue,
            TokLeftParen | TokLeftBracket | TokLeftBrace => nesting += 1,
            TokRightParen | TokRightBracket | TokRightBrace => nesting = nesting.saturating_sub(1),
            _ => {}
        }
        operators += 1;
        if nesting > NESTING_MAX {
            return refuse(&format!("brackets are nested more than {NESTING_MAX} deep"));
        }
        if operators > OPERATORS_MAX {
            return refuse(&format!("more than {OPERATORS_MAX} operators and brackets: split the rule"));
        }
    }
}

fn offset_of(errors: &ParseErrors, node: u64) -> Option<usize> {
    let offsets = errors.errors.iter().find_map(|error| error.source_info.as_ref())?;
    offsets.offset_for(node).map(|(start, _)| start as usize)
}

fn at(source: &str, offset: usize, message: &str) -> String {
    let before = &source[..source.floor_char_boundary(offset)];
    let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
    format!("line {}, column {column}: {message}", before.matches('\n').count() + 1)
}
