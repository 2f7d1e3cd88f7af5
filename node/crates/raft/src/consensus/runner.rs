//! The raft thread and the WAL thread of the server.
//!
//! The raft thread drains its inbox and runs a [`Round`]. The WAL thread writes what rounds queue for it. This module supplies a
//! round's environment in the server: threads, connections and the clock.
//!
//! With several voters the raft thread never waits for a disk or for the WAL thread: a leader must send heartbeats, and waiters
//! must get their timeouts. The driver bounds the WAL's backlog. A sole voter that writes inline may stall with its disk. The
//! I/O workers then time out its clients (see [`super::answers`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::inbox::Inbox;
use kuorum_base::metrics;
use kuorum_base::{fatal, info};
use kuorum_state::admission::space::Room;
use kuorum_state::cluster::{Facts, MemberId};
use kuorum_state::command::TXN_STACK_BYTES;
use kuorum_wal::{Log, LogError, Reader};
use raft::eraftpb::{Message, MessageType};

use crate::apply_thread;
use crate::catch_up;
use crate::consensus::answers::Delivery;
use crate::consensus::driver::{Driver, Standing};
use crate::consensus::effects::{Append, SendSnapshot};
use crate::consensus::event::Event;
use crate::consensus::handle::Shared;
use crate::consensus::log_writer::{self, DISK_FULL_RETRY, Job, LogWriter};
use crate::consensus::older::Lacked;
use crate::consensus::round::{self, Frame, Outside, Round};
use crate::transport::Peers;

/// A heartbeat without a response for this long counts as lost.
const HEARTBEAT_LOST_AFTER: Duration = Duration::from_secs(3);

/// Everything the raft thread works with.
pub struct Parts {
    pub driver: Driver,
    pub inbox: Arc<Inbox<Event>>,
    pub log: Log,
    pub apply: apply_thread::Queue,
    pub delivery: Delivery,
    pub shared: Arc<Shared>,
    pub facts: Arc<Facts>,
    pub peers: Peers,
    pub snapshots: catch_up::Sender,
    pub tick: Duration,
    /// Gets a flag while a WAL write is blocked by a full disk.
    pub room: Room,
    /// Signalled when the store should be synced so that the Raft log can be compacted.
    pub durability: Sender<()>,
}

/// The two running threads.
pub struct Running {
    inbox: Arc<Inbox<Event>>,
    stopping: Arc<AtomicBool>,
    raft: JoinHandle<()>,
}

impl Running {
    /// Refuses all waiters, finishes the queued writes, and ends both threads.
    pub fn stop(self) {
        self.stopping.store(true, Ordering::Release);
        self.inbox.push(Event::Stop);
        self.inbox.close_to_peers();
        self.raft.join().expect("the raft thread ends the process rather than panic");
    }
}

/// Starts the raft thread and the WAL thread.
pub fn start(parts: Parts) -> std::io::Result<Running> {
    // The driver bounds this queue in bytes. A bounded channel would block the raft thread.
    let (jobs, for_log) = crossbeam_channel::unbounded();
    let Parts { driver, inbox, log, apply, delivery, shared, facts, peers, snapshots, tick, room, durability } = parts;
    let rereads = start_rereading(log.reader(), Arc::clone(&inbox))?;
    let (writer, stopping) = (LogWriter::new(log, room), Arc::new(AtomicBool::new(false)));
    let wal = std::thread::Builder::new().name("wal".into()).spawn({
        let thread = LogThread { writer: writer.clone(), inbox: Arc::clone(&inbox), stopping: Arc::clone(&stopping) };
        move || thread.run(&for_log)
    })?;
    let local = facts.member_id.to_string();
    let outside = Surroundings {
        writer,
        jobs,
        rereads,
        peers,
        snapshots,
        facts,
        local,
        heartbeats: BTreeMap::new(),
        counts: BTreeMap::new(),
        pulse: Pulse::new(tick),
    };
    let round = Round::new(round::Parts {
        driver,
        inbox: Arc::clone(&inbox),
        apply,
        delivery,
        shared,
        durability,
        tick,
        outside,
    });
    let thread = RaftThread { round, inbox: Arc::clone(&inbox), stopping: Arc::clone(&stopping) };
    let builder = std::thread::Builder::new().name("raft".into()).stack_size(TXN_STACK_BYTES);
    let raft = builder.spawn(move || thread.run(wal))?;
    Ok(Running { inbox, stopping, raft })
}

/// Starts the thread that reads evicted entries from the WAL. It ends when the returned sender is dropped.
fn start_rereading(mut log: Reader, inbox: Arc<Inbox<Event>>) -> std::io::Result<Sender<Lacked>> {
    // At most one read is in flight.
    let (rereads, asked) = crossbeam_channel::unbounded::<Lacked>();
    std::thread::Builder::new()
        .name("reread".into())
        .spawn(move || asked.iter().for_each(|lacked| inbox.push(Event::Reread(lacked.read(&mut log)))))?;
    Ok(rereads)
}

/// Ends the process. The WAL may differ from the member's state in memory, and only a restart reconciles them.
fn stop_for(error: &LogError) -> ! {
    fatal!("the WAL can't be written; the member stops so that nothing is lost", error = error.to_string())
}

struct LogThread {
    writer: LogWriter,
    inbox: Arc<Inbox<Event>>,
    stopping: Arc<AtomicBool>,
}

impl LogThread {
    /// Runs jobs in order until the channel closes. Returns whether all of them were done.
    fn run(&self, jobs: &Receiver<Job>) -> bool {
        let mut next = None;
        while let Some(job) = next.take().or_else(|| jobs.recv().ok()) {
            match job {
                Job::Append(mut append) => {
                    next = log_writer::join_waiting(&mut append, || jobs.try_recv().ok());
                    if !self.write(&append) {
                        return false;
                    }
                    self.inbox.push(Event::Persisted { number: append.number });
                }
                Job::Release(release) => self.writer.release(&release).unwrap_or_else(|error| stop_for(&error)),
            }
        }
        true
    }

    /// Retries a write until the disk has space. Gives up only when the server stops, and then the append was never acknowledged.
    /// Nothing may be written after that, because the WAL would have a gap.
    fn write(&self, append: &Append) -> bool {
        while !self.writer.write(append).unwrap_or_else(|error| stop_for(&error)) {
            if self.stopping.load(Ordering::Acquire) {
                return false;
            }
            std::thread::sleep(DISK_FULL_RETRY);
        }
        true
    }
}

struct RaftThread {
    round: Round<Surroundings>,
    inbox: Arc<Inbox<Event>>,
    stopping: Arc<AtomicBool>,
}

impl RaftThread {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of consensus: ticks are made here")]
    fn run(mut self, wal: JoinHandle<bool>) {
        let mut events = Vec::new();
        let begun = Instant::now();
        // A sole voter's campaign produced effects before any event.
        self.round.carry_out();
        while !self.stopping.load(Ordering::Acquire) {
            self.inbox.take(&mut events, self.round.next_tick().saturating_sub(begun.elapsed()));
            self.round.outside_mut().hear(&events);
            self.round.run(&mut events, begun.elapsed());
        }
        self.finish(wal);
    }

    /// Stops cleanly: all queued appends and the newest commit index are persisted.
    fn finish(mut self, wal: JoinHandle<bool>) {
        self.round.carry_out();
        let last = self.round.last_append();
        let Surroundings { writer, jobs, .. } = self.round.into_outside();
        drop(jobs);
        let is_whole = wal.join().expect("the WAL thread ends the process rather than panic");
        if let Some(append) = last.filter(|_| is_whole) {
            // On a full disk this is skipped, and a restart recovers the commit index.
            writer.write(&append).unwrap_or_else(|error| stop_for(&error));
        }
    }
}

/// The I/O of a round in the server.
struct Surroundings {
    writer: LogWriter,
    jobs: Sender<Job>,
    rereads: Sender<Lacked>,
    peers: Peers,
    snapshots: catch_up::Sender,
    facts: Arc<Facts>,
    /// This member's id, as a metric label.
    local: String,
    /// When the oldest unanswered heartbeat to each member was sent.
    heartbeats: BTreeMap<u64, Instant>,
    /// The cached metrics of each peer that has answered a heartbeat. A lookup per response is too slow, because ReadIndex causes
    /// thousands of heartbeats a second.
    counts: BTreeMap<u64, metrics::Peer>,
    pulse: Pulse,
}

/// Detects late heartbeats. Followers campaign when a leader is silent for too long.
struct Pulse {
    late_after: Duration,
    /// When the last heartbeat was sent to each member.
    last: BTreeMap<u64, Instant>,
}

impl Pulse {
    /// `tick` is the heartbeat interval. A heartbeat is late after twice that, as in etcd.
    fn new(tick: Duration) -> Pulse {
        Pulse { late_after: 2 * tick, last: BTreeMap::new() }
    }

    /// Records a heartbeat that is sent now, and returns whether it is late.
    fn is_late(&mut self, to: u64, now: Instant) -> bool {
        self.last.insert(to, now).is_some_and(|before| now - before > self.late_after)
    }
}

impl Surroundings {
    /// Records the round-trip time of heartbeats.
    #[expect(clippy::disallowed_methods, reason = "the clock seam of consensus: when a heartbeat was answered")]
    fn hear(&mut self, events: &[Event]) {
        for event in events {
            if let Event::Message(message) = event
                && message.get_msg_type() == MessageType::MsgHeartbeatResponse
                && let Some(sent) = self.heartbeats.remove(&message.from)
            {
                let register = || metrics::get().peer(&self.local, &MemberId(message.from).to_string());
                let counts = self.counts.entry(message.from).or_insert_with(register);
                counts.round_trip_seconds.record((Instant::now() - sent).as_secs_f64());
            }
        }
    }
}

impl Outside for Surroundings {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of consensus: when a heartbeat left")]
    fn notice(&mut self, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            let now = Instant::now();
            if self.pulse.is_late(message.to, now) {
                metrics::get().server.late_heartbeats.increment(1);
            }
            let sent = self.heartbeats.entry(message.to).or_insert(now);
            // A lost heartbeat must not make a later response look slow.
            if now - *sent > HEARTBEAT_LOST_AFTER {
                *sent = now;
            }
        }
    }

    fn send(&mut self, frame: Frame, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Frame { to, stream, kind, is_urgent } = frame;
        self.peers.send(to, stream, is_urgent, kind, write)
    }

    fn write(&mut self, append: &Append) -> bool {
        self.writer.write(append).unwrap_or_else(|error| stop_for(&error))
    }

    fn give(&mut self, job: Job) {
        // Not `expect`, which would print the job's entries. The WAL thread exits first only at a stop on a full disk, and the
        // remaining appends were never acknowledged.
        self.jobs.send(job).ok();
    }

    fn reread(&mut self, lacked: Lacked) {
        // The thread lives as long as this sender.
        self.rereads.send(lacked).ok();
    }

    fn prepare_rows(&mut self) {
        self.snapshots.prepare();
    }

    fn send_rows(&mut self, order: SendSnapshot) {
        self.snapshots.send(order);
    }

    fn announce(&mut self, standing: Standing) {
        // The gap between two terms as leader is not a late heartbeat.
        self.pulse.last.clear();
        self.facts.set_raft_term(standing.term);
        info!(
            "raft leader changed",
            leader = standing.leader.map_or_else(|| "0".to_owned(), |leader| leader.to_string()),
            term = standing.term.get(),
            "local-member-is-leader" = standing.is_leader
        );
    }

    fn end(&mut self, why: String) {
        fatal!("this member must stop", reason = why);
    }
}

#[cfg(test)]
mod tests;
