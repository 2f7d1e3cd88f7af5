//! The handles that the threads share. They are created before any thread starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use kuorum_api::service::users::Logins;
use kuorum_base::budget::Budget;
use kuorum_base::files::memory::memory_bytes;
use kuorum_config::{Config, LimitConfig};
use kuorum_maintenance::backup;
use kuorum_maintenance::roster::Roster;
use kuorum_net::tls::Credentials;
use kuorum_state::admission::{Gate, Limits, space};
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::{self, tap::Tap};
use kuorum_state::auth::Auth;
use kuorum_state::cluster::{Facts, Members};
use kuorum_state::lease::{self, Leases};
use kuorum_state::policy::plan::StandIn;
use kuorum_state::policy::plugins::Registry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{Opening, Reader};

use super::backups;
use super::data_dir::DataDir;
use super::raft::Links;

/// How often the remaining TTL of long leases is checkpointed if the gate LeaseCheckpoint is on (etcd's interval).
const LEASE_CHECKPOINT_INTERVAL_MS: u64 = 300_000;
/// Buffered responses may take 1/N of the memory. The rest is for values, keys, memtables and incoming requests.
const CLIENTS_SHARE: u64 = 4;
/// Lets even the smallest machines buffer a few large responses.
const CLIENT_BUFFER_BYTES_MIN: u64 = 64 << 20;

pub(super) struct Base {
    /// The origin of monotonic time in this process.
    pub(super) started: Instant,
    /// The directory of this member's files.
    pub(super) member_dir: PathBuf,
    pub(super) facts: Arc<Facts>,
    pub(super) state: State,
    pub(super) space: Space,
    pub(super) links: Links,
    pub(super) peer_credentials: Credentials,
    pub(super) roster: Roster,
    pub(super) stand_in: StandIn,
    /// Passes applied entries to backups.
    pub(super) tap: Tap,
    /// Lets backups read the entries that the tap lacks.
    pub(super) wal: Reader,
    pub(super) backups: backup::Handle,
    /// The memory budget for buffered responses.
    pub(super) budget: Budget,
}

/// The replicated state.
pub(super) struct State {
    pub(super) store: CurrentStore,
    pub(super) leases: Leases,
    pub(super) alarms: Alarms,
    pub(super) members: Members,
    pub(super) plugins: Registry,
    pub(super) auth: Auth,
    pub(super) logins: Logins,
}

/// Size limits and free space, and the admission checks that enforce them.
pub(super) struct Space {
    pub(super) limits: Limits,
    pub(super) sizes: space::Sizes,
    pub(super) room: space::Room,
    pub(super) gate: Gate,
}

/// The bytes of responses that may be buffered: the flag's value, or else a share of the memory.
pub(super) fn client_buffer_bytes_max(limits: &LimitConfig) -> usize {
    let part = || usize::try_from((memory_bytes() / CLIENTS_SHARE).max(CLIENT_BUFFER_BYTES_MIN));
    limits.client_buffer_bytes_max.unwrap_or_else(|| part().unwrap_or(usize::MAX))
}

impl Base {
    /// `credentials` are for connections to other members.
    pub(super) fn new(
        config: &Config,
        data: &DataDir,
        (credentials, logins): (Credentials, Logins),
        started: Instant,
    ) -> anyhow::Result<Base> {
        let state = State::new(config, data, logins)?;
        let roster = Roster::default();
        // Before the registry is filled, so that the loaded plugins see its content.
        roster.follow(&state.plugins);
        let space = Space::new(config, data, &state.plugins);
        apply::recover(&data.store, &state.leases, &state.alarms, &state.plugins)?;
        apply::auth::recover(&data.store, &state.auth)?;
        let member_dir = data.path.join("member");
        let opening = Opening { applied: data.applied.index, syncs: config.member.fsync };
        let wal = data.log.reader();
        let tap = backup::tap(&member_dir.join(backups::DIR), &wal, opening, data.store.revision());
        Ok(Base {
            started,
            member_dir,
            facts: Arc::new(Facts::new(data.identity.cluster_id, data.identity.member_id)),
            links: Links::new(config, data, credentials.clone())?,
            peer_credentials: credentials,
            state,
            space,
            roster,
            stand_in: StandIn::default(),
            tap,
            wal,
            backups: backup::Handle::new(started),
            budget: Budget::new(client_buffer_bytes_max(&config.limits)),
        })
    }
}

impl State {
    /// Wraps the opened store. Leases, alarms, plugins and auth are empty until they are recovered from it.
    fn new(config: &Config, data: &DataDir, logins: Logins) -> anyhow::Result<State> {
        let tick_ms = u64::try_from(config.raft.heartbeat_interval.as_millis())?;
        let ttl_seconds_min = lease::ttl_seconds_min(config.raft.election_ticks as u64, tick_ms);
        let leases = match config.gates.lease_checkpoint {
            true => Leases::with_checkpoints(ttl_seconds_min, LEASE_CHECKPOINT_INTERVAL_MS),
            false => Leases::new(ttl_seconds_min),
        };
        Ok(State {
            store: CurrentStore::new(data.store.clone()),
            leases,
            alarms: Alarms::default(),
            members: data.members.clone(),
            plugins: Registry::default(),
            auth: Auth::default(),
            logins,
        })
    }
}

impl Space {
    fn new(config: &Config, data: &DataDir, registry: &Registry) -> Space {
        let limits = Limits {
            request_bytes_max: config.limits.request_bytes_max,
            txn_operations_max: config.limits.txn_ops_max,
            quota_bytes: config.limits.quota_bytes,
        };
        let (sizes, room) = (space::Sizes::default(), space::Room::default());
        sizes.set_allocated_bytes(data.store.sizes().allocated_bytes);
        let gate = Gate::new(limits, sizes.clone(), room.clone(), registry);
        Space { limits, sizes, room, gate }
    }
}
