//! Starts the raft and WAL threads, and the channels that connect them to other threads and to peers.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use kuorum_api::rpc;
use kuorum_api::service::Node;
use kuorum_api::service::leader::Questions;
use kuorum_base::clock::unix_ms;
use kuorum_base::inbox::Inbox;
use kuorum_base::{fatal, info, warn};
use kuorum_config::Config;
use kuorum_net::tls::Credentials;
use kuorum_raft::apply_thread;
use kuorum_raft::catch_up;
use kuorum_raft::consensus::answers::{Delivery, PostOffice};
use kuorum_raft::consensus::driver::{self, Driver};
use kuorum_raft::consensus::event::Event;
use kuorum_raft::consensus::handle::Shared;
use kuorum_raft::consensus::inlet::Inlet;
use kuorum_raft::consensus::{Handle, runner};
use kuorum_raft::transport::{Own, Peers};
use kuorum_store::mvcc::AppliedMark;
use kuorum_wal::{Index, Log, Recovered};
use tokio::sync::Notify;

use super::base::Base;
use super::data_dir::DataDir;
use super::recovery;

/// How long a stopping leader waits for its leadership transfer.
const HAND_OVER_PATIENCE: Duration = Duration::from_millis(500);
/// How often a removed leader checks whether it still leads.
const LEAVE_POLL: Duration = Duration::from_millis(10);

/// The channels to the raft thread and to other members.
pub(super) struct Links {
    pub(super) inbox: Arc<Inbox<Event>>,
    pub(super) shared: Arc<Shared>,
    pub(super) handle: Handle,
    /// Routes replies to the I/O workers.
    pub(super) office: PostOffice,
    pub(super) peers: Peers,
    pub(super) questions: Questions,
    pub(super) snapshots_in: catch_up::Receiver,
}

impl Links {
    pub(super) fn new(config: &Config, data: &DataDir, credentials: Credentials) -> anyhow::Result<Links> {
        let shared = Arc::new(Shared::new(data.applied.index, rand::random()));
        let inbox = Arc::new(Inbox::new());
        let snapshots_in = catch_up::Receiver::new(
            data.path.join("member"),
            data.identity,
            config.compaction.batch_revisions_max,
            Arc::clone(&shared),
            Arc::clone(&inbox),
        );
        let questions = Questions::new();
        let (members, own) = (data.members.clone(), data.identity.member_id);
        let is_removed = Box::new(move || members.was_removed(own));
        let inlet = Inlet::new(Arc::clone(&inbox), Arc::new(questions.clone()), snapshots_in.clone(), is_removed);
        let urls = config.cluster.advertise_peer_urls.iter().map(|url| url.text().to_owned()).collect();
        let own = Own { data_dir: data.number, urls, credentials };
        let peers = Peers::new(data.identity, own, data.members.clone(), Arc::new(inlet));
        peers.follow_members()?;
        Ok(Links {
            handle: Handle::new(Arc::clone(&inbox), Arc::clone(&shared)),
            office: PostOffice::new(rpc::shards()),
            inbox,
            shared,
            peers,
            questions,
            snapshots_in,
        })
    }
}

/// The parts that only these threads need.
pub(super) struct Parts {
    pub(super) log: Log,
    pub(super) recovered: Recovered,
    pub(super) applied: AppliedMark,
    pub(super) apply: apply_thread::Queue,
    /// Requests that the store be made durable.
    pub(super) durability: Sender<()>,
}

pub(super) struct Running {
    threads: runner::Running,
    peers: Peers,
}

pub(super) fn start(config: &Config, base: &Base, parts: Parts) -> anyhow::Result<Running> {
    let Links { inbox, shared, office, peers, .. } = &base.links;
    let threads = runner::start(runner::Parts {
        driver: driver(config, base, parts.recovered, parts.applied.index)?,
        inbox: Arc::clone(inbox),
        log: parts.log,
        apply: parts.apply,
        delivery: Delivery::new(office.clone()),
        shared: Arc::clone(shared),
        facts: Arc::clone(&base.facts),
        peers: peers.clone(),
        snapshots: catch_up::Sender::new(
            base.state.store.clone(),
            peers.clone(),
            Arc::clone(shared),
            Arc::clone(inbox),
        ),
        tick: config.raft.heartbeat_interval,
        room: base.space.room.clone(),
        durability: parts.durability,
    })?;
    Ok(Running { threads, peers: peers.clone() })
}

impl Running {
    pub(super) fn stop(self) {
        self.threads.stop();
        self.peers.stop();
    }
}

/// Builds the Raft driver from the recovered WAL.
fn driver(config: &Config, base: &Base, recovered: Recovered, applied: Index) -> anyhow::Result<Driver> {
    let mark = (recovered.snapshot.term, recovered.snapshot.index);
    let (term, index) = recovered.entries.last().map_or(mark, |last| (last.term, last.index));
    // After quorum loss, operators use this line to find the most up-to-date member.
    info!(
        "recovered the WAL and the store",
        "last-term" = term.get(),
        "last-index" = index.get(),
        "applied-index" = applied.get()
    );
    let options = driver::Options {
        member_id: base.facts.member_id,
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
    recovery::driver(recovered, &base.state.members, options).map_err(anyhow::Error::msg)
}

/// Returns the callback for membership changes, which updates the peer connections, and the notification that it sends when
/// this member is removed.
pub(super) fn members_changed(base: &Base) -> (Box<dyn Fn() + Send>, Arc<Notify>) {
    let (members, own) = (base.state.members.clone(), base.facts.member_id);
    let peers = base.links.peers.clone();
    let departed = Arc::new(Notify::new());
    let departs = Arc::clone(&departed);
    let changed = move || {
        if let Err(error) = peers.follow_members() {
            fatal!("a thread can't be started", error = error.to_string());
        }
        if members.was_removed(own) {
            warn!("the member has been permanently removed from the cluster", "local-member-id" = own.to_string());
            departs.notify_one();
        }
    };
    (Box::new(changed), departed)
}

/// Transfers leadership, so that the cluster need not wait for an election timeout.
pub(super) fn hand_over(node: &Node) {
    let others = node.members.list().iter().any(|member| member.id != node.facts.member_id && !member.is_learner);
    if !others || !node.consensus.status().is_leader {
        return;
    }
    match node.consensus.transfer_and_wait(None, HAND_OVER_PATIENCE) {
        Ok(_) => info!("leadership transfer succeeded"),
        Err(refusal) => warn!("leadership transfer failed", error = refusal.to_string()),
    }
}

/// Waits until a removed member no longer leads. Its driver transfers leadership once the others know of the removal.
pub(super) fn leave(node: &Node, patience: Duration) {
    let polls = patience.as_millis() / LEAVE_POLL.as_millis();
    for _ in 0..polls {
        if !node.consensus.status().is_leader {
            return;
        }
        std::thread::sleep(LEAVE_POLL);
    }
    warn!("no other member leads yet; this one stops all the same, since it was removed");
}
