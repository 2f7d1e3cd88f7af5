//! Times, sizes and rates, as a flag or a TOML value writes them and as the output shows them.

use std::str::FromStr;

use kuorum_base::clock::{date, duration};
use kuorum_client::units;
use serde::Deserialize;

pub(super) const DAY_MS: u64 = 86_400_000;
const YEAR_MS: u64 = 365 * DAY_MS;
const YEARS_MAX: u64 = 10;
/// The highest rate that is accepted. It is far more than any cluster writes.
const RATE_MAX: f64 = 1e6;

/// A time in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Deserialize)]
#[serde(try_from = "Written")]
pub(super) struct Span(pub(super) u64);

/// A size in bytes.
#[derive(Clone, Copy, PartialEq, Debug, Deserialize)]
#[serde(try_from = "Written")]
pub(super) struct Size(pub(super) u64);

/// A rate or a factor.
#[derive(Clone, Copy, PartialEq, Debug, Deserialize)]
#[serde(try_from = "Written")]
pub(super) struct Rate(pub(super) f64);

/// A Unix time in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Deserialize)]
#[serde(try_from = "Written")]
pub(super) struct UnixTime(pub(super) u64);

/// A TOML value, which is parsed like a flag.
#[derive(Deserialize)]
#[serde(transparent)]
struct Written(toml::Value);

macro_rules! parsed_like_a_flag {
    ($($unit:ty),*) => {$(
        impl TryFrom<Written> for $unit {
            type Error = String;

            fn try_from(Written(value): Written) -> Result<Self, String> {
                match value {
                    toml::Value::String(text) => text.parse(),
                    toml::Value::Integer(number) => number.to_string().parse(),
                    toml::Value::Float(number) => number.to_string().parse(),
                    toml::Value::Datetime(time) => time.to_string().parse(),
                    other => Err(format!("expected a number or a string, not this {}", other.type_str())),
                }
            }
        }
    )*};
}

parsed_like_a_flag!(Span, Size, Rate, UnixTime);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let years =
            ["y", "year", "years"].into_iter().find_map(|unit| text.strip_suffix(unit)?.trim().parse::<u64>().ok());
        let parsed = || u64::try_from(duration::parse(text).ok()?).ok().map(|nanoseconds| nanoseconds / 1_000_000);
        match years.map(|years| years.saturating_mul(YEAR_MS)).or_else(parsed) {
            Some(ms) if ms <= YEARS_MAX * YEAR_MS => Ok(Self(ms)),
            Some(_) | None => Err(format!("expected a time such as 90m, 30d, 6w or 1y, and at most {YEARS_MAX}y")),
        }
    }
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self(units::size(&text.replace(' ', ""))?))
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rate = text.strip_suffix("/s").unwrap_or(text).parse().ok().filter(|rate| (0.0..=RATE_MAX).contains(rate));
        rate.map(Self).ok_or_else(|| format!("expected a number from 0 to {RATE_MAX}"))
    }
}

impl FromStr for UnixTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_date = text.len() == "2026-01-01".len() && text.matches('-').count() == 2;
        let text = if is_date { format!("{text}T00:00:00Z") } else { text.to_owned() };
        // A time such as "an hour ago" would make two runs differ, so there is no present to count from.
        let parsed = date::parse(&text, 0).ok().filter(|ms| *ms > 0);
        parsed
            .map(Self)
            .ok_or_else(|| "expected a date such as 2026-01-01, or a time such as 2026-01-01T12:00:00Z".to_owned())
    }
}

/// Returns a time in its two largest units, such as `3d 4h`.
pub(super) fn span_text(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let Some(largest) = UNITS.iter().position(|(unit_ms, _)| ms >= *unit_ms) else { return "0s".to_owned() };
    let (unit_ms, unit) = UNITS[largest];
    let rest =
        UNITS.get(largest + 1).map(|(rest_ms, rest)| (ms % unit_ms / rest_ms, rest)).filter(|(count, _)| *count > 0);
    format!("{}{unit}{}", ms / unit_ms, rest.map(|(count, rest)| format!(" {count}{rest}")).unwrap_or_default())
}

/// Returns a Unix time in UTC, such as `2026-01-01 12:00:00`.
pub(super) fn time_text(unix_ms: u64) -> String {
    date::text(unix_ms).replace('T', " ").replace('Z', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_weeks_and_years_are_times() {
        let days = |text: &str| text.parse::<Span>().ok().map(|span| span.0 / DAY_MS);
        assert_eq!(["30d", "6w", "1y", "2 years", "1 day", "48h"].map(days), [30, 42, 365, 730, 1, 2].map(Some));
        assert_eq!(["100y", "4000d", "-1d", "30", "", "1mo"].map(days), [None; 6]);
        assert_eq!([0, 61_000, 3_600_000, 30 * DAY_MS + 7_200_000].map(span_text), ["0s", "1m 1s", "1h", "30d 2h"]);
    }
}
