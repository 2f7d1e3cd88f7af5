//! A member's process: the server's own parts without their threads.
//!
//! One call here is what a server thread does between two waits: a [`Round`] of the raft thread, a write of the WAL thread, or a
//! step of the apply, watch, clock or disk thread. The world decides the order of the calls.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use kuorum_base::budget::Budget;
use kuorum_base::inbox::Inbox;
use kuorum_maintenance::maintenance::clock;
use kuorum_raft::apply_thread;
use kuorum_raft::catch_up;
use kuorum_raft::consensus::Handle;
use kuorum_raft::consensus::answers::{Delivery, PostOffice, Waiter};
use kuorum_raft::consensus::driver::{Driver, Standing};
use kuorum_raft::consensus::event::Event;
use kuorum_raft::consensus::handle::Shared;
use kuorum_raft::consensus::inlet::{Inlet, Questions};
use kuorum_raft::consensus::log_writer::LogWriter;
use kuorum_raft::consensus::proposals::{Payload, Proposal};
use kuorum_raft::consensus::round::{self, Round};
use kuorum_raft::transport::{Inlet as _, Kind};
use kuorum_state::admission::{Admitted, Gate, Limits, space};
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::Answer;
use kuorum_state::apply::{self, Applier, Compactions};
use kuorum_state::cluster::{self, Facts, MemberId, Members};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::Registry;
use kuorum_state::policy::timeline::Marker;
use kuorum_state::watch::{self, Hub, Turns};
use kuorum_store::mvcc::{AppliedMark, CurrentStore, Store, Writer};
use kuorum_wal::{Index, Log, MemDisk, Term};

use crate::sim::member::{CLUSTER, identity};
use crate::sim::plan::{Plan, TICK_MS};
use crate::sim::random::Random;
use crate::sim::rows::{self, Arrivals, Directory, Shipment};
use crate::sim::surroundings::{Done, Surroundings};

/// Requests are small here. What matters is that the server's own checks apply the limits.
const REQUEST_BYTES_MAX: usize = 1 << 20;
const TXN_OPERATIONS_MAX: usize = 128;
const FEED_BYTES_MAX: usize = 2_000;
/// More than clients here ever leave unread.
const CLIENT_BYTES_MAX: usize = 1 << 20;
const PROGRESS_INTERVAL_MS: u64 = 1_500;
/// How often a member must be told of its removal before it accepts that, as in the peer message handler.
const REMOVALS_TOLD_MAX: u64 = 40;

/// The parts that a start recovered.
pub(super) struct Core {
    pub(super) id: u64,
    pub(super) log: Log,
    pub(super) store: Store,
    pub(super) directory: Directory,
    pub(super) leases: Leases,
    pub(super) alarms: Alarms,
    pub(super) registry: Registry,
    pub(super) members: Members,
    pub(super) applied: AppliedMark,
}

pub(super) struct Process {
    id: u64,
    round: Round<Surroundings>,
    inbox: Arc<Inbox<Event>>,
    inlet: Inlet,
    handle: Handle,
    shared: Arc<Shared>,
    queue: apply_thread::Queue,
    store: CurrentStore,
    arrivals: Arrivals,
    pub(super) leases: Leases,
    pub(super) gate: Gate,
    pub(super) registry: Registry,
    pub(super) hub: Hub,
    watch: Turns,
    members: Members,
    /// Set when this member has applied its own removal.
    departed: Arc<AtomicBool>,
    /// How often others have refused this member as removed.
    removals_told: AtomicU64,
    marker: Marker,
    durability: Receiver<()>,
    compactions: Compactions,
    /// When this process was started, in simulated time.
    started_ms: u64,
    next_persist_ms: u64,
}

/// The simulation has no peer RPCs, since its clients go to the leader directly.
struct NoQuestions;

impl Questions for NoQuestions {
    fn take(&self, from: MemberId, kind: Kind, _: &[u8]) -> Result<(), String> {
        Err(format!("a {kind:?} of member {from}, where nobody asks"))
    }

    fn lost(&self, _: MemberId) {}
}

fn watch_options(plan: &Plan) -> watch::Options {
    watch::Options {
        fragment_bytes: REQUEST_BYTES_MAX,
        progress_interval_ms: PROGRESS_INTERVAL_MS,
        feed_bytes_max: FEED_BYTES_MAX,
        recent_bytes_max: plan.recent_bytes,
        stream_bytes_max: plan.stream_bytes,
        budget: Budget::new(CLIENT_BYTES_MAX),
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

impl Process {
    pub(super) fn new(core: Core, writer: Writer, driver: Driver, plan: &Plan, now_ms: u64) -> Process {
        let Core { id, log, store, directory, leases, alarms, registry, members, applied } = core;
        let current = CurrentStore::new(store.clone());
        let arrivals = Arrivals::default();
        let shared = Arc::new(Shared::new(applied.index, 0));
        let inbox = Arc::new(Inbox::new());
        let limits =
            Limits { request_bytes_max: REQUEST_BYTES_MAX, txn_operations_max: TXN_OPERATIONS_MAX, quota_bytes: None };
        let sizes = space::Sizes::default();
        let facts = Arc::new(Facts::new(CLUSTER, MemberId(id)));
        let (hub, feed, watch) = watch::in_turns(store.clone(), facts, watch_options(plan));
        let compactions = Compactions::new(store.compacted());
        let departed = Arc::new(AtomicBool::new(false));
        let queue = apply_thread::Queue::new(apply_thread::Parts {
            applier: Applier::new(writer, leases.clone(), alarms, members.clone(), registry.clone()),
            delivery: Delivery::new(PostOffice::new(0)),
            shared: Arc::clone(&shared),
            feed,
            tap: apply::tap::Tap::default(),
            compactions: compactions.clone(),
            applied,
            raft: Arc::clone(&inbox),
            members_changed: members_changed(id, members.clone(), Arc::clone(&departed)),
            // Members prepare no plugins here. The operator acknowledges for all of them.
            plugins_changed: Box::new(|| ()),
            install: rows::install(directory, current.clone(), Arc::clone(&arrivals)),
            failed: Box::new(|_| ()),
            sizes: sizes.clone(),
            slow: Duration::MAX,
        });
        // Raft snapshots take another path here.
        let receiver =
            catch_up::Receiver::new(PathBuf::new(), identity(id), 0, Arc::clone(&shared), Arc::clone(&inbox));
        let room = space::Room::default();
        let (durability, durability_wanted) = bounded(1);
        let writer = LogWriter::new(log, room.clone());
        let outside = Surroundings::new(writer, Arc::clone(&inbox), current.clone(), members.clone());
        let round = Round::new(round::Parts {
            driver,
            inbox: Arc::clone(&inbox),
            apply: queue.clone(),
            delivery: Delivery::new(PostOffice::new(0)),
            shared: Arc::clone(&shared),
            durability,
            tick: Duration::from_millis(TICK_MS),
            outside,
        });
        Process {
            id,
            round,
            inlet: Inlet::new(Arc::clone(&inbox), Arc::new(NoQuestions), receiver, Box::new(|| false)),
            handle: Handle::new(Arc::clone(&inbox), Arc::clone(&shared)),
            inbox,
            shared,
            queue,
            store: current,
            arrivals,
            leases,
            gate: Gate::new(limits, sizes, room, &registry),
            registry,
            hub,
            watch,
            members,
            departed,
            removals_told: AtomicU64::new(0),
            marker: Marker::default(),
            durability: durability_wanted,
            compactions,
            started_ms: now_ms,
            next_persist_ms: now_ms + plan.persist_ms,
        }
    }

    // ---- requests of clients and other members

    pub(super) fn propose(&self, command: Admitted, number: u64) -> Receiver<Answer> {
        let (sender, answer) = bounded(1);
        let (kind, data) = command.into_entry(number);
        let payload = Payload { number, kind, data };
        self.offer(Event::Propose(Proposal { payload, waiter: Waiter::Thread(sender) }));
        answer
    }

    /// Whether a learner may become a voter.
    pub(super) fn ask_caught_up(&self, learner: u64) -> Receiver<Answer> {
        let (sender, answer) = bounded(1);
        self.offer(Event::CaughtUp { learner: MemberId(learner), waiter: Waiter::Thread(sender) });
        answer
    }

    pub(super) fn read(&self) -> Receiver<Answer> {
        let (sender, answer) = bounded(1);
        if self.handle.needs_no_barrier() {
            sender.send(Ok(apply::Reply::Empty)).expect("there is room for one answer");
        } else {
            self.offer(Event::Read { waiter: Waiter::Thread(sender) });
        }
        answer
    }

    pub(super) fn hand_over(&self) {
        self.offer(Event::Transfer { to: None, waiter: Waiter::None });
    }

    fn offer(&self, event: Event) {
        assert!(self.inbox.offer(event, 0).is_ok(), "a few clients fill no inbox");
    }

    /// Whether this member accepts the other's frames, by the rules of `transport`.
    pub(super) fn admits(&mut self, from: u64) -> bool {
        let removed = self.members.was_removed(MemberId(from));
        if !removed && self.members.get(MemberId(from)).is_none() {
            self.round.outside_mut().meet(from);
        }
        !removed
    }

    /// Another member refuses this one as removed. Returns whether this one accepts that, by the rules of `transport` and
    /// `consensus::inlet`.
    pub(super) fn is_told_of_removal(&self, by: u64) -> bool {
        let is_member = self.members.get(MemberId(by)).is_some();
        is_member && self.removals_told.fetch_add(1, Ordering::Relaxed) >= REMOVALS_TOLD_MAX
    }

    pub(super) fn has_departed(&self) -> bool {
        self.departed.load(Ordering::Acquire)
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Whether raft and the store agree on who votes.
    ///
    /// # Errors
    /// A description of the difference.
    pub(super) fn check_in_force(&self) -> Result<(), String> {
        let Some(mut in_force) = self.round.driver().in_force() else { return Ok(()) };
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
    pub(super) fn frame(&self, from: u64, kind: Kind, payload: &[u8]) -> Result<(), String> {
        self.inlet.frame(MemberId(from), kind, payload)
    }

    /// Reports that a frame was never sent.
    pub(super) fn unsent(&self, to: u64, kind: Kind, payload: &[u8]) {
        self.inlet.unsent(MemberId(to), kind, payload);
    }

    /// Reports that a connection to this member is established.
    pub(super) fn reached(&self, member: u64) {
        self.inlet.reached(MemberId(member));
    }

    /// Reports that the connection to this member is lost.
    pub(super) fn lost(&self, member: u64) {
        self.inlet.lost(MemberId(member));
    }

    /// Reports that this member's address refuses connections.
    pub(super) fn gone(&self, member: u64) {
        self.inlet.gone(MemberId(member));
    }

    // ---- snapshot transfer

    /// Handles a completely received Raft snapshot. Returns whether this member needs it.
    pub(super) fn rows_arrived(&self, from: u64, term: Term, rows: Shipment) -> bool {
        if rows.mark.index <= self.applied() {
            return false;
        }
        let mark = rows.mark.clone();
        let arrival = rows.unpack(identity(self.id).to_row()).expect("a snapshot makes a store");
        rows::keep(&self.arrivals, arrival);
        self.inbox.push(Event::SnapshotArrived { from: MemberId(from), term, mark });
        true
    }

    /// Reports the result of a snapshot transfer to Raft.
    pub(super) fn rows_sent(&mut self, to: u64, arrived: bool) {
        self.round.outside_mut().rows_sent(Some(MemberId(to)), arrived);
    }

    // ---- status

    pub(super) fn store(&self) -> Store {
        self.store.get()
    }

    pub(super) fn applied(&self) -> Index {
        self.shared.applied()
    }

    pub(super) fn standing(&self) -> Standing {
        self.round.driver().standing()
    }

    /// The term in which this member believes to lead.
    pub(super) fn leads_in(&self) -> Option<Term> {
        let status = self.handle.status();
        status.is_leader.then_some(status.term)
    }

    /// Whether the WAL is waiting for free disk space.
    pub(super) fn log_waits(&self) -> bool {
        self.round.outside().writer.waits_for_room()
    }

    /// Monotonic time of this process.
    pub(super) fn clock_ms(&self, now_ms: u64) -> u64 {
        now_ms - self.started_ms
    }

    pub(super) fn raft_is_due(&self) -> bool {
        !self.inbox.is_empty()
    }

    pub(super) fn apply_is_due(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn watch_is_due(&self) -> bool {
        self.watch.is_due()
    }

    /// Whether the WAL thread has a job to start.
    pub(super) fn write_is_due(&self) -> bool {
        self.round.outside().write_is_due()
    }

    // ---- the raft thread and the WAL thread

    /// Runs one round over the queued events and due ticks. Returns its effects.
    pub(super) fn raft_round(&mut self, now_ms: u64) -> Done {
        let now = Duration::from_millis(self.clock_ms(now_ms));
        let mut events = Vec::new();
        self.inbox.take(&mut events, Duration::ZERO);
        self.round.outside_mut().begin(now_ms);
        self.round.run(&mut events, now);
        self.round.outside_mut().take_done()
    }

    /// See [`Surroundings::begin_write`].
    pub(super) fn begin_write(&mut self) -> Option<usize> {
        self.round.outside_mut().begin_write()
    }

    /// See [`Surroundings::end_write`].
    pub(super) fn end_write(&mut self) -> bool {
        self.round.outside_mut().end_write()
    }

    /// See [`Surroundings::break_off_write`].
    pub(super) fn break_off_write(&mut self, disk: &MemDisk, random: &mut Random) {
        self.round.outside_mut().break_off_write(disk, random);
    }

    // ---- the other threads

    pub(super) fn apply_turn(&mut self) {
        let stop = self.queue.take_turn(&mut Vec::new());
        assert!(!stop, "nobody stops the queue of a simulated member");
    }

    pub(super) fn watch_turn(&mut self, now_ms: u64) {
        let clock_ms = self.clock_ms(now_ms);
        self.watch.take(Duration::ZERO, || clock_ms);
    }

    pub(super) fn clock_look(&mut self, now_ms: u64) {
        clock::expire_leases(&self.handle, &self.leases, &self.gate, self.clock_ms(now_ms));
        clock::checkpoint_leases(&self.handle, &self.leases, self.clock_ms(now_ms));
        let (current, times) = (self.store().revision(), (self.clock_ms(now_ms), || now_ms));
        clock::mark_time(&self.handle, self.registry.timeline(), &mut self.marker, current, times);
    }

    /// The disk thread: compactions, and the store made durable.
    pub(super) fn disk_look(&mut self, now_ms: u64, plan: &Plan) {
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
        let outside = self.round.outside_mut();
        if outside.write_all()
            && let Some(append) = last
        {
            // If the disk is full, a restart recovers the commit index.
            outside.writer.write(&append).expect("the disk takes a write, or is full");
        }
        self.store().persist().expect("a store in memory is always synced");
    }
}
