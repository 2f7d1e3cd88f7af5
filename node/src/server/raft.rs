//! Starts the raft and WAL threads, and the channels that connect them to other threads and to peers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use crossbeam_channel::Sender;
use kuorum_api::service::Node;
use kuorum_api::service::peer_rpc::PeerRpcs;
use kuorum_base::clock::unix_ms;
use kuorum_base::inbox::Inbox;
use kuorum_base::machine;
use kuorum_base::{info, warn};
use kuorum_config::Config;
use kuorum_lifecycle::dir::{MemberDir, known_peers};
use kuorum_lifecycle::membership::{Exits, MembershipWatch};
use kuorum_lifecycle::open::DataDir;
use kuorum_lifecycle::second_cluster::LoneBootstrap;
use kuorum_member::member_state::SharedMemberState;
use kuorum_net::tls::TlsCredentials;
use kuorum_raft::apply_thread;
use kuorum_raft::consensus::driver::{self, RaftDriver};
use kuorum_raft::consensus::event::RaftEvent;
use kuorum_raft::consensus::handle::SharedStatus;
use kuorum_raft::consensus::peer_handler::RaftPeerHandler;
use kuorum_raft::consensus::pending::{Mailboxes, ResultBatch};
use kuorum_raft::consensus::{RaftHandle, runner};
use kuorum_raft::snapshot_transfer::{ReceiverOptions, SnapshotReceiver, SnapshotSender};
use kuorum_raft::transport::{LocalMember, Peers};
use kuorum_state::cluster::MemberIdentity;
use kuorum_store::mvcc::LastApplied;
use kuorum_wal::{Index, Log, Recovered};
use tokio::sync::Notify;

use super::handles::SharedHandles;
use super::store::record_conflict;
use super::{recovery, restart, url_texts};

/// How long a stopping leader waits for its leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a removed leader checks whether it still leads.
const LEAVE_POLL: Duration = Duration::from_millis(10);
/// How long a removed leader stays after it has stepped down. Proposals that followers have forwarded to it may be in
/// flight. A follower sends one to the next leader only if this member declines it.
const LEAVE_DELAY: Duration = Duration::from_millis(300);

/// The channels to the raft thread and to other members.
pub(super) struct RaftLinks {
    pub(super) inbox: Arc<Inbox<RaftEvent>>,
    pub(super) shared: Arc<SharedStatus>,
    pub(super) handle: RaftHandle,
    /// Routes replies to the I/O workers.
    pub(super) reply_router: Mailboxes,
    pub(super) peers: Peers,
    pub(super) peer_rpcs: PeerRpcs,
    pub(super) snapshot_receiver: SnapshotReceiver,
    pub(super) lone_bootstrap: Option<LoneBootstrap>,
    pub(super) membership: MembershipWatch,
    /// Notified when this member is removed from the cluster.
    pub(super) removed: Arc<Notify>,
}

impl RaftLinks {
    pub(super) fn new(
        config: &Config,
        data: &DataDir,
        credentials: TlsCredentials,
        state: SharedMemberState,
    ) -> Result<Self> {
        let shared = Arc::new(SharedStatus::new(data.applied.index, rand::random()));
        let inbox = Arc::new(Inbox::new());
        let receiving = ReceiverOptions {
            dir: data.dir.path().to_owned(),
            identity: data.identity,
            compaction_records_max: config.compaction.batch_revisions_max,
            limits: data.store.mvcc_limits(),
            fence: data.fence.clone(),
        };
        let snapshot_receiver = SnapshotReceiver::new(receiving, Arc::clone(&shared), Arc::clone(&inbox));
        let peer_rpcs = PeerRpcs::new();
        let handle = RaftHandle::new(Arc::clone(&inbox), Arc::clone(&shared));
        let removed = Arc::new(Notify::new());
        let notified = Arc::clone(&removed);
        let running = config.clone();
        let exits = Exits {
            on_removal: Box::new(move || notified.notify_one()),
            on_exclusion: Box::new(move || restart::in_place(&running)),
        };
        let membership = MembershipWatch::new(data, handle.clone(), state, exits);
        let told = membership.clone();
        let lone_bootstrap = LoneBootstrap::of(config, data);
        let peer_handler = RaftPeerHandler::new(
            Arc::clone(&inbox),
            Arc::new(peer_rpcs.clone()),
            snapshot_receiver.clone(),
            Box::new(move |by, reason, detail| told.refused(by, reason, detail)),
        )
        .with_fence(data.fence.clone())
        .with_lone_calls(lone_bootstrap.as_ref().map(|initial_member| initial_member.caller.clone()));
        let urls = url_texts(&config.cluster.advertise_peer_urls);
        let forced_out = membership.history().forced_out;
        let local = LocalMember { data_dir: data.id, urls, credentials, fence: data.fence.clone(), forced_out };
        let peers = Peers::new(data.identity, local, data.members.clone(), Arc::new(peer_handler));
        membership.attach(peers.clone());
        peers.sync_members()?;
        Ok(Self {
            handle,
            reply_router: Mailboxes::new(machine::parallelism()),
            inbox,
            shared,
            peers,
            peer_rpcs,
            snapshot_receiver,
            lone_bootstrap,
            membership,
            removed,
        })
    }
}

pub(super) struct RaftStartParts {
    pub(super) log: Log,
    pub(super) recovered: Recovered,
    pub(super) applied: LastApplied,
    pub(super) apply: apply_thread::ApplyQueue,
    /// Requests that the store be made durable.
    pub(super) durability: Sender<()>,
}

pub(super) struct RunningRaft {
    threads: runner::RaftThreads,
    peers: Peers,
}

pub(super) fn start(config: &Config, handles: &SharedHandles, parts: RaftStartParts) -> Result<RunningRaft> {
    let RaftLinks { inbox, shared, reply_router, peers, .. } = &handles.links;
    let (dir, store) = (MemberDir::of(config), handles.state.store.clone());
    let threads = runner::start(runner::RunnerParts {
        driver: driver(config, handles, parts.recovered, parts.applied.index)?,
        inbox: Arc::clone(inbox),
        log: parts.log,
        apply: parts.apply,
        delivery: ResultBatch::new(reply_router.clone()),
        shared: Arc::clone(shared),
        header_fields: Arc::clone(&handles.header_fields),
        peers: peers.clone(),
        snapshots: SnapshotSender::new(
            handles.state.store.clone(),
            peers.clone(),
            Arc::clone(shared),
            Arc::clone(inbox),
        ),
        tick: config.raft.heartbeat_interval,
        free_space: handles.space.free_space.clone(),
        sync_requests: parts.durability,
        on_conflict: Box::new(move |conflict| record_conflict(&dir, &store.get(), conflict)),
    })?;
    Ok(RunningRaft { threads, peers: peers.clone() })
}

impl RunningRaft {
    pub(super) fn stop(self) {
        self.threads.stop();
        self.peers.stop();
    }
}

fn driver(config: &Config, handles: &SharedHandles, recovered: Recovered, applied: Index) -> Result<RaftDriver> {
    let mark = (recovered.snapshot.term, recovered.snapshot.index);
    let (term, index) = recovered.entries.last().map_or(mark, |last| (last.term, last.index));
    // After quorum loss, operators use this line to find the most up-to-date member.
    info!(
        "recovered the WAL and the store",
        "last-term" = term.get(),
        "last-index" = index.get(),
        "applied-index" = applied.get(),
        "feature-level" = u64::from(handles.state.members.level().0)
    );
    let options = driver::DriverOptions {
        member_id: handles.header_fields.member_id,
        tick_ms: u64::try_from(config.raft.heartbeat_interval.as_millis())?,
        election_ticks: config.raft.election_ticks as u64,
        pre_vote: config.raft.pre_vote,
        snapshot_entries: config.raft.snapshot_entries,
        catch_up_entries: config.raft.catch_up_entries,
        applied,
        boot_nonce: rand::random(),
        early_first_election: config.raft.initial_election_tick_advance,
        seed: rand::random(),
        started_unix_ms: unix_ms(),
    };
    recovery::driver(recovered, &handles.state.members, options)
}

/// Returns the callback for membership changes, which updates the peer connections.
pub(super) fn members_changed(config: &Config, handles: &SharedHandles) -> Box<dyn Fn() + Send> {
    let (members, member_id) = (handles.state.members.clone(), handles.header_fields.member_id);
    let peers = handles.links.peers.clone();
    let (dir, membership) = (MemberDir::of(config), handles.links.membership.clone());
    let own = MemberIdentity { cluster_id: handles.header_fields.cluster_id, member_id };
    known_peers::record(&dir, &members, own);
    let changed = move || {
        if let Err(error) = peers.sync_members() {
            super::exit_without_thread(&error);
        }
        known_peers::record(&dir, &members, own);
        membership.history();
        if members.was_removed(member_id) {
            membership.leave("it has applied its removal");
        }
    };
    Box::new(changed)
}

/// Transfers leadership, so that the cluster need not wait for an election timeout.
pub(super) fn transfer_leadership(node: &Node) {
    let others =
        node.members.list().iter().any(|member| member.id != node.header_fields.member_id && !member.is_learner);
    if !others || !node.consensus.status().is_leader {
        return;
    }
    let successor =
        node.monitor.leader_priority.successor().filter(|id| node.peers.transport.connected_for(*id).is_some());
    match node.consensus.transfer_and_wait(successor, TRANSFER_TIMEOUT) {
        Ok(_) => info!("leadership transfer succeeded"),
        Err(refusal) => warn!("leadership transfer failed", error = refusal.to_string()),
    }
}

/// Waits until a removed member no longer leads. Its driver transfers leadership once the others know of the removal.
pub(super) fn wait_until_not_leader(node: &Node, timeout: Duration) {
    if !node.consensus.status().is_leader {
        return;
    }
    let polls = timeout.as_millis() / LEAVE_POLL.as_millis();
    for _ in 0..polls {
        if !node.consensus.status().is_leader {
            return std::thread::sleep(LEAVE_DELAY);
        }
        std::thread::sleep(LEAVE_POLL);
    }
    warn!("no other member is the leader yet; this member stops anyway, because it was removed");
}
