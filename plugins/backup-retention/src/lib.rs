//! Schedules backups, and keeps hourly, daily, weekly and monthly ones. README.md has the configuration.

mod config;

use std::ops::Range;

use kuorum_plugin_sdk::{
    Failure, FieldError, Plugin,
    backup_schedule::{Action, BackupSchedule, Input, Plan},
    calendar::{
        backup_rules::Slots,
        chains::Chains,
        zone::{DAY_MS, MINUTE_MS, Zone},
    },
};

use config::Config;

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
        let (full, zone) = match self.0.full_schedule().map_err(Failure::Permanent)? {
            Some(schedule) => (schedule.slot(now_ms), schedule.zone),
            None => (interval(now_ms, self.0.full_interval_minutes()), Zone::UTC),
        };
        let slots = Slots { full, incremental: interval(now_ms, self.0.incremental_interval_minutes) };
        let existing = Vec::from_iter(input.existing.iter().map(Into::into));
        let chains = Chains::of(&existing);
        let delete = chains.expired(&self.0.rules(), &zone);
        let mut plan = Plan::from(slots.plan(now_ms, input.writes_since_last, &chains, delete));
        // Members of 0.2.0 do not choose the base themselves.
        if let (Action::Incremental(base), Some((_, tip))) = (&mut plan.action, chains.newest()) {
            tip.id.clone_into(base);
        }
        Ok(plan)
    }
}

/// The interval in which a time lies. Days begin at midnight UTC, weeks on Monday. With 0 minutes it is all time.
fn interval(unix_ms: u64, minutes: u32) -> Range<u64> {
    let interval_ms = u64::from(minutes) * MINUTE_MS;
    // The epoch began on a Thursday.
    let Some(passed_ms) = unix_ms.saturating_add(3 * DAY_MS).checked_rem(interval_ms) else { return 0..u64::MAX };
    unix_ms.saturating_sub(passed_ms)..unix_ms.saturating_add(interval_ms - passed_ms)
}

kuorum_plugin_sdk::export!(Retention: backup_schedule);
