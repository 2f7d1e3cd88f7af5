//! Schedules backups, and keeps hourly, daily, weekly and monthly ones. README.md has the configuration.

mod config;
mod retention;

use kuorum_plugin_sdk::{
    Failure, FieldError, Plugin,
    backup_schedule::{Action, BackupSchedule, Input, Plan},
};

use config::Config;
use retention::{Chains, MINUTE_MS, slot};

/// The longest pause between two calls. A jump of the clock is not noticed meanwhile.
const PAUSE_MS_MAX: u64 = 15 * MINUTE_MS;
/// The shortest pause that the host grants.
const PAUSE_MS_MIN: u64 = 1_000;

/// The plugin. It has only its rules, and remembers nothing from call to call.
pub struct Retention(Config);

impl Plugin for Retention {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        config.errors()
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self(config))
    }
}

impl BackupSchedule for Retention {
    fn plan_backup(&mut self, input: &Input) -> Result<Plan, Failure> {
        let now_ms = input.ctx.now_ms;
        let full_ms = u64::from(self.0.full_interval_minutes) * MINUTE_MS;
        let increment_ms = Some(u64::from(self.0.incremental_interval_minutes) * MINUTE_MS).filter(|ms| *ms > 0);
        let is_due = |taken_ms, interval_ms| slot(now_ms, interval_ms).0 > slot(taken_ms, interval_ms).0;
        let chains = Chains::of(&input.existing);
        let (action, reason) = match chains.newest() {
            None => (Action::Full, "there is no full backup"),
            // The rules count only periods that have a backup, so an idle store gets its full backups too.
            Some((full, _)) if is_due(full.taken_ms, full_ms) => (Action::Full, "a full backup is due"),
            Some((_, tip)) if increment_ms.is_some_and(|increment_ms| is_due(tip.taken_ms, increment_ms)) => {
                match input.writes_since_last {
                    0 => (Action::None, "nothing was written since the last backup"),
                    _ => (Action::Incremental(tip.id.clone()), "an increment is due"),
                }
            }
            Some(_) => (Action::None, "no backup is due"),
        };
        let delete = chains.expired(&self.0);
        let reason = format!("{reason}; backups kept: {}", input.existing.len() - delete.len());
        let pause_ms = increment_ms.into_iter().chain([full_ms]).map(|interval_ms| slot(now_ms, interval_ms).1);
        let pause_ms = pause_ms.fold(PAUSE_MS_MAX, u64::min).max(PAUSE_MS_MIN);
        Ok(Plan { action, delete, next_call_in_ms: u32::try_from(pause_ms).unwrap_or(u32::MAX), reason })
    }
}

kuorum_plugin_sdk::export!(Retention: backup_schedule);
