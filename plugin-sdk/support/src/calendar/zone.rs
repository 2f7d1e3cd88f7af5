//! Named time zones. The database is linked in, so no file of the machine changes a decision.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::{TimeZone, TimeZoneDatabase};

pub const MINUTE_MS: u64 = 60_000;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;

#[derive(Clone)]
pub struct Zone(TimeZone);

impl Zone {
    pub const UTC: Self = Self(TimeZone::UTC);

    pub fn named(name: &str) -> Result<Self, String> {
        let zone = TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown());
        zone.map(Self)
            .ok_or_else(|| format!("'{name:.60}' is no time zone: write an IANA name, such as Europe/Berlin or UTC"))
    }

    /// How far the zone is ahead of UTC at a Unix time.
    pub fn offset_s(&self, unix_s: i64) -> i32 {
        self.0.to_offset(Timestamp::from_second(unix_s).unwrap_or(Timestamp::MAX)).seconds()
    }

    pub fn local(&self, unix_ms: u64) -> DateTime {
        self.0.to_datetime(Timestamp::from_second((unix_ms / 1_000).cast_signed()).unwrap_or(Timestamp::MAX))
    }

    /// The Unix time of a minute of a day. One that the clock skips moves ahead by the gap. One that it repeats is the first.
    pub(super) fn unix_ms(&self, day: Date, minute: u16) -> Option<u64> {
        let local = day.at(i8::try_from(minute / 60).ok()?, i8::try_from(minute % 60).ok()?, 0, 0);
        self.0.to_timestamp(local).ok()?.as_millisecond().try_into().ok()
    }
}
