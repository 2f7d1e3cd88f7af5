//! Inbound peer connections: the handshake, its checks, and the read loop. A connection that this member has
//! [offered](super::route) counts as inbound too, since the peer makes the handshake and writes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam_channel::Receiver;
use kuorum_base::{debug, warn};
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use super::dial::OfferTarget;
use super::frame::{self, FRAME_BYTES_MAX, FrameKind, FrameReader};
use super::handshake::{self, HANDSHAKE_BYTES_MAX, Handshake, MAGIC, PeerStream, RefusalReason, Welcome};
use super::route::Route;
use super::socket::{PeerSocket, SocketCloser};
use super::transfer::TransferConnection;
use super::{IO_TIMEOUT, PeerHandler, Peers, PeersInner};

/// Connections that may wait for their handshake: fewer than the peer URL accepts. A silent one is closed after
/// [`HANDSHAKE_TIMEOUT`], or when this many newer ones have come.
const HANDSHAKES_MAX: usize = 12;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest frame from a guest: several appends. A larger one ends the connection. By the next connection, a new
/// member's log lists the leader.
const GUEST_FRAME_BYTES_MAX: usize = 8 << 20;
/// How long a direct connection waits for the rest of the reversed one that it replaces. The peer closes that after one
/// batch.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The inbound connections. Each peer has one for each stream, and a newer one closes the older.
pub(super) struct InboundConnections {
    // A lock, because connections come and go on their own threads. It is held only for map operations.
    open: Mutex<InboundState>,
    /// The transport, which knows the members and dials them.
    peers: Weak<PeersInner>,
    handler: Arc<dyn PeerHandler>,
}

#[derive(Default)]
struct InboundState {
    /// The connections in their handshake, oldest first.
    handshaking: VecDeque<(u64, SocketCloser)>,
    serial: u64,
    streams: HashMap<(MemberId, PeerStream), InboundStream>,
    /// The offers whose threads run.
    offers: HashSet<(MemberId, PeerStream)>,
    stopping: bool,
}

struct InboundStream {
    serial: u64,
    route: Route,
    closer: SocketCloser,
    /// Disconnects when the last frame has been handled.
    ended: Receiver<()>,
}

/// A connection whose first frame has passed the checks.
enum Accepted {
    /// The peer writes to it.
    Stream(FrameReader<PeerSocket>, Handshake),
    /// The peer offers it to this member.
    Offer(PeerSocket, Handshake),
}

impl InboundState {
    /// Takes a handshake slot for a connection. If none is free, closes the oldest pending one.
    fn begin_handshake(&mut self, connection: &PeerSocket) -> Option<u64> {
        if self.stopping {
            return None;
        }
        if self.handshaking.len() >= HANDSHAKES_MAX
            && let Some((_, silent)) = self.handshaking.pop_front()
        {
            silent.close();
        }
        self.serial += 1;
        self.handshaking.push_back((self.serial, connection.closer()));
        Some(self.serial)
    }

    fn end_handshake(&mut self, serial: u64) {
        self.handshaking.retain(|(other, _)| *other != serial);
    }
}

impl InboundConnections {
    pub(super) fn new(peers: Weak<PeersInner>, handler: Arc<dyn PeerHandler>) -> Self {
        Self { open: Mutex::default(), peers, handler }
    }

    /// Serves a connection that begins with [`MAGIC`], on a thread of its own. `permit` is dropped when it ends.
    pub(super) fn accept(self: &Arc<Self>, connection: PeerSocket, permit: impl Send + 'static) {
        let Some(serial) = self.open.lock().begin_handshake(&connection) else { return };
        let inbound = Arc::clone(self);
        let thread = std::thread::Builder::new().name("peer-in".into()).spawn(move || {
            let accepted = inbound.handshake(connection);
            inbound.open.lock().end_handshake(serial);
            match accepted {
                Ok(Some(Accepted::Stream(connection, hello))) => inbound.serve(connection, &hello, Route::Direct),
                Ok(Some(Accepted::Offer(socket, hello))) => {
                    if let Some(writer) = inbound.peers().ok().and_then(|peers| peers.writer_for(&hello)) {
                        writer.take_offer(socket, hello.stream);
                    }
                }
                Ok(None) => {}
                Err(error) => warn!("a connection to the peer URL failed its handshake", error = error.to_string()),
            }
            drop(permit);
        });
        if let Err(error) = thread {
            self.open.lock().end_handshake(serial);
            warn!("can't start a thread for a peer connection", error = error.to_string());
        }
    }

    /// Offers a peer a connection and serves it, on a thread of its own. Does nothing while an earlier offer lasts.
    pub(super) fn offer(self: &Arc<Self>, target: OfferTarget) {
        let name = (target.params.hello.to, target.params.hello.stream);
        if !self.open.lock().offers.insert(name) {
            return;
        }
        let inbound = Arc::clone(self);
        let thread = std::thread::Builder::new().name("peer-in".into()).spawn(move || {
            match target.offer().and_then(|socket| inbound.handshake(socket)) {
                Ok(Some(Accepted::Stream(connection, hello))) if (hello.from, hello.stream) == name => {
                    inbound.serve(connection, &hello, Route::Reversed);
                }
                Ok(_) => {}
                // The peer declines while it has a connection of its own.
                Err(error) => debug!("a peer has not taken an offered connection", error = error.to_string()),
            }
            inbound.open.lock().offers.remove(&name);
        });
        if let Err(error) = thread {
            self.open.lock().offers.remove(&name);
            warn!("can't start a thread for a peer connection", error = error.to_string());
        }
    }

    /// The route of a peer's connection to this member. `None` if it has none.
    pub(super) fn route_from(&self, member: MemberId, stream: PeerStream) -> Option<Route> {
        self.open.lock().streams.get(&(member, stream)).map(|stream| stream.route)
    }

    /// Whether no peer is connected to this member.
    pub(super) fn is_empty(&self) -> bool {
        self.open.lock().streams.is_empty()
    }

    /// Ends every connection of a member, or of all.
    pub(super) fn close(&self, member: Option<MemberId>) {
        let mut open = self.open.lock();
        open.stopping |= member.is_none();
        for ((from, _), stream) in &open.streams {
            if member.is_none_or(|member| member == *from) {
                stream.closer.close();
            }
        }
    }

    /// Reads and answers the handshake. `None` if it was refused.
    fn handshake(&self, socket: PeerSocket) -> io::Result<Option<Accepted>> {
        let mut reader = begin_handshake(socket)?;
        let (kind, payload) = reader.next()?;
        let checked = match kind {
            FrameKind::Hello | FrameKind::Offer => Handshake::decode(payload).and_then(|hello| {
                let peers = self.peers()?;
                peers.admit(&hello).map(|()| (hello, peers.0.local.fence.level_max()))
            }),
            _ => Err((RefusalReason::Protocol, "the first frame is not a peer handshake".to_owned())),
        };
        let mut response = Vec::new();
        let (hello, level_max) = match checked {
            Ok(checked) => checked,
            Err((reason, detail)) => {
                warn!("refused a connection on the peer URL", reason = detail.as_str());
                frame::write(&mut response, FrameKind::Refused, |out| handshake::encode_refusal(reason, &detail, out));
                return reader.source().write_all(&response).map(|()| None);
            }
        };
        reader.frame_bytes_max = FRAME_BYTES_MAX;
        reader.source().set_deadline(None);
        if kind == FrameKind::Offer {
            return Ok(Some(Accepted::Offer(reader.into_source(), hello)));
        }
        frame::write(&mut response, FrameKind::Welcome, |out| Welcome::encode(level_max, out));
        reader.source().write_all(&response)?;
        Ok(Some(Accepted::Stream(reader, hello)))
    }

    fn peers(&self) -> Result<Peers, (RefusalReason, String)> {
        self.peers.upgrade().map(Peers).ok_or_else(|| (RefusalReason::Protocol, "this member stops".to_owned()))
    }

    fn serve(self: &Arc<Self>, mut connection: FrameReader<PeerSocket>, hello: &Handshake, route: Route) {
        let name = (hello.from, hello.stream);
        let Ok(peers) = self.peers() else { return };
        let (running, ended) = crossbeam_channel::bounded(0);
        let mut open = self.open.lock();
        if open.stopping || !route.replaces(open.streams.get(&name).map(|current| current.route)) {
            return;
        }
        open.serial += 1;
        let serial = open.serial;
        let older =
            open.streams.insert(name, InboundStream { serial, route, closer: connection.source().closer(), ended });
        // Under the lock, because the end of an older connection may have just dropped the peer's links.
        peers.register_inbound(hello);
        drop(open);
        if let Some(older) = older {
            if older.route == Route::Reversed {
                // Nothing is ever sent, so this returns at the end or at the timeout.
                older.ended.recv_timeout(DRAIN_TIMEOUT).ok();
            }
            older.closer.close();
        }
        let ended = match hello.stream {
            PeerStream::Snapshot if peers.report_if_alone(hello) => "this member has no peers".to_owned(),
            PeerStream::Snapshot => {
                let is_member = peers.member_metrics(hello.from).is_some();
                self.handler.receive_snapshot(hello.from, TransferConnection::new(connection, is_member));
                "the snapshot transfer has ended".to_owned()
            }
            PeerStream::Messages => self.read_all(&peers, connection, hello),
            PeerStream::Requests => {
                let ended = self.read_all(&peers, connection, hello);
                self.handler.requests_lost(hello.from);
                ended
            }
        };
        drop(running);
        let mut open = self.open.lock();
        if open.streams.get(&name).is_some_and(|current| current.serial == serial) {
            open.streams.remove(&name);
            let is_last = !open.streams.keys().any(|(from, _)| *from == hello.from);
            peers.inbound_closed(hello.from, is_last);
        }
        let stopping = open.stopping;
        drop(open);
        if !stopping && hello.stream != PeerStream::Snapshot {
            warn!(
                "lost TCP streaming connection with remote peer",
                "remote-peer-id" = hello.from.to_string(),
                stream = format!("{:?}", hello.stream),
                error = ended
            );
        }
    }

    fn read_all(self: &Arc<Self>, peers: &Peers, mut reader: FrameReader<PeerSocket>, hello: &Handshake) -> String {
        if let Err(error) = reader.source().set_read_timeout(IO_TIMEOUT) {
            return error.to_string();
        }
        // `None` while the peer is not a known member.
        let mut received = None;
        let mut is_known = false;
        loop {
            if received.is_none() {
                received = peers.member_metrics(hello.from);
                reader.frame_bytes_max = if received.is_some() { FRAME_BYTES_MAX } else { GUEST_FRAME_BYTES_MAX };
            }
            let next = reader.next();
            if let (Ok((_, payload)), Some(received)) = (&next, &received) {
                received.received_bytes.increment(payload.len() as u64);
            }
            if !is_known {
                match peers.recheck(hello) {
                    Ok(known) => is_known = known,
                    Err(detail) => return detail,
                }
            }
            // The level may have risen since the handshake.
            if let Err(detail) = handshake::check_level(hello.from, hello.level_max, peers.0.members.level()) {
                return detail;
            }
            // A leader of another history would depose this member with its term.
            let is_foreign = received.is_none() && peers.report_if_alone(hello);
            let handled = match next {
                Ok((FrameKind::Message, _)) if is_foreign => Ok(()),
                Ok((FrameKind::Level, payload)) => peers.raise_fence(payload),
                Ok((FrameKind::Ping, _)) => Ok(()),
                Ok((FrameKind::OfferRequest, _)) => {
                    peers.transfer_target(hello.from).into_iter().for_each(|target| self.offer(target));
                    Ok(())
                }
                Ok((kind, payload)) => self.handler.frame(hello.from, kind, payload),
                Err(error) => {
                    if let Some(received) = &received {
                        received.received_failures.increment(1);
                    }
                    return error.to_string();
                }
            };
            if let Err(text) = handled {
                return text;
            }
        }
    }
}

/// Reads who has dialled a member that takes no part in Raft, and closes the connection. Blocks.
pub fn read_caller(socket: PeerSocket) -> Option<Handshake> {
    let mut reader = begin_handshake(socket).ok()?;
    let (FrameKind::Hello | FrameKind::Offer, payload) = reader.next().ok()? else { return None };
    Handshake::decode(payload).ok()
}

/// Reads up to the first frame.
fn begin_handshake(mut socket: PeerSocket) -> io::Result<FrameReader<PeerSocket>> {
    socket.set_deadline(Some(HANDSHAKE_TIMEOUT));
    socket.set_write_timeout(HANDSHAKE_TIMEOUT)?;
    let mut magic = [0; MAGIC.len()];
    socket.read_exact(&mut magic)?;
    let mut reader = FrameReader::new(socket);
    reader.frame_bytes_max = HANDSHAKE_BYTES_MAX;
    Ok(reader)
}
