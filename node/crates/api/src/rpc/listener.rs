//! A listener on a port or on a unix socket. Both give out connections of one type: reading and writing are the same system
//! calls on both, so that nobody behind needs to know.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FileType, lstat, unlink};
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// How long a connection may be silent before the system asks whether the client is still there, as Go does for etcd.
const ALIVE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
}

/// The file of a unix socket, which goes with its listener.
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Somebody may have removed it.
        unlink(&self.0).ok();
    }
}

/// Has the system ask whether a silent client is still there.
fn watch_over(socket: &TcpStream) -> rustix::io::Result<()> {
    set_tcp_keepidle(socket, ALIVE_INTERVAL)?;
    set_tcp_keepintvl(socket, ALIVE_INTERVAL)?;
    set_socket_keepalive(socket, true)
}

impl Listener {
    /// Listens on a unix socket. The file of a process that was killed is replaced.
    ///
    /// # Errors
    /// When a process listens there, or something else is there.
    pub(super) fn on_file(path: &Path) -> io::Result<Listener> {
        if lstat(path).is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Socket) {
            if UnixStream::connect(path).is_ok() {
                return Err(ErrorKind::AddrInUse.into());
            }
            unlink(path)?;
        }
        let listener = UnixListener::bind(path)?;
        Ok(Listener::Unix(listener, SocketFile(path.to_owned())))
    }

    /// The next connection, and where it comes from.
    pub(super) async fn accept(&self) -> io::Result<(std::net::TcpStream, SocketAddr)> {
        match self {
            Listener::Tcp(listener) => {
                let (socket, address) = listener.accept().await?;
                // One that its client has closed already ends with the first read.
                socket.set_nodelay(true).ok();
                // A client whose machine is gone says nothing of it.
                watch_over(&socket).ok();
                // A caller by IPv4 may have an address of IPv6 here.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                Ok((socket.into_std()?, address))
            }
            Listener::Unix(listener, _) => {
                let socket = OwnedFd::from(listener.accept().await?.0.into_std()?);
                // Clients on this machine have no address. This one tells them apart.
                let number = u16::try_from(socket.as_raw_fd()).unwrap_or(u16::MAX);
                Ok((socket.into(), SocketAddr::from(([0, 0, 0, 0], number))))
            }
        }
    }

    /// Where it listens, for people.
    pub(super) fn address(&self) -> io::Result<String> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().map(|address| address.to_string()),
            Listener::Unix(_, SocketFile(path)) => Ok(path.display().to_string()),
        }
    }
}
