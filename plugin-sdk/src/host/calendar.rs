//! Local time in named zones. Tests get the same answers as a member does.
//!
//! ```
//! use std::time::{Duration, UNIX_EPOCH};
//! use kuorum_plugin_sdk::host::calendar;
//!
//! let now = UNIX_EPOCH + Duration::from_secs(1_782_900_000); // Wednesday, 2026-07-01, 10:00 UTC
//! assert_eq!(calendar::local_time("Europe/Berlin", now).map(|local| local.hour), Ok(12));
//! assert_eq!(calendar::is_within("Mon-Fri 08:00-18:00 in Europe/Berlin", now), Ok(true));
//! ```

use std::time::SystemTime;

#[cfg(all(target_arch = "wasm32", not(feature = "bundled-calendar")))]
use crate::bindings::host::kuorum::policy::calendar as raw;
pub use crate::bindings::host::kuorum::policy::calendar::LocalTime;
#[cfg(any(feature = "bundled-calendar", not(target_arch = "wasm32")))]
use crate::calendar as raw;
use crate::{Failure, duration};

/// The date and time in an IANA zone.
pub fn local_time(zone: &str, time: SystemTime) -> Result<LocalTime, Failure> {
    local(zone, unix_ms(time)?)
}

/// Whether a time lies in a window.
pub fn is_within(window: &str, time: SystemTime) -> Result<bool, Failure> {
    within(window, unix_ms(time)?)
}

fn unix_ms(time: SystemTime) -> Result<u64, Failure> {
    duration::to_unix_ms(time).ok_or_else(|| Failure::permanent("the calendar begins in 1970"))
}

/// The earlier form of [`local_time`].
#[doc(hidden)]
pub fn local(zone: &str, at_ms: u64) -> Result<LocalTime, Failure> {
    raw::local(zone, at_ms).map_err(Failure::Permanent)
}

/// The earlier form of [`is_within`].
#[doc(hidden)]
pub fn within(window: &str, at_ms: u64) -> Result<bool, Failure> {
    raw::within(window, at_ms).map_err(Failure::Permanent)
}
