//! Durations as operators write them: a whole number and a unit, such as `90s`, `30m`, `12h`, `7d` or `4w`.
//!
//! ```
//! use std::time::Duration;
//!
//! #[derive(serde::Deserialize)]
//! struct Config {
//!     #[serde(with = "kuorum_plugin_sdk::duration")]
//!     history: Duration,
//! }
//!
//! let config: Config = serde_json::from_str(r#"{"history": "12h"}"#).unwrap();
//! assert_eq!(config.history, Duration::from_hours(12));
//! assert!(kuorum_plugin_sdk::duration::parse("12").is_err());
//! ```

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize as _, Deserializer, de::Error as _};

use crate::Failure;

const UNITS: [(char, u64); 5] = [('s', 1_000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000), ('w', 604_800_000)];

/// Reads a duration such as `7d`.
pub fn parse(text: &str) -> Result<Duration, Failure> {
    ms(text).map(Duration::from_millis)
}

/// Reads a field of a configuration, for `#[serde(with = "kuorum_plugin_sdk::duration")]`.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// The earlier form of [`parse`], which returns milliseconds.
#[doc(hidden)]
pub fn ms(duration: &str) -> Result<u64, Failure> {
    let ms = UNITS.iter().find_map(|(unit, ms)| duration.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*ms));
    ms.ok_or_else(|| {
        Failure::Permanent(format!("'{duration:.60}' is no duration: write it as 90s, 30m, 12h, 7d or 4w"))
    })
}

/// Converts a delay for the host. A delay of over 49 days saturates, and the host shortens it further.
pub(crate) fn to_delay_ms(delay: Duration) -> u32 {
    u32::try_from(delay.as_millis()).unwrap_or(u32::MAX)
}

pub(crate) fn from_unix_ms(unix_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(unix_ms)
}

/// Converts a time for the host. `None` before 1970.
pub(crate) fn to_unix_ms(time: SystemTime) -> Option<u64> {
    let since_epoch = time.duration_since(UNIX_EPOCH).ok()?;
    Some(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Adds the accessors of the field `next_call_in_ms` to the answer of a periodic plugin.
macro_rules! next_call_methods {
    ($answer:ty) => {
        impl $answer {
            /// The pause before the next call. The host keeps it between a second and an hour.
            pub fn next_call_in(&self) -> Duration {
                Duration::from_millis(self.next_call_in_ms.into())
            }

            /// Changes the pause before the next call.
            pub fn set_next_call_in(&mut self, pause: Duration) {
                self.next_call_in_ms = to_delay_ms(pause);
            }
        }
    };
}

next_call_methods!(crate::compaction::Plan);
next_call_methods!(crate::quota::Decision);
next_call_methods!(crate::backup_schedule::Plan);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::{Input, Mark, Plan};

    #[test]
    fn a_pause_that_is_too_long_does_not_wrap_to_a_short_one() {
        let pause_ms = |pause| Plan::wait_for(pause, "").next_call_in_ms;
        assert_eq!(pause_ms(Duration::from_mins(1)), 60_000);
        assert_eq!(pause_ms(Duration::from_millis(1 << 32)), u32::MAX);
    }

    #[test]
    fn an_age_beyond_the_timeline_has_no_revision() {
        let mut input = Input { timeline: vec![Mark { revision: 9, at_ms: 0 }], ..Input::default() };
        input.ctx.now_ms = 60_000;
        let ages = [Duration::from_secs(60), Duration::from_secs(61), Duration::MAX];
        assert_eq!(ages.map(|age| input.revision_older_than(age)), [Some(9), None, None]);
    }
}
