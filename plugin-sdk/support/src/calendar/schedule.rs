//! Schedules such as `daily at 02:00 in Europe/Berlin`, and windows such as `Mon-Fri 08:00-18:00 in Europe/Berlin`.

use std::iter::successors;
use std::ops::Range;

use jiff::civil::Date;

use super::zone::{DAY_MS, HOUR_MS, MINUTE_MS, Zone};

const TEXT_BYTES_MAX: usize = 256;
const DAY_MINUTES: u16 = 24 * 60;
const WEEK_MINUTES: u16 = 7 * DAY_MINUTES;
/// The days that are searched for a slot. The rarest schedule is monthly.
const SEARCH_DAYS_MAX: usize = 34;
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const SCHEDULES: &str = "'daily at 02:00 in Europe/Berlin', 'Mon-Fri at 06:00,18:00', 'monthly', 'hourly' or 'every 15 minutes'; \
                         a number of hours must divide 24";
const WINDOWS: &str = "'Mon-Fri 08:00-18:00 in Europe/Berlin', 'Fri 16:00-Mon 06:00', '22:00-06:00' or 'Sat,Sun'";

pub struct Schedule {
    pub zone: Zone,
    beat: Beat,
}

enum Beat {
    /// By elapsed time, so that an hour that the clock repeats has its slots too.
    Every { interval_ms: u64 },
    /// At minutes of the local day.
    At { days: Days, minutes: Vec<u16> },
}

#[derive(Clone, Copy)]
enum Days {
    /// From Monday on.
    OfWeek([bool; 7]),
    FirstOfMonth,
}

pub struct Window {
    zone: Zone,
    /// The days on which it opens.
    days: Days,
    from_minute: u16,
    /// How long it stays open, by the local clock. At most a week.
    minutes: u16,
}

impl Schedule {
    pub fn parse(text: &str) -> Result<Self, String> {
        let (words, zone) = split_zone(text)?;
        let beat = Beat::parse(&Vec::from_iter(words.split_whitespace()));
        Ok(Self { zone, beat: beat.ok_or_else(|| format!("'{text}' is no schedule: write it as {SCHEDULES}"))? })
    }

    /// The time from the last slot, which may be now, to the next.
    pub fn slot(&self, now_ms: u64) -> Range<u64> {
        let (days, minutes) = match &self.beat {
            Beat::At { days, minutes } => (days, minutes),
            Beat::Every { interval_ms } => {
                let last_ms = now_ms - now_ms % interval_ms;
                return last_ms..last_ms.saturating_add(*interval_ms);
            }
        };
        let today = self.zone.local(now_ms).date();
        let slots = |day: Date| {
            minutes.iter().filter(move |_| days.has(day)).filter_map(move |minute| self.zone.unix_ms(day, *minute))
        };
        // A change of the clock can move a slot across midnight.
        let mut past = successors(today.tomorrow().ok(), |day| day.yesterday().ok()).take(SEARCH_DAYS_MAX);
        let mut future = successors(today.yesterday().ok(), |day| day.tomorrow().ok()).take(SEARCH_DAYS_MAX);
        let last_ms = past.find_map(|day| slots(day).filter(|at_ms| *at_ms <= now_ms).max());
        let next_ms = future.find_map(|day| slots(day).filter(|at_ms| *at_ms > now_ms).min());
        last_ms.unwrap_or(0)..next_ms.unwrap_or(u64::MAX)
    }

    /// The usual time between two slots. Several days of the week count as daily.
    pub fn interval_ms(&self) -> u64 {
        let (days, minutes) = match &self.beat {
            Beat::Every { interval_ms } => return *interval_ms,
            Beat::At { days: Days::FirstOfMonth, minutes } => (31, minutes),
            Beat::At { days: Days::OfWeek(days), minutes } if days.iter().filter(|is_in| **is_in).count() == 1 => {
                (7, minutes)
            }
            Beat::At { minutes, .. } => (1, minutes),
        };
        days * DAY_MS / minutes.len() as u64
    }
}

impl Beat {
    fn parse(words: &[&str]) -> Option<Self> {
        match *words {
            ["hourly"] | ["every", "1", "hour" | "hours"] => Some(Self::Every { interval_ms: HOUR_MS }),
            ["every", unit] => Self::parse(&["every", "1", unit]),
            ["every", count, "minute" | "minutes"] => {
                let minutes = count.parse().ok().filter(|count| (1..=DAY_MINUTES).contains(count))?;
                Some(Self::Every { interval_ms: u64::from(minutes) * MINUTE_MS })
            }
            ["every", count, "hours"] => {
                let hours = count.parse().ok().filter(|count| 24_usize.checked_rem(*count) == Some(0))?;
                Some(Self::At { days: Days::ALL, minutes: (0..DAY_MINUTES).step_by(hours * 60).collect() })
            }
            [days] => Self::parse(&[days, "at", "00:00"]),
            ["weekly", "at", times] => Self::parse(&["monday", "at", times]),
            [days, "at", times] => {
                let minutes = times.split(',').map(|time| minute_of(time).filter(|minute| *minute < DAY_MINUTES));
                let days = if days == "monthly" { Days::FirstOfMonth } else { Days::parse(days)? };
                Some(Self::At { days, minutes: minutes.collect::<Option<_>>()? })
            }
            _ => None,
        }
    }
}

impl Days {
    const ALL: Self = Self::OfWeek([true; 7]);

    fn parse(text: &str) -> Option<Self> {
        if text == "daily" {
            return Some(Self::ALL);
        }
        let mut days = [false; 7];
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (weekday_of(first)?, weekday_of(last)?);
            (0..=(last + 7 - first) % 7).for_each(|later| days[(first + later) % 7] = true);
        }
        Some(Self::OfWeek(days))
    }

    fn has(self, day: Date) -> bool {
        match self {
            Self::OfWeek(days) => days[usize::from(day.weekday().to_monday_zero_offset().unsigned_abs())],
            Self::FirstOfMonth => day.day() == 1,
        }
    }
}

impl Window {
    pub fn parse(text: &str) -> Result<Self, String> {
        let (words, zone) = split_zone(text)?;
        let window = match Vec::from_iter(words.split_whitespace())[..] {
            [first_day, middle, to] => Self::spanning(zone, first_day, middle, to),
            [days, hours] => Self::of(zone, days, hours),
            [hours] if hours.contains(':') => Self::of(zone, "daily", hours),
            [days] => Self::of(zone, days, "00:00-24:00"),
            _ => None,
        };
        window.ok_or_else(|| format!("'{text}' is no window of time: write it as {WINDOWS}"))
    }

    fn of(zone: Zone, days: &str, hours: &str) -> Option<Self> {
        let (from, to) = hours.split_once('-')?;
        let (days, from_minute, to_minute) = (Days::parse(days)?, minute_of(from)?, minute_of(to)?);
        let minutes =
            if from_minute < to_minute { to_minute - from_minute } else { DAY_MINUTES + to_minute - from_minute };
        (from_minute != to_minute && from_minute < DAY_MINUTES).then_some(Self { zone, days, from_minute, minutes })
    }

    /// Reads the words of `fri 16:00-mon 06:00`.
    fn spanning(zone: Zone, first_day: &str, middle: &str, to: &str) -> Option<Self> {
        let (from, last_day) = middle.split_once('-')?;
        let from_minute = minute_of(from).filter(|minute| *minute < DAY_MINUTES)?;
        let start_of = |day: &str| Some(u16::try_from(weekday_of(day)?).ok()? * DAY_MINUTES);
        let (opens, closes) = (start_of(first_day)? + from_minute, start_of(last_day)? + minute_of(to)?);
        let minutes = (WEEK_MINUTES + closes - opens) % WEEK_MINUTES;
        (minutes > 0).then_some(Self { zone, days: Days::parse(first_day)?, from_minute, minutes })
    }

    pub fn contains(&self, unix_ms: u64) -> bool {
        let local = self.zone.local(unix_ms);
        let minute = u16::from(local.hour().unsigned_abs()) * 60 + u16::from(local.minute().unsigned_abs());
        let past_days = successors(Some(local.date()), |day| day.yesterday().ok());
        let minutes_since = (minute..self.from_minute + self.minutes).step_by(DAY_MINUTES.into());
        minutes_since.zip(past_days).any(|(minute, day)| minute >= self.from_minute && self.days.has(day))
    }
}

/// The number of a day of the week. Monday is 0.
fn weekday_of(name: &str) -> Option<usize> {
    WEEKDAYS.iter().position(|day| name.len() >= 3 && day.starts_with(name))
}

/// Splits off `in ZONE`. The rest is in lower case, and has no space after a comma.
fn split_zone(text: &str) -> Result<(String, Zone), String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("a schedule or window has at most {TEXT_BYTES_MAX} bytes"));
    }
    let (rest, zone) = match text.rsplit_once(" in ") {
        Some((rest, name)) => (rest, Zone::named(name.trim())?),
        None => (text, Zone::UTC),
    };
    Ok((rest.to_ascii_lowercase().replace(", ", ","), zone))
}

/// Reads a time of day, up to 24:00.
fn minute_of(text: &str) -> Option<u16> {
    let (hours, minutes) = text.split_once(':').filter(|(_, minutes)| minutes.len() == 2)?;
    let (hours, minutes) = (hours.parse::<u8>().ok()?, minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?);
    Some(u16::from(hours) * 60 + u16::from(minutes)).filter(|minute| *minute <= DAY_MINUTES)
}
