//! A TCP or TLS connection to a peer. One thread reads and writes it, so nothing is shared. Other threads can only
//! close it, through its [`SocketCloser`].

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_net::tls::{self, TlsCredentials};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::net::sockopt::set_tcp_user_timeout;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, ClientConnection, Connection, Error, ServerConnection};

/// The ALPN name of the peer protocol.
pub const PROTOCOL: &[u8] = b"kuorum";

/// A connection and its one owner.
pub struct PeerSocket {
    tcp: Arc<TcpStream>,
    /// `None` without TLS.
    tls: Option<Box<Connection>>,
    deadline: Option<ReadDeadline>,
}

/// The time allowed for all reads together, and its start.
#[derive(Clone, Copy)]
struct ReadDeadline {
    time: Duration,
    since: Stopwatch,
}

/// Closes a connection from another thread. Running reads and writes fail.
pub(super) struct SocketCloser(Arc<TcpStream>);

impl SocketCloser {
    pub(super) fn close(&self) {
        // An error means that it is closed already.
        self.0.shutdown(Shutdown::Both).ok();
    }
}

impl From<TcpStream> for PeerSocket {
    fn from(tcp: TcpStream) -> Self {
        Self { tcp: Arc::new(tcp), tls: None, deadline: None }
    }
}

impl PeerSocket {
    pub(super) fn closer(&self) -> SocketCloser {
        SocketCloser(Arc::clone(&self.tcp))
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// An inbound connection whose TLS handshake is complete.
    pub fn accepted(tcp: TcpStream, tls: ServerConnection) -> Self {
        Self { tcp: Arc::new(tcp), tls: Some(Box::new(tls.into())), deadline: None }
    }

    /// Performs the TLS handshake on an outbound connection.
    ///
    /// # Errors
    /// When either side does not trust the other's certificate, or the other side is not a Kuorum member.
    pub(super) fn connect_tls(
        tcp: TcpStream,
        credentials: &TlsCredentials,
        host: ServerName<'static>,
    ) -> io::Result<Self> {
        let mut tls = ClientConnection::new(credentials.for_outgoing(&[PROTOCOL]), host).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut &tcp).map_err(explain_error)?;
        }
        match tls.alpn_protocol() {
            Some(PROTOCOL) => Ok(Self { tcp: Arc::new(tcp), tls: Some(Box::new(tls.into())), deadline: None }),
            _ => Err(io::Error::other(NO_MEMBER)),
        }
    }

    pub(super) fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.tcp.set_read_timeout(Some(timeout))
    }

    /// Sets a deadline for all reads from now on. `None` clears it, and leaves the read timeout as it is.
    pub(super) fn set_deadline(&mut self, time: Option<Duration>) {
        self.deadline = time.map(|time| ReadDeadline { time, since: Stopwatch::start() });
    }

    /// Sets the read timeout to the time left until the deadline.
    fn apply_deadline(&self) -> io::Result<()> {
        let Some(ReadDeadline { time, since }) = self.deadline else { return Ok(()) };
        match time.checked_sub(since.elapsed()).filter(|left| !left.is_zero()) {
            Some(left) => self.set_read_timeout(left),
            None => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    pub(super) fn set_write_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.tcp.set_write_timeout(Some(timeout))
    }

    /// Sets TCP_USER_TIMEOUT: how long the peer may leave written data unread. A unix socket needs no such bound.
    pub(super) fn set_user_timeout(&self, timeout: Duration) {
        let ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        set_tcp_user_timeout(&*self.tcp, ms).ok();
    }

    /// Probes a connection on which the peer only reads. Never blocks.
    ///
    /// # Errors
    /// When the peer has closed the connection, or has sent data.
    pub(super) fn probe(&mut self) -> io::Result<()> {
        loop {
            match rustix::net::recv(&*self.tcp, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(_) => {}
                Err(Errno::AGAIN | Errno::INTR) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
            // The bytes may be TLS's own messages.
            let Some(tls) = &mut self.tls else { break };
            receive(tls, &self.tcp)?;
            match tls.reader().read(&mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(_) => break,
            }
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent data on a one-way connection"))
    }

    pub(super) fn shutdown_write(&mut self) {
        // Errors are ignored, because the peer may be gone.
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            send(tls, &self.tcp).ok();
        }
        self.tcp.shutdown(Shutdown::Write).ok();
    }
}

/// The error for an address that does not speak the peer protocol.
const NO_MEMBER: &str = "no member of Kuorum answers there";

/// Waits for TLS records and processes them.
fn receive(tls: &mut Connection, mut tcp: &TcpStream) -> io::Result<()> {
    tls.read_tls(&mut tcp)?;
    let taken = tls.process_new_packets();
    // Sends TLS's own response, or its alert.
    let sent = send(tls, tcp);
    taken.map_err(|error| explain_error(io::Error::new(io::ErrorKind::InvalidData, error)))?;
    sent
}

/// Writes the pending TLS records.
fn send(tls: &mut Connection, mut tcp: &TcpStream) -> io::Result<()> {
    while tls.wants_write() {
        match tls.write_tls(&mut tcp) {
            // Retries on EINTR. The caller would assume that nothing was written, and send the data again.
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Turns a TLS error or alert into a message for operators.
fn explain_error(error: io::Error) -> io::Error {
    let text = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => NO_MEMBER.to_owned(),
        Some(Error::AlertReceived(alert)) => {
            format!("the member there refuses the connection: {}", tls::alert_message(*alert))
        }
        Some(Error::InvalidMessage(_)) => "the peer does not use TLS; correct the URL to http://".to_owned(),
        _ => return tls::explain(error),
    };
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl Read for PeerSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.apply_deadline()?;
        loop {
            let Some(tls) = &mut self.tls else { return (&*self.tcp).read(into) };
            match tls.reader().read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    receive(tls, &self.tcp)?;
                    self.apply_deadline()?;
                }
                // Closed without close_notify. A truncated frame is detected by its length.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                done => return done,
            }
        }
    }
}

impl Write for PeerSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return (&*self.tcp).write(bytes) };
        let taken = tls.writer().write(bytes)?;
        send(tls, &self.tcp)?;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
