//! Local time in named zones. Tests get the same answers as a member does.
//!
//! ```
//! use kuorum_plugin_sdk::host::calendar;
//!
//! let now_ms = 1_782_900_000_000; // Wednesday, 2026-07-01, 10:00 UTC
//! assert_eq!(calendar::local("Europe/Berlin", now_ms).map(|local| local.hour), Ok(12));
//! assert_eq!(calendar::within("Mon-Fri 08:00-18:00 in Europe/Berlin", now_ms), Ok(true));
//! ```

use crate::Failure;
#[cfg(all(target_arch = "wasm32", not(feature = "bundled-calendar")))]
use crate::bindings::host::kuorum::policy::calendar as raw;
pub use crate::bindings::host::kuorum::policy::calendar::LocalTime;
#[cfg(any(feature = "bundled-calendar", not(target_arch = "wasm32")))]
use crate::calendar as raw;

/// The date and time in an IANA zone, at a Unix time.
pub fn local(zone: &str, at_ms: u64) -> Result<LocalTime, Failure> {
    raw::local(zone, at_ms).map_err(Failure::Permanent)
}

/// Whether a Unix time lies in a window.
pub fn within(window: &str, at_ms: u64) -> Result<bool, Failure> {
    raw::within(window, at_ms).map_err(Failure::Permanent)
}
