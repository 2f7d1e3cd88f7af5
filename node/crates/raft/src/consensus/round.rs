//! One round of the raft thread: it passes the queued events to the driver, and executes the driver's effects.
//!
//! Safety depends on the order of the effects, so only this module defines it. The server and the simulation both run this code,
//! each with its own [`Outside`].
//!
//! ```text
//!               messages           appends         committed entries
//!  events ->  driver ---> peers      |  ---> WAL      |  ---> store ---> responses
//!               ^                    v                v
//!               +--------------- persisted      reads at their index
//! ```
//!
//! Entries that arrive during a write form the next round, so batches grow with load. A sole voter with an idle WAL writes and
//! applies a single entry at once, on the raft thread. The hops to two other threads would cost more than they save (measured
//! with one client: p50 0.14 ms against 0.23 ms).

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use kuorum_base::inbox::Inbox;
use kuorum_base::metrics;
use kuorum_base::warn;
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_wal::Index;
use raft::eraftpb::Message;

use crate::apply_thread;
use crate::consensus::answers::{Delivery, Waiter};
use crate::consensus::driver::{Driver, Standing};
use crate::consensus::effects::{Append, Committed, Effects, Forward, SendSnapshot};
use crate::consensus::event::Event;
use crate::consensus::handle::Shared;
use crate::consensus::log_writer::Job;
use crate::consensus::older::Lacked;
use crate::consensus::proposals::{Declined, Placement};
use crate::consensus::wire;
use crate::transport::{Kind, Stream};

/// The largest append that a sole voter's raft thread writes by itself.
const INLINE_ENTRIES_MAX: usize = 1;
/// Missed ticks that are replayed after the thread stalled. More would only start needless elections.
const CATCH_UP_TICKS_MAX: u32 = 3;

/// The I/O of a round: peer connections, the WAL, and snapshot transfers.
pub trait Outside {
    /// Observes a Raft message before it is sent.
    fn notice(&mut self, message: &Message);

    /// Sends a frame that `write` fills. Returns false if the frame was dropped.
    fn send(&mut self, frame: Frame, write: impl FnOnce(&mut Vec<u8>)) -> bool;

    /// Writes to the WAL on this thread. Returns false if the disk is full.
    fn write(&mut self, append: &Append) -> bool;

    /// Queues a job for the WAL thread. Never blocks: the driver bounds the queue.
    fn give(&mut self, job: Job);

    /// Reads entries from the WAL, and reports them with [`Event::Reread`]. Never waits for the disk.
    fn reread(&mut self, lacked: Lacked);

    /// Prepares a Raft snapshot for a member that needs compacted entries.
    fn prepare_rows(&mut self);

    fn send_rows(&mut self, order: SendSnapshot);

    /// Observes committed entries before they are applied.
    fn commit(&mut self, _: &[Committed]) {}

    /// Reports a change of leader or term.
    fn announce(&mut self, _: Standing) {}

    /// Stops this member with a fatal error.
    fn end(&mut self, why: String);
}

/// The routing of a frame to a peer.
#[derive(Clone, Copy, Debug)]
pub struct Frame {
    pub to: MemberId,
    pub stream: Stream,
    pub kind: Kind,
    /// Whether the frame overtakes queued bulk frames.
    pub is_urgent: bool,
}

/// Everything a round works with.
pub struct Parts<O> {
    pub driver: Driver,
    pub inbox: Arc<Inbox<Event>>,
    pub apply: apply_thread::Queue,
    pub delivery: Delivery,
    pub shared: Arc<Shared>,
    /// Signalled when the store should be synced so that the Raft log can be compacted.
    pub durability: Sender<()>,
    pub tick: Duration,
    pub outside: O,
}

pub struct Round<O> {
    parts: Parts<O>,
    /// The numbers of the last append queued for the WAL thread, and of the last that it reported as persisted.
    given: u64,
    reported: u64,
    /// The time of the next tick on the caller's clock, which begins at zero.
    next_tick: Duration,
}

impl<O: Outside> Round<O> {
    pub fn new(parts: Parts<O>) -> Round<O> {
        let next_tick = parts.tick;
        Round { parts, given: 0, reported: 0, next_tick }
    }

    pub fn outside_mut(&mut self) -> &mut O {
        &mut self.parts.outside
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn outside(&self) -> &O {
        &self.parts.outside
    }

    pub(crate) fn into_outside(self) -> O {
        self.parts.outside
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn driver(&self) -> &Driver {
        &self.parts.driver
    }

    /// When the next tick is due.
    pub(crate) fn next_tick(&self) -> Duration {
        self.next_tick
    }

    /// Handles these events and the ticks that are due, and executes the effects.
    pub fn run(&mut self, events: &mut Vec<Event>, now: Duration) {
        for event in &*events {
            if let Event::Persisted { number } = event {
                assert!(
                    (self.reported..=self.given).contains(number),
                    "the WAL reports append {number}, outside the range from {} (last persisted) to {} (last queued)",
                    self.reported,
                    self.given
                );
                self.reported = *number;
            }
        }
        let mut made_up = 0;
        while self.next_tick <= now && made_up < CATCH_UP_TICKS_MAX {
            self.parts.driver.tick();
            self.next_tick += self.parts.tick;
            made_up += 1;
        }
        self.next_tick = self.next_tick.max(now);
        self.parts.driver.handle(events, self.parts.shared.applied());
        self.carry_out();
    }

    /// Executes the driver's effects until it has none. An append written inline may commit more entries.
    pub fn carry_out(&mut self) {
        loop {
            let effects = self.parts.driver.effects();
            if !self.parts.driver.standing().is_sole {
                self.parts.shared.is_sole_no_more();
            }
            if !self.carry_out_once(effects) {
                break;
            }
        }
        let Parts { driver, shared, durability, outside, .. } = &mut self.parts;
        shared.set_pending(driver.pending());
        let (applied, standing) = (shared.applied(), driver.standing());
        assert!(
            applied <= standing.committed,
            "entry {applied} is applied, and only {} are committed",
            standing.committed
        );
        let is_news = shared.publish(standing);
        if driver.wants_durable_store(shared.applied()) {
            // If the channel is full, a sync request is pending already and serves for both.
            durability.try_send(()).ok();
        }
        if is_news {
            outside.announce(standing);
        }
        self.parts.delivery.send();
    }

    fn carry_out_once(&mut self, effects: Effects) -> bool {
        let metrics = &metrics::get().server;
        metrics.slow_read_indexes.increment(effects.reads_slow);
        metrics.read_indexes_failed.increment(effects.reads_failed);
        metrics.proposals_failed.increment(effects.proposals_failed);
        if let Some(why) = effects.dead {
            self.parts.outside.end(why);
        }
        for remark in effects.remarks {
            warn!("a message of another member is dropped", reason = remark);
        }
        if effects.disk_stands_still {
            warn!("the leader's disk has stalled; transferring leadership");
        }
        for (waiter, answer) in effects.answers {
            self.parts.delivery.add(waiter, answer);
        }
        self.send(&effects.messages, effects.forwards, effects.placements);
        let wrote = self.write(effects.appends);
        self.hand_on(effects.committed, effects.reads);
        if effects.snapshot_wanted {
            self.parts.outside.prepare_rows();
        }
        if let Some(order) = effects.snapshot {
            self.parts.outside.send_rows(order);
        }
        if let Some(lacked) = effects.lacked {
            self.parts.outside.reread(lacked);
        }
        if let Some(index) = effects.install {
            self.parts.apply.push(apply_thread::Task::Install(index));
        }
        if let Some(release) = effects.release {
            self.parts.outside.give(Job::Release(release));
        }
        wrote
    }

    /// Sends to peers. Proposals that can't be forwarded return as declined. A dropped Raft message is not reported: Raft detects
    /// the loss at the next one. A report would resend the earlier messages, which may still be queued.
    fn send(&mut self, messages: &[Message], forwards: Vec<Forward>, placements: Vec<(MemberId, Placement)>) {
        let Parts { outside, inbox, .. } = &mut self.parts;
        for message in messages {
            outside.notice(message);
            let (to, is_urgent) = (MemberId(message.to), wire::is_urgent(message.get_msg_type()));
            let frame = Frame { to, stream: Stream::Messages, kind: Kind::Message, is_urgent };
            outside.send(frame, |out| wire::encode(message, out));
        }
        for Forward { to, entries } in forwards {
            let frame = Frame { to, stream: Stream::Requests, kind: Kind::Forward, is_urgent: false };
            if !outside.send(frame, |out| wire::encode_forward(&entries, out)) {
                let numbers = entries.iter().map(|payload| payload.number).collect();
                inbox.push(Event::Placed(Placement { numbers, outcome: Err(Declined::NotLeader) }));
            }
        }
        for (to, placement) in placements {
            let frame = Frame { to, stream: Stream::Requests, kind: Kind::Placed, is_urgent: true };
            // If this frame is lost, the follower still finds the entry by its request id, or times out.
            outside.send(frame, |out| wire::encode_placement(&placement, out));
        }
    }

    /// Writes appends inline, or queues them for the WAL thread. Returns true after an inline write: more effects may follow.
    fn write(&mut self, appends: Vec<Append>) -> bool {
        let Parts { driver, outside, shared, .. } = &mut self.parts;
        let mut wrote = false;
        for append in appends {
            // Only a sole voter writes inline. A leader with peers must send heartbeats however slow its disk is.
            let is_idle = self.given == self.reported && append.entries.len() <= INLINE_ENTRIES_MAX;
            if is_idle && driver.is_alone() && outside.write(&append) {
                driver.handle(&mut vec![Event::Persisted { number: append.number }], shared.applied());
                wrote = true;
            } else {
                assert!(append.number > self.given, "append {} is queued after {}", append.number, self.given);
                self.given = append.number;
                outside.give(Job::Append(append));
            }
        }
        wrote
    }

    /// Passes committed entries and reads to the apply thread. An idle sole voter applies a single entry inline, because it has
    /// no peer to serve. Reads whose index is applied already complete at once.
    fn hand_on(&mut self, committed: Vec<Committed>, mut reads: Vec<(Index, Waiter)>) {
        let Parts { driver, apply, delivery, shared, outside, .. } = &mut self.parts;
        outside.commit(&committed);
        let here = committed.len() == 1 && driver.is_alone();
        if let Some(last) = committed.last().filter(|_| here) {
            // Publishes the commit first: applying may take long, and leases must not expire meanwhile.
            shared.set_committed(last.entry.index);
        }
        let committed = if here { apply.try_apply(committed).err().unwrap_or_default() } else { committed };
        if !committed.is_empty() {
            apply.push(apply_thread::Task::Apply(committed));
        }
        let applied = shared.applied();
        for (_, waiter) in reads.extract_if(.., |(index, _)| *index <= applied) {
            delivery.add(waiter, Ok(Reply::Empty));
        }
        if !reads.is_empty() {
            apply.push(apply_thread::Task::Read(reads));
        }
    }

    /// The newest commit index, for a last write before a clean stop. All queued appends must be written before it.
    pub fn last_append(&mut self) -> Option<Append> {
        let hard_state = self.parts.driver.unsaved_commit()?;
        Some(Append { number: 0, mark: None, entries: Vec::new(), hard_state: Some(hard_state), sync: true })
    }
}
