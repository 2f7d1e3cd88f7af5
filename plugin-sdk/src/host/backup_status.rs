//! Tells an admission check or a compaction plugin about the cluster's backups. The answer may be some seconds old.
//!
//! ```
//! use std::time::Duration;
//! use kuorum_plugin_sdk::{host::backup_status::{self, VerifiedBackup}, testing};
//!
//! testing::backup_status::set(Some(VerifiedBackup { revision: 7, taken_ms: 0, age_ms: 60_000 }));
//! assert!(backup_status::last_verified().is_some_and(|backup| backup.age() < Duration::from_hours(1)));
//! ```

use std::time::{Duration, SystemTime};

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::backup_status as raw;
pub use crate::bindings::host::kuorum::policy::backup_status::VerifiedBackup;
use crate::duration;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::backup_status as raw;

/// The newest backup that a member has restored and compared with its store.
pub fn last_verified() -> Option<VerifiedBackup> {
    raw::last_verified()
}

impl VerifiedBackup {
    /// The time at which the backup was taken.
    pub fn taken_at(&self) -> SystemTime {
        duration::from_unix_ms(self.taken_ms)
    }

    /// The time since the backup was taken.
    pub fn age(&self) -> Duration {
        Duration::from_millis(self.age_ms)
    }
}
