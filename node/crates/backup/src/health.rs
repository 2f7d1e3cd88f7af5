//! Remembers that this member's backups through a target plugin fail, for the plugin's HEALTH.
//!
//! A failed backup stays on record until one succeeds, even if none is due meanwhile. Other failures, such as that of a
//! listing, end with the next step that works.

use kuorum_proto::kuorum::v1::{BackupHealthResponse, PluginBackupFailure};

/// A step of the backup thread that failed with a target plugin.
pub(crate) struct TargetFailure {
    pub(crate) plugin: String,
    pub(crate) cause: String,
}

#[derive(Clone, Default)]
pub(crate) struct BackupHealth {
    failure: Option<PluginBackupFailure>,
    /// True if a backup was attempted, and none has succeeded since.
    lacks_backup: bool,
    /// The time of the last backup that succeeded.
    succeeded_ms: u64,
}

impl BackupHealth {
    /// Records that a backup is attempted. From now on, only a successful backup ends a failure.
    pub(crate) fn record_attempt(&mut self) {
        self.lacks_backup = true;
    }

    /// Records that a backup succeeded at this time.
    pub(crate) fn record_success(&mut self, unix_ms: u64) {
        self.lacks_backup = false;
        self.succeeded_ms = unix_ms;
    }

    /// Records the end of a step of the backup thread. `failure` is `None` if the step worked.
    pub(crate) fn record_step(&mut self, failure: Option<TargetFailure>, unix_ms: u64) {
        let Some(TargetFailure { plugin, cause }) = failure else {
            if !self.lacks_backup {
                self.failure = None;
            }
            return;
        };

        let since_ms = match &self.failure {
            Some(previous) if previous.plugin == plugin => previous.since_ms,
            Some(_) | None => unix_ms,
        };
        self.failure = Some(PluginBackupFailure { plugin, cause, since_ms, last_ms: unix_ms, ..Default::default() });
    }

    /// Records the time of the newest listed backup. A backup after the last failure counts as a success, even if
    /// another member took it.
    pub(crate) fn record_listed(&mut self, taken_ms: u64) {
        if self.failure.as_ref().is_some_and(|failure| taken_ms > failure.last_ms) {
            self.lacks_backup = false;
        }
    }

    pub(crate) fn report(&self) -> BackupHealthResponse {
        BackupHealthResponse { failure: self.failure.clone(), succeeded_ms: self.succeeded_ms, ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_backup_stays_until_one_succeeds_and_a_failed_listing_until_the_next() {
        let fail = |health: &mut BackupHealth, unix_ms| {
            health.record_step(Some(TargetFailure { plugin: "a".to_owned(), cause: "full".to_owned() }), unix_ms)
        };
        let since_after_step = |health: &mut BackupHealth| {
            health.record_step(None, 99);
            health.report().failure.map(|failure| failure.since_ms)
        };
        let health = &mut BackupHealth::default();
        fail(health, 1);
        assert_eq!(since_after_step(health), None);
        health.record_attempt();
        fail(health, 2);
        fail(health, 3);
        health.record_listed(3);
        assert_eq!(since_after_step(health), Some(2));
        health.record_success(4);
        assert_eq!(since_after_step(health), None);
        health.record_attempt();
        fail(health, 5);
        health.record_listed(6);
        assert_eq!(since_after_step(health), None);
    }
}
