//! Request handlers: everything that clients, HTTP endpoints and peers can ask of this member.
//!
//! The services ([`kv`], [`lease`], [`watch`], [`cluster`], [`maintenance`], [`snapshot`], [`auth`], [`election`],
//! [`lock`], [`health`], [`plugin`], [`quota`], [`upgrade`], [`keys`], [`monitor`]) are functions over messages. They
//! know nothing of connections or framing, so gRPC and the JSON gateway share them. Only [`errors`] maps a refusal to a
//! gRPC code and text.
//!
//! - [`authorization`] authenticates and authorizes callers. [`stream_rights`] repeats the check on open streams.
//!   [`logins`] shares their tokens among the members.
//! - [`writes`] runs a write's admission checks and proposes it. [`full_disk`] refuses writes while the disk is full,
//!   and [`corrupt_reads`] those that need corrupt data. [`alarms`] clears the alarm of a quota that was raised.
//! - [`thread_pool`] has fair thread pools for work that would block an I/O worker. [`reads`] chooses where a read
//!   runs.
//! - [`range_encoding`] encodes a range while it is read, and [`range_stream`] splits one into messages.
//!   [`large_range`] reads one that is too large for memory at the client's pace. All three return [`encoded`]
//!   responses.
//! - [`activity`] samples the calls, for [`monitor`].
//! - [`connection_slots`] limits the number of connections, [`stream_slots`] that of expensive streams, and
//!   [`request_budget`] the memory of requests.
//! - [`peer_rpc`] carries the RPCs between members, and each service registers its handlers there. [`member_space`] and
//!   [`plugin_health`] ask all members, and [`member_build`] one.
//!   [`peer_calls`] lends the RPCs to [`kuorum_lifecycle`].
//!
//! Apart from open streams and that sample, handlers keep no state between requests.

pub mod activity;
pub mod alarms;
pub mod auth;
pub mod authorization;
pub mod backup;
pub(crate) mod caller;
pub mod cluster;
pub(crate) mod connection_slots;
mod corrupt_reads;
pub mod election;
pub(crate) mod encoded;
pub mod errors;
pub(crate) mod full_disk;
pub mod health;
pub mod jwt;
pub mod keys;
pub mod kv;
mod large_range;
mod large_writes;
pub mod lease;
pub mod lock;
pub mod logins;
pub mod maintenance;
pub mod member_build;
mod member_space;
pub mod monitor;
mod peer_calls;
pub mod peer_rpc;
pub mod plugin;
mod plugin_health;
pub mod quota;
mod quota_alarm;
pub mod range_encoding;
pub(crate) mod range_stream;
mod reads;
pub(crate) mod request_budget;
pub mod snapshot;
pub(crate) mod stream_rights;
mod stream_slots;
pub mod thread_pool;
pub mod upgrade;
mod wait_queue;
pub mod watch;
mod writes;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kuorum_base::budget::{Budget, BudgetUse};
use kuorum_lifecycle::membership::MembershipWatch;
use kuorum_lifecycle::running::LocalNode;
use kuorum_maintenance::background::DiskHandle;
use kuorum_member::member_state::SharedMemberState;
use kuorum_net::tls::MemberTls;
use kuorum_policy::jobs::{FlagPolicies, JobContext};
use kuorum_policy::loaded_plugins::LoadedPlugins;
use kuorum_proto::etcdserverpb::ResponseHeader;
use kuorum_proto::kuorum::v1::BackupTarget;
use kuorum_raft::consensus;
use kuorum_raft::transport::Peers;
use kuorum_state::admission::{Admitter, RequestLimits};
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::Reply;
use kuorum_state::cluster::{HeaderFields, Members};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::{PluginRegistry, TrustedKeys};
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::WatchHub;
use kuorum_store::mvcc::{CurrentStore, KvHash, ReadError, StoreSizes};

pub use self::cluster::MembershipRules;
pub use self::large_range::RangeLengths;
pub use self::large_writes::LargeWrites;
use self::peer_rpc::PeerHandlers;
pub use self::request_budget::RequestBudget;
pub use self::snapshot::Snapshots;
use self::stream_slots::StreamSlots;
pub use self::thread_pool::ThreadPools;
pub(crate) use self::wait_queue::wait_for_cleanups;
pub use self::writes::AdmissionPool;

/// The result of a handler.
type Result<T, E = Refusal> = std::result::Result<T, E>;

/// The state that handlers share. There is one per process.
pub struct Node {
    pub settings: Settings,
    pub own: OwnMember,
    pub peers: PeerLinks,
    pub backups: Backups,
    pub transfers: Transfers,
    pub header_fields: Arc<HeaderFields>,
    pub consensus: consensus::RaftHandle,
    pub store: CurrentStore,
    pub leases: Leases,
    pub alarms: Alarms,
    pub members: Members,
    pub users: authorization::Users,
    pub plugins: PluginRegistry,
    pub watch: WatchHub,
    pub activity: activity::Activity,
    pub monitor: monitor::Monitor,
    pub admitter: Admitter,
    pub loaded_plugins: LoadedPlugins,
    /// Bounds the memory of responses that clients have not read yet.
    pub budget: Budget,
    pub request_budget: RequestBudget,
    /// Set when the API starts. The listeners, which own the slots, are older than the node.
    pub client_slots: OnceLock<connection_slots::ConnectionSlots>,
    /// Thread pools for long reads, hashes and passwords.
    pub pools: ThreadPools,
    pub admission_pool: AdmissionPool,
    pub large_writes: LargeWrites,
    /// Signals each change to the plugins, and each plugin that becomes ready on this member.
    pub plugins_changed: tokio::sync::watch::Receiver<()>,
    /// Timeout for requests that wait for other members.
    pub request_timeout: Duration,
    /// The origin of this process's monotonic time.
    pub started: Instant,
}

/// The rules that the flags set for requests. They never change.
pub struct Settings {
    pub limits: RequestLimits,
    pub membership: MembershipRules,
    pub flag_policies: FlagPolicies,
    /// The keys whose plugin signatures this member trusts.
    pub trusted_keys: TrustedKeys,
}

/// The facts and handles that concern only this member.
pub struct OwnMember {
    pub build: member_build::LocalBuild,
    /// The state that the start has published. Its phase and figures may be out of date.
    pub state: SharedMemberState,
    /// Heals this member, and lets it leave.
    pub lifecycle: Arc<LocalNode>,
    /// The members that --force-new-cluster has dropped on this one.
    pub forced_out: Vec<kuorum_state::cluster::MemberId>,
    pub membership: MembershipWatch,
    pub tls: MemberTls,
    pub disk: DiskHandle,
}

/// The connections to the other members, and the calls over them.
pub struct PeerLinks {
    pub transport: Peers,
    pub rpcs: peer_rpc::PeerRpcs,
}

/// The backup threads, and their flags.
pub struct Backups {
    pub handle: kuorum_backup::BackupHandle,
    /// The target that the flags name. A plugin may replace its directory.
    pub target: BackupTarget,
    /// Whether that is a directory inside the data directory.
    pub is_in_data_dir: bool,
    /// Comma separated.
    pub recipients: String,
}

/// The state of calls that move much data in chunks: uploads, large ranges and snapshots.
pub struct Transfers {
    /// Slots for plugin uploads. Each upload holds a chunk of its component in memory.
    pub upload_slots: StreamSlots,
    pub range_lengths: RangeLengths,
    pub snapshots: Snapshots,
}

/// Concurrent plugin uploads. Each holds one or two chunks in memory.
const UPLOADS_MAX: usize = 16;
/// How long a learner waits for the leader to confirm that it still is one. A promotion needs two disk writes to
/// arrive.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);

pub fn upload_slots() -> StreamSlots {
    StreamSlots::new(UPLOADS_MAX)
}

/// Serves the peer RPCs until the node stops. Runs on one I/O worker.
pub(crate) async fn serve_peers(node: Arc<Node>) {
    // The handlers for repair call other members in turn.
    node.own.lifecycle.attach(Arc::<Node>::downgrade(&node));
    node.peers.rpcs.clone().serve(node, peer_handlers()).await;
}

fn peer_handlers() -> PeerHandlers {
    let mut handlers = PeerHandlers::default();
    cluster::register_peer_handlers(&mut handlers);
    lease::register_peer_handlers(&mut handlers);
    logins::register_peer_handlers(&mut handlers);
    member_build::register_peer_handlers(&mut handlers);
    member_space::register_peer_handlers(&mut handlers);
    monitor::register_peer_handlers(&mut handlers);
    peer_calls::register_peer_handlers(&mut handlers);
    plugin_health::register_peer_handlers(&mut handlers);
    handlers
}

impl Node {
    pub fn job_context(&self) -> JobContext {
        JobContext {
            store: self.store.clone(),
            consensus: self.consensus.clone(),
            admitter: self.admitter.clone(),
            member: self.header_fields.member_id,
            members: self.members.clone(),
            alarms: self.alarms.clone(),
            registry: self.plugins.clone(),
            loaded_plugins: self.loaded_plugins.clone(),
            flags: self.settings.flag_policies,
            compacted: self.own.disk.compacted(),
            started: self.started,
        }
    }

    pub(crate) fn sizes(&self) -> StoreSizes {
        self.store.get().sizes()
    }

    /// Waits until the budget has capacity for a response, at most for the request timeout.
    pub(crate) async fn wait_for_budget(&self, purpose: BudgetUse) -> Result<()> {
        if !self.budget.is_full(purpose) {
            return Ok(());
        }
        let capacity = self.budget.wait_for_capacity(purpose);
        tokio::time::timeout(self.request_timeout, capacity).await.map_err(|_| Refusal::BudgetExhausted)
    }

    /// A header at the current revision.
    fn header(&self) -> ResponseHeader {
        self.header_fields.header(self.store.get().revision().0)
    }

    /// Fills in a response header. Uses the current revision if apply set none.
    fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(if revision == 0 { self.header() } else { self.header_fields.header(revision) });
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.members.is_learner(self.header_fields.member_id)
    }

    /// Whether this member is a learner, checked before a client is refused for that reason. The client may know of a
    /// promotion that this member has not applied yet, so a learner first waits for a read barrier.
    pub(crate) async fn is_still_learner(&self) -> bool {
        if !self.is_learner() || self.consensus.status().leader.is_none() {
            return self.is_learner();
        }
        // If the leader does not answer in time, the local state decides.
        let _caught_up = Box::pin(tokio::time::timeout(PROMOTION_TIMEOUT, self.consensus.read_barrier())).await;
        self.is_learner()
    }

    /// Whether a CORRUPT alarm names this member. Never true for a lone member, which has no peer to differ from.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.alarms.is_member_corrupt(self.header_fields.member_id.0) && self.members.list().len() > 1
    }

    /// HashKV for peers. It shares the hash thread fairly with clients.
    pub(crate) async fn hash_for_members(&self, revision: i64) -> Result<Result<KvHash, ReadError>> {
        let store = self.store.get();
        self.pools.hashes.run(thread_pool::JobOwner::CLUSTER, move || store.hash(revision)).await
    }

    /// The quota as Status and metrics show it; -1 when it is off, as in etcd.
    pub(crate) fn quota_bytes(&self) -> i64 {
        self.admitter.quota_bytes().map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX))
    }
}

pub(crate) fn refusal_of(error: ReadError) -> Refusal {
    match error {
        ReadError::Refused(refusal) => refusal.into(),
        ReadError::PinLost(loss) => Refusal::PinLost(loss),
        ReadError::ResultTooLarge => Refusal::ResponseTooLarge,
        error @ (ReadError::OverBudget | ReadError::Storage(_)) => Refusal::Internal(error.to_string()),
    }
}

fn unexpected(request: &str, reply: &Reply) -> Refusal {
    Refusal::Internal(format!("{request} got an unexpected reply: {reply:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_rpc_has_one_handler() {
        assert_eq!(peer_handlers().missing(), []);
    }
}
