//! Writes a link's queue to one connection, which this member has dialled or the peer has offered.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::{info, metrics};
use kuorum_state::cluster::Level;

use super::{Connection, LinkShared, Taken, now};
use crate::transport::PeerHandler;
use crate::transport::dial::{DialParams, Dialed};
use crate::transport::frame::{self, FrameKind, FrameReader};
use crate::transport::handshake::{self, PeerStream};
use crate::transport::route::Route;
use crate::transport::socket::PeerSocket;

/// A buffer that grew beyond this is shrunk once it is written.
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// Bytes of bulk that are written at a time, or one larger frame.
const BULK_BYTES: usize = 256 << 10;
/// How long requests may take to be written. Their waiters time out soon after.
const REQUEST_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time after which a ping is sent. It fits several times into [`crate::transport::IO_TIMEOUT`].
const PING_AFTER: Duration = Duration::from_secs(1);
/// The first interval between probes of a suspect connection. An exiting process closes its connections one after
/// another.
const PROBE_AFTER: Duration = Duration::from_millis(1);

/// A link's queue and settings, shared by the threads that write for it.
#[derive(Clone)]
pub(in crate::transport) struct LinkWriter {
    pub(super) shared: Arc<LinkShared>,
    pub(super) params: DialParams,
    pub(super) handler: Arc<dyn PeerHandler>,
}

/// A connection that the link has taken into use.
pub(super) struct Attached {
    socket: PeerSocket,
    serial: u64,
    level_max: Level,
}

/// Why nothing more is written to a connection.
pub(super) enum WriteEnd {
    Stopped,
    /// Another connection carries the queue now.
    Replaced,
    Failed(io::Error),
}

impl LinkWriter {
    /// Makes this the link's connection, unless the current one takes precedence.
    pub(super) fn attach(&self, dialed: Dialed, route: Route) -> Option<Attached> {
        let Dialed { connection, welcome } = dialed;
        // A peer sends nothing after accepting the handshake.
        let socket = connection.into_source();
        let mut queue = self.shared.queue.lock();
        if !route.replaces(queue.route()) {
            return None;
        }
        queue.connections += 1;
        let serial = queue.connections;
        let new = Connection { serial, route, closer: socket.closer(), since: now(), level_max: welcome.level_max };
        // A reversed connection that gives way to a direct one still works. Its writer finishes its batch, so nothing
        // is lost.
        if let Some(older) = queue.connection.replace(new).filter(|_| route == Route::Reversed) {
            older.closer.close();
        }
        drop(queue);
        self.shared.changed.notify_all();
        let Self { params, handler, .. } = self;
        if let Some(peer_metrics) = self.connection_metrics() {
            peer_metrics.active.set(1.0);
        }
        info!(
            "established TCP streaming connection with remote peer",
            "remote-peer-id" = params.hello.to.to_string(),
            stream = format!("{:?}", params.hello.stream),
            reversed = route == Route::Reversed
        );
        if params.hello.stream == PeerStream::Messages {
            handler.connected(params.hello.to);
        }
        Some(Attached { socket, serial, level_max: welcome.level_max.unwrap_or_default() })
    }

    /// Writes queued frames until the connection ends, and then reports what may be lost. `check` runs at least once a
    /// second, and can end the connection.
    pub(super) fn write_all(&self, mut attached: Attached, mut check: impl FnMut() -> io::Result<()>) -> WriteEnd {
        let (mut urgent, mut bulk) = (Vec::new(), Vec::new());
        let (mut timeout, mut announced) = (PING_AFTER, Level(0));
        let error = loop {
            if let Err(error) = check() {
                break error;
            }
            timeout = match self.shared.take(attached.serial, [&mut urgent, &mut bulk], timeout) {
                Taken::Frames => (timeout * 2).min(PING_AFTER),
                Taken::Suspect => PROBE_AFTER,
                Taken::Replaced => return WriteEnd::Replaced,
                Taken::Stopped => return WriteEnd::Stopped,
            };
            if let Err(error) =
                attached.socket.probe().and_then(|()| self.announce_level(&mut attached, &mut announced))
            {
                // Frames written now would be lost silently.
                self.report_unsent(&urgent);
                self.report_unsent(&bulk);
                break error;
            }
            if urgent.is_empty() && bulk.is_empty() {
                frame::write(&mut urgent, FrameKind::Ping, |_| ());
            }
            if let Err(error) = self.write(&mut attached.socket, &mut urgent, &bulk) {
                break error;
            }
            bulk.clear();
            bulk.shrink_to(RETAINED_BYTES_MAX);
        };
        if !self.disconnect(Some(attached.serial)) {
            self.report_loss();
        } else if let Some(peer_metrics) = self.connection_metrics() {
            peer_metrics.active.set(0.0);
            peer_metrics.disconnected.increment(1);
        }
        WriteEnd::Failed(error)
    }

    /// Reports the end of the connection with this serial, or with `None` a failed dial, and drops the queued frames.
    /// Returns false and does nothing if another connection carries the queue.
    pub(super) fn disconnect(&self, serial: Option<u64>) -> bool {
        let mut queue = self.shared.queue.lock();
        if queue.serial() != serial {
            return false;
        }
        queue.connection = None;
        let queued = [std::mem::take(&mut queue.urgent), std::mem::take(&mut queue.bulk)];
        drop(queue);
        // etcd counts each message that it can't send. Alerts check whether the counter grows.
        if let Some(peer_metrics) = self.shared.peer_metrics.get() {
            peer_metrics.sent_failures.increment(1);
        }
        queued.iter().for_each(|frames| self.report_unsent(frames));
        self.report_loss();
        true
    }

    fn report_loss(&self) {
        match self.params.hello.stream {
            PeerStream::Messages => self.handler.unreachable(self.params.hello.to),
            // Raft messages use another connection.
            PeerStream::Requests | PeerStream::Snapshot => self.handler.requests_lost(self.params.hello.to),
        }
    }

    /// The peer's metrics, on the one stream that reports whether the peer is connected.
    fn connection_metrics(&self) -> Option<&metrics::PeerMetrics> {
        self.shared.peer_metrics.get().filter(|_| self.params.hello.stream == PeerStream::Messages)
    }

    /// Sends the peer the cluster's feature level, if that is above `announced`. This precedes every entry of that
    /// level, so a member that joins raises its fence before it stores one. Fails if the peer does not know the level.
    fn announce_level(&self, attached: &mut Attached, announced: &mut Level) -> io::Result<()> {
        let level = self.params.members.level();
        if level <= *announced {
            return Ok(());
        }
        handshake::check_level(self.params.hello.to, attached.level_max, level).map_err(io::Error::other)?;
        let mut bytes = Vec::new();
        frame::write(&mut bytes, FrameKind::Level, |out| out.extend(level.0.to_le_bytes()));
        *announced = level;
        attached.socket.write_all(&bytes)
    }

    /// Writes both buffers, and inserts newly queued urgent frames between bulk frames. Returns requests as unsent if
    /// the connection is too slow: their waiters may have timed out, and they would still be executed.
    fn write(&self, connection: &mut PeerSocket, urgent: &mut Vec<u8>, mut bulk: &[u8]) -> io::Result<()> {
        let begun = now();
        loop {
            if self.params.hello.stream == PeerStream::Requests && begun.elapsed() > REQUEST_WRITE_TIMEOUT {
                self.report_unsent(std::mem::take(&mut bulk));
            }
            let chunk;
            (chunk, bulk) = bulk.split_at(frame::whole_frames_len(bulk, BULK_BYTES));
            if let Err(error) = connection.write_all(urgent).and_then(|()| connection.write_all(chunk)) {
                // How much of that write arrived is unknown. The rest was certainly not sent.
                self.report_unsent(bulk);
                return Err(error);
            }
            if let Some(peer_metrics) = self.shared.peer_metrics.get() {
                peer_metrics.sent_bytes.increment((urgent.len() + chunk.len()) as u64);
            }
            urgent.clear();
            urgent.shrink_to(RETAINED_BYTES_MAX);
            if bulk.is_empty() {
                return Ok(());
            }
            std::mem::swap(&mut self.shared.queue.lock().urgent, urgent);
        }
    }

    /// Reports frames that were never written.
    fn report_unsent(&self, frames: &[u8]) {
        let mut reader = FrameReader::new(frames);
        while let Ok((kind, payload)) = reader.next() {
            self.handler.unsent(self.params.hello.to, kind, payload);
        }
    }
}
