//! The handles that the threads share. They are created before any thread starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use kuorum_api::service::authorization::TokenProvider;
use kuorum_base::budget::Budget;
use kuorum_base::machine::memory_bytes;
use kuorum_config::{Config, LimitConfig};
use kuorum_lifecycle::dir;
use kuorum_lifecycle::open::DataDir;
use kuorum_lifecycle::running::{Handles, LocalNode};
use kuorum_member::member_state::SharedMemberState;
use kuorum_net::tls::MemberTls;
use kuorum_policy::loaded_plugins::LoadedPlugins;
use kuorum_state::admission::{Admitter, RequestLimits, space};
use kuorum_state::alarm::Alarms;
use kuorum_state::apply;
use kuorum_state::apply::tap::BackupTap;
use kuorum_state::auth::Auth;
use kuorum_state::cluster::{Fence, HeaderFields, Level, Members};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plan::ScheduleFallback;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{Index, Reader, RefusedOptions};

use super::raft::RaftLinks;

/// How often the remaining TTL of long leases is checkpointed if the gate LeaseCheckpoint is on (etcd's interval).
const LEASE_CHECKPOINT_INTERVAL_MS: u64 = 300_000;
/// Buffered responses may take 1/N of the memory. The rest is for values, keys, write buffers and incoming requests.
const CLIENT_BUFFER_DIVISOR: u64 = 4;
/// Lets even the smallest machines buffer a few large responses.
const CLIENT_BUFFER_BYTES_MIN: u64 = 64 << 20;

pub(super) struct SharedHandles {
    /// The origin of monotonic time in this process.
    pub(super) started: Instant,
    pub(super) member_dir: PathBuf,
    pub(super) header_fields: Arc<HeaderFields>,
    pub(super) fence: Fence,
    pub(super) founder_level: Level,
    pub(super) founding: Option<kuorum_backup::Founding>,
    pub(super) state: ReplicatedState,
    pub(super) space: SpaceLimits,
    pub(super) links: RaftLinks,
    pub(super) tls: MemberTls,
    pub(super) loaded_plugins: LoadedPlugins,
    pub(super) fallback: ScheduleFallback,
    /// Passes applied entries to backups.
    pub(super) tap: BackupTap,
    /// Lets backups read the entries that the tap lacks.
    pub(super) wal: Reader,
    /// The last index of the Raft log at the start. Backups detect a rollback by it.
    pub(super) wal_end: Index,
    pub(super) backups: kuorum_backup::BackupHandle,
    /// The memory budget for buffered responses.
    pub(super) budget: Budget,
    pub(super) local: Arc<LocalNode>,
    pub(super) member_state: SharedMemberState,
}

pub(super) struct ReplicatedState {
    pub(super) store: CurrentStore,
    pub(super) leases: Leases,
    pub(super) alarms: Alarms,
    pub(super) members: Members,
    pub(super) plugins: PluginRegistry,
    pub(super) auth: Auth,
    pub(super) logins: TokenProvider,
}

/// Size limits and free space, and the admission checks that enforce them.
pub(super) struct SpaceLimits {
    pub(super) limits: RequestLimits,
    pub(super) sizes: space::DiskUsage,
    pub(super) free_space: space::FreeSpace,
    pub(super) admitter: Admitter,
}

/// The bytes of responses that may be buffered: the flag's value, or else a share of the memory.
pub(super) fn client_buffer_bytes_max(limits: &LimitConfig) -> usize {
    let part = || usize::try_from((memory_bytes() / CLIENT_BUFFER_DIVISOR).max(CLIENT_BUFFER_BYTES_MIN));
    limits.client_buffer_bytes_max.unwrap_or_else(|| part().unwrap_or(usize::MAX))
}

impl SharedHandles {
    pub(super) fn new(
        config: &Config,
        data: &DataDir,
        tls: MemberTls,
        logins: TokenProvider,
        member_state: SharedMemberState,
        started: Instant,
    ) -> anyhow::Result<Self> {
        let state = ReplicatedState::new(config, data, logins);
        let loaded_plugins = LoadedPlugins::default();
        // Before the registry is filled, so that the loaded plugins see its content.
        loaded_plugins.follow(&state.plugins);
        let space = SpaceLimits::new(config, data, &state.plugins);
        apply::recover(&data.store, &state.leases, &state.alarms, &state.plugins)?;
        apply::auth::recover(&data.store, &state.auth)?;
        let member_dir = data.dir.path().to_owned();
        let opening = RefusedOptions { applied: data.applied.index, syncs: config.member.fsync };
        let (wal, last_logged) = (data.log.reader(), data.recovered.entries.last().map(|last| last.index));
        let tap = kuorum_backup::tap(&member_dir.join(dir::BACKUP), &wal, opening, data.store.revision());
        let links = RaftLinks::new(config, data, tls.peers.clone(), member_state.clone())?;
        let local = LocalNode::new(Handles {
            identity: data.identity,
            dir: data.dir.clone(),
            store: state.store.clone(),
            members: state.members.clone(),
            alarms: state.alarms.clone(),
            admitter: space.admitter.clone(),
            consensus: links.handle.clone(),
            peers: links.peers.clone(),
            started,
        });
        Ok(Self {
            started,
            member_dir,
            wal_end: last_logged.unwrap_or_default().max(data.applied.index),
            header_fields: Arc::new(HeaderFields::new(data.identity.cluster_id, data.identity.member_id)),
            fence: data.fence.clone(),
            founder_level: data.founder_level,
            founding: data.dir.founding(config, data.identity.cluster_id),
            links,
            tls,
            state,
            space,
            loaded_plugins,
            fallback: ScheduleFallback::default(),
            tap,
            wal,
            backups: kuorum_backup::BackupHandle::new(started),
            budget: Budget::new(client_buffer_bytes_max(&config.limits)),
            local,
            member_state,
        })
    }
}

impl ReplicatedState {
    /// Wraps the opened store. Leases, alarms, plugins and auth are empty until they are recovered from it.
    fn new(config: &Config, data: &DataDir, logins: TokenProvider) -> Self {
        let ttl_seconds_min = super::ttl_seconds_min(config);
        let leases = match config.gates.lease_checkpoint {
            true => Leases::with_checkpoints(ttl_seconds_min, LEASE_CHECKPOINT_INTERVAL_MS),
            false => Leases::new(ttl_seconds_min),
        };
        Self {
            store: CurrentStore::new(data.store.clone()),
            leases,
            alarms: Alarms::default(),
            members: data.members.clone(),
            plugins: PluginRegistry::default(),
            auth: Auth::default(),
            logins,
        }
    }
}

impl SpaceLimits {
    fn new(config: &Config, data: &DataDir, registry: &PluginRegistry) -> Self {
        let limits = RequestLimits {
            request_bytes_max: config.limits.request_bytes_max,
            txn_operations_max: config.limits.txn_ops_max,
            quota_bytes: config.limits.quota_bytes,
        };
        let (sizes, free_space) = (space::DiskUsage::default(), space::FreeSpace::default());
        sizes.set_store_sizes(data.store.sizes());
        let admitter = Admitter::new(limits, sizes.clone(), free_space.clone(), registry);
        Self { limits, sizes, free_space, admitter }
    }
}
