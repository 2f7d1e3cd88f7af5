//! The sender of a Raft snapshot. The leader exports its store when Raft asks, and streams it to the member that Raft names.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kuorum_base::inbox::Inbox;
use kuorum_base::{error, info, metrics, warn};
use kuorum_state::cluster::{self, MemberId, Members};
use kuorum_store::mvcc::{CurrentStore, Export};
use kuorum_store::storage::Space;
use kuorum_wal::SnapshotMark;
use parking_lot::Mutex;

use super::head::{self, Head};
use crate::consensus::effects::SendSnapshot;
use crate::consensus::event::Event;
use crate::consensus::handle::Shared;
use crate::transport::{Conversation, Kind, Peers};

/// Bytes of records in one frame, or one larger record.
const FRAME_BYTES: usize = 256 << 10;
/// The rate limit: as fast as a member can import, and slow enough that other work continues.
const BYTES_PER_SECOND: u64 = 64 << 20;
/// How long an export is held for Raft to use it: several heartbeats at the longest allowed interval.
const READY_PATIENCE: Duration = Duration::from_secs(10);
/// The backoff after a failed transfer.
const FAILED_PAUSE: Duration = Duration::from_secs(3);
/// The backoff after a member lacked disk space, which an operator must free. Other members that need a snapshot wait too.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(30);
/// How long the receiver may take to sync the snapshot and read it once.
const TAKEN_PATIENCE: Duration = Duration::from_secs(600);
/// How often the sender checks meanwhile that the receiver is still a member.
const TAKEN_LOOK: Duration = Duration::from_secs(5);

/// Sends Raft snapshots for the raft thread. Cheap to clone.
#[derive(Clone)]
pub struct Sender(Arc<Inner>);

struct Inner {
    store: CurrentStore,
    peers: Peers,
    shared: Arc<Shared>,
    inbox: Arc<Inbox<Event>>,
    // A lock between the raft thread and the one running transfer. It is held only briefly.
    transfer: Mutex<Option<crossbeam_channel::Sender<SendSnapshot>>>,
}

impl Sender {
    pub fn new(store: CurrentStore, peers: Peers, shared: Arc<Shared>, inbox: Arc<Inbox<Event>>) -> Sender {
        Sender(Arc::new(Inner { store, peers, shared, inbox, transfer: Mutex::default() }))
    }

    /// Exports the store on a new thread, and tells the raft thread when it is ready. Does nothing during a transfer.
    pub fn prepare(&self) {
        let mut transfer = self.0.transfer.lock();
        if transfer.is_some() {
            return;
        }
        let (orders, ordered) = crossbeam_channel::bounded(1);
        let sender = self.clone();
        let started = std::thread::Builder::new().name("snapshot-out".into()).spawn(move || {
            let (to, sent) = sender.transfer(&ordered);
            if let Err(pause) = sent {
                // Raft asks again at once, and the failure may persist.
                std::thread::sleep(pause);
            }
            *sender.0.transfer.lock() = None;
            // An order that came just too late is reported as failed.
            let late = ordered.try_recv().ok().map(|order| order.to);
            sender.0.inbox.push(Event::SnapshotSent { to: to.or(late), arrived: sent.is_ok() });
        });
        match started {
            Ok(_) => *transfer = Some(orders),
            Err(error) => warn!("can't start a thread to send a Raft snapshot", error = error.to_string()),
        }
    }

    /// Sends the prepared snapshot to a member.
    pub fn send(&self, order: SendSnapshot) {
        let to = Some(order.to);
        let transfer = self.0.transfer.lock();
        if transfer.as_ref().is_none_or(|transfer| transfer.try_send(order).is_err()) {
            self.0.inbox.push(Event::SnapshotSent { to, arrived: false });
        }
    }

    /// Runs one transfer. Returns its receiver, if there was one, and on failure the backoff.
    fn transfer(
        &self,
        ordered: &crossbeam_channel::Receiver<SendSnapshot>,
    ) -> (Option<MemberId>, Result<(), Duration>) {
        let (export, mark) = match self.export() {
            Ok(found) => found,
            Err(error) => {
                error!("the store can't be read for a snapshot", error = error);
                return (None, Err(Duration::ZERO));
            }
        };
        self.0.inbox.push(Event::SnapshotReady(mark.clone()));
        let Ok(order) = ordered.recv_timeout(READY_PATIENCE) else { return (None, Err(Duration::ZERO)) };
        let (to, index) = (order.to, mark.index);
        if order.mark != mark {
            return (Some(to), Err(FAILED_PAUSE));
        }
        let head = Head { term: order.term, mark };
        let transfers = metrics::get().transfers(metrics::Way::ToMember, &to.to_string());
        match transfers.count(|| self.stream(to, &head, export)) {
            Ok(bytes) => {
                info!(
                    "sent database snapshot",
                    "remote-peer-id" = to.to_string(),
                    "snapshot-index" = index.get(),
                    bytes = bytes
                );
                (Some(to), Ok(()))
            }
            Err(error) => {
                let error = error.to_string();
                let pause = if error.contains(head::NO_ROOM) { NO_ROOM_PAUSE } else { FAILED_PAUSE };
                warn!(
                    "failed to send database snapshot",
                    "remote-peer-id" = to.to_string(),
                    "snapshot-index" = index.get(),
                    error = error
                );
                (Some(to), Err(pause))
            }
        }
    }

    /// Exports the store, with its Raft snapshot metadata.
    fn export(&self) -> Result<(Export, SnapshotMark), String> {
        let export = self.0.store.get().export().map_err(|error| error.to_string())?;
        let row = export.sys_get(cluster::MEMBERS_ROW).map_err(|error| error.to_string())?.unwrap_or_default();
        let members = Members::from_rows(&row, None).map_err(|error| error.to_string())?;
        let mark = members.mark(export.applied.index, export.applied.term);
        Ok((export, mark))
    }

    /// Sends a snapshot and waits for the acknowledgement. Returns the bytes of its records.
    fn stream(&self, to: MemberId, head: &Head, export: Export) -> io::Result<u64> {
        let mut connection = self.0.peers.converse(to)?;
        let bytes = self
            .send_rows(&mut connection, head, export)
            .map_err(|error| refusal(&mut connection, &error).unwrap_or(error))?;
        let mut waited = Duration::ZERO;
        loop {
            match connection.receive(TAKEN_LOOK) {
                Ok((Kind::Taken, _)) => return Ok(bytes),
                Ok((_, words)) => return Err(io::Error::other(String::from_utf8_lossy(words).into_owned())),
                // A member that hangs and is removed must not block the next transfer.
                Err(error) if is_late(&error) && waited < TAKEN_PATIENCE && self.0.peers.knows(to) => {
                    waited += TAKEN_LOOK;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the header, the records and the end frame. Returns the bytes of the records.
    fn send_rows(&self, connection: &mut Conversation, head: &Head, export: Export) -> io::Result<u64> {
        connection.send(Kind::Head, |out| head.encode(out))?;
        let mut pace = Pace::begin();
        // The record with the size counts too.
        let (mut rows, mut sum, mut open) = (1, 0, None);
        let mut frame = Vec::new();
        head::encode_size(self.0.store.get().sizes().in_use_bytes, &mut frame);
        for found in export.into_rows() {
            let (space, row) = found.map_err(io::Error::other)?;
            if open != Some(space) || frame.len() >= FRAME_BYTES {
                if !self.0.shared.leads_in(head.term) {
                    // The receiver's Raft would refuse this snapshot, and the next leader's would have to wait.
                    return Err(io::Error::other("this member is no longer the leader"));
                }
                flush(connection, &mut frame, &mut sum, &mut pace)?;
                head::encode_space(space, &mut frame);
                open = Some::<Space>(space);
            }
            head::encode_row(&row, &mut frame);
            rows += 1;
        }
        flush(connection, &mut frame, &mut sum, &mut pace)?;
        connection.send(Kind::End, |out| head::encode_end(rows, sum, out))?;
        Ok(pace.bytes)
    }
}

/// The reason that the other side gave before it closed the connection.
fn refusal(connection: &mut Conversation, error: &io::Error) -> Option<io::Error> {
    if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) {
        return None;
    }
    match connection.receive(TAKEN_LOOK) {
        Ok((Kind::Refused, words)) => Some(io::Error::other(String::from_utf8_lossy(words).into_owned())),
        Ok(_) | Err(_) => None,
    }
}

fn is_late(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

fn flush(connection: &mut Conversation, frame: &mut Vec<u8>, sum: &mut u32, pace: &mut Pace) -> io::Result<()> {
    if frame.is_empty() {
        return Ok(());
    }
    *sum = crc32c::crc32c_append(*sum, frame);
    connection.send(Kind::Rows, |out| out.extend_from_slice(frame))?;
    pace.keep(frame.len() as u64);
    frame.clear();
    Ok(())
}

/// Throttles a transfer to [`BYTES_PER_SECOND`].
struct Pace {
    begun: Instant,
    bytes: u64,
}

impl Pace {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of transfers: their pace")]
    fn begin() -> Pace {
        Pace { begun: Instant::now(), bytes: 0 }
    }

    fn keep(&mut self, bytes: u64) {
        self.bytes += bytes;
        let due = Duration::from_micros(self.bytes.saturating_mul(1_000_000) / BYTES_PER_SECOND);
        std::thread::sleep(due.saturating_sub(self.begun.elapsed()));
    }
}
