//! The raft thread and the log thread of the node.
//!
//! The raft thread takes everything that has arrived and runs a [`Round`] with it. The log thread writes what rounds give
//! it. Here is what lies around a round in the node: threads, connections and the clock.
//!
//! Among several members the raft thread never waits for a disk, nor for the log thread: a leader must be heard, and
//! whoever waits must be told in time. What waits for the log is bounded by the driver, which takes no more. A lone member
//! that writes itself may stand still with its disk; then the shards tell its clients (see [`super::answers`]).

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
use kuorum_state::apply;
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

/// A heartbeat not answered for so long is taken for lost.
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
    /// Told while a log write waits for room on the disk.
    pub room: Room,
    /// Told when the store should be made durable so that the log can be released: index and term.
    pub durability: Sender<()>,
}

/// The two running threads.
pub struct Running {
    inbox: Arc<Inbox<Event>>,
    stopping: Arc<AtomicBool>,
    raft: JoinHandle<()>,
}

impl Running {
    /// Refuses what still waits, writes what is left to write, and ends both threads.
    pub fn stop(self) {
        self.stopping.store(true, Ordering::Release);
        self.inbox.push(Event::Stop);
        self.inbox.close_to_peers();
        self.raft.join().expect("the raft thread ends the process rather than panic");
    }
}

/// Starts the raft thread and the log thread.
pub fn start(parts: Parts) -> std::io::Result<Running> {
    // The driver bounds what waits here, in bytes. A bound of the queue's own would make the raft thread wait.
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

/// Starts the thread that reads entries which are no longer in memory. It ends when nobody can ask any more.
fn start_rereading(mut log: Reader, inbox: Arc<Inbox<Event>>) -> std::io::Result<Sender<Lacked>> {
    // Raft waits for one answer before it asks anew.
    let (rereads, asked) = crossbeam_channel::unbounded::<Lacked>();
    std::thread::Builder::new()
        .name("reread".into())
        .spawn(move || asked.iter().for_each(|lacked| inbox.push(Event::Reread(lacked.read(&mut log)))))?;
    Ok(rereads)
}

/// Ends the process: what the disk holds is not what the member believes, and only a restart finds out the truth.
fn stop_for(error: &LogError) -> ! {
    fatal!("the log can't be written; the member stops so that nothing is lost", error = error.to_string())
}

struct LogThread {
    writer: LogWriter,
    inbox: Arc<Inbox<Event>>,
    stopping: Arc<AtomicBool>,
}

impl LogThread {
    /// Carries out jobs in their order, until nobody gives any more. Returns whether all of them are done.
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

    /// Writes when there is room, however long that takes. Gives up only when the node stops: what is not written then
    /// was acknowledged to nobody. Nothing may be written after it, since the log would have a hole.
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
        // The campaign of a lone member produced effects before any event.
        self.round.carry_out();
        while !self.stopping.load(Ordering::Acquire) {
            self.inbox.take(&mut events, self.round.next_tick().saturating_sub(begun.elapsed()));
            self.round.outside_mut().hear(&events);
            self.round.run(&mut events, begun.elapsed());
        }
        self.finish(wal);
    }

    /// A clean stop: everything given to the log is on disk, and so is the newest commit index.
    fn finish(mut self, wal: JoinHandle<bool>) {
        self.round.carry_out();
        let last = self.round.last_append();
        let Surroundings { writer, jobs, .. } = self.round.into_outside();
        drop(jobs);
        let is_whole = wal.join().expect("the log thread ends the process rather than panic");
        if let Some(append) = last.filter(|_| is_whole) {
            // Without room a restart finds the commit index again.
            writer.write(&append).unwrap_or_else(|error| stop_for(&error));
        }
    }
}

/// The world around a round in the node.
struct Surroundings {
    writer: LogWriter,
    jobs: Sender<Job>,
    rereads: Sender<Lacked>,
    peers: Peers,
    snapshots: catch_up::Sender,
    facts: Arc<Facts>,
    /// This member, as metrics name it.
    local: String,
    /// When the first heartbeat left that each member has not answered yet.
    heartbeats: BTreeMap<u64, Instant>,
    /// The metrics of each member that has answered a heartbeat. Looking them up takes too long to do it at each answer. Reads alone
    /// make thousands of heartbeats a second.
    counts: BTreeMap<u64, metrics::Peer>,
    pulse: Pulse,
}

/// Looks whether heartbeats leave in time. Other members take a leader for lost that is silent for too long.
struct Pulse {
    late_after: Duration,
    /// When the last heartbeat left for each member.
    last: BTreeMap<u64, Instant>,
}

impl Pulse {
    /// `tick`: the time between two heartbeats. One that comes after twice as much is late, as in etcd.
    fn new(tick: Duration) -> Pulse {
        Pulse { late_after: 2 * tick, last: BTreeMap::new() }
    }

    /// Returns whether the heartbeat that leaves now is late.
    fn is_late(&mut self, to: u64, now: Instant) -> bool {
        self.last.insert(to, now).is_some_and(|before| now - before > self.late_after)
    }
}

impl Surroundings {
    /// Takes the time from a heartbeat to its answer.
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
            // One that is lost must not make a later answer seem slow.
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
        // Not `expect`: a job holds entries, and they need not be shown. The log thread goes first only on a full disk, at a
        // stop, and what is left undone then was acknowledged to nobody.
        self.jobs.send(job).ok();
    }

    fn reread(&mut self, lacked: Lacked) {
        // The thread stays for as long as this sender is there.
        self.rereads.send(lacked).ok();
    }

    fn prepare_rows(&mut self) {
        self.snapshots.prepare();
    }

    fn send_rows(&mut self, order: SendSnapshot) {
        self.snapshots.send(order);
    }

    fn announce(&mut self, standing: Standing) {
        // A member that leads again was silent by right.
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
        fatal!("this member must not go on", reason = why);
    }
}

#[cfg(test)]
mod tests;
