//! Dials a peer: resolves its URL, connects, sets up TLS, and performs the handshake.

use std::fmt::{self, Display};
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use kuorum_config::{Scheme, Url};
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::Members;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl, set_tcp_user_timeout};
use rustls::pki_types::ServerName;
use socket2::{Domain, Type};

use super::IO_TIMEOUT;
use super::frame::{self, FrameKind, FrameReader};
use super::handshake::{self, Handshake, MAGIC, RefusalReason, Welcome};
use super::socket::PeerSocket;

/// The timeout of connecting, and of each read until the handshake is complete.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The handshake message for a peer, and the TLS credentials.
#[derive(Clone)]
pub(super) struct DialParams {
    pub(super) hello: Handshake,
    pub(super) credentials: TlsCredentials,
    /// The source of the cluster's feature level.
    pub(super) members: Members,
}

/// A connection whose handshake is complete.
pub(super) struct Dialed {
    pub(super) connection: FrameReader<PeerSocket>,
    pub(super) welcome: Welcome,
}

/// A peer that takes offers, at the address that this member is connected to.
#[derive(Clone)]
pub(super) struct OfferTarget {
    pub(super) params: DialParams,
    pub(super) peer: ResolvedPeer,
}

#[derive(Clone)]
pub(super) struct ResolvedPeer {
    address: PeerAddress,
    /// The name that the peer's certificate must carry. `None` for a connection without TLS.
    host: Option<ServerName<'static>>,
}

#[derive(Clone)]
enum PeerAddress {
    Network(SocketAddr),
    /// The file of a unix socket.
    File(PathBuf),
}

pub(super) enum DialError {
    Io(String),
    /// Nothing listens at the address, or the other side closed the connection without a response.
    NotListening(String),
    Refused(RefusalReason, String),
}

impl DialError {
    fn new(name: &dyn Display, error: &io::Error) -> Self {
        let text = format!("{name}: {error}");
        match error.kind() {
            io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof
            // The file of a unix socket is removed when its process exits.
            | io::ErrorKind::NotFound => Self::NotListening(text),
            _ => Self::Io(text),
        }
    }
}

impl From<DialError> for io::Error {
    fn from(error: DialError) -> Self {
        let (DialError::Io(text) | DialError::NotListening(text) | DialError::Refused(_, text)) = error;
        Self::other(text)
    }
}

impl OfferTarget {
    /// Connects, and offers the connection. The peer's handshake follows, unless it declines.
    pub(super) fn offer(&self) -> io::Result<PeerSocket> {
        let mut socket = self.params.connect(&self.peer)?;
        socket.write_all(&self.params.first_bytes(FrameKind::Offer))?;
        Ok(socket)
    }
}

impl ResolvedPeer {
    /// Resolves a URL. A host name may have several addresses, of which one is served.
    fn resolve(url: &str, credentials: &TlsCredentials) -> anyhow::Result<Vec<Self>> {
        let parsed = Url::parse(url).map_err(anyhow::Error::msg)?;
        let host = match parsed.scheme() {
            Scheme::Http | Scheme::Unix => None,
            Scheme::Https | Scheme::Unixs => Some(credentials.server_name(&parsed)?),
        };
        if let Scheme::Unix | Scheme::Unixs = parsed.scheme() {
            return Ok(vec![Self { address: PeerAddress::File(parsed.host().into()), host }]);
        }
        let addresses = (parsed.host(), parsed.port()).to_socket_addrs()?;
        Ok(addresses.map(|address| Self { address: PeerAddress::Network(address), host: host.clone() }).collect())
    }
}

impl PeerAddress {
    /// `from` is the local address to bind, if any.
    fn connect(&self, from: Option<IpAddr>) -> io::Result<TcpStream> {
        let address = match self {
            Self::Network(address) => address,
            // Reads and writes are the same system calls on TCP and unix sockets.
            Self::File(path) => return Ok(OwnedFd::from(UnixStream::connect(path)?).into()),
        };
        let socket = socket2::Socket::new(Domain::for_address(*address), Type::STREAM, None)?;
        if let Some(from) = from.filter(|from| from.is_ipv4() == address.is_ipv4()) {
            socket.bind(&SocketAddr::new(from, 0).into())?;
        }
        socket.connect_timeout(&(*address).into(), DIAL_TIMEOUT)?;
        let connection = TcpStream::from(socket);
        connection.set_nodelay(true)?;
        // A network that drops all packets fails no write. Without this timeout the connection would look alive for a
        // quarter of an hour, and recover only a minute after the network.
        let dead_after_ms = u32::try_from(IO_TIMEOUT.as_millis()).expect("seconds fit");
        set_tcp_user_timeout(&connection, dead_after_ms)?;
        // A side that waits for a response writes nothing, so only keepalives detect that the peer has lost power.
        set_socket_keepalive(&connection, true)?;
        set_tcp_keepidle(&connection, KEEPALIVE_INTERVAL)?;
        set_tcp_keepintvl(&connection, KEEPALIVE_INTERVAL)?;
        Ok(connection)
    }
}

impl Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(address) => address.fmt(f),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

impl DialParams {
    /// Returns the address that answered too.
    pub(super) fn dial_url(&self, url: &str) -> Result<(Dialed, ResolvedPeer), DialError> {
        let failure = |text: String| DialError::Io(format!("{url}: {text}"));
        let peers = ResolvedPeer::resolve(url, &self.credentials).map_err(|error| failure(error.to_string()))?;
        let mut first = None;
        for peer in peers {
            match self.dial(&peer, &url) {
                Ok(dialed) => return Ok((dialed, peer)),
                // A peer answered, so the other addresses are not tried.
                Err(refused @ DialError::Refused(..)) => return Err(refused),
                Err(failure) => drop(first.get_or_insert(failure)),
            }
        }
        Err(first.unwrap_or_else(|| failure("the host has no address".to_owned())))
    }

    /// Dials an address that answered before.
    pub(super) fn dial_resolved(&self, peer: &ResolvedPeer) -> Result<Dialed, DialError> {
        self.dial(peer, &peer.address)
    }

    /// Connects and performs the handshake. Errors call the address `name`.
    fn dial(&self, peer: &ResolvedPeer, name: &dyn Display) -> Result<Dialed, DialError> {
        self.greet(self.connect(peer).map_err(|error| DialError::new(name, &error))?, name)
    }

    fn connect(&self, peer: &ResolvedPeer) -> io::Result<PeerSocket> {
        let connection = peer.address.connect(self.credentials.local_address())?;
        connection.set_read_timeout(Some(DIAL_TIMEOUT))?;
        connection.set_write_timeout(Some(IO_TIMEOUT))?;
        match &peer.host {
            None => Ok(PeerSocket::from(connection)),
            Some(host) => PeerSocket::connect_tls(connection, &self.credentials, host.clone()),
        }
    }

    fn first_bytes(&self, kind: FrameKind) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        frame::write(&mut bytes, kind, |out| self.hello.encode(out));
        bytes
    }

    /// Performs the handshake on a connection that this member has dialled, or that the peer has offered.
    pub(super) fn greet(&self, mut socket: PeerSocket, name: &dyn Display) -> Result<Dialed, DialError> {
        let io = |error: io::Error| DialError::new(name, &error);
        socket.set_read_timeout(DIAL_TIMEOUT).map_err(io)?;
        socket.write_all(&self.first_bytes(FrameKind::Hello)).map_err(io)?;
        let mut connection = FrameReader::new(socket);
        // The other side has not proved anything yet.
        connection.frame_bytes_max = handshake::HANDSHAKE_BYTES_MAX;
        match connection.next().map_err(io)? {
            (FrameKind::Welcome, payload) => {
                let welcome = Welcome::decode(payload);
                handshake::check_level(self.hello.to, welcome.level_max.unwrap_or_default(), self.members.level())
                    .map_err(|detail| DialError::Refused(RefusalReason::Protocol, detail))?;
                connection.frame_bytes_max = frame::FRAME_BYTES_MAX;
                Ok(Dialed { connection, welcome })
            }
            (FrameKind::Refused, text) => {
                let (reason, detail) = handshake::decode_refusal(text);
                Err(DialError::Refused(reason, detail))
            }
            _ => Err(DialError::Io(format!("{name}: no member answers there"))),
        }
    }
}
