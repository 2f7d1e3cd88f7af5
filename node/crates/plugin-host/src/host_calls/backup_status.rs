//! `backup-status`: the last verified backup, for admission checks and compaction plans.

use crate::bindings::kuorum::policy::backup_status::{Host, VerifiedBackup};
use crate::instance::HostState;

/// The tolerated skew between the clocks of members.
const SKEW_MS_MAX: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields)]
pub struct LastBackup {
    pub revision: i64,
    pub taken_ms: u64,
}

impl LastBackup {
    /// Returns the backup with its age. `None` for a backup that is dated in the future. It would count as fresh until
    /// then.
    fn at(self, now_ms: u64) -> Option<VerifiedBackup> {
        let (Self { revision, taken_ms }, age_ms) = (self, now_ms.saturating_sub(self.taken_ms));
        (taken_ms.saturating_sub(now_ms) <= SKEW_MS_MAX).then_some(VerifiedBackup { revision, taken_ms, age_ms })
    }
}

/// The last verified backup, as one call sees it.
#[derive(Clone, Copy)]
pub(crate) struct BackupStatus(Option<VerifiedBackup>);

impl BackupStatus {
    pub(crate) fn at(last_verified: Option<LastBackup>, now_ms: u64) -> Self {
        Self(last_verified.and_then(|backup| backup.at(now_ms)))
    }
}

impl Host for HostState {
    fn last_verified(&mut self) -> wasmtime::Result<Option<VerifiedBackup>> {
        self.count_host_call(0)?;
        let refusal = "only an admission check or a compaction plan can ask for the last verified backup";
        self.call.backups.map(|status| status.0).ok_or_else(|| wasmtime::Error::msg(refusal))
    }
}
