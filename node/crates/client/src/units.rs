//! Sizes and durations, as people write and read them.

use std::time::Duration;

use kuorum_base::size::BINARY_UNITS;
pub use kuorum_base::size::size_text;

/// Parses a number of bytes, or of binary units.
pub fn size(text: &str) -> Result<u64, &'static str> {
    let unit = BINARY_UNITS.into_iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)));
    let (digits, shift) = unit.unwrap_or((text, 0));
    let bytes = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(1 << shift));
    bytes.ok_or("expected bytes, or a whole number of KiB, MiB, GiB or TiB")
}

/// Formats a duration in its two largest units.
pub fn time_text(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, minutes) => format!("{minutes} min {} s", seconds % 60),
        (0, hours, minutes) => format!("{hours} h {minutes} min"),
        (days, hours, _) => format!("{days} days {hours} h"),
    }
}

pub fn positive(text: &str) -> Result<u64, &'static str> {
    text.parse().ok().filter(|number| *number > 0).ok_or("expected a whole number of at least 1")
}

pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let nanoseconds = kuorum_base::clock::duration::parse(text).ok().and_then(|time| u64::try_from(time).ok());
    nanoseconds.filter(|time| *time > 0).map(Duration::from_nanos).ok_or("expected a duration such as 90s, 10m or 1h")
}

pub fn seconds(text: &str) -> Result<Duration, &'static str> {
    let time = text.parse().map(Duration::from_secs).or_else(|_| duration(text)).ok();
    time.filter(|time| time.as_secs() > 0).ok_or("expected seconds or a duration such as 2m, and at least 1s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_bytes_or_whole_binary_units() {
        assert_eq!(["8GiB", "1048576"].map(size), [Ok(8 << 30), Ok(1 << 20)]);
        for wrong in ["8GB", "1.5GiB", "-1", "", "99999999999TiB"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn times_are_short() {
        assert_eq!([59, 3_599, 90_000, 200_000].map(time_text), ["59 s", "59 min 59 s", "1 days 1 h", "2 days 7 h"]);
    }
}
