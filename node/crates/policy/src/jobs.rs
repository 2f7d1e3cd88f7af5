//! The background work that plugins decide.
//!
//! [`preparation`] is a thread that compiles and starts plugins. [`compaction_plan`], [`quota`] and [`notices`] are
//! futures that share one thread with other jobs, so plugin calls and disk reads go through [`blocking`].
//! [`backup_plan`] runs on the backup thread.

pub mod backup_plan;
pub mod compaction_plan;
mod keys_trial;
pub mod notices;
pub(crate) mod periodic_plugins;
pub mod preparation;
pub mod quota;
pub mod trial;

use std::time::Instant;

use kuorum_base::clock::now_ms;
use kuorum_base::size::size_text;
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::alarm::Alarms;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;
use tokio::sync::watch;

use crate::loaded_plugins::LoadedPlugins;

/// The handles that all scheduled jobs share.
pub struct JobContext {
    pub store: CurrentStore,
    pub consensus: RaftHandle,
    pub admitter: Admitter,
    pub member: MemberId,
    pub members: Members,
    pub alarms: Alarms,
    pub registry: PluginRegistry,
    pub loaded_plugins: LoadedPlugins,
    /// The revision up to which the store is physically compacted.
    pub compacted: watch::Receiver<i64>,
    /// The origin of monotonic time in this process.
    pub started: Instant,
}

impl JobContext {
    fn quota_text(&self) -> String {
        self.admitter.quota_bytes().map_or_else(|| "no quota".to_owned(), |bytes| format!("quota {}", size_text(bytes)))
    }

    pub fn now_ms(&self) -> u64 {
        now_ms(self.started)
    }
}

/// Runs `work` on a temporary thread. A job awaits the result, so it occupies one such thread at most.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("a panic ends the process")
}
