//! The background work that plugins decide.
//!
//! [`preparation`] is a thread that compiles and starts plugins. [`compaction_plan`], [`quota`] and [`notices`] are
//! futures that share one thread with other jobs, so plugin calls and disk reads go through [`blocking`].
//! [`backup_plan`] runs on the backup thread.

pub mod backup_plan;
pub mod client_compactions;
pub mod compaction_plan;
mod forecast;
pub mod history_hold;
mod keys_preflight;
pub mod notices;
pub(crate) mod periodic_plugins;
mod plugin_state;
pub mod preflight;
pub mod preparation;
pub mod quota;

use std::time::Instant;

use kuorum_base::clock::{now_ms, unix_ms};
use kuorum_base::size::size_text;
use kuorum_plugin_host::Ctx;
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::alarm::Alarms;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_state::policy::backup::BuiltinBackupSchedule;
use kuorum_state::policy::clock_jump::ClockReading;
use kuorum_state::policy::compaction::AutoCompactionMode;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;
use tokio::sync::watch;

use crate::loaded_plugins::{LoadedPlugins, call_context};

/// The policies of this member's flags, which plugins replace.
#[derive(Clone, Copy)]
pub struct FlagPolicies {
    pub compaction: AutoCompactionMode,
    pub backups: BuiltinBackupSchedule,
}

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
    pub flags: FlagPolicies,
    /// The revision up to which the store is physically compacted.
    pub compacted: watch::Receiver<i64>,
    /// The origin of monotonic time in this process.
    pub started: Instant,
}

impl JobContext {
    fn quota_text(&self) -> String {
        self.admitter.quota_bytes().map_or_else(|| "no quota".to_owned(), |bytes| format!("quota {}", size_text(bytes)))
    }

    /// Returns the context of a call on this member.
    fn own_ctx(&self) -> Ctx {
        call_context(&self.store.get(), &self.consensus.status(), self.member, &self.registry, rand::random())
    }

    /// Returns the context that a call on the leader would have.
    fn leaders_ctx(&self) -> Ctx {
        let leader = self.consensus.status().leader.unwrap_or(self.member);
        Ctx { member: leader.0, leader: true, ..self.own_ctx() }
    }

    pub fn now_ms(&self) -> u64 {
        now_ms(self.started)
    }

    /// Reads both clocks.
    pub fn read_clocks(&self) -> ClockReading {
        // If the process is suspended between the two, only this reading seems to be ahead. In the other order, all
        // later readings would.
        let monotonic_ms = self.now_ms();
        ClockReading { monotonic_ms, clock_ms: unix_ms() }
    }
}

/// Runs `work` on a temporary thread. A job awaits the result, so it occupies one such thread at most.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("a panic ends the process")
}
