//! The thresholds and limits, as an operator writes them.

use kuorum_plugin_sdk::{FieldError, Prefix};
use serde::Deserialize;

/// The maximum number of prefix limits that the host accepts.
const LIMITS_MAX: usize = 256;

/// The longest pause between two calls. A cluster may fill up meanwhile.
const CHECK_SECONDS_MAX: u32 = 3600;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub(crate) warn: Option<Threshold>,
    pub(crate) alarm: Option<Threshold>,
    #[serde(default = "default_calm_percent")]
    pub(crate) calm_percent: u8,
    #[serde(default)]
    pub(crate) limits: Vec<Limit>,
    #[serde(default = "default_check_seconds")]
    pub(crate) check_seconds: u32,
}

/// The thresholds that raise an alarm. Reaching any one is enough.
#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Threshold {
    pub(crate) full_in_minutes: Option<u32>,
    pub(crate) quota_percent: Option<u8>,
    pub(crate) bytes: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Limit {
    pub(crate) prefix: Prefix,
    pub(crate) max_keys: Option<u64>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) quota_percent: Option<u8>,
    #[serde(default)]
    pub(crate) only_when_warned: bool,
}

impl Config {
    pub(crate) fn errors(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let mut expect = |holds: bool, path: &str, message: &str| {
            if !holds {
                errors.push(FieldError::new(path, message));
            }
        };
        let is_percent = |percent: Option<u8>| percent.is_none_or(|percent| (1..=100).contains(&percent));
        let does_something = self.warn.is_some() || self.alarm.is_some() || !self.limits.is_empty();
        expect(does_something, ".", "there is neither a threshold nor a limit");
        for (path, threshold) in [("warn", &self.warn), ("alarm", &self.alarm)] {
            let Some(Threshold { full_in_minutes, quota_percent, bytes }) = threshold else { continue };
            let has_any = full_in_minutes.is_some() || quota_percent.is_some() || bytes.is_some();
            expect(has_any, path, "a threshold needs full_in_minutes, quota_percent or bytes");
            expect(is_percent(*quota_percent), &format!("{path}.quota_percent"), "from 1 to 100 percent");
        }
        expect(self.calm_percent <= 50, "calm_percent", "from 0 to 50 percent");
        expect(self.limits.len() <= LIMITS_MAX, "limits", "there are 256 at most");
        for (at, limit) in self.limits.iter().enumerate() {
            let has_any = limit.max_keys.is_some() || limit.max_bytes.is_some() || limit.quota_percent.is_some();
            expect(has_any, &format!("limits[{at}]"), "a limit needs max_keys, max_bytes or quota_percent");
            expect(is_percent(limit.quota_percent), &format!("limits[{at}].quota_percent"), "from 1 to 100 percent");
        }
        expect((1..=CHECK_SECONDS_MAX).contains(&self.check_seconds), "check_seconds", "from 1 to 3600 seconds");
        errors
    }
}

fn default_calm_percent() -> u8 {
    10
}

fn default_check_seconds() -> u32 {
    10
}
