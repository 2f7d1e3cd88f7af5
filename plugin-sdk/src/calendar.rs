//! Time zones, schedules and retention. The host compiles these files too, so a test decides as a member does.
//!
//! This is no stable interface. Plugins use `host::calendar` and `backup_schedule::Rules`.

pub mod backup_rules;
pub(crate) mod calls;
pub mod chains;
pub mod schedule;
#[cfg(test)]
mod tests;
pub mod zone;

use crate::bindings::host::kuorum::policy::{
    backup_rules::{Due, Outcome},
    calendar::LocalTime,
};

impl<'a> From<&'a crate::backup_schedule::Backup> for chains::Backup<'a> {
    fn from(backup: &'a crate::backup_schedule::Backup) -> Self {
        let crate::backup_schedule::Backup { revision, taken_ms, verified, .. } = *backup;
        Self { id: &backup.id, base: backup.base.as_deref(), revision, taken_ms, verified }
    }
}
