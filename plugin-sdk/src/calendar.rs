//! Connects the calendar of `kuorum-plugin-support` to the bindings, for tests and for the feature `bundled-calendar`.
//!
//! This is no stable interface. Plugins use `host::calendar` and `backup_schedule::Rules`.

use kuorum_plugin_support::calendar as support;
pub(crate) use kuorum_plugin_support::calendar::calls::within;
pub use kuorum_plugin_support::calendar::{backup_rules, chains, schedule, zone};

use crate::backup_schedule::Plan;
use crate::bindings::host::kuorum::policy::{
    backup_rules::{Due, Outcome},
    calendar::LocalTime,
};

pub(crate) fn local(zone: &str, at_ms: u64) -> Result<LocalTime, String> {
    let support::LocalTime { year, month, day, hour, minute, second, weekday, offset_s } =
        support::calls::local(zone, at_ms)?;
    Ok(LocalTime { year, month, day, hour, minute, second, weekday, offset_s })
}

#[doc(hidden)]
impl From<support::Outcome> for Plan {
    fn from(support::Outcome { due, delete, next_call_in_ms, reason }: support::Outcome) -> Self {
        let due = match due {
            support::Due::Full => Due::Full,
            support::Due::Incremental => Due::Incremental,
            support::Due::None => Due::None,
        };
        Outcome { due, delete, next_call_in_ms, reason }.into()
    }
}

impl<'a> From<&'a crate::backup_schedule::Backup> for chains::Backup<'a> {
    fn from(backup: &'a crate::backup_schedule::Backup) -> Self {
        let crate::backup_schedule::Backup { revision, taken_ms, verified, .. } = *backup;
        Self { id: &backup.id, base: backup.base.as_deref(), revision, taken_ms, verified }
    }
}
