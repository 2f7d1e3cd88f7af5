//! The environment of a simulated member's Raft round: outgoing frames, the WAL thread, and outgoing Raft snapshots.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use kuorum_base::inbox::Inbox;
use kuorum_raft::consensus::effects::{Append, Committed, Message, SendSnapshot};
use kuorum_raft::consensus::event::Event;
use kuorum_raft::consensus::log_writer::{self, Job, LogWriter};
use kuorum_raft::consensus::older::Lacked;
use kuorum_raft::consensus::promise::Promise;
use kuorum_raft::consensus::round::{Frame, Outside};
use kuorum_state::cluster::{MemberId, Members};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{LogEntry, MemDisk, Reader};

use crate::sim::random::Random;
use crate::sim::rows::Shipment;

/// How long a prepared snapshot is held for Raft to request it, as in `catch_up`.
const READY_PATIENCE_MS: u64 = 10_000;

/// The externally visible effects of a round.
#[derive(Default)]
pub(super) struct Done {
    pub(super) frames: Vec<(Frame, Vec<u8>)>,
    pub(super) committed: Vec<LogEntry>,
    pub(super) promises: Vec<Promise>,
    /// A Raft snapshot to send.
    pub(super) rows: Option<(SendSnapshot, Shipment)>,
    pub(super) dead: Option<String>,
}

pub(super) struct Surroundings {
    pub(super) writer: LogWriter,
    reader: Reader,
    jobs: VecDeque<Job>,
    /// The write that the WAL thread has started.
    writing: Option<Append>,
    inbox: Arc<Inbox<Event>>,
    store: CurrentStore,
    members: Members,
    /// Unknown members that have connected to this one.
    guests: BTreeSet<u64>,
    /// The outgoing snapshot, until it has arrived or is no longer wanted.
    outgoing: Option<Outward>,
    now_ms: u64,
    done: Done,
}

/// The state of an outgoing Raft snapshot.
enum Outward {
    /// Held until Raft requests it, or until this time.
    Ready(Shipment, u64),
    OnTheirWay,
}

impl Surroundings {
    pub(super) fn new(
        writer: LogWriter,
        inbox: Arc<Inbox<Event>>,
        store: CurrentStore,
        members: Members,
    ) -> Surroundings {
        let reader = writer.log().reader();
        Surroundings {
            writer,
            reader,
            jobs: VecDeque::new(),
            writing: None,
            inbox,
            store,
            members,
            guests: BTreeSet::new(),
            outgoing: None,
            now_ms: 0,
            done: Done::default(),
        }
    }

    /// A round begins at this time.
    pub(super) fn begin(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        if matches!(&self.outgoing, Some(Outward::Ready(_, until_ms)) if *until_ms <= now_ms) {
            self.rows_sent(None, false);
        }
    }

    pub(super) fn take_done(&mut self) -> Done {
        std::mem::take(&mut self.done)
    }

    /// Accepts this member's frames from now on, even if it is unknown.
    pub(super) fn meet(&mut self, guest: u64) {
        self.guests.insert(guest);
    }

    /// Whether this member has a connection to the other, which must be known or have connected first.
    fn reaches(&self, to: MemberId) -> bool {
        let known = self.members.get(to).is_some() || self.guests.contains(&to.0);
        known && !self.members.was_removed(to)
    }

    /// Reports the result of a snapshot transfer to Raft.
    pub(super) fn rows_sent(&mut self, to: Option<MemberId>, arrived: bool) {
        self.outgoing = None;
        self.inbox.push(Event::SnapshotSent { to, arrived });
    }

    // ---- the WAL thread

    /// Whether the WAL thread has a job to start.
    pub(super) fn write_is_due(&self) -> bool {
        self.writing.is_none() && !self.jobs.is_empty()
    }

    /// Starts the next job. Returns the bytes to write, or `None` for a release, which is executed at once.
    pub(super) fn begin_write(&mut self) -> Option<usize> {
        match self.jobs.pop_front()? {
            Job::Append(mut append) => {
                if let Some(next) = log_writer::join_waiting(&mut append, || self.jobs.pop_front()) {
                    self.jobs.push_front(next);
                }
                let bytes = append.payload_bytes();
                self.writing = Some(append);
                Some(bytes)
            }
            Job::Release(release) => {
                self.writer.release(&release).expect("the disk takes a mark and gives up segments");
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
        self.inbox.push(Event::Persisted { number: append.number });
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
    pub(super) fn break_off_write(&mut self, disk: &MemDisk, random: &mut Random) {
        let Some(append) = self.writing.take() else { return };
        let mut log = self.writer.log();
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

impl Outside for Surroundings {
    fn notice(&mut self, message: &Message) {
        self.done.promises.extend(Promise::of(message));
    }

    fn send(&mut self, frame: Frame, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let reaches = self.reaches(frame.to);
        if reaches {
            let mut payload = Vec::new();
            write(&mut payload);
            self.done.frames.push((frame, payload));
        }
        reaches
    }

    fn write(&mut self, append: &Append) -> bool {
        self.writer.write(append).expect("the disk takes a write, or is full")
    }

    fn give(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    fn reread(&mut self, lacked: Lacked) {
        self.inbox.push(Event::Reread(lacked.read(&mut self.reader)));
    }

    /// Prepares a Raft snapshot, unless a transfer is in progress.
    fn prepare_rows(&mut self) {
        if self.outgoing.is_none() {
            let rows = Shipment::of(&self.store.get()).expect("a store in memory can be read");
            self.inbox.push(Event::SnapshotReady(rows.mark.clone()));
            self.outgoing = Some(Outward::Ready(rows, self.now_ms + READY_PATIENCE_MS));
        }
    }

    fn send_rows(&mut self, order: SendSnapshot) {
        match self.outgoing.take() {
            Some(Outward::Ready(rows, _)) if rows.mark == order.mark => {
                self.outgoing = Some(Outward::OnTheirWay);
                self.done.rows = Some((order, rows));
            }
            Some(Outward::OnTheirWay) => {
                self.outgoing = Some(Outward::OnTheirWay);
                self.inbox.push(Event::SnapshotSent { to: Some(order.to), arrived: false });
            }
            Some(Outward::Ready(..)) | None => self.rows_sent(Some(order.to), false),
        }
    }

    fn commit(&mut self, committed: &[Committed]) {
        self.done.committed.extend(committed.iter().map(|committed| committed.entry.clone()));
    }

    fn end(&mut self, why: String) {
        self.done.dead = Some(why);
    }
}
