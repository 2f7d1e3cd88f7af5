//! The sender of a Raft snapshot. The leader exports its store when Raft asks, and streams it to the member that Raft
//! names. Each receiver has a transfer and a backoff of its own, so a slow standby delays no voter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::clock::{Stopwatch, throttle};
use kuorum_base::copy::{CopyKind, RunningCopy, pace};
use kuorum_base::inbox::Inbox;
use kuorum_base::{error, info, metrics, warn};
use kuorum_state::cluster::{self, Feature, Level, MemberId, Members};
use kuorum_store::mvcc::{CurrentStore, StoreExport};
use kuorum_store::storage::{Keyspace, Record, StorageError};
use kuorum_wal::{SnapshotMark, Term};
use parking_lot::Mutex;

use super::payload::{self, SnapshotHeader, TransferRefusal};
use crate::consensus::effects::SendSnapshot;
use crate::consensus::event::RaftEvent;
use crate::consensus::handle::SharedStatus;
use crate::transport::{FrameKind, Peers, TransferConnection};

/// Bytes of records or values in one frame, or a single larger one.
const FRAME_BYTES: usize = 256 << 10;
/// How often an empty frame is sent while the store is scanned for its large values.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the receiver of an empty store may take to sync and open it.
const ACK_TIMEOUT_MIN: Duration = Duration::from_secs(600);
/// It reads all records once, to build the key index, and gets a second for each this many bytes.
const ACK_BYTES_PER_SECOND: u64 = 64 << 20;
/// How long an export is held for Raft to use it: several heartbeats at the longest allowed interval.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after a failed transfer.
const FAILURE_BACKOFF: Duration = Duration::from_secs(3);
/// The backoff after a member lacked disk space, which an operator must free.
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
    /// The running transfers, by receiver. The member list bounds them.
    // A lock between the raft thread and those transfers. It is held only briefly.
    transfers: Mutex<BTreeMap<MemberId, Sender<SendSnapshot>>>,
}

impl SnapshotSender {
    pub fn new(store: CurrentStore, peers: Peers, shared: Arc<SharedStatus>, inbox: Arc<Inbox<RaftEvent>>) -> Self {
        Self(Arc::new(SenderInner { store, peers, shared, inbox, transfers: Mutex::default() }))
    }

    /// Exports the store on a new thread, and notifies the raft thread when it is ready. Does nothing during a transfer
    /// to the same member.
    pub(crate) fn prepare(&self, to: MemberId) {
        let mut transfers = self.0.transfers.lock();
        if transfers.contains_key(&to) {
            return;
        }
        let (orders, order_receiver) = crossbeam_channel::bounded(1);
        let sender = self.clone();
        let started = std::thread::Builder::new().name("snapshot-out".into()).spawn(move || {
            let sent = sender.transfer(to, &order_receiver);
            if let Err(backoff) = sent {
                // Raft asks again at once, and the failure may persist.
                std::thread::sleep(backoff);
            }
            sender.0.transfers.lock().remove(&to);
            sender.0.inbox.push(RaftEvent::SnapshotSent { to, arrived: sent.is_ok() });
        });
        match started {
            Ok(_) => drop(transfers.insert(to, orders)),
            Err(error) => warn!("can't start a thread to send a Raft snapshot", error = error.to_string()),
        }
    }

    /// Sends the prepared snapshot to a member.
    pub(crate) fn send(&self, order: SendSnapshot) {
        let to = order.to;
        let transfers = self.0.transfers.lock();
        if transfers.get(&to).is_none_or(|transfer| transfer.try_send(order).is_err()) {
            self.0.inbox.push(RaftEvent::SnapshotSent { to, arrived: false });
        }
    }

    /// Runs one transfer. The error is the backoff.
    fn transfer(&self, to: MemberId, order_receiver: &Receiver<SendSnapshot>) -> Result<(), Duration> {
        let (export, mark) = match self.export() {
            Ok(found) => found,
            Err(error) => {
                error!("the store can't be read for a snapshot", error = error.to_string());
                return Err(Duration::ZERO);
            }
        };
        self.0.inbox.push(RaftEvent::SnapshotReady { to, mark: mark.clone() });
        let Ok(order) = order_receiver.recv_timeout(READY_TIMEOUT) else { return Err(Duration::ZERO) };
        if order.mark != mark {
            return Err(FAILURE_BACKOFF);
        }
        let index = mark.index.get();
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
                Ok(())
            }
            Err(error) => {
                warn!(
                    "failed to send database snapshot",
                    "remote-peer-id" = peer.as_str(),
                    "snapshot-index" = index,
                    error = error.to_string()
                );
                Err(error.backoff())
            }
        }
    }

    /// Exports the store, with its Raft snapshot metadata.
    fn export(&self) -> anyhow::Result<(StoreExport, SnapshotMark)> {
        let export = self.0.store.get().export()?;
        let record = export.sys_get(cluster::MEMBERS_KEY)?.unwrap_or_default();
        let members = Members::from_records(&record, None)?;
        let mark = members.snapshot_mark(export.applied.index, export.applied.term);
        Ok((export, mark))
    }

    /// Sends a snapshot and waits for the acknowledgement. Returns the bytes sent.
    fn stream(&self, to: MemberId, header: &SnapshotHeader, export: StoreExport) -> Result<u64, SendError> {
        let mut connection = self.0.peers.open_transfer(to)?;
        let sent = pace::run(None, || self.send_store(&mut connection, to, header, export));
        let bytes =
            sent.map_err(|error| refusal(&mut connection, &error).map_or(SendError::Io(error), SendError::Refused))?;
        let (mut waited, timeout) =
            (Duration::ZERO, ACK_TIMEOUT_MIN + Duration::from_secs(bytes / ACK_BYTES_PER_SECOND));
        loop {
            match connection.receive(ACK_POLL_INTERVAL) {
                Ok((FrameKind::Taken, _)) => return Ok(bytes),
                Ok((_, text)) => return Err(SendError::Refused(TransferRefusal::decode(text))),
                // A member that hangs and is removed must not keep its thread.
                Err(error) if is_timeout(&error) && waited < timeout && self.0.peers.is_member(to) => {
                    waited += ACK_POLL_INTERVAL;
                }
                Err(error) => return Err(SendError::Io(error)),
            }
        }
    }

    /// Sends all frames. Returns the bytes of the records and values.
    fn send_store(
        &self,
        connection: &mut TransferConnection,
        to: MemberId,
        header: &SnapshotHeader,
        export: StoreExport,
    ) -> io::Result<u64> {
        connection.send(FrameKind::Head, |out| header.encode(out))?;
        let store = self.0.store.get();
        let copy = RunningCopy::begin(CopyKind::Transfer(to.0), store.in_use_bytes());
        copy.begin_scan(store.in_use_bytes());
        let (shared, term) = (&*self.0.shared, header.term);
        let mut writer = FrameWriter { connection, shared, term, copy, frame: Vec::new(), checksum: 0, bytes: 0 };
        payload::encode_size(store.sizes().in_use_bytes, &mut writer.frame);
        writer.flush(FrameKind::Rows)?;
        let level = export.sys_get(cluster::LEVEL_KEY).map_err(io::Error::other)?;
        let level = level.and_then(|record| Level::from_record(&record)).unwrap_or_default();
        let records = match level.require(Feature::PackedValues) {
            Ok(()) => writer.send_values(export).and_then(|records| writer.send_records(records))?,
            Err(_) => writer.send_records(export.into_records())?,
        };
        // The record with the size counts too.
        writer.connection.send(FrameKind::End, |out| payload::encode_end(records + 1, writer.checksum, out))?;
        Ok(writer.bytes)
    }
}

/// Why a snapshot did not arrive.
enum SendError {
    /// The connection or this member's store failed, or this member lost its leadership.
    Io(io::Error),
    Refused(TransferRefusal),
}

impl SendError {
    /// Returns the pause before the next transfer to the same member.
    fn backoff(&self) -> Duration {
        match self {
            Self::Refused(TransferRefusal::NoSpace(_)) => NO_SPACE_BACKOFF,
            Self::Refused(TransferRefusal::Other(_)) | Self::Io(_) => FAILURE_BACKOFF,
        }
    }
}

impl From<io::Error> for SendError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl fmt::Display for SendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => error.fmt(f),
            Self::Refused(TransferRefusal::NoSpace(message) | TransferRefusal::Other(message)) => f.write_str(message),
        }
    }
}

/// The reason that the other side gave before it closed the connection.
fn refusal(connection: &mut TransferConnection, error: &io::Error) -> Option<TransferRefusal> {
    if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) {
        return None;
    }
    match connection.receive(ACK_POLL_INTERVAL) {
        Ok((FrameKind::Refused, text)) => Some(TransferRefusal::decode(text)),
        Ok(_) | Err(_) => None,
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Sends frames of records and values, while this member leads in a term.
struct FrameWriter<'a> {
    connection: &'a mut TransferConnection,
    shared: &'a SharedStatus,
    term: Term,
    copy: RunningCopy,
    frame: Vec<u8>,
    checksum: u32,
    bytes: u64,
}

/// A failure of the store, or of the connection.
struct ScanError(io::Error);

impl From<StorageError> for ScanError {
    fn from(error: StorageError) -> Self {
        Self(io::Error::other(error))
    }
}

impl FrameWriter<'_> {
    /// Returns the records that are left to send.
    fn send_values(
        &mut self,
        export: StoreExport,
    ) -> io::Result<impl Iterator<Item = Result<(Keyspace, Record), StorageError>> + use<>> {
        let mut silence = Stopwatch::start();
        let mut keep_alive = || {
            throttle::pause_if_due();
            if silence.elapsed() >= KEEPALIVE_INTERVAL {
                silence = Stopwatch::start();
                self.flush(FrameKind::Values).map_err(ScanError)?;
            }
            Ok(())
        };
        let mut export = export.values_first(&mut keep_alive).map_err(|ScanError(error)| error)?;
        while let bytes @ 1.. = export.pack(&mut self.frame, FRAME_BYTES as u64).map_err(io::Error::other)? {
            self.copy.add(bytes);
            self.flush(FrameKind::Values)?;
        }
        Ok(export.into_records())
    }

    /// Returns their number.
    fn send_records(
        &mut self,
        records: impl Iterator<Item = Result<(Keyspace, Record), StorageError>>,
    ) -> io::Result<u64> {
        let (mut count, mut open) = (0, None);
        for found in records {
            let (keyspace, record) = found.map_err(io::Error::other)?;
            if open != Some(keyspace) || self.frame.len() >= FRAME_BYTES {
                self.flush_records()?;
                payload::encode_keyspace(keyspace, &mut self.frame);
                open = Some(keyspace);
            }
            payload::encode_record(&record, &mut self.frame);
            count += 1;
        }
        self.flush_records().map(|()| count)
    }

    fn flush_records(&mut self) -> io::Result<()> {
        self.copy.add(self.frame.len() as u64);
        if self.frame.is_empty() { Ok(()) } else { self.flush(FrameKind::Rows) }
    }

    fn flush(&mut self, kind: FrameKind) -> io::Result<()> {
        if !self.shared.leads_in(self.term) {
            // The receiver's Raft would refuse this snapshot, and the next leader's would have to wait.
            return Err(io::Error::other("this member is no longer the leader"));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &self.frame);
        self.connection.send(kind, |out| out.extend_from_slice(&self.frame))?;
        self.bytes += self.frame.len() as u64;
        self.frame.clear();
        throttle::pause_if_due();
        Ok(())
    }
}
