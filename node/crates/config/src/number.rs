//! Go's syntax of numbers and booleans.
//!
//! Flags and variables are parsed as Go's `strconv` package parses them, because existing configurations were written
//! for it: `0x10`, `1_000`, `T`.

/// The only two errors that Go's flag package distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NumberError {
    Syntax,
    Range,
}

impl NumberError {
    /// The message of Go's flag package.
    pub(super) fn flag_message(self) -> &'static str {
        match self {
            Self::Syntax => "parse error",
            Self::Range => "value out of range",
        }
    }

    /// The message of Go's `strconv`.
    pub(super) fn strconv_message(self) -> &'static str {
        match self {
            Self::Syntax => "invalid syntax",
            Self::Range => "value out of range",
        }
    }
}

/// `strconv.ParseBool`.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// `strconv.ParseUint(text, 0, 64)`.
pub(super) fn unsigned(text: &str) -> Result<u64, NumberError> {
    let (radix, digits) = radix(text);
    let digits = without_underscores(text, digits)?;
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return Err(NumberError::Syntax);
    }
    u64::from_str_radix(&digits, radix).map_err(|_| NumberError::Range)
}

/// `strconv.ParseInt(text, 0, 64)`.
pub(super) fn signed(text: &str) -> Result<i64, NumberError> {
    let (negative, digits) = match text.as_bytes() {
        [b'-', ..] => (true, &text[1..]),
        [b'+', ..] => (false, &text[1..]),
        _ => (false, text),
    };
    let magnitude = i128::from(unsigned(digits)?);
    let value = if negative { -magnitude } else { magnitude };
    i64::try_from(value).map_err(|_| NumberError::Range)
}

fn radix(text: &str) -> (u32, &str) {
    let lower = text.get(..2).map(str::to_ascii_lowercase);
    match lower.as_deref() {
        Some("0x") => (16, &text[2..]),
        Some("0b") => (2, &text[2..]),
        Some("0o") => (8, &text[2..]),
        Some(_) if text.starts_with('0') => (8, &text[1..]),
        _ => (10, text),
    }
}

/// Go allows one underscore between digits, and between a base prefix and the first digit.
fn without_underscores(text: &str, digits: &str) -> Result<String, NumberError> {
    let has_prefix = digits.len() < text.len();
    let misplaced = (digits.starts_with('_') && !has_prefix) || digits.ends_with('_') || digits.contains("__");
    if misplaced {
        return Err(NumberError::Syntax);
    }
    Ok(digits.replace('_', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_as_go_reads_them() {
        assert_eq!(unsigned("0x10"), Ok(16));
        assert_eq!(unsigned("1_000"), Ok(1000));
        assert_eq!(unsigned("010"), Ok(8));
        assert_eq!(unsigned("0"), Ok(0));
        assert_eq!(unsigned("0o17"), Ok(15));
        assert_eq!(unsigned("-1"), Err(NumberError::Syntax));
        assert_eq!(unsigned(""), Err(NumberError::Syntax));
        assert_eq!(unsigned("1__0"), Err(NumberError::Syntax));
        assert_eq!(unsigned("18446744073709551616"), Err(NumberError::Range));
        assert_eq!(signed("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(signed("9223372036854775808"), Err(NumberError::Range));
        assert_eq!(signed("+5"), Ok(5));
        assert_eq!(signed("--5"), Err(NumberError::Syntax));
    }
}
