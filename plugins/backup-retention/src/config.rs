//! The schedule, as an operator writes it.

use kuorum_plugin_sdk::{
    FieldError,
    calendar::{
        chains::{Between, KeepRule, Period},
        schedule::Schedule,
    },
};
use serde::Deserialize;

/// The longest interval: a year.
const MINUTES_MAX: u32 = 366 * 24 * 60;
/// The most increments in a chain. A restore replays them all, and each call lists them.
const CHAIN_MAX: u32 = 10_080;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    full_interval_minutes: Option<u32>,
    /// Such as `daily at 02:00 in Europe/Berlin`.
    full_schedule: Option<String>,
    /// 0 for no increments.
    pub(crate) incremental_interval_minutes: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            full_interval_minutes: None,
            full_schedule: None,
            incremental_interval_minutes: 60,
            hourly: 24,
            daily: 7,
            weekly: 4,
            monthly: 12,
        }
    }
}

impl Config {
    pub(crate) fn full_interval_minutes(&self) -> u32 {
        self.full_interval_minutes.unwrap_or(24 * 60)
    }

    pub(crate) fn full_schedule(&self) -> Result<Option<Schedule>, String> {
        self.full_schedule.as_deref().map(Schedule::parse).transpose()
    }

    pub(crate) fn rules(&self) -> [KeepRule; 4] {
        let rule = |period, count| KeepRule { period, count, counts_increments: true, between: Between::Nothing };
        // Within the hourly rule every chain is kept to its end, so that every moment can be restored.
        let between = if self.incremental_interval_minutes > 0 { Between::Everything } else { Between::Increments };
        [
            KeepRule { between, ..rule(Period::Hour, self.hourly) },
            rule(Period::Day, self.daily),
            rule(Period::Week, self.weekly),
            rule(Period::Month, self.monthly),
        ]
    }

    pub(crate) fn errors(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let mut expect = |holds: bool, path: &str, message: String| {
            if !holds {
                errors.push(FieldError::new(path, message));
            }
        };
        let has_both = self.full_interval_minutes.is_some() && self.full_schedule.is_some();
        expect(!has_both, "full_schedule", "set this or full_interval_minutes, not both".to_owned());
        let schedule =
            self.full_schedule().map_err(|problem| expect(false, "full_schedule", problem)).unwrap_or_default();
        let scheduled = schedule.and_then(|schedule| u32::try_from(schedule.interval_ms() / 60_000).ok());
        let (full, incremental) =
            (scheduled.unwrap_or(self.full_interval_minutes()), self.incremental_interval_minutes);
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
