//! Formats and parses dates and times. The calendar is the `time` crate's.
//!
//! Output is always in UTC, and a time after the year 9999 is written as the last instant of that year.

use std::fmt;
use std::time::Duration;

use time::{Date, Month, OffsetDateTime, PrimitiveDateTime, Time, UtcOffset, Weekday};

/// Formats a time as `2026-12-19T18:20:00Z`.
pub fn text(unix_ms: u64) -> String {
    format!("{}Z", whole_seconds(utc(Duration::from_millis(unix_ms))))
}

/// Formats a time as `2026-12-19T18:20:00.123Z`, which [`parse`] reads back exactly. Whole seconds have no fraction.
pub fn exact(unix_ms: u64) -> String {
    match unix_ms % 1_000 {
        0 => text(unix_ms),
        fraction => text(unix_ms).replace('Z', &format!(".{fraction:03}Z")),
    }
}

/// Formats a time as `2026-12-19T18:20:00.123456Z`, the timestamp of log lines and the audit log.
pub(crate) fn with_microseconds(since_epoch: Duration) -> String {
    let at = utc(since_epoch);
    format!("{}.{:06}Z", whole_seconds(at), at.microsecond())
}

/// Formats a time as `20261219T182000123Z`, which sorts by time and is valid in any file name.
pub fn compact(unix_ms: u64) -> String {
    let at = utc(Duration::from_millis(unix_ms));
    format!("{}{:03}Z", whole_seconds(at).replace(['-', ':'], ""), at.millisecond())
}

fn whole_seconds(at: OffsetDateTime) -> String {
    let (hour, minute, second) = at.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}", at.date())
}

/// Parses the format of [`compact`].
pub fn parse_compact(text: &str) -> Option<u64> {
    let digits = text.strip_suffix('Z')?;
    let (date, time) = digits.split_once('T')?;
    if (date.len(), time.len()) != (8, 9) || !digits.is_ascii() {
        return None;
    }
    let date = calendar_date(&date[..4], &date[4..6], &date[6..])?;
    let (hour, minute, second) = (two_digits(&time[..2])?, two_digits(&time[2..4])?, two_digits(&time[4..6])?);
    let time = Time::from_hms_milli(hour, minute, second, time[6..].parse().ok()?);
    unix_ms(date.with_time(time.ok()?).assume_utc())
}

/// Why a text is no time. The caller puts the message after the quoted input.
#[derive(PartialEq, Eq, Debug)]
pub enum DateError {
    NoTime,
    /// `example` is the same time in UTC.
    NoZone {
        example: String,
    },
}

impl fmt::Display for DateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoTime => write!(f, "is not a valid time: write 2026-12-19T18:20:00Z, or 10m ago"),
            Self::NoZone { example } => {
                write!(f, "has no time zone: add an offset such as +01:00, or Z for UTC, as in {example}")
            }
        }
    }
}

impl std::error::Error for DateError {}

/// Parses a time as people and tools write it: RFC 3339 and its looser forms, the formats of `date` and HTTP, Unix
/// time, the name of a backup, or a relative time such as `10 minutes ago`.
///
/// # Errors
/// A time without a zone is refused, since machines differ in theirs.
pub fn parse(text: &str, now_ms: u64) -> Result<u64, DateError> {
    let (written, text) = (text.trim(), text.trim().to_ascii_uppercase());
    let parsed = match text.strip_suffix("AGO") {
        Some(span) => parse_relative(now_ms, &written[..span.len()]),
        None if text == "NOW" => Some(now_ms),
        None => text.split('-').next().and_then(parse_compact).or_else(|| parse_unix_time(&text)),
    };
    if let Some(unix_ms) = parsed {
        return Ok(unix_ms);
    }
    let fields = DateFields::parse(&text).ok_or(DateError::NoTime)?;
    let local = fields.local().ok_or(DateError::NoTime)?;
    let Some(zone) = fields.zone else {
        let example = self::text(unix_ms(local.assume_utc()).ok_or(DateError::NoTime)?);
        return Err(DateError::NoZone { example });
    };
    unix_ms(local.assume_offset(zone)).ok_or(DateError::NoTime)
}

fn parse_relative(now_ms: u64, span: &str) -> Option<u64> {
    let span = span.strip_prefix("an ").or(span.strip_prefix("a ")).map_or(span.to_owned(), |unit| format!("1{unit}"));
    now_ms.checked_sub(u64::try_from(super::duration::parse(&span).ok()?).ok()? / 1_000_000)
}

/// Parses Unix seconds or milliseconds. Without `@` they must have 10 or 13 digits, so that a revision or a date is not
/// mistaken for them.
fn parse_unix_time(text: &str) -> Option<u64> {
    let number = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let count = whole.parse::<u64>().ok().filter(|_| is_digits(whole))?;
    match whole.len() {
        13 if whole == number => Some(count),
        length if length == 10 || number != text => {
            count.checked_mul(1_000)?.checked_add(milliseconds(fraction)?.into())
        }
        _ => None,
    }
}

/// The fields of a time in free form. Each may occur only once.
#[derive(Default)]
struct DateFields {
    year: Option<i32>,
    month: Option<Month>,
    day: Option<u8>,
    time: Option<Time>,
    is_afternoon: Option<bool>,
    zone: Option<UtcOffset>,
}

impl DateFields {
    fn parse(text: &str) -> Option<Self> {
        let mut fields = Self::default();
        for word in text.split_whitespace().filter(|_| text.is_ascii()) {
            fields.add_word(word.trim_end_matches(','))?;
        }
        Some(fields)
    }

    fn add_word(&mut self, word: &str) -> Option<()> {
        let is_start_of = |name: String| word.len() >= 3 && name.to_ascii_uppercase().starts_with(word);
        let month =
            (1..=12).filter_map(|number| Month::try_from(number).ok()).find(|name| is_start_of(name.to_string()));
        match word {
            "Z" | "UTC" | "GMT" => self.zone.get_or_insert(UtcOffset::UTC).is_utc().then_some(()),
            "AM" | "PM" => set_once(&mut self.is_afternoon, word == "PM"),
            _ if month.is_some() => set_once(&mut self.month, month?),
            // A weekday is redundant. A zone name is ambiguous, so it is skipped and an offset is still required.
            _ if word.bytes().all(|character| character.is_ascii_alphabetic()) => {
                let is_weekday = (0..7).any(|days| is_start_of(Weekday::Monday.nth_next(days).to_string()));
                (is_weekday || (self.time.is_some() && word.len() <= 5 && word.ends_with(['T', 'K', 'B'])))
                    .then_some(())
            }
            _ if word.starts_with(['+', '-']) => set_once(&mut self.zone, offset(word)?),
            _ if is_digits(word) && word.len() <= 2 => set_once(&mut self.day, word.parse().ok()?),
            _ if is_digits(word) && word.len() == 4 => set_once(&mut self.year, word.parse().ok()?),
            _ if self.year.is_none() && self.month.is_none() => self.add_date(word),
            _ => self.add_time(word),
        }
    }

    /// Parses `2026-12-19`, `2026/12/19` or `20261219`, and an optional time after a `T`.
    fn add_date(&mut self, word: &str) -> Option<()> {
        let (date, time) = word.split_once('T').map_or((word, None), |(date, time)| (date, Some(time)));
        let date = match date.split(['-', '/']).collect::<Vec<_>>()[..] {
            [year, month, day] if year.len() == 4 => calendar_date(year, month, day),
            [all] if all.len() == 8 => calendar_date(&all[..4], &all[4..6], &all[6..]),
            _ => None,
        }?;
        (self.year, self.month) = (Some(date.year()), Some(date.month()));
        set_once(&mut self.day, date.day())?;
        time.map_or(Some(()), |time| self.add_time(time))
    }

    /// Parses `18:20`, `18:20:00.123` or `182000`, and an optional zone after it.
    fn add_time(&mut self, word: &str) -> Option<()> {
        let end = word.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(word.len());
        let (clock, zone) = word.split_at(end);
        let (clock, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, "0"));
        let (hour, minute, second) = match clock.split(':').collect::<Vec<_>>()[..] {
            [hour, minute, second] => (hour, minute, second),
            [hour, minute] if fraction == "0" => (hour, minute, "00"),
            [all] if all.len() == 6 => (&all[..2], &all[2..4], &all[4..]),
            _ => return None,
        };
        let time =
            Time::from_hms_milli(hour.parse().ok()?, two_digits(minute)?, two_digits(second)?, milliseconds(fraction)?);
        set_once(&mut self.time, time.ok()?)?;
        if zone.is_empty() { Some(()) } else { self.add_word(zone) }
    }

    /// The date and time without the zone. A date alone means midnight.
    fn local(&self) -> Option<PrimitiveDateTime> {
        let time = self.time.unwrap_or(Time::MIDNIGHT);
        let time = match self.is_afternoon {
            Some(_) if !(1..=12).contains(&time.hour()) => return None,
            Some(is_afternoon) => time.replace_hour(time.hour() % 12 + 12 * u8::from(is_afternoon)).ok()?,
            None => time,
        };
        Some(Date::from_calendar_date(self.year?, self.month?, self.day?).ok()?.with_time(time))
    }
}

fn set_once<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

/// Parses `+01`, `+0100` or `+01:00`.
fn offset(zone: &str) -> Option<UtcOffset> {
    let (hours, minutes) = zone[1..].split_at_checked(2)?;
    let minutes = if minutes.is_empty() { 0 } else { two_digits(minutes.strip_prefix(':').unwrap_or(minutes))? };
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    UtcOffset::from_hms(sign * two_digits::<i8>(hours)?, sign * minutes, 0).ok()
}

/// Parses the fraction of a second, truncated to milliseconds.
fn milliseconds(fraction: &str) -> Option<u16> {
    is_digits(fraction).then(|| format!("{fraction:0<3}")[..3].parse().ok())?
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit())
}

fn two_digits<N: std::str::FromStr>(text: &str) -> Option<N> {
    if text.len() == 2 && is_digits(text) { text.parse().ok() } else { None }
}

fn calendar_date(year: &str, month: &str, day: &str) -> Option<Date> {
    let month = Month::try_from(two_digits::<u8>(month)?).ok()?;
    Date::from_calendar_date(year.parse().ok()?, month, two_digits(day)?).ok()
}

fn utc(since_epoch: Duration) -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH.saturating_add(since_epoch.try_into().unwrap_or(time::Duration::MAX))
}

fn unix_ms(at: OffsetDateTime) -> Option<u64> {
    u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT_MS: u64 = 1_797_704_400_123;

    #[test]
    fn times_round_trip_through_text() {
        assert_eq!((text(AT_MS), compact(AT_MS)), ("2026-12-19T18:20:00Z".into(), "20261219T182000123Z".into()));
        assert_eq!(parse_compact(&compact(AT_MS)), Some(AT_MS));
        assert_eq!(parse(&text(AT_MS), 0), Ok(AT_MS - 123));
        for wrong in ["", "20261219T182000123", "20261319T182000123Z", "2026121T1182000123Z", "20261219T1820x0123Z"] {
            assert_eq!(parse_compact(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn leap_years_follow_the_gregorian_calendar() {
        for (days, date) in [(0, "1970-01-01"), (59, "1970-03-01"), (11_016, "2000-02-29"), (47_541, "2100-03-01")] {
            assert_eq!(with_microseconds(Duration::new(days * 86_400, 1_999)), format!("{date}T00:00:00.000001Z"));
        }
    }

    #[test]
    fn extreme_times_saturate_or_are_refused() {
        assert_eq!((text(u64::MAX), compact(u64::MAX)), ("9999-12-31T23:59:59Z".into(), "99991231T235959999Z".into()));
        assert_eq!(with_microseconds(Duration::MAX), "9999-12-31T23:59:59.999999Z");
        assert_eq!(parse("9999-12-31T23:59:59-23:00", 0), Ok(253_402_300_799_000 + 23 * 3_600_000));
        for text in ["0000-01-01T00:00:00+23:00", "1969-12-31T23:59:59Z", "@18446744073709551615", "1s ago"] {
            assert!(parse(text, 0).is_err(), "{text}");
        }
    }

    #[test]
    fn operators_may_write_a_time_in_many_ways() {
        let exact = [
            "2026-12-19T18:20:00.123Z",
            "2026-12-19 19:20:00.1239+01:00",
            "2026-12-19T12:50:00.123-05:30",
            "2026-12-19T18:20:00,123456789+00:00",
            "2026-12-19 19:20:00.123 +0100 CET",
            "20261219T182000123Z",
            "20261219T182000123Z-r17-full",
            "1797704400.1234",
            "1797704400123",
        ];
        let to_the_second = [
            "2026-12-19t18:20z",
            "2026-12-19T18:20:00+0000",
            "2026-12-19 20:20+02",
            "2026/12/19 18:20:00 UTC\r",
            "2026-12-19 18:20:00 +0000 UTC",
            "20261219T182000Z",
            "Sat 2026-12-19 18:20:00 UTC",
            "Sat Dec 19 18:20:00 UTC 2026",
            "Sat Dec 19 06:20:00 PM UTC 2026",
            "Sat, 19 Dec 2026 18:20:00 GMT",
            "Saturday, December 19, 2026 1:20 pm -0500",
            "1797704400",
            "@1797704400",
            "10m ago",
            "600 seconds ago",
            "0h10m ago",
        ];
        let now_ms = AT_MS - 123 + 600_000;
        for (texts, expected) in
            [(&exact[..], AT_MS), (&to_the_second, AT_MS - 123), (&["an hour ago"], now_ms - 3_600_000)]
        {
            texts.iter().for_each(|text| assert_eq!(parse(text, now_ms), Ok(expected), "{text}"));
        }
    }

    #[test]
    fn an_ambiguous_time_is_refused() {
        for text in ["2026-12-19T18:20:00", "2026-12-19 18:20 CST", "Sat Dec 19 18:20:00 CET 2026"] {
            assert!(
                parse(text, AT_MS).unwrap_err().to_string().ends_with("or Z for UTC, as in 2026-12-19T18:20:00Z"),
                "{text}"
            );
        }
        assert!(parse("2026-12-19", AT_MS).unwrap_err().to_string().starts_with("has no time zone"));
        let wrong = "|4711|10 ago|-1h ago|1M ago|9999w ago|18:20Z|01/02/2026 \
                     18:20Z|2026-02-30T18:20:00Z|ü026-12-19T18:20:00Z|\
                     2026-12-19 18:20 UTC+1|2026-12-19 18:20 UTC +01:00|2026-12-19 18:20 PM Z|2026-12-19 18:20 \
                     19:20Z|yesterday at noon";
        for text in wrong.split('|') {
            assert!(parse(text, AT_MS).unwrap_err().to_string().starts_with("is not a valid time"), "{text}");
        }
    }
}
