//! A member's process: the server's own parts without their threads.
//!
//! One call here is what a server thread does between two waits: a [`RaftRound`] of the raft thread, a write of the WAL
//! thread, or a step of the apply, watch, clock or disk thread. The world decides the order of the calls.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use kuorum_base::budget::Budget;
use kuorum_base::inbox::Inbox;
use kuorum_lifecycle::disposal;
use kuorum_maintenance::background::timers;
use kuorum_raft::apply_thread;
use kuorum_raft::consensus::RaftHandle;
use kuorum_raft::consensus::driver::{DriverStatus, RaftDriver};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_raft::consensus::event::RaftEvent;
use kuorum_raft::consensus::handle::SharedStatus;
use kuorum_raft::consensus::peer_handler::{PeerRpcHandler, RaftPeerHandler};
use kuorum_raft::consensus::pending::{Mailboxes, ResultBatch, Waiter};
use kuorum_raft::consensus::proposals::{Proposal, ProposalPayload};
use kuorum_raft::consensus::round::{self, RaftRound};
use kuorum_raft::consensus::wal_writer::WalWriter;
use kuorum_raft::snapshot_transfer;
use kuorum_raft::transport::{FrameKind, PeerHandler as _};
use kuorum_state::admission::{Admitted, Admitter, RequestLimits, space};
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::ProposalResult;
use kuorum_state::apply::{self, Applier, CompactionQueue};
use kuorum_state::cluster::{self, Fence, HeaderFields, Level, MemberId, Members};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_state::policy::timeline::MarkScheduler;
use kuorum_state::watch::{self, WatchHub, WatchLoop};
use kuorum_store::mvcc::{CurrentStore, LastApplied, MvccLimits, Store, StoreWriter};
use kuorum_wal::{Index, Log, MemDisk, Term};

use crate::checker::Violation;
use crate::environment::{RoundEffects, SimEnvironment};
use crate::member::{CLUSTER, identity};
use crate::plan::{RunParams, TICK_MS};
use crate::random::Random;
use crate::snapshots::{self, SimInbound, SimSnapshot, StoreSlot};
use crate::unreadable::{GateHandler, SharedGate};

/// Requests are small here. What matters is that the server's own checks apply the limits.
const REQUEST_BYTES_MAX: usize = 1 << 20;
const LIMITS: RequestLimits =
    RequestLimits { request_bytes_max: REQUEST_BYTES_MAX, txn_operations_max: 128, quota_bytes: None };
const FEED_BYTES_MAX: usize = 2_000;
/// More than clients here ever leave unread.
const CLIENT_BYTES_MAX: usize = 1 << 20;
const PROGRESS_INTERVAL_MS: u64 = 1_500;
/// How often a member must be notified of its removal before it accepts that, as in the peer message handler.
const REMOVALS_TOLD_MAX: u64 = 40;

/// The parts that a start recovered.
pub(super) struct RecoveredParts {
    pub(super) id: u64,
    pub(super) log: Log,
    pub(super) store: Store,
    pub(super) directory: StoreSlot,
    pub(super) gate: SharedGate,
    pub(super) leases: Leases,
    pub(super) alarms: Alarms,
    pub(super) registry: PluginRegistry,
    pub(super) members: Members,
    pub(super) fence: Fence,
    pub(super) applied: LastApplied,
}

pub(super) struct Process {
    id: u64,
    round: RaftRound<SimEnvironment>,
    inbox: Arc<Inbox<RaftEvent>>,
    peer_handler: RaftPeerHandler,
    handle: RaftHandle,
    shared: Arc<SharedStatus>,
    queue: apply_thread::ApplyQueue,
    store: CurrentStore,
    arrivals: SimInbound,
    gate: SharedGate,
    pub(super) alarms: Alarms,
    pub(super) leases: Leases,
    pub(super) admitter: Admitter,
    pub(super) registry: PluginRegistry,
    pub(super) hub: WatchHub,
    watch: WatchLoop,
    members: Members,
    /// Set when this member has applied its own removal.
    departed: Arc<AtomicBool>,
    /// How often others have refused this member as removed.
    removals_told: AtomicU64,
    marker: MarkScheduler,
    durability: Receiver<()>,
    compactions: CompactionQueue,
    /// When this process was started, in simulated time.
    started_ms: u64,
    next_persist_ms: u64,
}

/// The simulation has no peer RPCs, since its clients go to the leader directly.
struct NoPeerRpcs;

impl PeerRpcHandler for NoPeerRpcs {
    fn handle(&self, from: MemberId, kind: FrameKind, _: &[u8]) -> Result<(), String> {
        Err(format!("a {kind:?} of member {from}, where nobody asks"))
    }

    fn lost(&self, _: MemberId) {}
}

fn watch_options(plan: &RunParams) -> watch::WatchOptions {
    watch::WatchOptions {
        fragment_bytes: REQUEST_BYTES_MAX,
        progress_interval_ms: PROGRESS_INTERVAL_MS,
        feed_bytes_max: FEED_BYTES_MAX,
        recent_bytes_max: plan.recent_bytes,
        stream_bytes_max: plan.stream_bytes,
        budget: Budget::new(CLIENT_BYTES_MAX),
        limits: plan.watch_limits,
    }
}

/// Returns the callback for membership changes, as `server` does.
fn members_changed(id: u64, members: Members, departed: Arc<AtomicBool>) -> Box<dyn Fn() + Send> {
    Box::new(move || {
        if members.was_removed(MemberId(id)) {
            departed.store(true, Ordering::Release);
        }
    })
}

fn peer_handler(id: u64, inbox: &Arc<Inbox<RaftEvent>>, shared: &Arc<SharedStatus>) -> RaftPeerHandler {
    // Raft snapshots take another path here.
    let receiving = snapshot_transfer::ReceiverOptions {
        dir: PathBuf::new(),
        identity: identity(id),
        compaction_records_max: 0,
        limits: MvccLimits::SHIPPED,
        fence: Fence::in_memory(Level::MAX),
    };
    let receiver = snapshot_transfer::SnapshotReceiver::new(receiving, Arc::clone(shared), Arc::clone(inbox));
    RaftPeerHandler::new(Arc::clone(inbox), Arc::new(NoPeerRpcs), receiver, Box::new(|_, _, _| {}))
}

impl Process {
    pub(super) fn new(
        core: RecoveredParts,
        writer: StoreWriter,
        driver: RaftDriver,
        plan: &RunParams,
        now_ms: u64,
    ) -> Self {
        let RecoveredParts { id, log, store, directory, gate, leases, alarms, registry, members, fence, applied } =
            core;
        let current = CurrentStore::new(store.clone());
        let arrivals = SimInbound::default();
        let shared = Arc::new(SharedStatus::new(applied.index, 0));
        let inbox = Arc::new(Inbox::new());
        let sizes = space::DiskUsage::default();
        let facts = Arc::new(HeaderFields::new(CLUSTER, MemberId(id)));
        let (hub, feed, watch) = watch::without_thread(store.clone(), facts, watch_options(plan));
        let compactions = CompactionQueue::new(store.compacted());
        let departed = Arc::new(AtomicBool::new(false));
        let queue = apply_thread::ApplyQueue::new(apply_thread::ApplyParts {
            applier: Applier::new(writer, leases.clone(), alarms.clone(), members.clone(), registry.clone()),
            delivery: ResultBatch::new(Mailboxes::new(0)),
            shared: Arc::clone(&shared),
            feed,
            tap: apply::tap::BackupTap::default(),
            compactions: compactions.clone(),
            applied,
            raft: Arc::clone(&inbox),
            members_changed: members_changed(id, members.clone(), Arc::clone(&departed)),
            // Members prepare no plugins here. The operator acknowledges for all of them.
            plugins_changed: Box::new(|| ()),
            install: snapshots::install(directory, current.clone(), Arc::clone(&arrivals)),
            corruption: Some(Box::new(GateHandler::new(Arc::clone(&gate), current.clone(), Arc::clone(&inbox)))),
            sizes: sizes.clone(),
            slow_after: Duration::MAX,
        });
        let free_space = space::FreeSpace::default();
        let (sync_requests, durability_wanted) = bounded(1);
        let writer = WalWriter::new(log, free_space.clone());
        let io = SimEnvironment::new(writer, Arc::clone(&inbox), current.clone(), members.clone());
        let round = RaftRound::new(round::RoundParts {
            driver,
            inbox: Arc::clone(&inbox),
            apply: queue.clone(),
            delivery: ResultBatch::new(Mailboxes::new(0)),
            shared: Arc::clone(&shared),
            sync_requests,
            tick: Duration::from_millis(TICK_MS),
            io,
        });
        Self {
            id,
            round,
            peer_handler: peer_handler(id, &inbox, &shared).with_fence(fence),
            handle: RaftHandle::new(Arc::clone(&inbox), Arc::clone(&shared)),
            inbox,
            shared,
            queue,
            store: current,
            arrivals,
            gate,
            alarms,
            leases,
            admitter: Admitter::new(LIMITS, sizes, free_space, &registry),
            registry,
            hub,
            watch,
            members,
            departed,
            removals_told: AtomicU64::new(0),
            marker: MarkScheduler::default(),
            durability: durability_wanted,
            compactions,
            started_ms: now_ms,
            next_persist_ms: now_ms + plan.persist_ms,
        }
    }

    // ---- requests of clients and other members

    pub(super) fn propose(&self, command: Admitted, request_id: u64) -> Receiver<ProposalResult> {
        let (sender, answer) = bounded(1);
        let (kind, data) = command.at_level(self.shared.level()).into_entry(request_id);
        let payload = ProposalPayload { request_id, kind, data };
        self.offer(RaftEvent::Propose(Proposal { payload, waiter: Waiter::Thread(sender) }));
        answer
    }

    /// Whether a learner may become a voter.
    pub(super) fn ask_caught_up(&self, learner: u64) -> Receiver<ProposalResult> {
        let (sender, answer) = bounded(1);
        self.offer(RaftEvent::CheckLearner { learner: MemberId(learner), waiter: Waiter::Thread(sender) });
        answer
    }

    pub(super) fn read(&self) -> Receiver<ProposalResult> {
        let (sender, answer) = bounded(1);
        if self.handle.needs_no_barrier() {
            sender.send(Ok(apply::Reply::Empty)).expect("there is room for one answer");
        } else {
            self.offer(RaftEvent::ReadIndex { waiter: Waiter::Thread(sender) });
        }
        answer
    }

    pub(super) fn transfer_leadership(&self, to: Option<MemberId>) {
        self.offer(RaftEvent::TransferLeader { to, waiter: Waiter::None });
    }

    fn offer(&self, event: RaftEvent) {
        assert!(self.inbox.offer(event, 0).is_ok(), "a few clients fill no inbox");
    }

    /// Whether this member accepts the other's frames, by the rules of `transport`.
    pub(super) fn admits(&mut self, from: u64) -> bool {
        let removed = self.members.was_removed(MemberId(from));
        if !removed && self.members.get(MemberId(from)).is_none() {
            self.round.io_mut().accept_peer(from);
        }
        !removed
    }

    /// Another member refuses this one as removed. Returns whether this one accepts that, by the rules of `transport`
    /// and `consensus::peer_handler`.
    pub(super) fn is_told_of_removal(&self, by: u64) -> bool {
        let is_member = self.members.get(MemberId(by)).is_some();
        is_member && self.removals_told.fetch_add(1, Ordering::Relaxed) >= REMOVALS_TOLD_MAX
    }

    pub(super) fn is_removed(&self) -> bool {
        self.departed.load(Ordering::Acquire)
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Whether raft and the store agree on who votes.
    ///
    /// # Errors
    /// A description of the difference.
    pub(super) fn check_membership(&self) -> Result<(), Violation> {
        let Some(mut in_force) = self.round.driver().voters_and_learners() else { return Ok(()) };
        // A removed leader keeps itself in its own configuration as a learner.
        in_force.1.retain(|id| !self.members.was_removed(MemberId(*id)));
        let (learners, voters): (Vec<_>, Vec<_>) =
            self.members.list().into_iter().partition(|member| member.is_learner);
        let ids = |members: Vec<cluster::Member>| members.into_iter().map(|member| member.id.0).collect::<Vec<_>>();
        let stored = (ids(voters), ids(learners));
        if in_force == stored {
            return Ok(());
        }
        Err(format!("raft counts voters and learners {in_force:?}, the store says {stored:?}"))
    }

    /// Handles a frame from another member.
    ///
    /// # Errors
    /// If the frame is malformed.
    pub(super) fn frame(&self, from: u64, kind: FrameKind, payload: &[u8]) -> Result<(), String> {
        self.peer_handler.frame(MemberId(from), kind, payload)
    }

    /// Reports that a frame was never sent.
    pub(super) fn unsent(&self, to: u64, kind: FrameKind, payload: &[u8]) {
        self.peer_handler.unsent(MemberId(to), kind, payload);
    }

    /// Reports that a connection to this member is established.
    pub(super) fn reached(&self, member: u64) {
        self.peer_handler.connected(MemberId(member));
    }

    /// Reports that the connection to this member is lost.
    pub(super) fn lost(&self, member: u64) {
        self.peer_handler.unreachable(MemberId(member));
    }

    /// Reports that this member's address refuses connections.
    pub(super) fn gone(&self, member: u64) {
        self.peer_handler.exited(MemberId(member));
    }

    // ---- snapshot transfer

    /// Handles a completely received Raft snapshot. Returns whether this member needs it.
    pub(super) fn snapshot_arrived(&self, from: u64, term: Term, rows: SimSnapshot) -> Result<bool, LogConflict> {
        if rows.mark.index <= self.applied() {
            return Ok(false);
        }
        let mark = rows.mark.clone();
        let limits = self.store.get().mvcc_limits();
        let arrival = rows.unpack(identity(self.id).to_record(), limits).expect("a snapshot makes a store");
        if disposal::is_contradicted(&self.store(), &arrival.store) {
            return Err(LogConflict::Fork(MemberId(from)));
        }
        snapshots::keep(&self.arrivals, arrival);
        self.inbox.push(RaftEvent::SnapshotReceived { from: MemberId(from), term, mark });
        Ok(true)
    }

    /// Reports the result of a snapshot transfer to Raft.
    pub(super) fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        self.round.io_mut().snapshot_sent(MemberId(to), arrived);
    }

    // ---- status

    pub(super) fn store(&self) -> Store {
        self.store.get()
    }

    pub(super) fn applied(&self) -> Index {
        self.shared.applied()
    }

    pub(super) fn raft_state(&self) -> DriverStatus {
        self.round.driver().status()
    }

    /// The term in which this member considers itself the leader.
    pub(super) fn leader_term(&self) -> Option<Term> {
        let status = self.handle.status();
        status.is_leader.then_some(status.term)
    }

    /// Whether the WAL is waiting for free disk space.
    pub(super) fn wal_is_blocked(&self) -> bool {
        self.round.io().writer.is_blocked()
    }

    /// Monotonic time of this process.
    pub(super) fn clock_ms(&self, now_ms: u64) -> u64 {
        now_ms - self.started_ms
    }

    pub(super) fn raft_is_due(&self) -> bool {
        !self.inbox.is_empty()
    }

    pub(super) fn apply_is_due(&self) -> bool {
        let gate = self.gate.lock();
        gate.resolution.is_some() || (gate.failure.is_none() && !self.queue.is_empty())
    }

    pub(super) fn watch_is_due(&self) -> bool {
        self.watch.is_due()
    }

    /// Whether the WAL thread has a job to start.
    pub(super) fn write_is_due(&self) -> bool {
        self.round.io().write_is_due()
    }

    // ---- the raft thread and the WAL thread

    /// Runs one round over the queued events and due ticks. Returns its effects.
    pub(super) fn raft_round(&mut self, now_ms: u64) -> RoundEffects {
        let now = Duration::from_millis(self.clock_ms(now_ms));
        let mut events = Vec::new();
        self.inbox.take(&mut events, Duration::ZERO);
        self.round.io_mut().begin(now_ms);
        self.round.run(&mut events, now);
        self.round.io_mut().take_done()
    }

    /// See [`SimEnvironment::begin_write`].
    pub(super) fn begin_write(&mut self) -> Option<usize> {
        self.round.io_mut().begin_write()
    }

    /// See [`SimEnvironment::end_write`].
    pub(super) fn end_write(&mut self) -> bool {
        self.round.io_mut().end_write()
    }

    /// See [`SimEnvironment::interrupt_write`].
    pub(super) fn interrupt_write(&mut self, disk: &MemDisk, random: &mut Random) {
        self.round.io_mut().interrupt_write(disk, random);
    }

    // ---- the other threads

    pub(super) fn apply_turn(&mut self) {
        if self.gate.lock().resolution.is_some() {
            self.queue.resume();
        }
        let stop = self.queue.run_turn(&mut Vec::new());
        // A Raft snapshot may have passed the entry.
        self.gate.lock().failure.take_if(|(index, _)| *index <= self.shared.applied());
        assert!(!stop, "nobody stops the queue of a simulated member");
    }

    pub(super) fn watch_turn(&mut self, now_ms: u64) {
        let clock_ms = self.clock_ms(now_ms);
        self.watch.run_turn(Duration::ZERO, || clock_ms);
    }

    pub(super) fn clock_tick(&mut self, now_ms: u64) {
        timers::expire_leases(&self.handle, &self.leases, &self.admitter, self.clock_ms(now_ms));
        timers::checkpoint_leases(&self.handle, &self.leases, self.clock_ms(now_ms));
        let current = self.store().revision();
        let monotonic_ms = self.clock_ms(now_ms);
        timers::mark_timeline(&self.handle, self.registry.timeline(), &mut self.marker, current, monotonic_ms, || {
            now_ms
        });
    }

    /// The disk thread: compactions, and the store made durable.
    pub(super) fn disk_tick(&mut self, now_ms: u64, plan: &RunParams) {
        if let Ok(to) = self.compactions.due().try_recv() {
            self.store().compact_physically(to, &mut || {}).expect("a store in memory never fails");
        }
        if self.durability.try_recv().is_ok() {
            let applied = self.shared.applied();
            self.store().persist().expect("a store in memory is always synced");
            self.handle.store_is_durable(applied);
        } else if self.next_persist_ms <= now_ms {
            self.next_persist_ms = now_ms + plan.persist_ms;
            self.store().persist().expect("a store in memory is always synced");
        }
    }

    /// Rewrites the store, as a defragmentation does.
    pub(super) fn defragment(&self) {
        self.store().defragment().expect("a store in memory never fails");
    }

    /// Shuts down gracefully: writes all pending WAL jobs and the newest commit index, and makes the store durable.
    pub(super) fn stop(&mut self) {
        let last = self.round.last_append();
        let outside = self.round.io_mut();
        if outside.write_all()
            && let Some(append) = last
        {
            // If the disk is full, a restart recovers the commit index.
            outside.writer.write(&append).expect("the disk takes a write, or is full");
        }
        self.store().persist().expect("a store in memory is always synced");
    }
}
