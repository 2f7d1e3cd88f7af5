//! CEL's timestamps and durations, with the ranges and formats of its Go implementation.

use std::{any::Any, cmp::Ordering, fmt};

use cel::{
    ExecutionError,
    common::{
        traits::{Adder, Comparer, Subtractor},
        types::{DURATION_TYPE, TIMESTAMP_TYPE, Type},
        value::{CowVal, StaticVal, Val},
    },
};
use chrono::{DateTime, Datelike, FixedOffset, TimeDelta, Timelike, Utc};
use kuorum_plugin_sdk::calendar::zone::Zone;

use crate::expression::failure;

pub(crate) const SECOND_NS: i64 = 1_000_000_000;
const NO_TIMESTAMP: &str = "a timestamp is written as in 2030-01-31T12:00:00Z";
const NO_DURATION: &str = "a duration is written as in 1h30m, with h, m, s, ms, us or ns, and has at most 292 years";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Time {
    /// In the years 1 to 9999.
    Timestamp(DateTime<Utc>),
    /// Nanoseconds.
    Duration(i64),
}

impl Time {
    /// The timestamp of a calculation that may have overflowed.
    pub(crate) fn timestamp(at: Option<DateTime<Utc>>) -> Result<Self, &'static str> {
        at.filter(|at| (1..=9999).contains(&at.year())).map(Self::Timestamp).ok_or("a timestamp is out of range")
    }

    fn duration(nanoseconds: Option<i64>) -> Result<Self, &'static str> {
        nanoseconds.map(Self::Duration).ok_or("a duration exceeds 292 years")
    }

    pub(crate) fn parse_timestamp(text: &str) -> Result<Self, &'static str> {
        let at = DateTime::parse_from_rfc3339(text).map_err(|_| NO_TIMESTAMP)?;
        // chrono accepts these spellings and leap seconds, and Go does not.
        if text.contains([' ', 't', 'z']) || !text.is_ascii() || i64::from(at.nanosecond()) >= SECOND_NS {
            return Err(NO_TIMESTAMP);
        }
        Self::timestamp(Some(at.to_utc()))
    }

    pub(crate) fn parse_duration(text: &str) -> Result<Self, &'static str> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        if unsigned == "0" {
            return Ok(Self::Duration(0));
        }
        let is_numeral = |byte: &u8| byte.is_ascii_digit() || *byte == b'.';
        let parts = unsigned.as_bytes().chunk_by(|a, b| is_numeral(a) || !is_numeral(b));
        let sum: Option<i128> = parts.map(|part| nanoseconds(str::from_utf8(part).ok()?)).sum();
        let signed = sum.filter(|_| !unsigned.is_empty()).map(|sum| if text.starts_with('-') { -sum } else { sum });
        signed.and_then(|signed| signed.try_into().ok()).map(Self::Duration).ok_or(NO_DURATION)
    }

    fn mismatch(&self, verb: &str, other: &dyn Val) -> ExecutionError {
        failure(format_args!("cannot {verb} {} and {}", self.get_type().name(), other.get_type().name()))
    }
}

/// The offset of a zone at a time. The zone is a name such as `Europe/Berlin`, or an offset such as `-08:00`.
pub(crate) fn offset_at(text: &str, unix_s: i64) -> Result<FixedOffset, &'static str> {
    let offset = if ["UTC", ""].contains(&text) { "00:00" } else { text };
    let sign = if offset.starts_with('-') { -1 } else { 1 };
    let zone = offset.strip_prefix('-').unwrap_or(offset).split_once(':').and_then(|(hours, minutes)| {
        let (hours, minutes) = (hours.parse::<u8>().ok()?, minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?);
        FixedOffset::east_opt(sign * 60 * (60 * i32::from(hours) + i32::from(minutes)))
    });
    zone.or_else(|| FixedOffset::east_opt(Zone::named(text).ok()?.offset_s(unix_s)))
        .ok_or("a time zone is a name such as 'Europe/Berlin', or an offset such as '+01:00'")
}

/// Reads one part of a duration, such as `1.5h`.
fn nanoseconds(part: &str) -> Option<i128> {
    let (number, unit) = part.split_at(part.find(|character: char| !character.is_ascii_digit() && character != '.')?);
    let unit = match unit {
        "ns" => 1,
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND_NS,
        "m" => 60 * SECOND_NS,
        "h" => 3600 * SECOND_NS,
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole: u64 = if whole.is_empty() && !fraction.is_empty() { 0 } else { whole.parse().ok()? };
    let fraction =
        fraction.chars().try_rfold(0, |sum, digit| Some((sum + unit * i64::from(digit.to_digit(10)?)) / 10))?;
    Some(i128::from(whole.checked_mul(unit.unsigned_abs())?) + i128::from(fraction))
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (fraction, end) = match *self {
            Self::Timestamp(at) => {
                write!(f, "{}T{:02}:{:02}:{:02}", at.date_naive(), at.hour(), at.minute(), at.second())?;
                (at.nanosecond().into(), 'Z')
            }
            Self::Duration(nanoseconds) => {
                write!(f, "{}{}", if nanoseconds < 0 { "-" } else { "" }, (nanoseconds / SECOND_NS).abs())?;
                ((nanoseconds % SECOND_NS).abs(), 's')
            }
        };
        write!(f, "{}{end}", format!(".{fraction:09}").trim_end_matches(['0', '.']))
    }
}

impl StaticVal for Time {}

impl Val for Time {
    fn get_type(&self) -> &Type {
        match self {
            Self::Timestamp(_) => &TIMESTAMP_TYPE,
            Self::Duration(_) => &DURATION_TYPE,
        }
    }

    fn cel_type() -> &'static Type {
        &cel::common::types::DYN_TYPE
    }

    fn as_adder<'b, 'v>(&'b self) -> Option<&'b (dyn Adder + 'v)>
    where
        Self: 'v,
    {
        Some(self)
    }

    fn as_subtractor<'b, 'v>(&'b self) -> Option<&'b (dyn Subtractor + 'v)>
    where
        Self: 'v,
    {
        Some(self)
    }

    fn as_comparer(&self) -> Option<&dyn Comparer> {
        Some(self)
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn equals(&self, other: &dyn Val) -> bool {
        other.downcast_ref() == Some(self)
    }

    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v>
    where
        Self: 'v,
    {
        Box::new(*self)
    }
}

impl Adder for Time {
    fn add<'b, 'v>(&'b self, other: &(dyn Val + 'v)) -> Result<CowVal<'b, 'v>, ExecutionError>
    where
        Self: 'v,
    {
        let sum = match (*self, other.downcast_ref::<Self>().copied()) {
            (Self::Duration(a), Some(Self::Duration(b))) => Self::duration(a.checked_add(b)),
            (Self::Timestamp(at), Some(Self::Duration(by))) | (Self::Duration(by), Some(Self::Timestamp(at))) => {
                Self::timestamp(at.checked_add_signed(TimeDelta::nanoseconds(by)))
            }
            _ => return Err(self.mismatch("add", other)),
        };
        sum.map(CowVal::owned).map_err(failure)
    }
}

impl Subtractor for Time {
    fn sub<'b, 'v>(&'b self, other: &(dyn Val + 'v)) -> Result<CowVal<'b, 'v>, ExecutionError>
    where
        Self: 'v,
    {
        let difference = match (*self, other.downcast_ref::<Self>().copied()) {
            (Self::Duration(a), Some(Self::Duration(b))) => Self::duration(a.checked_sub(b)),
            (Self::Timestamp(a), Some(Self::Timestamp(b))) => Self::duration((a - b).num_nanoseconds()),
            (Self::Timestamp(at), Some(Self::Duration(by))) => {
                Self::timestamp(at.checked_sub_signed(TimeDelta::nanoseconds(by)))
            }
            _ => return Err(self.mismatch("subtract", other)),
        };
        difference.map(CowVal::owned).map_err(failure)
    }
}

impl Comparer for Time {
    fn compare(&self, other: &dyn Val) -> Result<Ordering, ExecutionError> {
        match (self, other.downcast_ref::<Self>()) {
            (Self::Timestamp(a), Some(Self::Timestamp(b))) => Ok(a.cmp(b)),
            (Self::Duration(a), Some(Self::Duration(b))) => Ok(a.cmp(b)),
            _ => Err(self.mismatch("compare", other)),
        }
    }
}
