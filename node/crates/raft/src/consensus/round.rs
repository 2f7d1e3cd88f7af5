//! One round of the raft thread: what has arrived goes to the driver, and what the driver asks for is carried out.
//!
//! The order of the effects is what safety rests on, so it stands here alone. The node and the simulation both run this
//! code, each around its own [`Outside`].
//!
//! ```text
//!               messages           appends         committed entries
//!  events ->  driver ---> members    |  ---> log      |  ---> store ---> answers
//!               ^                    v                v
//!               +------------- it is on disk    read at their index
//! ```
//!
//! Entries that arrive while a write is under way form the next round, so batches grow with load. A single entry on the idle
//! log of a lone member is written and applied at once, on the raft thread. The hop to two other threads would cost more
//! than it saves (measured with one client: p50 0.14 ms against 0.23 ms).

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

/// Entries in one append up to which a lone member's raft thread writes it itself.
const INLINE_ENTRIES_MAX: usize = 1;
/// Ticks made up for at once after the thread was held up; more would only start needless elections.
const CATCH_UP_TICKS_MAX: u32 = 3;

/// The world around a round: connections, the log, and rows for other members.
pub trait Outside {
    /// Takes note of a message of raft before it is sent.
    fn notice(&mut self, message: &Message);

    /// Sends a frame that `write` fills. Returns false when it is lost already.
    fn send(&mut self, frame: Frame, write: impl FnOnce(&mut Vec<u8>)) -> bool;

    /// Writes to the log at once. Returns false when there is no room.
    fn write(&mut self, append: &Append) -> bool;

    /// Gives the log thread a job. Never waits: the driver bounds what lies there.
    fn give(&mut self, job: Job);

    /// Reads entries from the log, and reports them with [`Event::Reread`]. Never waits for the disk.
    fn reread(&mut self, lacked: Lacked);

    /// Makes rows ready for a member that needs more than the log holds.
    fn prepare_rows(&mut self);

    fn send_rows(&mut self, order: SendSnapshot);

    /// Takes note of committed entries before they are applied.
    fn commit(&mut self, _: &[Committed]) {}

    /// Tells the operator that leader or term have changed.
    fn announce(&mut self, _: Standing) {}

    /// Ends this member, for the reason given.
    fn end(&mut self, why: String);
}

/// A frame for another member.
#[derive(Clone, Copy, Debug)]
pub struct Frame {
    pub to: MemberId,
    pub stream: Stream,
    pub kind: Kind,
    /// Whether it overtakes others that wait.
    pub is_urgent: bool,
}

/// Everything a round works with.
pub struct Parts<O> {
    pub driver: Driver,
    pub inbox: Arc<Inbox<Event>>,
    pub apply: apply_thread::Queue,
    pub delivery: Delivery,
    pub shared: Arc<Shared>,
    /// Told when the store should be made durable so that the log can be released.
    pub durability: Sender<()>,
    pub tick: Duration,
    pub outside: O,
}

pub struct Round<O> {
    parts: Parts<O>,
    /// The numbers of the last append given to the log thread, and of the last that it reported back.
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

    /// Takes in these events and the ticks that are due, and carries out what comes of them.
    pub fn run(&mut self, events: &mut Vec<Event>, now: Duration) {
        for event in &*events {
            if let Event::Persisted { number } = event {
                assert!(
                    (self.reported..=self.given).contains(number),
                    "the log reports append {number}, which lies outside {} to {}, reported last and given last",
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

    /// Carries out the driver's effects until it has none; an append written on the spot may commit more.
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
            // Full: one request to make the store durable is waiting already, and serves for both.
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
            warn!("the disk of the leader stands still; another member is asked to lead");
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

    /// Sends to other members. Commands that can't be sent come back. Raft finds out itself that a message is lost, by the
    /// next one: the queue may still hold those before it, and would get them a second time.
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
            // Lost: whoever waits finds the entry by its number, or runs out of time.
            outside.send(frame, |out| wire::encode_placement(&placement, out));
        }
    }

    /// Writes appends, or gives them to the log thread. Returns true if it wrote one: the driver may have more to do then.
    fn write(&mut self, appends: Vec<Append>) -> bool {
        let Parts { driver, outside, shared, .. } = &mut self.parts;
        let mut wrote = false;
        for append in appends {
            // Only alone: a leader must be heard by others however long its disk takes.
            let is_idle = self.given == self.reported && append.entries.len() <= INLINE_ENTRIES_MAX;
            if is_idle && driver.is_alone() && outside.write(&append) {
                driver.handle(&mut vec![Event::Persisted { number: append.number }], shared.applied());
                wrote = true;
            } else {
                assert!(append.number > self.given, "append {} is given out after {}", append.number, self.given);
                self.given = append.number;
                outside.give(Job::Append(append));
            }
        }
        wrote
    }

    /// Gives committed entries and reads to the apply thread. A single entry on an idle lone member is applied here, since no
    /// peer has to be heard. Reads of entries that are applied already are answered at once.
    fn hand_on(&mut self, committed: Vec<Committed>, mut reads: Vec<(Index, Waiter)>) {
        let Parts { driver, apply, delivery, shared, outside, .. } = &mut self.parts;
        outside.commit(&committed);
        let here = committed.len() == 1 && driver.is_alone();
        if let Some(last) = committed.last().filter(|_| here) {
            // Applying it may take long, and leases must not run out meanwhile.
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

    /// The newest commit index, for a last write before a clean stop. Everything given to the log has to be there before.
    pub fn last_append(&mut self) -> Option<Append> {
        let hard_state = self.parts.driver.unsaved_commit()?;
        Some(Append { number: 0, mark: None, entries: Vec::new(), hard_state: Some(hard_state), sync: true })
    }
}
