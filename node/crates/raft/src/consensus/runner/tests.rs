//! Tests the raft and WAL threads on a disk that hangs or is full. No other member runs: the tests make their messages.

use std::path::PathBuf;

use crossbeam_channel::{Receiver, bounded};
use kuorum_base::budget::Budget;
use kuorum_proto::etcdserverpb::PutRequest;
use kuorum_state::admission::space::DiskUsage;
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::{Applier, CompactionQueue, ProposalResult};
use kuorum_state::cluster::{ClusterId, Fence, Level, MemberIdentity, Members};
use kuorum_state::command::{AdmissionStamp, Command};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_state::refusal::Refusal;
use kuorum_state::watch;
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::{self, CurrentStore, MvccLimits, MvccOptions};
use kuorum_store::storage::Storage;
use kuorum_store::storage::memory::MemoryEngine;
use kuorum_wal::{EntryKind, HardState, Index, LogOptions, MemDisk, Metadata};

use super::*;
use crate::apply_thread;
use crate::consensus::driver::DriverOptions;
use crate::consensus::handle::RaftHandle;
use crate::consensus::memory_log::{EntryId, MemoryLog};
use crate::consensus::peer_handler::{PeerRpcHandler, RaftPeerHandler};
use crate::consensus::pending::{Mailboxes, Waiter};
use crate::consensus::proposals::{Proposal, ProposalPayload};
use crate::transport::FrameKind;

/// The length of a tick for the driver. Here it passes in a millisecond.
const TICK_MS: u64 = 1_000;
const ELECTION_TICKS: u64 = 10;
const LOG: LogOptions = LogOptions { segment_bytes: 1 << 20, unsafe_no_fsync: false };
/// The time after which a test counts as hung.
const TIMEOUT: Duration = Duration::from_secs(60);

struct NoRpcs;

impl PeerRpcHandler for NoRpcs {
    fn handle(&self, _: MemberId, _: FrameKind, _: &[u8]) -> Result<(), String> {
        Err("nobody asks here".to_owned())
    }

    fn lost(&self, _: MemberId) {}
}

/// Member 1 of three, with its WAL on this disk.
struct TestNode {
    inbox: Arc<Inbox<RaftEvent>>,
    handle: RaftHandle,
    running: RaftThreads,
    free_space: FreeSpace,
    /// There are no watchers, but the apply thread publishes changes.
    _watch: (watch::WatchHub, watch::WatchLoop),
}

impl TestNode {
    fn start(disk: &MemDisk) -> Self {
        let (cluster_id, member_id) = (ClusterId(5), MemberId(1));
        let header_fields = Arc::new(HeaderFields::new(cluster_id, member_id));
        let (shared, inbox) = (Arc::new(SharedStatus::new(Index::new(0), 0)), Arc::new(Inbox::new()));
        let floor = CompactionFloor::new();
        let storage = Storage::in_memory(&MemoryEngine::default(), floor.filters());
        let (store, writer, applied) = mvcc::open(storage, floor, MvccOptions::small(PathBuf::new(), 1)).unwrap();
        let (hub, feed, turns) = watch::without_thread(store.clone(), Arc::clone(&header_fields), watch_options());
        let members = Members::new(Vec::new());
        let compactions = CompactionQueue::new(store.compacted());
        let apply = apply_thread::ApplyQueue::new(apply_thread::ApplyParts {
            applier: Applier::new(
                writer,
                Leases::new(1),
                Alarms::default(),
                members.clone(),
                PluginRegistry::default(),
            ),
            delivery: ResultBatch::new(Mailboxes::new(0)),
            shared: Arc::clone(&shared),
            feed,
            tap: kuorum_state::apply::tap::BackupTap::default(),
            compactions,
            applied,
            raft: Arc::clone(&inbox),
            members_changed: Box::new(|| ()),
            plugins_changed: Box::new(|| ()),
            install: Box::new(|_| unreachable!("nothing arrives here")),
            corruption: None,
            sizes: DiskUsage::default(),
            slow_after: Duration::MAX,
        });
        let identity = MemberIdentity { cluster_id, member_id };
        let receiving = snapshot_transfer::ReceiverOptions {
            dir: PathBuf::new(),
            identity,
            compaction_records_max: 0,
            limits: MvccLimits::SMALL,
            fence: Fence::in_memory(Level::MAX),
        };
        let snapshots = snapshot_transfer::SnapshotReceiver::new(receiving, Arc::clone(&shared), Arc::clone(&inbox));
        let handler =
            Arc::new(RaftPeerHandler::new(Arc::clone(&inbox), Arc::new(NoRpcs), snapshots, Box::new(|_, _, _| {})));
        let peers = Peers::new(identity, crate::transport::LocalMember::for_tests(0, Vec::new()), members, handler);
        let metadata = Metadata { node_id: 1, cluster_id: 5, data_dir: 1 };
        let free_space = FreeSpace::default();
        let running = start(RunnerParts {
            driver: driver(),
            on_conflict: Box::new(|_| ()),
            inbox: Arc::clone(&inbox),
            log: Log::create(Arc::new(disk.clone()), metadata, LOG).unwrap(),
            apply,
            delivery: ResultBatch::new(Mailboxes::new(0)),
            shared: Arc::clone(&shared),
            header_fields,
            snapshots: snapshot_transfer::SnapshotSender::new(
                CurrentStore::new(store),
                peers.clone(),
                Arc::clone(&shared),
                Arc::clone(&inbox),
            ),
            peers,
            tick: Duration::from_millis(1),
            free_space: free_space.clone(),
            sync_requests: bounded(1).0,
        });
        let handle = RaftHandle::new(Arc::clone(&inbox), shared);
        Self { inbox, handle, running: running.unwrap(), free_space, _watch: (hub, turns) }
    }

    /// Member 2 votes for this one until it leads.
    fn elect(&self) {
        while !self.handle.status().is_leader {
            self.vote();
        }
    }

    fn vote(&self) {
        let mut vote = Message::default();
        vote.set_msg_type(MessageType::MsgRequestVoteResponse);
        (vote.from, vote.to, vote.term) = (2, 1, self.handle.status().term.get().max(1));
        self.inbox.push(RaftEvent::Message(Box::new(vote)));
        std::thread::yield_now();
    }

    /// Proposes a put, and waits until the raft thread has taken it.
    fn propose(&self, number: u64) -> Receiver<ProposalResult> {
        self.propose_value(number, 0)
    }

    fn propose_value(&self, request_id: u64, bytes: usize) -> Receiver<ProposalResult> {
        let (sender, answer) = bounded(1);
        let put = PutRequest { value: vec![1; bytes].into(), ..PutRequest::default() };
        let data = Command::Put(put).encode(request_id, AdmissionStamp::default());
        let payload = ProposalPayload { request_id, kind: EntryKind::Normal, data };
        let proposal = Proposal { payload, waiter: Waiter::Thread(sender) };
        assert!(self.inbox.offer(RaftEvent::Propose(proposal), 0).is_ok());
        while !self.inbox.is_empty() && answer.is_empty() {
            std::thread::yield_now();
        }
        answer
    }
}

fn watch_options() -> watch::WatchOptions {
    watch::WatchOptions {
        fragment_bytes: 1 << 20,
        progress_interval_ms: 1_000,
        feed_bytes_max: 1 << 20,
        recent_bytes_max: 1 << 20,
        stream_bytes_max: 1 << 20,
        budget: Budget::new(1 << 20),
        limits: watch::WatchLimits::SMALL,
    }
}

fn driver() -> RaftDriver {
    let tail = MemoryLog::new(EntryId::default(), &HardState::default(), &[1, 2, 3], &[]);
    let options = DriverOptions {
        member_id: MemberId(1),
        tick_ms: TICK_MS,
        election_ticks: ELECTION_TICKS,
        pre_vote: false,
        early_first_election: false,
        snapshot_entries: 1_000,
        catch_up_entries: 1_000,
        applied: Index::new(0),
        boot_nonce: 1,
        seed: 1,
        started_unix_ms: 0,
    };
    RaftDriver::new(tail, options).unwrap()
}

#[test]
fn a_leader_whose_disk_hangs_answers_in_time_and_leads_no_more() {
    let disk = MemDisk::new();
    let node = TestNode::start(&disk);
    node.elect();
    let hanging = disk.hang();
    // Each is an append of its own: far more than the raft thread may wait for.
    let results: Vec<_> = (1..=200).map(|number| node.propose(number)).collect();
    for answer in results {
        assert_eq!(answer.recv_timeout(TIMEOUT).expect("an answer"), Err(Refusal::Timeout));
    }
    assert!(!node.handle.status().is_leader);
    drop(hanging);
    node.running.stop();
    let (_, recovered) = Log::open(Arc::new(disk), LOG).unwrap();
    assert!(!recovered.entries.is_empty(), "what waited is in the log once the disk is back");
}

#[test]
fn a_stop_on_a_full_disk_leaves_no_gap_in_the_wal() {
    let disk = MemDisk::new();
    let node = TestNode::start(&disk);
    node.elect();
    disk.set_capacity(Some(disk.used_bytes()));
    // This is more than a segment has preallocated. The next proposal would fit.
    let mut large = node.propose_value(1, 2 << 20);
    while !node.free_space.is_wal_blocked() {
        // Without responses it leads for only some milliseconds. On a busy machine that may end before the proposal
        // arrives.
        node.vote();
        if !large.is_empty() {
            large = node.propose_value(1, 2 << 20);
        }
    }
    let small = node.propose(2);
    node.running.stop();
    disk.set_capacity(None);
    let (_, recovered) = Log::open(Arc::new(disk), LOG).unwrap();
    assert!(recovered.entries.iter().all(|entry| entry.data.is_empty()), "neither was written");
    drop((large, small));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "any instant will do to count from")]
fn a_heartbeat_is_late_after_twice_its_interval() {
    let mut pulse = HeartbeatMonitor::new(Duration::from_millis(100));
    let (begun, ms) = (Instant::now(), Duration::from_millis);
    assert!(!pulse.is_late(2, begun));
    assert!(!pulse.is_late(3, begun + ms(150)), "each member has its own");
    assert!(!pulse.is_late(2, begun + ms(200)));
    assert!(pulse.is_late(2, begun + ms(401)));
    assert!(!pulse.is_late(2, begun + ms(500)));
}
