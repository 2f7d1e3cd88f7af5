//! One round of the raft thread: it passes the queued events to the driver, and executes the driver's effects.
//!
//! Safety depends on the order of the effects, so only this module defines it. The server and the simulation both run
//! this code, each with its own [`RaftIo`].
//!
//! ```text
//!               messages           appends         committed entries
//!  events ->  driver ---> peers      |  ---> WAL      |  ---> store ---> responses
//!               ^                    v                v
//!               +--------------- persisted      reads at their index
//! ```
//!
//! Entries that arrive during a write form the next round, so batches grow with load. A sole voter with an idle WAL
//! writes and applies a single entry at once, on the raft thread. The hops to two other threads would cost more than
//! they save (measured with one client: p50 0.14 ms against 0.23 ms).

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use kuorum_base::inbox::Inbox;
use kuorum_base::{metrics, warn};
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_wal::Index;
use raft::eraftpb::Message;

use crate::apply_thread::{ApplyQueue, ApplyTask};
use crate::consensus::driver::{DriverStatus, RaftDriver};
use crate::consensus::effects::{CommittedEntry, Effects, ForwardBatch, LogConflict, SendSnapshot, WalAppend};
use crate::consensus::event::RaftEvent;
use crate::consensus::evicted::WalReadRequest;
use crate::consensus::handle::SharedStatus;
use crate::consensus::pending::{ResultBatch, Waiter};
use crate::consensus::proposals::{Declined, Placement};
use crate::consensus::wal_writer::WalJob;
use crate::consensus::wire;
use crate::transport::{FrameKind, PeerStream};

/// The largest append that a sole voter's raft thread writes by itself.
const INLINE_ENTRIES_MAX: usize = 1;
/// Missed ticks that are replayed after the thread stalled. More would only start needless elections.
const MISSED_TICKS_MAX: u32 = 3;

/// The I/O of a round: peer connections, the WAL, and snapshot transfers.
pub trait RaftIo {
    /// Observes a Raft message before it is sent.
    fn before_send(&mut self, message: &Message);

    /// Sends a frame that `write` fills. Returns false if the frame was dropped.
    fn send(&mut self, frame: FrameRoute, write: impl FnOnce(&mut Vec<u8>)) -> bool;

    /// Writes to the WAL on this thread. Returns false if the disk is full.
    fn write(&mut self, append: &WalAppend) -> bool;

    /// Queues a job for the WAL thread. Never blocks: the driver bounds the queue.
    fn enqueue(&mut self, job: WalJob);

    /// Reads entries from the WAL, and reports them with [`RaftEvent::EntriesFetched`]. Never waits for the disk.
    fn read_entries(&mut self, request: WalReadRequest);

    /// Prepares a Raft snapshot for a member that needs compacted entries.
    fn prepare_snapshot(&mut self, to: MemberId);

    fn send_snapshot(&mut self, order: SendSnapshot);

    /// Observes committed entries before they are applied.
    fn before_apply(&mut self, _: &[CommittedEntry]) {}

    /// Reports a change of leader or term.
    fn leader_changed(&mut self, _: DriverStatus) {}

    /// Reports that the log contradicts the leader's, or lacks acknowledged entries. [`RaftIo::fatal`] follows.
    fn record_conflict(&mut self, conflict: LogConflict);

    /// Stops this member with a fatal error.
    fn fatal(&mut self, why: String);
}

/// The routing of a frame to a peer.
#[derive(Clone, Copy, Debug)]
pub struct FrameRoute {
    pub to: MemberId,
    pub(crate) stream: PeerStream,
    pub kind: FrameKind,
    /// Whether the frame overtakes queued bulk frames.
    pub is_urgent: bool,
}

/// Everything a round works with.
pub struct RoundParts<O> {
    pub driver: RaftDriver,
    pub inbox: Arc<Inbox<RaftEvent>>,
    pub apply: ApplyQueue,
    pub delivery: ResultBatch,
    pub shared: Arc<SharedStatus>,
    /// Signalled when the store should be synced so that the Raft log can be compacted.
    pub sync_requests: Sender<()>,
    pub tick: Duration,
    pub io: O,
}

pub struct RaftRound<O> {
    parts: RoundParts<O>,
    /// The numbers of the last append queued for the WAL thread, and of the last that it reported as persisted.
    queued: u64,
    persisted: u64,
    /// The time of the next tick on the caller's clock, which begins at zero.
    next_tick: Duration,
}

impl<O: RaftIo> RaftRound<O> {
    pub fn new(parts: RoundParts<O>) -> Self {
        let next_tick = parts.tick;
        Self { parts, queued: 0, persisted: 0, next_tick }
    }

    pub fn io_mut(&mut self) -> &mut O {
        &mut self.parts.io
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn io(&self) -> &O {
        &self.parts.io
    }

    pub(crate) fn into_io(self) -> O {
        self.parts.io
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn driver(&self) -> &RaftDriver {
        &self.parts.driver
    }

    pub(crate) fn next_tick(&self) -> Duration {
        self.next_tick
    }

    /// Handles these events and the ticks that are due, and executes the effects.
    pub fn run(&mut self, events: &mut Vec<RaftEvent>, now: Duration) {
        for event in &*events {
            if let RaftEvent::Persisted { number } = event {
                assert!(
                    (self.persisted..=self.queued).contains(number),
                    "the WAL reports append {number}, outside the range from {} (last persisted) to {} (last queued)",
                    self.persisted,
                    self.queued
                );
                self.persisted = *number;
            }
        }
        let mut replayed = 0;
        while self.next_tick <= now && replayed < MISSED_TICKS_MAX {
            self.parts.driver.tick();
            self.parts.driver.save_idle_commit();
            self.next_tick += self.parts.tick;
            replayed += 1;
        }
        self.next_tick = self.next_tick.max(now);
        self.parts.driver.handle(events, self.parts.shared.applied());
        self.execute();
    }

    /// Executes the driver's effects until it has none. An append written inline may commit more entries.
    pub(crate) fn execute(&mut self) {
        loop {
            let effects = self.parts.driver.effects();
            if !self.parts.driver.status().is_only_member {
                self.parts.shared.clear_only_member();
            }
            if !self.execute_once(effects) {
                break;
            }
        }
        let RoundParts { driver, shared, sync_requests, io, .. } = &mut self.parts;
        shared.set_pending(driver.pending());
        let (applied, status) = (shared.applied(), driver.status());
        assert!(applied <= status.committed, "entry {applied} is applied, and only {} are committed", status.committed);
        let has_changed = shared.publish(status);
        if driver.wants_store_sync(shared.applied()) {
            // If the channel is full, a sync request is pending already and serves for both.
            sync_requests.try_send(()).ok();
        }
        if has_changed {
            io.leader_changed(status);
        }
        self.parts.delivery.send();
    }

    fn execute_once(&mut self, effects: Effects) -> bool {
        let metrics = &metrics::get().server;
        metrics.slow_read_indexes.increment(effects.reads_slow);
        metrics.read_indexes_failed.increment(effects.reads_failed);
        metrics.proposals_failed.increment(effects.proposals_failed);
        if let Some(conflict) = effects.conflict {
            self.parts.io.record_conflict(conflict);
        }
        if let Some(why) = effects.fatal {
            self.parts.io.fatal(why);
        }
        for warning in effects.warnings {
            warn!("dropped a Raft message from another member", reason = warning);
        }
        if effects.disk_stalled {
            warn!("the leader's disk has stalled; transferring leadership");
        }
        for (waiter, result) in effects.results {
            self.parts.delivery.add(waiter, result);
        }
        self.send(&effects.messages, effects.forwards, effects.placements);
        let wrote = self.write(effects.appends);
        self.dispatch(effects.committed, effects.reads);
        for to in effects.snapshots_wanted {
            self.parts.io.prepare_snapshot(to);
        }
        for order in effects.snapshots {
            self.parts.io.send_snapshot(order);
        }
        if let Some(request) = effects.wal_read {
            self.parts.io.read_entries(request);
        }
        if let Some(index) = effects.install {
            self.parts.apply.push(ApplyTask::Install(index));
        }
        if let Some(compaction) = effects.compaction {
            self.parts.io.enqueue(WalJob::Compact(compaction));
        }
        wrote
    }

    /// Sends to peers. Proposals that can't be forwarded return as declined. A dropped Raft message is not reported:
    /// Raft detects the loss at the next one. A report would resend the earlier messages, which may still be queued.
    fn send(&mut self, messages: &[Message], forwards: Vec<ForwardBatch>, placements: Vec<(MemberId, Placement)>) {
        let RoundParts { io, inbox, .. } = &mut self.parts;
        for message in messages {
            io.before_send(message);
            let (to, is_urgent) = (MemberId(message.to), wire::is_urgent(message.get_msg_type()));
            let frame = FrameRoute { to, stream: PeerStream::Messages, kind: FrameKind::Message, is_urgent };
            io.send(frame, |out| wire::encode(message, out));
        }
        for ForwardBatch { to, entries } in forwards {
            let frame = FrameRoute { to, stream: PeerStream::Requests, kind: FrameKind::Forward, is_urgent: false };
            if !io.send(frame, |out| wire::encode_forward(&entries, out)) {
                let request_ids = entries.iter().map(|payload| payload.request_id).collect();
                inbox.push(RaftEvent::Placed(Placement { request_ids, outcome: Err(Declined::NotLeader) }));
            }
        }
        for (to, placement) in placements {
            let frame = FrameRoute { to, stream: PeerStream::Requests, kind: FrameKind::Placed, is_urgent: true };
            // If this frame is lost, the follower still finds the entry by its request id, or times out.
            io.send(frame, |out| wire::encode_placement(&placement, out));
        }
    }

    /// Writes appends inline, or queues them for the WAL thread. Returns true after an inline write: more effects may
    /// follow.
    fn write(&mut self, appends: Vec<WalAppend>) -> bool {
        let RoundParts { driver, io, shared, .. } = &mut self.parts;
        let mut wrote = false;
        for append in appends {
            // Only a sole voter writes inline. A leader with peers must send heartbeats however slow its disk is.
            let is_idle = self.queued == self.persisted && append.entries.len() <= INLINE_ENTRIES_MAX;
            if is_idle && driver.is_sole_voter() && io.write(&append) {
                driver.handle(&mut vec![RaftEvent::Persisted { number: append.number }], shared.applied());
                wrote = true;
            } else {
                assert!(append.number > self.queued, "append {} is queued after {}", append.number, self.queued);
                self.queued = append.number;
                io.enqueue(WalJob::Append(append));
            }
        }
        wrote
    }

    /// Passes committed entries and reads to the apply thread. An idle sole voter applies a single entry inline,
    /// because it has no peer to serve. Reads whose index is applied already complete at once.
    fn dispatch(&mut self, committed: Vec<CommittedEntry>, mut reads: Vec<(Index, Waiter)>) {
        let RoundParts { driver, apply, delivery, shared, io, .. } = &mut self.parts;
        io.before_apply(&committed);
        let is_inline = committed.len() == 1 && driver.is_sole_voter();
        if let Some(last) = committed.last().filter(|_| is_inline) {
            // Publishes the commit first: applying may take long, and leases must not expire meanwhile.
            shared.set_committed(last.entry.index);
        }
        let committed = if is_inline { apply.try_apply(committed).err().unwrap_or_default() } else { committed };
        if !committed.is_empty() {
            apply.push(ApplyTask::Apply(committed));
        }
        let applied = shared.applied();
        for (_, waiter) in reads.extract_if(.., |(index, _)| *index <= applied) {
            delivery.add(waiter, Ok(Reply::Empty));
        }
        if !reads.is_empty() {
            apply.push(ApplyTask::Read(reads));
        }
    }

    /// The newest commit index, for a last write before a clean stop. All queued appends must be written before it.
    pub fn last_append(&mut self) -> Option<WalAppend> {
        let hard_state = self.parts.driver.unsaved_commit()?;
        Some(WalAppend { number: 0, mark: None, entries: Vec::new(), hard_state: Some(hard_state), sync: true })
    }
}
