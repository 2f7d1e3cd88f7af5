//! Maintenance.Snapshot: the whole store as a file that etcd's tools take, piece by piece.
//!
//! A thread of its own reads the store and makes the file while it goes out. It waits for the client, never a shard. When
//! the client goes, the thread ends at its next piece, or soon while it still reads the store. A client that reads slowly
//! gives its place up when others wait for it ([`super::places`]).

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kuorum_base::clock::rest;
use kuorum_base::{info, metrics, warn};
use kuorum_maintenance::snapshot::{Failure, Hashed, Outgoing};
use kuorum_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kuorum_state::auth::{Author, Refused, State};
use kuorum_state::refusal::Refusal;
use prost::Message as _;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::caller::Caller;
use super::places::{Place, Places};
use super::{Node, users};

/// Snapshots under way at a time. Each may hold a copy of the store on disk.
const SNAPSHOTS_MAX: usize = 4;
/// Snapshots for which the store is read at a time. That takes its time whatever the clients do.
const READS_MAX: usize = 2;
/// How long a snapshot may wait until the store is read for it.
const READ_PATIENCE: Duration = Duration::from_secs(60);
/// Bytes of the file in one message (etcd: snapshotSendBufferSize).
const PIECE_BYTES: usize = 32 << 10;
/// Messages that may wait for the client: a mebibyte.
const PIECES_MAX: usize = 32;
/// How often a full queue is looked at, and for how long. The snapshot of a client that takes nothing for a minute ends.
const QUEUE_POLL: Duration = Duration::from_millis(2);
const QUEUE_POLLS_MAX: u32 = 30_000;

/// The parts that snapshots share.
pub struct Snapshots {
    /// Where histories are sorted that do not fit into memory.
    dir: PathBuf,
    places: Places,
    reads: Arc<Semaphore>,
}

impl Snapshots {
    pub fn new(dir: PathBuf) -> Snapshots {
        Snapshots { dir, places: Places::new(SNAPSHOTS_MAX), reads: Arc::new(Semaphore::new(READS_MAX)) }
    }
}

/// A snapshot on its way to a client.
pub struct SnapshotStream {
    messages: mpsc::Receiver<Bytes>,
    /// Told when the thread ends. Apart from the messages, since a client that takes nothing leaves no room among them.
    outcome: oneshot::Receiver<Result<(), Refusal>>,
}

impl SnapshotStream {
    /// Waits for a place, and starts the thread.
    pub async fn open(
        node: Arc<Node>,
        caller: Arc<Caller>,
        _request: SnapshotRequest,
    ) -> Result<SnapshotStream, Refusal> {
        let author = users::permit(&node, &caller, State::check_root).await?.author;
        let place = node.snapshots.places.take().await?;
        let read = timeout(READ_PATIENCE, Arc::clone(&node.snapshots.reads).acquire_owned()).await;
        let read = read.map_err(|_| Refusal::NoPlace)?.map_err(|_| Refusal::Stopped)?;
        let (sender, messages) = mpsc::channel(PIECES_MAX);
        let (ended, outcome) = oneshot::channel();
        let send = move || {
            rest::be_nice(rest::NICENESS);
            // A client that has gone needs no answer.
            ended.send(send(&node, &sender, (place, author), read)).ok();
        };
        let started = std::thread::Builder::new().name("snapshot".into()).spawn(send);
        started.map_err(|error| Refusal::Internal(format!("the system gives no thread: {error}")))?;
        Ok(SnapshotStream { messages, outcome })
    }

    /// The next message, encoded; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        if let Some(message) = self.messages.recv().await {
            return Ok(Some(message));
        }
        let outcome = (&mut self.outcome).await.unwrap_or(Err(Refusal::Stopped));
        outcome.map(|()| None)
    }
}

/// Reads the store, for which `read` is the permit, and sends what it makes of it. `author` has asked for it.
fn send(
    node: &Node,
    client: &mpsc::Sender<Bytes>,
    (mut place, author): (Place, Author),
    read: OwnedSemaphorePermit,
) -> Result<(), Refusal> {
    let (store, dir) = (node.store.get(), &node.snapshots.dir);
    Outgoing::check_room(&store, dir).map_err(|error| Refusal::Invalid(error.to_string()))?;
    let outgoing = Outgoing::read(&store, dir, &|| !client.is_closed());
    if let Err(refused) = node.users.auth.see().check_root(&author) {
        // It may hold what was written after the caller's rights ended. Clients log in after `OldRevision`.
        return Err(if author.is_nobody() { Refused::OldRevision } else { refused }.into());
    }
    // Another store may come in its place while the client reads.
    drop((store, read));
    place.begin();
    outgoing.and_then(|outgoing| write(node, client, &place, outgoing)).map_err(|error| {
        if client.is_closed() {
            return Refusal::Stopped;
        }
        warn!("a snapshot was not sent", error = error.to_string());
        if place.is_lost() { Refusal::PlaceLost } else { Refusal::Internal(format!("the snapshot broke off: {error}")) }
    })
}

fn write(node: &Node, client: &mpsc::Sender<Bytes>, place: &Place, outgoing: Outgoing) -> Result<(), Failure> {
    let (bytes, revision) = (outgoing.file_bytes(), outgoing.revision.0);
    let version = node.members.versions().cluster.to_string();
    info!(
        "sending database snapshot to client",
        "total-bytes" = bytes,
        revision = revision,
        "storage-version" = version
    );
    let pieces = Pieces { client, place, version, piece: BytesMut::new(), remaining_bytes: bytes };
    let begun = Instant::now();
    let (mut pieces, hash) = outgoing.write(Hashed::new(pieces))?.finish();
    let sent = pieces.flush().and_then(|()| pieces.send(Bytes::copy_from_slice(&hash)));
    sent.map_err(|error| Failure::Writing(error.into()))?;
    metrics::get().disk.snapshot_seconds.record(begun.elapsed().as_secs_f64());
    info!("successfully sent database snapshot to client", "total-bytes" = bytes, revision = revision);
    Ok(())
}

/// Makes messages of the file.
struct Pieces<'a> {
    client: &'a mpsc::Sender<Bytes>,
    place: &'a Place,
    /// The version of the storage.
    version: String,
    piece: BytesMut,
    remaining_bytes: u64,
}

impl Pieces<'_> {
    /// Sends a message, and waits for the client if too many wait for it.
    fn send(&self, blob: Bytes) -> io::Result<()> {
        let version = self.version.clone();
        let response = SnapshotResponse { header: None, remaining_bytes: self.remaining_bytes, blob, version };
        let mut message: Bytes = response.encode_to_vec().into();
        let bytes = message.len();
        for _ in 0..QUEUE_POLLS_MAX {
            if self.place.is_lost() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "others wait, and its client is the slowest"));
            }
            match self.client.try_send(message) {
                Ok(()) => {
                    self.place.moved(bytes);
                    return Ok(());
                }
                Err(TrySendError::Closed(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(TrySendError::Full(unsent)) => message = unsent,
            }
            std::thread::sleep(QUEUE_POLL);
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the client takes nothing"))
    }
}

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == PIECE_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    /// Sends what is there as a shorter piece.
    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::replace(&mut self.piece, BytesMut::with_capacity(PIECE_BYTES)).freeze();
        self.remaining_bytes -= piece.len() as u64;
        self.send(piece)
    }
}
