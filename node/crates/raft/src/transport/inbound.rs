//! Inbound peer connections: the handshake, its checks, and the read loop.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kuorum_base::warn;
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use super::conversation::Conversation;
use super::frame::{self, FRAME_BYTES_MAX, Kind, Reader};
use super::hello::{self, GREETING_BYTES_MAX, Hello, MAGIC, Reason, Stream};
use super::socket::{Closer, Socket};
use super::{DEAD_AFTER, Inlet, Inner, Peers};

/// Connections that may wait for their handshake: fewer than the peer URL accepts. A silent one is closed after
/// [`GREETING_TIMEOUT`], or when this many newer ones have come.
const GREETINGS_MAX: usize = 12;
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest frame from a guest: several appends. A larger one ends the connection. By the next connection, a new member's log
/// lists the leader.
const GUEST_FRAME_BYTES_MAX: usize = 8 << 20;

/// The inbound connections. Each peer has one for each stream, and a newer one closes the older.
pub(super) struct Inbound {
    // A lock, because connections come and go on their own threads. It is held only for map operations.
    open: Mutex<Open>,
    /// The transport, which knows the members and dials them.
    peers: Weak<Inner>,
    inlet: Arc<dyn Inlet>,
}

#[derive(Default)]
struct Open {
    /// The connections in their handshake, oldest first.
    greeting: VecDeque<(u64, Closer)>,
    serial: u64,
    streams: HashMap<(MemberId, Stream), (u64, Closer)>,
    stopping: bool,
}

impl Open {
    /// Takes a handshake slot for a connection. If none is free, closes the oldest pending one.
    fn begin_greeting(&mut self, connection: &Socket) -> Option<u64> {
        if self.stopping {
            return None;
        }
        if self.greeting.len() >= GREETINGS_MAX
            && let Some((_, silent)) = self.greeting.pop_front()
        {
            silent.close();
        }
        self.serial += 1;
        self.greeting.push_back((self.serial, connection.closer()));
        Some(self.serial)
    }

    fn end_greeting(&mut self, serial: u64) {
        self.greeting.retain(|(other, _)| *other != serial);
    }
}

impl Inbound {
    pub(super) fn new(peers: Weak<Inner>, inlet: Arc<dyn Inlet>) -> Inbound {
        Inbound { open: Mutex::default(), peers, inlet }
    }

    /// Serves a connection that begins with [`MAGIC`], on a thread of its own. `guest` is dropped when it ends.
    pub(super) fn accept(self: &Arc<Inbound>, connection: Socket, guest: impl Send + 'static) {
        let Some(serial) = self.open.lock().begin_greeting(&connection) else { return };
        let inbound = Arc::clone(self);
        let thread = std::thread::Builder::new().name("peer-in".into()).spawn(move || {
            let greeted = inbound.greet(connection);
            inbound.open.lock().end_greeting(serial);
            match greeted {
                Ok(Some((connection, hello))) => inbound.serve(connection, &hello),
                Ok(None) => {}
                Err(error) => warn!("a connection to the peer URL failed its handshake", error = error.to_string()),
            }
            drop(guest);
        });
        if let Err(error) = thread {
            self.open.lock().end_greeting(serial);
            warn!("can't start a thread for a peer connection", error = error.to_string());
        }
    }

    /// Ends every connection of a member, or of all.
    pub(super) fn end(&self, member: Option<MemberId>) {
        let mut open = self.open.lock();
        open.stopping |= member.is_none();
        for ((from, _), (_, connection)) in &open.streams {
            if member.is_none_or(|member| member == *from) {
                connection.close();
            }
        }
    }

    /// Reads and answers the handshake. `None` if it was refused.
    fn greet(&self, mut socket: Socket) -> io::Result<Option<(Reader<Socket>, Hello)>> {
        socket.set_hurry(Some(GREETING_TIMEOUT));
        socket.set_write_patience(GREETING_TIMEOUT)?;
        let mut magic = [0; MAGIC.len()];
        socket.read_exact(&mut magic)?;
        let mut reader = Reader::new(socket);
        reader.frame_bytes_max = GREETING_BYTES_MAX;
        let (kind, payload) = reader.next()?;
        let checked = match kind {
            Kind::Hello => Hello::decode(payload).and_then(|hello| self.peers()?.admit(&hello).map(|()| hello)),
            _ => Err((Reason::Protocol, "the first frame is no greeting".to_owned())),
        };
        let mut answer = Vec::new();
        match &checked {
            Ok(_) => frame::write(&mut answer, Kind::Welcome, |_| ()),
            Err((reason, sentence)) => {
                frame::write(&mut answer, Kind::Refused, |out| hello::encode_refusal(*reason, sentence, out));
            }
        }
        reader.source().write_all(&answer)?;
        match checked {
            Ok(hello) => {
                reader.frame_bytes_max = FRAME_BYTES_MAX;
                reader.source().set_hurry(None);
                Ok(Some((reader, hello)))
            }
            Err((_, sentence)) => {
                warn!("refused a connection on the peer URL", reason = sentence);
                Ok(None)
            }
        }
    }

    fn peers(&self) -> Result<Peers, (Reason, String)> {
        self.peers.upgrade().map(Peers).ok_or_else(|| (Reason::Protocol, "this member stops".to_owned()))
    }

    fn serve(&self, mut connection: Reader<Socket>, hello: &Hello) {
        let name = (hello.from, hello.stream);
        let Ok(peers) = self.peers() else { return };
        let serial = {
            let mut open = self.open.lock();
            if open.stopping {
                return;
            }
            open.serial += 1;
            let serial = open.serial;
            if let Some((_, older)) = open.streams.insert(name, (serial, connection.source().closer())) {
                older.close();
            }
            // Under the lock, because the end of an older connection may have just dropped the peer's links.
            peers.meet(hello);
            serial
        };
        let ended = match hello.stream {
            Stream::Snapshot => {
                let is_with_member = peers.counts(hello.from).is_some();
                self.inlet.converse(hello.from, Conversation::new(connection, is_with_member));
                "the transfer is over".to_owned()
            }
            Stream::Messages => self.read_all(&peers, connection, hello),
            Stream::Requests => {
                let ended = self.read_all(&peers, connection, hello);
                self.inlet.unheard(hello.from);
                ended
            }
        };
        let mut open = self.open.lock();
        if open.streams.get(&name).is_some_and(|(current, _)| *current == serial) {
            open.streams.remove(&name);
            let is_last = !open.streams.keys().any(|(from, _)| *from == hello.from);
            peers.caller_left(hello.from, is_last);
        }
        let stopping = open.stopping;
        drop(open);
        if !stopping && hello.stream != Stream::Snapshot {
            warn!(
                "lost TCP streaming connection with remote peer",
                "remote-peer-id" = hello.from.to_string(),
                stream = format!("{:?}", hello.stream),
                error = ended
            );
        }
    }

    fn read_all(&self, peers: &Peers, mut reader: Reader<Socket>, hello: &Hello) -> String {
        if let Err(error) = reader.source().set_read_patience(DEAD_AFTER) {
            return error.to_string();
        }
        // `None` while the peer is not a known member.
        let mut received = None;
        let mut is_known = false;
        loop {
            if received.is_none() {
                received = peers.counts(hello.from);
                reader.frame_bytes_max = if received.is_some() { FRAME_BYTES_MAX } else { GUEST_FRAME_BYTES_MAX };
            }
            let next = reader.next();
            if let (Ok((_, payload)), Some(received)) = (&next, &received) {
                received.received_bytes.increment(payload.len() as u64);
            }
            if !is_known {
                match peers.look_again(hello) {
                    Ok(known) => is_known = known,
                    Err(sentence) => return sentence,
                }
            }
            let taken = match next {
                Ok((Kind::Ping, _)) => Ok(()),
                Ok((kind, payload)) => self.inlet.frame(hello.from, kind, payload),
                Err(error) => {
                    if let Some(received) = &received {
                        received.received_failures.increment(1);
                    }
                    return error.to_string();
                }
            };
            if let Err(words) = taken {
                return words;
            }
        }
    }
}
