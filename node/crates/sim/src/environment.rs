//! The environment of a simulated member's Raft round: outgoing frames, the WAL thread, and outgoing Raft snapshots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use kuorum_base::inbox::Inbox;
use kuorum_raft::consensus::effects::{CommittedEntry, LogConflict, Message, SendSnapshot, WalAppend};
use kuorum_raft::consensus::event::RaftEvent;
use kuorum_raft::consensus::evicted::WalReadRequest;
use kuorum_raft::consensus::promise::Promise;
use kuorum_raft::consensus::round::{FrameRoute, RaftIo};
use kuorum_raft::consensus::wal_writer::{self, WalJob, WalWriter};
use kuorum_state::cluster::{MemberId, Members};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{LogEntry, MemDisk, Reader};

use crate::random::Random;
use crate::snapshots::SimSnapshot;

/// How long a prepared snapshot is held for Raft to request it, as in `snapshot_transfer`.
const READY_TIMEOUT_MS: u64 = 10_000;

/// The externally visible effects of a round.
#[derive(Default)]
pub(super) struct RoundEffects {
    pub(super) frames: Vec<(FrameRoute, Vec<u8>)>,
    pub(super) committed: Vec<LogEntry>,
    pub(super) promises: Vec<Promise>,
    /// The Raft snapshots to send.
    pub(super) rows: Vec<(SendSnapshot, SimSnapshot)>,
    pub(super) dead: Option<String>,
    pub(super) conflict: Option<LogConflict>,
}

pub(super) struct SimEnvironment {
    pub(super) writer: WalWriter,
    reader: Reader,
    jobs: VecDeque<WalJob>,
    /// The write that the WAL thread has started.
    writing: Option<WalAppend>,
    inbox: Arc<Inbox<RaftEvent>>,
    store: CurrentStore,
    members: Members,
    /// Unknown members that have connected to this one.
    unknown_peers: BTreeSet<u64>,
    /// The snapshot for each receiver, until it has arrived or is no longer wanted.
    outgoing: BTreeMap<MemberId, OutgoingSnapshot>,
    now_ms: u64,
    done: RoundEffects,
}

/// The state of an outgoing Raft snapshot.
enum OutgoingSnapshot {
    /// Held until Raft requests it, or until this time.
    Ready(SimSnapshot, u64),
    InTransit,
}

impl SimEnvironment {
    pub(super) fn new(writer: WalWriter, inbox: Arc<Inbox<RaftEvent>>, store: CurrentStore, members: Members) -> Self {
        let reader = writer.wal().reader();
        Self {
            writer,
            reader,
            jobs: VecDeque::new(),
            writing: None,
            inbox,
            store,
            members,
            unknown_peers: BTreeSet::new(),
            outgoing: BTreeMap::new(),
            now_ms: 0,
            done: RoundEffects::default(),
        }
    }

    /// A round begins at this time.
    pub(super) fn begin(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        for to in Vec::from_iter(self.outgoing.keys().copied()) {
            if matches!(self.outgoing[&to], OutgoingSnapshot::Ready(_, until_ms) if until_ms <= now_ms) {
                self.snapshot_sent(to, false);
            }
        }
    }

    pub(super) fn take_done(&mut self) -> RoundEffects {
        std::mem::take(&mut self.done)
    }

    /// Accepts this member's frames from now on, even if it is unknown.
    pub(super) fn accept_peer(&mut self, guest: u64) {
        self.unknown_peers.insert(guest);
    }

    /// Whether this member has a connection to the other, which must be known or have connected first.
    fn reaches(&self, to: MemberId) -> bool {
        let known = self.members.get(to).is_some() || self.unknown_peers.contains(&to.0);
        known && !self.members.was_removed(to)
    }

    /// Reports the result of a snapshot transfer to Raft.
    pub(super) fn snapshot_sent(&mut self, to: MemberId, arrived: bool) {
        self.outgoing.remove(&to);
        self.inbox.push(RaftEvent::SnapshotSent { to, arrived });
    }

    // ---- the WAL thread

    /// Whether the WAL thread has a job to start.
    pub(super) fn write_is_due(&self) -> bool {
        self.writing.is_none() && !self.jobs.is_empty()
    }

    /// Starts the next job. Returns the bytes to write, or `None` for a release, which is executed at once.
    pub(super) fn begin_write(&mut self) -> Option<usize> {
        match self.jobs.pop_front()? {
            WalJob::Append(mut append) => {
                if let Some(next) = wal_writer::join_queued(&mut append, || self.jobs.pop_front()) {
                    self.jobs.push_front(next);
                }
                let bytes = append.payload_bytes();
                self.writing = Some(append);
                Some(bytes)
            }
            WalJob::Compact(release) => {
                self.writer.compact(&release).expect("the disk takes a mark and gives up segments");
                None
            }
        }
    }

    /// Completes the current write. Returns false if the disk is full, and the write must be retried.
    pub(super) fn end_write(&mut self) -> bool {
        let Some(append) = self.writing.take() else { return true };
        if !self.write(&append) {
            self.writing = Some(append);
            return false;
        }
        self.inbox.push(RaftEvent::Persisted { number: append.number });
        true
    }

    /// Completes all WAL jobs, for a graceful shutdown. Returns false if the disk is full.
    pub(super) fn write_all(&mut self) -> bool {
        while self.end_write() {
            if self.jobs.is_empty() {
                return true;
            }
            self.begin_write();
        }
        false
    }

    /// Ends the process in the middle of a write: the bytes are written but not synced.
    pub(super) fn interrupt_write(&mut self, disk: &MemDisk, random: &mut Random) {
        let Some(append) = self.writing.take() else { return };
        let mut log = self.writer.wal();
        let begins_anew = append.mark.as_ref().filter(|_| random.permille(500));
        if let Some(mark) = begins_anew {
            // On a full disk nothing is written.
            log.restart_at(mark, append.hard_state.as_ref()).ok();
        }
        disk.fail_syncs(1);
        // These fail at the sync, as intended.
        if let Some(mark) = append.mark.as_ref().filter(|_| begins_anew.is_none()) {
            log.restart_at(mark, append.hard_state.as_ref()).err();
        }
        log.append(&append.entries, append.hard_state.as_ref(), append.sync).err();
        disk.fail_syncs(0);
    }
}

impl RaftIo for SimEnvironment {
    fn before_send(&mut self, message: &Message) {
        self.done.promises.extend(Promise::of(message));
    }

    fn send(&mut self, frame: FrameRoute, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let reaches = self.reaches(frame.to);
        if reaches {
            let mut payload = Vec::new();
            write(&mut payload);
            self.done.frames.push((frame, payload));
        }
        reaches
    }

    fn write(&mut self, append: &WalAppend) -> bool {
        self.writer.write(append).expect("the disk takes a write, or is full")
    }

    fn enqueue(&mut self, job: WalJob) {
        self.jobs.push_back(job);
    }

    fn read_entries(&mut self, lacked: WalReadRequest) {
        self.inbox.push(RaftEvent::EntriesFetched(lacked.read(&mut self.reader)));
    }

    /// Prepares a Raft snapshot, unless a transfer to that member is in progress.
    fn prepare_snapshot(&mut self, to: MemberId) {
        self.outgoing.entry(to).or_insert_with(|| {
            let rows = SimSnapshot::of(&self.store.get()).expect("a store in memory can be read");
            self.inbox.push(RaftEvent::SnapshotReady { to, mark: rows.mark.clone() });
            OutgoingSnapshot::Ready(rows, self.now_ms + READY_TIMEOUT_MS)
        });
    }

    fn send_snapshot(&mut self, order: SendSnapshot) {
        let to = order.to;
        match self.outgoing.insert(to, OutgoingSnapshot::InTransit) {
            Some(OutgoingSnapshot::Ready(rows, _)) if rows.mark == order.mark => self.done.rows.push((order, rows)),
            Some(OutgoingSnapshot::InTransit) => self.inbox.push(RaftEvent::SnapshotSent { to, arrived: false }),
            Some(OutgoingSnapshot::Ready(..)) | None => self.snapshot_sent(to, false),
        }
    }

    fn before_apply(&mut self, committed: &[CommittedEntry]) {
        self.done.committed.extend(committed.iter().map(|committed| committed.entry.clone()));
    }

    fn record_conflict(&mut self, conflict: LogConflict) {
        self.done.conflict = Some(conflict);
    }

    fn fatal(&mut self, why: String) {
        self.done.dead = Some(why);
    }
}
