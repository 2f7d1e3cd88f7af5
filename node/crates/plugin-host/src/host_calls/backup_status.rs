//! `backup-status`: the last verified backup, for admission checks.

use crate::bindings::kuorum::policy::backup_status::{Host, VerifiedBackup};
use crate::instance::{CallKind, HostState};

/// The tolerated skew between the clocks of members.
const SKEW_MS_MAX: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastBackup {
    pub revision: i64,
    pub taken_ms: u64,
}

impl LastBackup {
    /// `None` for a backup that is dated in the future. It would count as fresh until then.
    pub(crate) fn at(self, now_ms: u64) -> Option<VerifiedBackup> {
        let (Self { revision, taken_ms }, age_ms) = (self, now_ms.saturating_sub(self.taken_ms));
        (taken_ms.saturating_sub(now_ms) <= SKEW_MS_MAX).then_some(VerifiedBackup { revision, taken_ms, age_ms })
    }
}

impl Host for HostState {
    fn last_verified(&mut self) -> wasmtime::Result<Option<VerifiedBackup>> {
        self.count_host_call(0)?;
        if self.call.kind != CallKind::Admission {
            return Err(wasmtime::Error::msg("only an admission check can ask for the last verified backup"));
        }
        Ok(self.call.last_verified_backup)
    }
}
