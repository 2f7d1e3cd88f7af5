//! The raft thread and the WAL thread of the server.
//!
//! The raft thread drains its inbox and runs a [`RaftRound`]. The WAL thread writes what rounds queue for it. This
//! module supplies a round's environment in the server: threads, connections and the clock.
//!
//! With several voters the raft thread never waits for a disk or for the WAL thread: a leader must send heartbeats, and
//! waiters must get their timeouts. The driver bounds the WAL's backlog. A sole voter that writes inline may stall with
//! its disk. The I/O workers then time out its clients (see [`super::pending`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::inbox::Inbox;
use kuorum_base::{fatal, info, metrics};
use kuorum_state::admission::space::FreeSpace;
use kuorum_state::cluster::{HeaderFields, MemberId};
use kuorum_state::command::TXN_STACK_BYTES;
use kuorum_wal::{Log, LogError, Reader};
use raft::eraftpb::{Message, MessageType};

use crate::apply_thread;
use crate::consensus::driver::{DriverStatus, RaftDriver};
use crate::consensus::effects::{LogConflict, SendSnapshot, WalAppend};
use crate::consensus::event::RaftEvent;
use crate::consensus::evicted::WalReadRequest;
use crate::consensus::handle::SharedStatus;
use crate::consensus::pending::ResultBatch;
use crate::consensus::round::{FrameRoute, RaftIo, RaftRound, RoundParts};
use crate::consensus::wal_writer::{self, DISK_FULL_RETRY, WalJob, WalWriter};
use crate::snapshot_transfer;
use crate::transport::Peers;

/// A heartbeat without a response for this long counts as lost.
const HEARTBEAT_LOST_AFTER: Duration = Duration::from_secs(3);

/// Everything the raft thread works with.
pub struct RunnerParts {
    pub driver: RaftDriver,
    pub inbox: Arc<Inbox<RaftEvent>>,
    pub log: Log,
    pub apply: apply_thread::ApplyQueue,
    pub delivery: ResultBatch,
    pub shared: Arc<SharedStatus>,
    pub header_fields: Arc<HeaderFields>,
    pub peers: Peers,
    pub snapshots: snapshot_transfer::SnapshotSender,
    pub tick: Duration,
    /// Gets a flag while a WAL write is blocked by a full disk.
    pub free_space: FreeSpace,
    /// Signalled when the store should be synced so that the Raft log can be compacted.
    pub sync_requests: Sender<()>,
    /// Called before the member exits for a conflict.
    pub on_conflict: Box<dyn Fn(LogConflict) + Send>,
}

/// The two running threads.
pub struct RaftThreads {
    inbox: Arc<Inbox<RaftEvent>>,
    stopping: Arc<AtomicBool>,
    raft: JoinHandle<()>,
}

impl RaftThreads {
    /// Refuses all waiters, finishes the queued writes, and ends both threads.
    pub fn stop(self) {
        self.stopping.store(true, Ordering::Release);
        self.inbox.push(RaftEvent::Stop);
        self.inbox.close_to_peers();
        self.raft.join().expect("the raft thread ends the process rather than panic");
    }
}

/// Starts the raft thread and the WAL thread.
pub fn start(parts: RunnerParts) -> std::io::Result<RaftThreads> {
    // The driver bounds this queue in bytes. A bounded channel would block the raft thread.
    let (jobs, job_receiver) = crossbeam_channel::unbounded();
    let RunnerParts {
        driver,
        inbox,
        log,
        apply,
        delivery,
        shared,
        header_fields,
        peers,
        snapshots,
        tick,
        free_space,
        sync_requests,
        on_conflict,
    } = parts;
    let wal_reads = start_wal_reader(log.reader(), Arc::clone(&inbox))?;
    let (writer, stopping) = (WalWriter::new(log, free_space), Arc::new(AtomicBool::new(false)));
    let wal = std::thread::Builder::new().name("wal".into()).spawn({
        let thread = WalThread { writer: writer.clone(), inbox: Arc::clone(&inbox), stopping: Arc::clone(&stopping) };
        move || thread.run(&job_receiver)
    })?;
    let local = header_fields.member_id.to_string();
    let io = ServerIo {
        writer,
        jobs,
        wal_reads,
        peers,
        snapshots,
        header_fields,
        local,
        heartbeats: BTreeMap::new(),
        peer_metrics: BTreeMap::new(),
        monitor: HeartbeatMonitor::new(tick),
        on_conflict,
    };
    let parts = RoundParts { driver, inbox: Arc::clone(&inbox), apply, delivery, shared, sync_requests, tick, io };
    let round = RaftRound::new(parts);
    let thread = RaftThread { round, inbox: Arc::clone(&inbox), stopping: Arc::clone(&stopping) };
    let builder = std::thread::Builder::new().name("raft".into()).stack_size(TXN_STACK_BYTES);
    let raft = builder.spawn(move || thread.run(wal))?;
    Ok(RaftThreads { inbox, stopping, raft })
}

/// Starts the thread that reads evicted entries from the WAL. It ends when the returned sender is dropped.
fn start_wal_reader(mut log: Reader, inbox: Arc<Inbox<RaftEvent>>) -> std::io::Result<Sender<WalReadRequest>> {
    // At most one read is in flight.
    let (wal_reads, requests) = crossbeam_channel::unbounded::<WalReadRequest>();
    std::thread::Builder::new().name("reread".into()).spawn(move || {
        requests.iter().for_each(|request| inbox.push(RaftEvent::EntriesFetched(request.read(&mut log))))
    })?;
    Ok(wal_reads)
}

/// Ends the process. The WAL may differ from the member's state in memory, and only a restart reconciles them.
fn exit_on(error: &LogError) -> ! {
    fatal!("the WAL can't be written; the member stops so that nothing is lost", error = error.to_string())
}

struct WalThread {
    writer: WalWriter,
    inbox: Arc<Inbox<RaftEvent>>,
    stopping: Arc<AtomicBool>,
}

impl WalThread {
    /// Runs jobs in order until the channel closes. Returns whether all of them were done.
    fn run(&self, jobs: &Receiver<WalJob>) -> bool {
        let mut next = None;
        while let Some(job) = next.take().or_else(|| jobs.recv().ok()) {
            match job {
                WalJob::Append(mut append) => {
                    next = wal_writer::join_queued(&mut append, || jobs.try_recv().ok());
                    if !self.write(&append) {
                        return false;
                    }
                    self.inbox.push(RaftEvent::Persisted { number: append.number });
                }
                WalJob::Compact(compaction) => self.writer.compact(&compaction).unwrap_or_else(|error| exit_on(&error)),
            }
        }
        true
    }

    /// Retries a write until the disk has space. Gives up only when the server stops, and then the append was never
    /// acknowledged. Nothing may be written after that, because the WAL would have a gap.
    fn write(&self, append: &WalAppend) -> bool {
        while !self.writer.write(append).unwrap_or_else(|error| exit_on(&error)) {
            if self.stopping.load(Ordering::Acquire) {
                return false;
            }
            std::thread::sleep(DISK_FULL_RETRY);
        }
        true
    }
}

struct RaftThread {
    round: RaftRound<ServerIo>,
    inbox: Arc<Inbox<RaftEvent>>,
    stopping: Arc<AtomicBool>,
}

impl RaftThread {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of consensus: ticks are made here")]
    fn run(mut self, wal: JoinHandle<bool>) {
        let mut events = Vec::new();
        let begun = Instant::now();
        // A sole voter's campaign produced effects before any event.
        self.round.execute();
        while !self.stopping.load(Ordering::Acquire) {
            self.inbox.take(&mut events, self.round.next_tick().saturating_sub(begun.elapsed()));
            self.round.io_mut().record_round_trips(&events);
            self.round.run(&mut events, begun.elapsed());
        }
        self.finish(wal);
    }

    /// Stops cleanly: all queued appends and the newest commit index are persisted.
    fn finish(mut self, wal: JoinHandle<bool>) {
        self.round.execute();
        let last = self.round.last_append();
        let ServerIo { writer, jobs, .. } = self.round.into_io();
        drop(jobs);
        let is_complete = wal.join().expect("the WAL thread ends the process rather than panic");
        if let Some(append) = last.filter(|_| is_complete) {
            // On a full disk this is skipped, and a restart recovers the commit index.
            writer.write(&append).unwrap_or_else(|error| exit_on(&error));
        }
    }
}

/// The I/O of a round in the server.
struct ServerIo {
    writer: WalWriter,
    jobs: Sender<WalJob>,
    wal_reads: Sender<WalReadRequest>,
    peers: Peers,
    snapshots: snapshot_transfer::SnapshotSender,
    header_fields: Arc<HeaderFields>,
    /// This member's id, as a metric label.
    local: String,
    /// When the oldest unanswered heartbeat to each member was sent.
    heartbeats: BTreeMap<u64, Instant>,
    /// The cached metrics of each peer that has answered a heartbeat. A lookup per response is too slow, because
    /// ReadIndex causes thousands of heartbeats a second.
    peer_metrics: BTreeMap<u64, metrics::PeerMetrics>,
    monitor: HeartbeatMonitor,
    on_conflict: Box<dyn Fn(LogConflict) + Send>,
}

/// Detects late heartbeats. Followers campaign when a leader is silent for too long.
struct HeartbeatMonitor {
    late_after: Duration,
    /// When the last heartbeat was sent to each member.
    last: BTreeMap<u64, Instant>,
}

impl HeartbeatMonitor {
    /// `tick` is the heartbeat interval. A heartbeat is late after twice that, as in etcd.
    fn new(tick: Duration) -> Self {
        Self { late_after: 2 * tick, last: BTreeMap::new() }
    }

    /// Records a heartbeat that is sent now, and returns whether it is late.
    fn is_late(&mut self, to: u64, now: Instant) -> bool {
        self.last.insert(to, now).is_some_and(|before| now - before > self.late_after)
    }
}

impl ServerIo {
    /// Records the round-trip time of heartbeats.
    #[expect(clippy::disallowed_methods, reason = "the clock seam of consensus: when a heartbeat was answered")]
    fn record_round_trips(&mut self, events: &[RaftEvent]) {
        for event in events {
            if let RaftEvent::Message(message) = event
                && message.get_msg_type() == MessageType::MsgHeartbeatResponse
                && let Some(sent) = self.heartbeats.remove(&message.from)
            {
                let register = || metrics::get().peer(&self.local, &MemberId(message.from).to_string());
                let peer_metrics = self.peer_metrics.entry(message.from).or_insert_with(register);
                peer_metrics.round_trip_seconds.record((Instant::now() - sent).as_secs_f64());
            }
        }
    }
}

impl RaftIo for ServerIo {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of consensus: when a heartbeat left")]
    fn before_send(&mut self, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            let now = Instant::now();
            if self.monitor.is_late(message.to, now) {
                metrics::get().server.late_heartbeats.increment(1);
            }
            let sent = self.heartbeats.entry(message.to).or_insert(now);
            // A lost heartbeat must not make a later response look slow.
            if now - *sent > HEARTBEAT_LOST_AFTER {
                *sent = now;
            }
        }
    }

    fn send(&mut self, frame: FrameRoute, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let FrameRoute { to, stream, kind, is_urgent } = frame;
        self.peers.send(to, stream, is_urgent, kind, write)
    }

    fn write(&mut self, append: &WalAppend) -> bool {
        self.writer.write(append).unwrap_or_else(|error| exit_on(&error))
    }

    fn enqueue(&mut self, job: WalJob) {
        // Not `expect`, which would print the job's entries. The WAL thread exits first only at a stop on a full disk,
        // and the remaining appends were never acknowledged.
        self.jobs.send(job).ok();
    }

    fn read_entries(&mut self, request: WalReadRequest) {
        // The thread lives as long as this sender.
        self.wal_reads.send(request).ok();
    }

    fn prepare_snapshot(&mut self, to: MemberId) {
        self.snapshots.prepare(to);
    }

    fn send_snapshot(&mut self, order: SendSnapshot) {
        self.snapshots.send(order);
    }

    fn leader_changed(&mut self, status: DriverStatus) {
        // The gap between two terms as leader is not a late heartbeat.
        self.monitor.last.clear();
        self.header_fields.set_raft_term(status.term);
        info!(
            "raft leader changed",
            leader = status.leader.map_or_else(|| "0".to_owned(), |leader| leader.to_string()),
            term = status.term.get(),
            "local-member-is-leader" = status.is_leader
        );
    }

    fn record_conflict(&mut self, conflict: LogConflict) {
        (self.on_conflict)(conflict);
    }

    fn fatal(&mut self, why: String) {
        fatal!("this member must stop", reason = why);
    }
}

#[cfg(test)]
mod tests;
