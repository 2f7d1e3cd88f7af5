//! Timestamps in S3's formats. A plugin has no clock, so the time comes from the server's responses.

use time::{Date, Duration, Month, OffsetDateTime};

const DAY_SECONDS: i64 = 86_400;
const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// Seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Moment(pub(crate) i64);

impl Moment {
    /// Reads the header `Date`, as in `Sat, 19 Dec 2026 18:20:00 GMT`.
    pub(crate) fn of_header(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let [_, day, month, year, time, "GMT"] = words[..] else { return None };
        let month = MONTHS.iter().position(|name| *name == month)?;
        Self::of(year.parse().ok()?, i64::try_from(month).ok()? + 1, day.parse().ok()?, time)
    }

    /// Parses a timestamp of a listing, as in `2026-12-19T18:20:00.000Z`.
    pub(crate) fn of_list(text: &str) -> Option<Self> {
        let (date, time) = text.split_once('T')?;
        let parts: Vec<i64> = date.split('-').map(str::parse).collect::<Result<_, _>>().ok()?;
        let [year, month, day] = parts[..] else { return None };
        Self::of(year, month, day, time.get(..8)?)
    }

    fn of(year: i64, month: i64, day: i64, time: &str) -> Option<Self> {
        let parts: Vec<i32> = time.split(':').map(str::parse).collect::<Result<_, _>>().ok()?;
        let [hours, minutes, seconds] = <[i32; 3]>::try_from(parts).ok()?.map(i64::from);
        if year < 1970 || !(1..=31).contains(&day) {
            return None;
        }
        // The day and the time are added as an offset, so that a leap second is accepted.
        let month = Month::try_from(u8::try_from(month).ok()?).ok()?;
        let first = Date::from_calendar_date(year.try_into().ok()?, month, 1).ok()?.midnight().assume_utc();
        Some(Self(first.unix_timestamp() + (day - 1) * DAY_SECONDS + hours * 3600 + minutes * 60 + seconds))
    }

    pub(crate) fn plus_days(self, days: u32) -> Self {
        Self(self.0 + i64::from(days) * DAY_SECONDS)
    }

    /// Formats the time for a request, as in `2026-12-19T18:20:00Z`.
    pub(crate) fn text(self) -> String {
        let at = OffsetDateTime::UNIX_EPOCH.saturating_add(Duration::seconds(self.0));
        let (hours, minutes, seconds) = at.to_hms();
        format!("{}T{hours:02}:{minutes:02}:{seconds:02}Z", at.date())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_and_written() {
        let moment = Moment::of_header("Sat, 19 Dec 2026 18:20:05 GMT").expect("a time");
        assert_eq!((moment, moment.text().as_str()), (Moment(1_797_704_405), "2026-12-19T18:20:05Z"));
        assert_eq!(Moment::of_list("2026-12-19T18:20:05.123Z"), Some(moment));
        assert_eq!(moment.plus_days(73).text(), "2027-03-02T18:20:05Z");
        for text in ["2000-02-29T00:00:00Z", "2024-12-31T23:59:59Z", "1970-01-01T00:00:00Z", "2100-03-01T12:00:00Z"] {
            assert_eq!(Moment::of_list(text).expect(text).text(), text);
        }
        assert_eq!(Moment::of_list("2016-12-31T23:59:60Z").map(Moment::text).as_deref(), Some("2017-01-01T00:00:00Z"));
        assert_eq!(Moment(i64::MAX).text(), "9999-12-31T23:59:59Z");
        assert_eq!((Moment::of_header("now"), Moment::of_list("2026-13-01T00:00:00Z")), (None, None));
    }
}
