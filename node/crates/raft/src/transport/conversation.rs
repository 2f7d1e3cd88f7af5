//! A two-way connection for one snapshot transfer.

use std::io::{self, Write as _};
use std::time::Duration;

use super::frame::{self, Kind, Reader};
use super::socket::Socket;

/// How long the receiver may take to read, because it writes to its disk meanwhile.
const WRITE_PATIENCE: Duration = Duration::from_secs(60);

/// A connection whose handshake is complete.
pub struct Conversation {
    connection: Reader<Socket>,
    buffer: Vec<u8>,
    /// Whether the peer is a known member. Guests create no metric series.
    pub(crate) is_with_member: bool,
}

impl Conversation {
    pub(super) fn new(connection: Reader<Socket>, is_with_member: bool) -> Conversation {
        Conversation { connection, buffer: Vec::new(), is_with_member }
    }

    /// # Errors
    /// An I/O error. The connection is then unusable.
    pub fn send(&mut self, kind: Kind, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.buffer.clear();
        frame::write(&mut self.buffer, kind, write);
        let socket = self.connection.source();
        socket.set_write_patience(WRITE_PATIENCE)?;
        socket.set_unread_patience(WRITE_PATIENCE);
        socket.write_all(&self.buffer)
    }

    /// Waits for the next frame.
    ///
    /// # Errors
    /// A timeout, or an I/O error that makes the connection unusable.
    pub fn receive(&mut self, patience: Duration) -> io::Result<(Kind, &[u8])> {
        self.connection.source().set_read_patience(patience)?;
        self.connection.next()
    }

    /// Sends a refusal and closes the connection.
    pub fn refuse(mut self, sentence: &str) {
        // The peer may be gone, and then the refusal is not needed.
        self.send(Kind::Refused, |out| out.extend_from_slice(sentence.as_bytes())).ok();
        self.connection.source().finish();
    }
}
