//! The sender of a Raft snapshot. The leader exports its store when Raft asks, and streams it to the member that Raft
//! names.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::inbox::Inbox;
use kuorum_base::{error, info, metrics, warn};
use kuorum_state::cluster::{self, MemberId, Members};
use kuorum_store::mvcc::{CurrentStore, Store, StoreExport};
use kuorum_wal::SnapshotMark;
use parking_lot::Mutex;

use super::pace::{self, TransferProgress};
use super::payload::{self, SnapshotHeader};
use crate::consensus::effects::SendSnapshot;
use crate::consensus::event::RaftEvent;
use crate::consensus::handle::SharedStatus;
use crate::transport::{FrameKind, Peers, TransferConnection};

/// Bytes of records in one frame, or one larger record.
const FRAME_BYTES: usize = 256 << 10;
/// How long an export is held for Raft to use it: several heartbeats at the longest allowed interval.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after a failed transfer.
const FAILURE_BACKOFF: Duration = Duration::from_secs(3);
/// The backoff after a member lacked disk space, which an operator must free. Other members that need a snapshot wait
/// too.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(30);
/// How often the sender checks that the receiver is still a member, while it waits for the acknowledgement.
const ACK_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Sends Raft snapshots for the raft thread. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotSender(Arc<SenderInner>);

struct SenderInner {
    store: CurrentStore,
    peers: Peers,
    shared: Arc<SharedStatus>,
    inbox: Arc<Inbox<RaftEvent>>,
    // A lock between the raft thread and the one running transfer. It is held only briefly.
    transfer: Mutex<Option<Sender<SendSnapshot>>>,
}

impl SnapshotSender {
    pub fn new(store: CurrentStore, peers: Peers, shared: Arc<SharedStatus>, inbox: Arc<Inbox<RaftEvent>>) -> Self {
        Self(Arc::new(SenderInner { store, peers, shared, inbox, transfer: Mutex::default() }))
    }

    /// Exports the store on a new thread, and tells the raft thread when it is ready. Does nothing during a transfer.
    pub(crate) fn prepare(&self) {
        let mut transfer = self.0.transfer.lock();
        if transfer.is_some() {
            return;
        }
        let (orders, order_receiver) = crossbeam_channel::bounded(1);
        let sender = self.clone();
        let started = std::thread::Builder::new().name("snapshot-out".into()).spawn(move || {
            let (to, sent) = sender.transfer(&order_receiver);
            if let Err(backoff) = sent {
                // Raft asks again at once, and the failure may persist.
                std::thread::sleep(backoff);
            }
            *sender.0.transfer.lock() = None;
            // An order that came just too late is reported as failed.
            let late = order_receiver.try_recv().ok().map(|order| order.to);
            sender.0.inbox.push(RaftEvent::SnapshotSent { to: to.or(late), arrived: sent.is_ok() });
        });
        match started {
            Ok(_) => *transfer = Some(orders),
            Err(error) => warn!("can't start a thread to send a Raft snapshot", error = error.to_string()),
        }
    }

    /// Sends the prepared snapshot to a member.
    pub(crate) fn send(&self, order: SendSnapshot) {
        let to = Some(order.to);
        let transfer = self.0.transfer.lock();
        if transfer.as_ref().is_none_or(|transfer| transfer.try_send(order).is_err()) {
            self.0.inbox.push(RaftEvent::SnapshotSent { to, arrived: false });
        }
    }

    /// Runs one transfer. Returns its receiver, if there was one, and on failure the backoff.
    fn transfer(&self, order_receiver: &Receiver<SendSnapshot>) -> (Option<MemberId>, Result<(), Duration>) {
        let (export, mark) = match self.export() {
            Ok(found) => found,
            Err(error) => {
                error!("the store can't be read for a snapshot", error = error);
                return (None, Err(Duration::ZERO));
            }
        };
        self.0.inbox.push(RaftEvent::SnapshotReady(mark.clone()));
        let Ok(order) = order_receiver.recv_timeout(READY_TIMEOUT) else { return (None, Err(Duration::ZERO)) };
        let (to, index) = (order.to, mark.index.get());
        if order.mark != mark {
            return (Some(to), Err(FAILURE_BACKOFF));
        }
        let header = SnapshotHeader { term: order.term, mark };
        let peer = to.to_string();
        let transfers = metrics::get().transfers(metrics::TransferDirection::Outgoing, &peer);
        match transfers.measure(|| self.stream(to, &header, export)) {
            Ok(bytes) => {
                info!(
                    "sent database snapshot",
                    "remote-peer-id" = peer.as_str(),
                    "snapshot-index" = index,
                    bytes = bytes
                );
                (Some(to), Ok(()))
            }
            Err(error) => {
                let error = error.to_string();
                let backoff = if error.contains(payload::NO_SPACE) { NO_SPACE_BACKOFF } else { FAILURE_BACKOFF };
                warn!(
                    "failed to send database snapshot",
                    "remote-peer-id" = peer.as_str(),
                    "snapshot-index" = index,
                    error = error
                );
                (Some(to), Err(backoff))
            }
        }
    }

    /// Exports the store, with its Raft snapshot metadata.
    fn export(&self) -> Result<(StoreExport, SnapshotMark), String> {
        let export = self.0.store.get().export().map_err(|error| error.to_string())?;
        let record = export.sys_get(cluster::MEMBERS_KEY).map_err(|error| error.to_string())?.unwrap_or_default();
        let members = Members::from_records(&record, None).map_err(|error| error.to_string())?;
        let mark = members.snapshot_mark(export.applied.index, export.applied.term);
        Ok((export, mark))
    }

    /// Sends a snapshot and waits for the acknowledgement. Returns the bytes of its records.
    fn stream(&self, to: MemberId, header: &SnapshotHeader, export: StoreExport) -> io::Result<u64> {
        let mut connection = self.0.peers.open_transfer(to)?;
        let bytes = self
            .send_records(&mut connection, header, export)
            .map_err(|error| refusal(&mut connection, &error).unwrap_or(error))?;
        let (mut waited, timeout) = (Duration::ZERO, pace::ack_timeout(bytes));
        loop {
            match connection.receive(ACK_POLL_INTERVAL) {
                Ok((FrameKind::Taken, _)) => return Ok(bytes),
                Ok((_, text)) => return Err(io::Error::other(String::from_utf8_lossy(text).into_owned())),
                // A member that hangs and is removed must not block the next transfer.
                Err(error) if is_timeout(&error) && waited < timeout && self.0.peers.is_member(to) => {
                    waited += ACK_POLL_INTERVAL;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the header, the records and the end frame. Returns the bytes of the records.
    fn send_records(
        &self,
        connection: &mut TransferConnection,
        header: &SnapshotHeader,
        export: StoreExport,
    ) -> io::Result<u64> {
        connection.send(FrameKind::Head, |out| header.encode(out))?;
        let mut writer = RecordWriter::new(connection, self.0.store.get());
        // The record with the size counts too.
        let (mut records, mut open) = (1, None);
        payload::encode_size(self.0.store.get().sizes().in_use_bytes, &mut writer.frame);
        for found in export.into_records() {
            let (keyspace, record) = found.map_err(io::Error::other)?;
            if open != Some(keyspace) || writer.frame.len() >= FRAME_BYTES {
                if !self.0.shared.leads_in(header.term) {
                    // The receiver's Raft would refuse this snapshot, and the next leader's would have to wait.
                    return Err(io::Error::other("this member is no longer the leader"));
                }
                writer.flush()?;
                payload::encode_keyspace(keyspace, &mut writer.frame);
                open = Some(keyspace);
            }
            payload::encode_record(&record, &mut writer.frame);
            records += 1;
        }
        writer.flush()?;
        writer.connection.send(FrameKind::End, |out| payload::encode_end(records, writer.checksum, out))?;
        Ok(writer.bytes)
    }
}

/// The reason that the other side gave before it closed the connection.
fn refusal(connection: &mut TransferConnection, error: &io::Error) -> Option<io::Error> {
    if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) {
        return None;
    }
    match connection.receive(ACK_POLL_INTERVAL) {
        Ok((FrameKind::Refused, text)) => Some(io::Error::other(String::from_utf8_lossy(text).into_owned())),
        Ok(_) | Err(_) => None,
    }
}

/// The bytes of all versions that a store has ever had.
fn written_bytes(store: &Store) -> u64 {
    store.in_use_bytes() + store.freed_bytes()
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Sends frames of records, at the [`pace`] of a transfer.
struct RecordWriter<'a> {
    connection: &'a mut TransferConnection,
    frame: Vec<u8>,
    checksum: u32,
    store: Store,
    /// The time, the store's size and its total of written bytes when the transfer began.
    begun: Instant,
    store_bytes: u64,
    written_before_bytes: u64,
    bytes: u64,
}

impl<'a> RecordWriter<'a> {
    #[expect(clippy::disallowed_methods, reason = "the clock seam of transfers: their pace")]
    fn new(connection: &'a mut TransferConnection, store: Store) -> Self {
        let (begun, store_bytes, written_before_bytes) = (Instant::now(), store.in_use_bytes(), written_bytes(&store));
        Self { connection, frame: Vec::new(), checksum: 0, store, begun, store_bytes, written_before_bytes, bytes: 0 }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.frame.is_empty() {
            return Ok(());
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &self.frame);
        self.connection.send(FrameKind::Rows, |out| out.extend_from_slice(&self.frame))?;
        self.bytes += self.frame.len() as u64;
        let progress = TransferProgress {
            store_bytes: self.store_bytes,
            sent_bytes: self.bytes,
            written_bytes: written_bytes(&self.store).saturating_sub(self.written_before_bytes),
            elapsed: self.begun.elapsed(),
        };
        std::thread::sleep(progress.pause());
        self.frame.clear();
        Ok(())
    }
}
