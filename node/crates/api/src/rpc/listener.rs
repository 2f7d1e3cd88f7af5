//! A listener on a TCP port or a unix socket. Both yield a `TcpStream`: reads and writes are the same system calls, so
//! the code behind it needs no second type.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_net::tls::TlsCredentials;
use rustix::fs::{FileType, lstat, unlink};
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// The idle time and interval of TCP keepalive, as Go sets them for etcd.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The kind of caller that a listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ListenerRole {
    /// gRPC and HTTP endpoints on one port, distinguished by the protocol.
    Client,
    /// Only gRPC, when the HTTP endpoints have their own port.
    Grpc,
    /// Only the HTTP endpoints for clients.
    ClientHttp,
    /// Only metrics and health.
    Metrics,
    /// The peer transport, and the HTTP endpoints for peers.
    Peer,
}

impl ListenerRole {
    pub(super) fn serves_clients(self) -> bool {
        matches!(self, Self::Client | Self::Grpc | Self::ClientHttp)
    }
}

#[derive(Clone)]
pub(super) struct ListenEndpoint {
    pub(super) role: ListenerRole,
    pub(super) allows_plain: bool,
    /// The TLS credentials. `None` if the listener is plaintext only.
    pub(super) credentials: Option<TlsCredentials>,
}

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
}

/// The file of a unix socket, which is removed on drop.
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // It may be gone already.
        unlink(&self.0).ok();
    }
}

fn enable_keepalive(socket: &TcpStream) -> rustix::io::Result<()> {
    set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    set_socket_keepalive(socket, true)
}

impl Listener {
    /// Listens on a unix socket. A stale socket file is replaced.
    ///
    /// # Errors
    /// When a process listens there, or the path is not a socket.
    pub(super) fn bind_unix(path: &Path) -> io::Result<Self> {
        if lstat(path).is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Socket) {
            if UnixStream::connect(path).is_ok() {
                return Err(ErrorKind::AddrInUse.into());
            }
            unlink(path)?;
        }
        let listener = UnixListener::bind(path)?;
        Ok(Self::Unix(listener, SocketFile(path.to_owned())))
    }

    /// The next connection, and where it comes from.
    pub(super) async fn accept(&self) -> io::Result<(std::net::TcpStream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (socket, address) = listener.accept().await?;
                // Fails only if the client has closed the connection, which the first read detects.
                socket.set_nodelay(true).ok();
                // Detects a client whose machine has died.
                enable_keepalive(&socket).ok();
                // On a dual-stack socket, an IPv4 client has an IPv4-mapped address.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                Ok((socket.into_std()?, address))
            }
            Self::Unix(listener, _) => {
                let socket = OwnedFd::from(listener.accept().await?.0.into_std()?);
                // Unix socket clients have no address. The descriptor number serves as a port to distinguish them.
                let number = u16::try_from(socket.as_raw_fd()).unwrap_or(u16::MAX);
                Ok((socket.into(), SocketAddr::from(([0, 0, 0, 0], number))))
            }
        }
    }

    /// The listening address, for log lines.
    pub(super) fn address(&self) -> io::Result<String> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(|address| address.to_string()),
            Self::Unix(_, SocketFile(path)) => Ok(path.display().to_string()),
        }
    }
}
