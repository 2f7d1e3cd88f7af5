//! Dials a peer: resolves its URL, connects, sets up TLS, and performs the handshake.

use std::fmt::{self, Display};
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use kuorum_config::{Scheme, Url};
use kuorum_net::tls::Credentials;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl, set_tcp_user_timeout};
use rustls::pki_types::ServerName;
use socket2::{Domain, Type};

use super::DEAD_AFTER;
use super::frame::{self, Kind, Reader};
use super::hello::{self, Hello, MAGIC, Reason};
use super::socket::Socket;

/// The timeout of connecting, and of each read until the handshake is complete.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The TCP keepalive interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The handshake message for a peer, and the TLS credentials.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) hello: Hello,
    pub(super) credentials: Credentials,
}

/// A resolved peer URL.
#[derive(Clone)]
pub(super) struct Place {
    address: Address,
    /// The name that the peer's certificate must carry. `None` for a connection without TLS.
    host: Option<ServerName<'static>>,
}

#[derive(Clone)]
enum Address {
    Network(SocketAddr),
    /// The file of a unix socket.
    File(PathBuf),
}

/// Why dialling failed.
pub(super) enum Failure {
    Io(String),
    /// Nothing listens at the address, or the other side closed the connection without a response.
    Nobody(String),
    Refused(Reason, String),
}

impl Failure {
    fn new(name: &dyn Display, error: &io::Error) -> Failure {
        let words = format!("{name}: {error}");
        match error.kind() {
            io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof
            // The file of a unix socket is removed when its process exits.
            | io::ErrorKind::NotFound => Failure::Nobody(words),
            _ => Failure::Io(words),
        }
    }
}

impl Place {
    /// Resolves a URL. A host name may have several addresses, of which one is served.
    fn find(url: &str, credentials: &Credentials) -> Result<Vec<Place>, String> {
        let parsed = Url::parse(url)?;
        let host = match parsed.scheme() {
            Scheme::Http | Scheme::Unix => None,
            Scheme::Https | Scheme::Unixs => Some(credentials.name_at(&parsed)?),
        };
        if let Scheme::Unix | Scheme::Unixs = parsed.scheme() {
            return Ok(vec![Place { address: Address::File(parsed.host().into()), host }]);
        }
        let addresses = (parsed.host(), parsed.port()).to_socket_addrs().map_err(|error| error.to_string())?;
        Ok(addresses.map(|address| Place { address: Address::Network(address), host: host.clone() }).collect())
    }
}

impl Address {
    /// `from` is the local address to bind, if any.
    fn connect(&self, from: Option<IpAddr>) -> io::Result<TcpStream> {
        let address = match self {
            Address::Network(address) => address,
            // Reads and writes are the same system calls on TCP and unix sockets.
            Address::File(path) => return Ok(OwnedFd::from(UnixStream::connect(path)?).into()),
        };
        let socket = socket2::Socket::new(Domain::for_address(*address), Type::STREAM, None)?;
        if let Some(from) = from.filter(|from| from.is_ipv4() == address.is_ipv4()) {
            socket.bind(&SocketAddr::new(from, 0).into())?;
        }
        socket.connect_timeout(&(*address).into(), DIAL_TIMEOUT)?;
        let connection = TcpStream::from(socket);
        connection.set_nodelay(true)?;
        // A network that drops all packets fails no write. Without this timeout the connection would look alive for a quarter of
        // an hour, and recover only a minute after the network.
        let dead_after_ms = u32::try_from(DEAD_AFTER.as_millis()).expect("seconds fit");
        set_tcp_user_timeout(&connection, dead_after_ms)?;
        // A side that waits for a response writes nothing, so only keepalives detect that the peer has lost power.
        set_socket_keepalive(&connection, true)?;
        set_tcp_keepidle(&connection, KEEPALIVE_INTERVAL)?;
        set_tcp_keepintvl(&connection, KEEPALIVE_INTERVAL)?;
        Ok(connection)
    }
}

impl Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Network(address) => address.fmt(f),
            Address::File(path) => path.display().fmt(f),
        }
    }
}

impl Call {
    /// Dials a URL. Returns the connection and the address that answered.
    pub(super) fn url(&self, url: &str) -> Result<(Reader<Socket>, Place), Failure> {
        let failure = |words: String| Failure::Io(format!("{url}: {words}"));
        let places = Place::find(url, &self.credentials).map_err(failure)?;
        let mut first = None;
        for place in places {
            match self.greet(&place, &url) {
                Ok(connection) => return Ok((connection, place)),
                // A peer answered, so the other addresses are not tried.
                Err(refused @ Failure::Refused(..)) => return Err(refused),
                Err(failure) => drop(first.get_or_insert(failure)),
            }
        }
        Err(first.unwrap_or_else(|| failure("the host has no address".to_owned())))
    }

    /// Dials an address that answered before.
    pub(super) fn place(&self, place: &Place) -> Result<Reader<Socket>, Failure> {
        self.greet(place, &place.address)
    }

    /// Connects and performs the handshake. Errors call the address `name`.
    fn greet(&self, place: &Place, name: &dyn Display) -> Result<Reader<Socket>, Failure> {
        let io = |error: io::Error| Failure::new(name, &error);
        let connection = place.address.connect(self.credentials.calls_from()).map_err(io)?;
        connection.set_read_timeout(Some(DIAL_TIMEOUT)).map_err(io)?;
        connection.set_write_timeout(Some(DEAD_AFTER)).map_err(io)?;
        let socket = match &place.host {
            None => Socket::from(connection),
            Some(host) => Socket::secured(connection, &self.credentials, host.clone()).map_err(io)?,
        };
        let mut bytes = MAGIC.to_vec();
        frame::write(&mut bytes, Kind::Hello, |out| self.hello.encode(out));
        let mut connection = Reader::new(socket);
        connection.source().write_all(&bytes).map_err(io)?;
        match connection.next().map_err(io)? {
            (Kind::Welcome, _) => Ok(connection),
            (Kind::Refused, words) => {
                let (reason, sentence) = hello::decode_refusal(words);
                Err(Failure::Refused(reason, sentence))
            }
            _ => Err(Failure::Io(format!("{name}: no member answers there"))),
        }
    }
}
