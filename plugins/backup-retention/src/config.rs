//! The schedule, as an operator writes it.

use kuorum_plugin_sdk::FieldError;
use serde::Deserialize;

/// The longest interval: a year.
const MINUTES_MAX: u32 = 366 * 24 * 60;
/// The most increments in a chain. A restore replays them all, and each call lists them.
const CHAIN_MAX: u32 = 10_080;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    pub(crate) full_interval_minutes: u32,
    /// 0 for no increments.
    pub(crate) incremental_interval_minutes: u32,
    pub(crate) hourly: u32,
    pub(crate) daily: u32,
    pub(crate) weekly: u32,
    pub(crate) monthly: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            full_interval_minutes: 24 * 60,
            incremental_interval_minutes: 60,
            hourly: 24,
            daily: 7,
            weekly: 4,
            monthly: 12,
        }
    }
}

impl Config {
    pub(crate) fn errors(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let mut expect = |holds: bool, path: &str, message: String| {
            if !holds {
                errors.push(FieldError::new(path, message));
            }
        };
        let (full, incremental) = (self.full_interval_minutes, self.incremental_interval_minutes);
        expect((1..=MINUTES_MAX).contains(&full), "full_interval_minutes", format!("from 1 to {MINUTES_MAX} minutes"));
        let is_short = full.checked_div(incremental).is_none_or(|increments| increments <= CHAIN_MAX);
        expect(
            is_short,
            "incremental_interval_minutes",
            format!("at most {CHAIN_MAX} increments may follow a full backup"),
        );
        let keeps_any = [self.hourly, self.daily, self.weekly, self.monthly] != [0; 4];
        expect(keeps_any, ".", "nothing would be kept: set hourly, daily, weekly or monthly above 0".to_owned());
        errors
    }
}
