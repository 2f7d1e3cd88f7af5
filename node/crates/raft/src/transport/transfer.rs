//! A two-way connection for one snapshot transfer.

use std::io::{self, Write as _};
use std::time::Duration;

use super::frame::{self, FrameKind, FrameReader};
use super::socket::PeerSocket;

/// How long the receiver may take to read, because it writes to its disk meanwhile.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection whose handshake is complete.
pub struct TransferConnection {
    connection: FrameReader<PeerSocket>,
    buffer: Vec<u8>,
    /// Whether the peer is a known member. Guests create no metric series.
    pub(crate) is_member: bool,
}

impl TransferConnection {
    pub(super) fn new(connection: FrameReader<PeerSocket>, is_member: bool) -> Self {
        Self { connection, buffer: Vec::new(), is_member }
    }

    /// # Errors
    /// An I/O error. The connection is then unusable.
    pub(crate) fn send(&mut self, kind: FrameKind, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.buffer.clear();
        frame::write(&mut self.buffer, kind, write);
        let socket = self.connection.source();
        socket.set_write_timeout(WRITE_TIMEOUT)?;
        socket.set_user_timeout(WRITE_TIMEOUT);
        socket.write_all(&self.buffer)
    }

    /// Waits for the next frame.
    ///
    /// # Errors
    /// A timeout, or an I/O error that makes the connection unusable.
    pub(crate) fn receive(&mut self, timeout: Duration) -> io::Result<(FrameKind, &[u8])> {
        self.connection.source().set_read_timeout(timeout)?;
        self.connection.next()
    }

    /// Sends a refusal and closes the connection.
    pub(crate) fn refuse(mut self, detail: &str) {
        // The peer may be gone, and then the refusal is not needed.
        self.send(FrameKind::Refused, |out| out.extend_from_slice(detail.as_bytes())).ok();
        self.connection.source().shutdown_write();
    }
}
