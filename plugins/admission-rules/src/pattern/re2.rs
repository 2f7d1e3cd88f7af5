//! Translates RE2's syntax, as Go reads it, into that of the regex crate.
//!
//! The two give different meanings to the same text, so no text is passed on unread. Each literal is escaped anew, and each atom
//! carries its own flags. Captures and greediness are dropped, since they do not decide whether there is a match.

use super::Dialect;

const POSIX_CLASSES: &str = "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";
/// Stands for surrogates, which RE2 can name and no string holds.
const NO_CHARACTER: &str = r"\P{Any}";

#[derive(Clone, Copy, Default)]
struct Flags {
    folds_case: bool,
    is_multiline: bool,
    dot_has_newline: bool,
}

pub(super) fn translate(source: &str, dialect: Dialect) -> Result<String, String> {
    let mut translator = Translator { rest: source, dialect, ..Translator::default() };
    while !translator.rest.is_empty() {
        translator.step()?;
    }
    if !translator.groups.is_empty() {
        return Err("unclosed group".into());
    }
    // The crate also finds an ASCII `\B` between the bytes of a character, and may then miss a true match.
    Ok(if translator.output.contains(r"(?-u:\B)") {
        format!("^(?s:.)*(?:{})", translator.output)
    } else {
        translator.output
    })
}

#[derive(Default)]
struct Translator<'a> {
    rest: &'a str,
    dialect: Dialect,
    output: String,
    flags: Flags,
    /// The offset in `output` of each open group, and the flags outside it.
    groups: Vec<(usize, Flags)>,
    /// The offset in `output` of the part that a repetition would apply to.
    operand: Option<usize>,
    /// The length of `output` after the last repetition.
    repeated_up_to: usize,
}

impl<'a> Translator<'a> {
    fn step(&mut self) -> Result<(), String> {
        if let Some(operator) = self.repetition() {
            return self.repeat(operator);
        }
        if let Some(class) = self.named_class()? {
            self.characters(&class);
            return Ok(());
        }
        let is_re2 = self.dialect == Dialect::Re2;
        match self.letter()? {
            '(' => self.open_group()?,
            ')' => {
                let (start, flags) = self.groups.pop().ok_or("unopened group")?;
                self.output.push(')');
                (self.operand, self.flags) = (Some(start), flags);
            }
            '|' => {
                self.output.push('|');
                self.operand = None;
            }
            '^' => self.atom(if self.flags.is_multiline { "(?m:^)" } else { "^" }),
            '$' => self.atom(if self.flags.is_multiline { "(?m:$)" } else { "$" }),
            '.' => self.atom(if self.flags.dot_has_newline { "(?s:.)" } else { "." }),
            '[' => self.class()?,
            '\\' if self.skip("A") => self.atom("^"),
            '\\' if self.skip("z") => self.atom("$"),
            '\\' if self.skip("b") => self.atom(if is_re2 { r"(?-u:\b)" } else { r"\b" }),
            '\\' if self.skip("B") => self.atom(if is_re2 { r"(?-u:\B)" } else { r"\B" }),
            '\\' if self.skip("Q") => {
                let quoted = self.until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
                quoted.chars().for_each(|letter| self.characters(&literal(letter)));
            }
            '\\' => {
                let code = self.escape()?;
                self.characters(&range(code, code));
            }
            letter => self.characters(&literal(letter)),
        }
        Ok(())
    }

    fn atom(&mut self, text: &str) {
        self.operand = Some(self.output.len());
        self.output.push_str(text);
    }

    fn characters(&mut self, set: &str) {
        if self.flags.folds_case { self.atom(&format!("(?i:{set})")) } else { self.atom(set) }
    }

    /// Takes a repetition operator. A brace that begins none is a literal.
    fn repetition(&mut self) -> Option<&'a str> {
        let length = if self.rest.starts_with(['*', '+', '?']) { 1 } else { counts(self.rest)?.len() + 2 };
        let operator = self.take(length);
        self.skip("?");
        operator
    }

    fn repeat(&mut self, operator: &str) -> Result<(), String> {
        let start = self.operand.ok_or_else(|| format!("{operator} has nothing to repeat"))?;
        if self.repeated_up_to == self.output.len() {
            self.output.insert(start, '(');
            self.output.push(')');
        }
        self.output.push_str(operator);
        self.repeated_up_to = self.output.len();
        Ok(())
    }

    fn open_group(&mut self) -> Result<(), String> {
        let outside = self.flags;
        if ["?=", "?!", "?<=", "?<!"].iter().any(|prefix| self.rest.starts_with(prefix)) {
            return Err("look-around is not supported".into());
        }
        if self.skip("?P<") || self.skip("?<") {
            let is_word = |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            self.until(">").filter(|name| !name.is_empty()).filter(is_word).ok_or("invalid name of a group")?;
        } else if self.skip("?") && self.read_flags()? == ')' {
            return Ok(());
        }
        self.groups.push((self.output.len(), outside));
        self.output.push_str("(?:");
        self.operand = None;
        Ok(())
    }

    /// Returns the `:` or `)` that ends them.
    fn read_flags(&mut self) -> Result<char, String> {
        let mut is_on = true;
        loop {
            match self.letter()? {
                'i' => self.flags.folds_case = is_on,
                'm' => self.flags.is_multiline = is_on,
                's' => self.flags.dot_has_newline = is_on,
                'U' => {}
                '-' if is_on && !self.rest.starts_with([':', ')']) => is_on = false,
                end @ (':' | ')') => return Ok(end),
                other => return Err(format!("RE2 has no flag {other}")),
            }
        }
    }

    fn class(&mut self) -> Result<(), String> {
        let mut class = String::from(if self.skip("^") { "[^" } else { "[" });
        // The first member may be `]`.
        class += &self.member()?;
        while !self.skip("]") {
            class += &self.member()?;
        }
        self.characters(&(class + "]"));
        Ok(())
    }

    fn member(&mut self) -> Result<String, String> {
        if let Some((name, rest)) = self.rest.strip_prefix("[:").and_then(|inner| inner.split_once(":]")) {
            self.rest = rest;
            let is_known = POSIX_CLASSES.split(' ').any(|known| known == name.strip_prefix('^').unwrap_or(name));
            return if is_known { Ok(format!("[:{name}:]")) } else { Err(format!("unknown class [:{name}:]")) };
        }
        if let Some(class) = self.named_class()? {
            return Ok(class);
        }
        let first = self.code_in_class()?;
        let last = if !self.rest.starts_with("-]") && self.skip("-") { self.code_in_class()? } else { first };
        if last < first {
            return Err("a range of characters ends before it begins".into());
        }
        Ok(range(first, last))
    }

    fn code_in_class(&mut self) -> Result<u32, String> {
        match self.letter().map_err(|_| "unclosed character class")? {
            '\\' => self.escape(),
            letter => Ok(letter.into()),
        }
    }

    /// Takes a class such as `\d` or `\p{Greek}`. The result is valid inside and outside brackets.
    fn named_class(&mut self) -> Result<Option<String>, String> {
        let [b'\\', kind @ (b'd' | b'D' | b's' | b'S' | b'w' | b'W' | b'p' | b'P'), ..] = *self.rest.as_bytes() else {
            return Ok(None);
        };
        self.take(2);
        let mut is_negated = kind.is_ascii_uppercase();
        let members = match (kind.to_ascii_lowercase(), self.dialect) {
            (b'd', _) => "0-9".into(),
            (b'w', _) => "A-Za-z0-9_".into(),
            (b's', Dialect::Re2) => r" \t\n\f\r".into(),
            (b's', Dialect::Schema) => r"\s".into(),
            _ => {
                let has_braces = self.skip("{");
                is_negated ^= has_braces && self.skip("^");
                let name = if has_braces { self.until("}") } else { self.take(1) }.ok_or("invalid Unicode class")?;
                match name.replace([' ', '_', '-'], "").to_ascii_lowercase().as_str() {
                    "cs" | "surrogate" => NO_CHARACTER.into(),
                    _ => format!(r"\p{{{name}}}"),
                }
            }
        };
        Ok(Some(format!("[{}{members}]", if is_negated { "^" } else { "" })))
    }

    /// Reads the code point after a backslash. RE2 lacks `\u`, which schemas need.
    fn escape(&mut self) -> Result<u32, String> {
        let octal_digits = self.rest.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte)).count();
        if octal_digits > 1 || self.rest.starts_with('0') {
            return code_point(self.take(octal_digits), 8);
        }
        match self.letter()? {
            'x' | 'u' if self.skip("{") => code_point(self.until("}"), 16),
            'x' => code_point(self.take(2), 16),
            'u' => {
                let letter = char::from_u32(code_point(self.take(4), 16)?);
                Ok(letter.ok_or("surrogates are not supported: write the character itself")?.into())
            }
            'a' => Ok(0x07),
            't' => Ok(0x09),
            'n' => Ok(0x0a),
            'v' => Ok(0x0b),
            'f' => Ok(0x0c),
            'r' => Ok(0x0d),
            '1'..='9' => Err("backreferences are not supported".into()),
            sign if sign.is_ascii() && !sign.is_ascii_alphabetic() => Ok(sign.into()),
            other => Err(format!(r"\{other} is no escape sequence here")),
        }
    }

    fn letter(&mut self) -> Result<char, &'static str> {
        let letter = self.rest.chars().next().ok_or("it ends too early")?;
        self.take(letter.len_utf8());
        Ok(letter)
    }

    fn skip(&mut self, text: &str) -> bool {
        self.rest.starts_with(text) && self.take(text.len()).is_some()
    }

    fn take(&mut self, bytes: usize) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_at_checked(bytes)?;
        Some(taken)
    }

    fn until(&mut self, end: &str) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_once(end)?;
        Some(taken)
    }
}

/// The inside of a leading `{2}`, `{2,}` or `{2,3}`.
fn counts(text: &str) -> Option<&str> {
    let text = text.strip_prefix('{')?;
    let (inside, after) = text.split_at(text.find(|character: char| !character.is_ascii_digit() && character != ',')?);
    let (least, most) = inside.split_once(',').unwrap_or((inside, ""));
    let is_padded = [least, most].iter().any(|count| count.len() > 1 && count.starts_with('0'));
    (after.starts_with('}') && !least.is_empty() && !most.contains(',') && !is_padded).then_some(inside)
}

fn code_point(digits: Option<&str>, radix: u32) -> Result<u32, String> {
    let code =
        digits.filter(|digits| !digits.starts_with('+')).and_then(|digits| u32::from_str_radix(digits, radix).ok());
    code.filter(|code| *code <= char::MAX.into()).ok_or_else(|| "invalid code of a character".into())
}

/// The characters between two code points, without surrogates.
fn range(first: u32, last: u32) -> String {
    match (char::from_u32(first).unwrap_or('\u{e000}'), char::from_u32(last).unwrap_or('\u{d7ff}')) {
        (first, last) if first > last => NO_CHARACTER.into(),
        (first, last) if first == last => literal(first),
        (first, last) => format!("{}-{}", literal(first), literal(last)),
    }
}

fn literal(letter: char) -> String {
    regex_syntax::escape(letter.encode_utf8(&mut [0; 4]))
}
