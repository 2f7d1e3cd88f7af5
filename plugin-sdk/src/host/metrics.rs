//! The plugin's own metrics, exported as `plugin_user_<name>` with the plugin's name as a label.
//!
//! A plugin has 64 series at most. Each name with each set of labels is one series.

use std::time::Duration;

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::metrics as raw;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::metrics as raw;

/// Names and values that tell the series of a metric apart.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// Increments a counter.
pub fn count(name: &str, labels: Labels, by: u64) {
    raw::count(name, labels, by);
}

/// Sets a gauge.
pub fn gauge(name: &str, labels: Labels, value: i64) {
    raw::gauge(name, labels, value);
}

/// Adds a duration to a histogram.
pub fn observe(name: &str, labels: Labels, value: Duration) {
    observe_us(name, labels, u64::try_from(value.as_micros()).unwrap_or(u64::MAX));
}

/// The earlier form of [`observe`].
#[doc(hidden)]
pub fn observe_us(name: &str, labels: Labels, value: u64) {
    raw::observe_us(name, labels, value);
}
