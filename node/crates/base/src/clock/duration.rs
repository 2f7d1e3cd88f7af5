//! Parses and formats durations: everything that Go's `time.ParseDuration` accepts, plus days, weeks and words
//! (`1 hour 30 min`).

use std::fmt;

const SECOND: i128 = 1_000_000_000;

/// The spellings of each unit, and its nanoseconds. Months and years have no fixed length.
const UNITS: [(&[&str], i128); 8] = [
    (&["ns"], 1),
    (&["us", "\u{b5}s", "\u{3bc}s"], 1_000),
    (&["ms", "msec", "millisecond", "milliseconds"], 1_000_000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600 * SECOND),
    (&["d", "day", "days"], 86_400 * SECOND),
    (&["w", "week", "weeks"], 604_800 * SECOND),
];

/// Why a text is no duration. The messages are Go's, without their prefix `time: `.
#[derive(PartialEq, Eq, Debug)]
pub enum DurationError {
    Invalid { text: String },
    MissingUnit { text: String },
    UnknownUnit { unit: String, text: String },
}

impl fmt::Display for DurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid { text } => write!(f, "invalid duration {text:?}"),
            Self::MissingUnit { text } => write!(f, "missing unit in duration {text:?}"),
            Self::UnknownUnit { unit, text } => write!(f, "unknown unit {unit:?} in duration {text:?}"),
        }
    }
}

impl std::error::Error for DurationError {}

/// Parses a duration into nanoseconds.
pub fn parse(text: &str) -> Result<i64, DurationError> {
    let invalid = || DurationError::Invalid { text: text.to_owned() };
    let (sign, mut rest) = match text.trim().split_at_checked(1) {
        Some(("-", rest)) => (-1, rest),
        Some(("+", rest)) => (1, rest),
        _ => (1, text.trim()),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let (whole, after) = leading_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), leading_digits);
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let end = after.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(after.len());
        let (unit, next) = after.split_at(end);
        let unit = unit.trim();
        if unit.is_empty() {
            return Err(DurationError::MissingUnit { text: text.to_owned() });
        }
        // Some tools write M for months.
        let is_unit = |name: &&str| name.eq_ignore_ascii_case(unit) && unit != "M";
        let Some((_, scale)) = UNITS.iter().find(|(names, _)| names.iter().any(is_unit)) else {
            return Err(DurationError::UnknownUnit { unit: unit.to_owned(), text: text.to_owned() });
        };
        total += scaled(whole, fraction, *scale).ok_or_else(invalid)?;
        if total > 1 << 63 {
            return Err(invalid());
        }
        rest = next;
    }
    i64::try_from(sign * total).map_err(|_| invalid())
}

fn leading_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// `whole.fraction` units in nanoseconds, truncated. `None` on overflow.
fn scaled(whole: &str, fraction: &str, scale: i128) -> Option<i128> {
    let whole: i128 = if whole.is_empty() { 0 } else { whole.parse::<i64>().ok()?.into() };
    let mut nanoseconds = whole * scale;
    let mut digit_weight = scale;
    for digit in fraction.bytes() {
        digit_weight /= 10;
        nanoseconds += i128::from(digit - b'0') * digit_weight;
    }
    Some(nanoseconds)
}

/// Formats a duration like Go's `time.Duration.String`.
pub fn text(nanoseconds: i64) -> String {
    if nanoseconds == 0 {
        return "0s".to_owned();
    }
    let sign = if nanoseconds < 0 { "-" } else { "" };
    let magnitude = nanoseconds.unsigned_abs();
    if magnitude < 1_000_000_000 {
        let (scale, unit) = match magnitude {
            ..1_000 => (1, "ns"),
            1_000..1_000_000 => (1_000, "\u{b5}s"),
            _ => (1_000_000, "ms"),
        };
        return format!("{sign}{}{unit}", decimal(magnitude, scale));
    }
    let seconds = decimal(magnitude % 60_000_000_000, 1_000_000_000);
    let minutes = magnitude / 60_000_000_000;
    match (minutes / 60, minutes % 60) {
        (0, 0) => format!("{sign}{seconds}s"),
        (0, minutes) => format!("{sign}{minutes}m{seconds}s"),
        (hours, minutes) => format!("{sign}{hours}h{minutes}m{seconds}s"),
    }
}

fn decimal(value: u64, scale: u64) -> String {
    let fraction = value % scale;
    if fraction == 0 {
        return (value / scale).to_string();
    }
    let width = scale.ilog10() as usize;
    let digits = format!("{fraction:0width$}");
    format!("{}.{}", value / scale, digits.trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (written, meant) in
            [("5d", "120h"), ("2 weeks", "336h"), ("1 Hour 30 min", "90m"), ("1.5d", "36h"), (" 10 s\r", "10s")]
        {
            assert_eq!(parse(written), Ok(parse(meant).unwrap()), "{written}");
        }
        for wrong in ["1M", "1 month", "1y", "1 30m", "1,5h", "h", "10"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn durations_are_read_as_go_reads_them() {
        assert_eq!(parse("1h30m"), Ok(5_400_000_000_000));
        assert_eq!(parse("1.5s"), Ok(1_500_000_000));
        assert_eq!(parse("-10ms"), Ok(-10_000_000));
        assert_eq!(parse("0"), Ok(0));
        assert_eq!(parse(".5m"), Ok(30_000_000_000));
        assert_eq!(parse("foo").unwrap_err().to_string(), "invalid duration \"foo\"");
        assert_eq!(parse("-1").unwrap_err().to_string(), "missing unit in duration \"-1\"");
        assert_eq!(parse("1x").unwrap_err().to_string(), "unknown unit \"x\" in duration \"1x\"");
        assert_eq!(parse("10000000h").unwrap_err().to_string(), "invalid duration \"10000000h\"");
    }

    #[test]
    fn durations_are_written_as_go_writes_them() {
        for text in ["0s", "1.5s", "10ms", "1m0s", "2h0m0s", "1h30m1.25s", "-1s", "100ns"] {
            let nanoseconds = parse(text).expect("a duration");
            assert_eq!(super::text(nanoseconds), text);
        }
    }
}
