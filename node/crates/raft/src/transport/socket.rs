//! A connection to another member. One thread reads it and writes to it, so nothing of it is shared. Other threads can do no
//! more than end it, by its [`Closer`].

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_net::tls::{self, Credentials};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::net::sockopt::set_tcp_user_timeout;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, ClientConnection, Connection, Error, ServerConnection};

/// The name of the members' protocol in TLS (ALPN).
pub const PROTOCOL: &[u8] = b"kuorum";

/// A connection and its one owner.
pub struct Socket {
    tcp: Arc<TcpStream>,
    /// `None` without TLS.
    tls: Option<Box<Connection>>,
    /// How long all reads together may take, and since when.
    hurry: Option<(Duration, Stopwatch)>,
}

/// Ends a connection from another thread: reads and writes under way fail.
pub(super) struct Closer(Arc<TcpStream>);

impl Closer {
    pub(super) fn close(&self) {
        // Ended already: that is what was wanted.
        self.0.shutdown(Shutdown::Both).ok();
    }
}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Socket {
        Socket { tcp: Arc::new(tcp), tls: None, hurry: None }
    }
}

impl Socket {
    pub(super) fn closer(&self) -> Closer {
        Closer(Arc::clone(&self.tcp))
    }

    /// A connection that another member has opened, and that has been secured.
    pub fn accepted(tcp: TcpStream, tls: ServerConnection) -> Socket {
        Socket { tcp: Arc::new(tcp), tls: Some(Box::new(tls.into())), hurry: None }
    }

    /// Secures a connection that this member has opened.
    ///
    /// # Errors
    /// When the other side is not believed, does not believe this member, or is none.
    pub(super) fn secured(tcp: TcpStream, credentials: &Credentials, host: ServerName<'static>) -> io::Result<Socket> {
        let mut tls = ClientConnection::new(credentials.for_called(&[PROTOCOL]), host).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut &tcp).map_err(plainly)?;
        }
        match tls.alpn_protocol() {
            Some(PROTOCOL) => Ok(Socket { tcp: Arc::new(tcp), tls: Some(Box::new(tls.into())), hurry: None }),
            _ => Err(io::Error::other(NO_MEMBER)),
        }
    }

    /// How long a read may wait for the next bytes.
    pub(super) fn set_read_patience(&self, patience: Duration) -> io::Result<()> {
        self.tcp.set_read_timeout(Some(patience))
    }

    /// How long all reads from now on may take together. `None` ends the hurry, and leaves the patience as it is.
    pub(super) fn set_hurry(&mut self, time: Option<Duration>) {
        self.hurry = time.map(|time| (time, Stopwatch::start()));
    }

    /// Waits no longer for the next bytes than the hurry allows.
    fn hurry_up(&self) -> io::Result<()> {
        let Some((time, since)) = self.hurry else { return Ok(()) };
        match time.checked_sub(since.elapsed()).filter(|left| !left.is_zero()) {
            Some(left) => self.set_read_patience(left),
            None => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// How long a write may wait for room.
    pub(super) fn set_write_patience(&self, patience: Duration) -> io::Result<()> {
        self.tcp.set_write_timeout(Some(patience))
    }

    /// How long the other side may leave unread what was written. A unix socket needs no such bound.
    pub(super) fn set_unread_patience(&self, patience: Duration) {
        let ms = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
        set_tcp_user_timeout(&*self.tcp, ms).ok();
    }

    /// Looks at a connection on which the other side only listens, without waiting.
    ///
    /// # Errors
    /// When the other side has closed it, or speaks.
    pub(super) fn is_silent(&mut self) -> io::Result<()> {
        loop {
            match rustix::net::recv(&*self.tcp, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(_) => {}
                Err(Errno::AGAIN | Errno::INTR) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
            // TLS has words of its own.
            let Some(tls) = &mut self.tls else { break };
            receive(tls, &self.tcp)?;
            match tls.reader().read(&mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(_) => break,
            }
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "the member talks where it should listen"))
    }

    /// Says that nothing more will be written.
    pub(super) fn finish(&mut self) {
        // The other side may be gone; then nobody needs to know.
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            send(tls, &self.tcp).ok();
        }
        self.tcp.shutdown(Shutdown::Write).ok();
    }
}

/// Why a place is of no use to a member.
const NO_MEMBER: &str = "no member of Kuorum answers there";

/// Waits for some bytes and takes them in.
fn receive(tls: &mut Connection, mut tcp: &TcpStream) -> io::Result<()> {
    tls.read_tls(&mut tcp)?;
    let taken = tls.process_new_packets();
    // An answer of TLS itself, or the reason why it gives up.
    let sent = send(tls, tcp);
    taken.map_err(|error| plainly(io::Error::new(io::ErrorKind::InvalidData, error)))?;
    sent
}

/// Writes what is ready to be sent.
fn send(tls: &mut Connection, mut tcp: &TcpStream) -> io::Result<()> {
    while tls.wants_write() {
        match tls.write_tls(&mut tcp) {
            // Whoever writes would take it that nothing was taken, and send it again.
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Says what the other side means by its alert.
fn plainly(error: io::Error) -> io::Error {
    let words = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => NO_MEMBER.to_owned(),
        Some(Error::AlertReceived(alert)) => format!("the member there refuses the connection: {}", tls::told(*alert)),
        Some(Error::InvalidMessage(_)) => "no TLS is spoken there; correct the URL to http://".to_owned(),
        _ => return tls::explain(error),
    };
    io::Error::new(io::ErrorKind::InvalidData, words)
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.hurry_up()?;
        loop {
            let Some(tls) = &mut self.tls else { return (&*self.tcp).read(into) };
            match tls.reader().read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    receive(tls, &self.tcp)?;
                    self.hurry_up()?;
                }
                // Closed without a word of TLS. A frame that is cut short is found out by its length.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                done => return done,
            }
        }
    }
}

impl Write for Socket {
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
