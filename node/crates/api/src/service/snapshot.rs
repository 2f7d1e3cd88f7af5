//! Maintenance.Snapshot: streams the whole store as a file that etcd's tools accept.
//!
//! A dedicated thread reads the store and builds the file while it is sent. That thread blocks on the client, so no I/O
//! worker does. If the client disconnects, the thread ends at its next chunk, or soon if it is still reading the store.
//! A slow client loses its slot when others wait ([`super::stream_slots`]).

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kuorum_base::clock::now_ms;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_base::{info, metrics, warn};
use kuorum_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kuorum_snapshot::{HashingWriter, PreparedSnapshot, SnapshotError};
use kuorum_state::auth::{AuthError, Author};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::HeldFiles;
use prost::Message as _;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::caller::Caller;
use super::stream_slots::{StreamSlot, StreamSlots};
use super::{Node, Result, authorization};

/// Concurrent snapshots. Each may hold a sort file, and the store's old files.
const SNAPSHOTS_MAX: usize = 4;
/// Snapshots that read the store concurrently. The duration of that phase does not depend on the client.
const READS_MAX: usize = 2;
/// How long a snapshot waits for its permit to read the store.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of the file in one message. With etcd's 32 KiB, the messages cost both ends more CPU than their bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// Messages that may be queued for the client: 1 MiB.
const CHUNKS_MAX: usize = 4;
/// How often and how many times a full queue is polled. A client that reads nothing for a minute is cut off.
const QUEUE_POLL: Duration = Duration::from_millis(2);
const QUEUE_POLLS_MAX: u32 = 30_000;
/// How often the files that a snapshot keeps are checked against their bounds.
const HOLD_CHECK_MS: u64 = 1_000;

/// The directory and limits that all snapshots share.
pub struct Snapshots {
    /// For the external sort of histories that do not fit into memory.
    dir: PathBuf,
    slots: StreamSlots,
    reads: Arc<Semaphore>,
}

impl Snapshots {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, slots: StreamSlots::new(SNAPSHOTS_MAX), reads: Arc::new(Semaphore::new(READS_MAX)) }
    }
}

/// A snapshot on its way to a client.
pub struct SnapshotStream {
    messages: mpsc::Receiver<Bytes>,
    /// The thread's result. A separate channel, since a stalled client leaves the message queue full.
    outcome: oneshot::Receiver<Result<()>>,
}

impl SnapshotStream {
    /// Waits for a slot and starts the thread.
    pub(crate) async fn open(node: Arc<Node>, caller: Arc<Caller>, _: SnapshotRequest) -> Result<Self> {
        let author = authorization::confirm_root_if_possible(&node, &caller).await?.author;
        let slot = node.transfers.snapshots.slots.take().await?;
        let read = timeout(READ_TIMEOUT, Arc::clone(&node.transfers.snapshots.reads).acquire_owned()).await;
        let read = read.map_err(|_| Refusal::NoStreamSlot)?.map_err(|_| Refusal::Stopped)?;
        let (sender, messages) = mpsc::channel(CHUNKS_MAX);
        let (ended, outcome) = oneshot::channel();
        // At the usual priority: on a saturated CPU a lower one gets a tenth of the time, and the client gives up.
        let send = move || {
            // A client that has gone needs no answer.
            ended.send(send(&node, &sender, slot, &author, read)).ok();
        };
        let started = std::thread::Builder::new().name("snapshot".into()).spawn(send);
        started.map_err(|error| Refusal::Internal(format!("cannot start a thread: {error}")))?;
        Ok(Self { messages, outcome })
    }

    /// The next message, encoded; `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        if let Some(message) = self.messages.recv().await {
            return Ok(Some(message));
        }
        let outcome = (&mut self.outcome).await.unwrap_or(Err(Refusal::Stopped));
        outcome.map(|()| None)
    }
}

/// Reads the store under the permit `read`, and sends the snapshot that `author` asked for.
fn send(
    node: &Node,
    client: &mpsc::Sender<Bytes>,
    mut slot: StreamSlot,
    author: &Author,
    read: OwnedSemaphorePermit,
) -> Result<()> {
    let (store, dir) = (node.store.get(), &node.transfers.snapshots.dir);
    let preparing = RunningCopy::begin(CopyKind::Snapshot, 0);
    let snapshot = PreparedSnapshot::read(&store, dir, &|| !client.is_closed());
    drop(preparing);
    if let Err(refused) = node.users.auth.view().check_root(author) {
        // The snapshot may hold writes from after the caller lost its rights. Clients log in again after `OldRevision`.
        return Err(if author.is_anonymous() { AuthError::OldRevision } else { refused }.into());
    }
    // A Raft snapshot may replace the store while the client reads. Only value files tie the snapshot to it.
    let source = snapshot.as_ref().is_ok_and(|snapshot| snapshot.held_files.is_some()).then_some(store);
    drop(read);
    slot.begin();
    snapshot.and_then(|snapshot| write(node, client, &slot, snapshot)).map_err(|error| {
        if client.is_closed() {
            return Refusal::Stopped;
        }
        let error = match error {
            // Its files are deleted, which looks like corruption.
            SnapshotError::Storage(_) if source.is_some_and(|source| source != node.store.get()) => {
                "a Raft snapshot has replaced this member's store; try again".to_owned()
            }
            error => error.to_string(),
        };
        warn!("a snapshot was not sent", error = error.as_str());
        if slot.is_evicted() {
            Refusal::StreamSlotLost
        } else {
            Refusal::Internal(format!("the snapshot was interrupted: {error}"))
        }
    })
}

fn write(
    node: &Node,
    client: &mpsc::Sender<Bytes>,
    slot: &StreamSlot,
    mut snapshot: PreparedSnapshot,
) -> Result<(), SnapshotError> {
    let (bytes, revision) = (snapshot.file_bytes(), snapshot.revision.0);
    let version = node.members.versions().cluster.to_string();
    info!(
        "sending database snapshot to client",
        "total-bytes" = bytes,
        revision = revision,
        "storage-version" = version
    );
    let chunks = SnapshotChunker {
        node,
        client,
        slot,
        version,
        chunk: BytesMut::new(),
        file_bytes: bytes,
        remaining_bytes: bytes,
        copy: RunningCopy::begin(CopyKind::Snapshot, bytes),
        held_files: snapshot.held_files.take(),
        checked_ms: 0,
    };
    let begun = Instant::now();
    let (mut chunks, hash) = snapshot.write(HashingWriter::new(chunks))?.finish();
    let sent = chunks.flush().and_then(|()| chunks.send(Bytes::copy_from_slice(&hash)));
    sent.map_err(|error| SnapshotError::Writing(error.into()))?;
    metrics::get().disk.snapshot_seconds.record(begun.elapsed().as_secs_f64());
    info!("successfully sent database snapshot to client", "total-bytes" = bytes, revision = revision);
    Ok(())
}

/// Splits the file into messages.
struct SnapshotChunker<'a> {
    node: &'a Node,
    client: &'a mpsc::Sender<Bytes>,
    slot: &'a StreamSlot,
    /// The storage version.
    version: String,
    chunk: BytesMut,
    file_bytes: u64,
    remaining_bytes: u64,
    copy: RunningCopy,
    held_files: Option<HeldFiles>,
    /// The time of their last check.
    checked_ms: u64,
}

impl SnapshotChunker<'_> {
    /// Sends a message. Blocks while the queue is full.
    fn send(&mut self, blob: Bytes) -> io::Result<()> {
        let version = self.version.clone();
        let response = SnapshotResponse { header: None, remaining_bytes: self.remaining_bytes, blob, version };
        let mut message: Bytes = response.encode_to_vec().into();
        let bytes = message.len();
        for _ in 0..QUEUE_POLLS_MAX {
            if self.slot.is_evicted() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "evicted as the slowest client while others wait"));
            }
            self.check_held_files()?;
            match self.client.try_send(message) {
                Ok(()) => {
                    self.slot.count_bytes(bytes);
                    return Ok(());
                }
                Err(TrySendError::Closed(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(TrySendError::Full(unsent)) => message = unsent,
            }
            std::thread::sleep(QUEUE_POLL);
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading"))
    }

    fn check_held_files(&mut self) -> io::Result<()> {
        let now_ms = now_ms(self.node.started);
        let Some(held) = self.held_files.as_mut().filter(|_| now_ms >= self.checked_ms + HOLD_CHECK_MS) else {
            return Ok(());
        };
        self.checked_ms = now_ms;
        held.check(now_ms, self.file_bytes - self.remaining_bytes).map_err(|end| io::Error::other(end.to_string()))
    }
}

impl Write for SnapshotChunker<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    /// Sends the buffered bytes as a shorter chunk.
    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.chunk, BytesMut::with_capacity(CHUNK_BYTES)).freeze();
        self.remaining_bytes -= chunk.len() as u64;
        self.copy.add(chunk.len() as u64);
        self.send(chunk)
    }
}
