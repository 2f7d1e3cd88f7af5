//! A connection on which both sides speak, for one transfer.

use std::io::{self, Write as _};
use std::time::Duration;

use super::frame::{self, Kind, Reader};
use super::socket::Socket;

/// How long the other side may take to read: it writes to its disk meanwhile.
const WRITE_PATIENCE: Duration = Duration::from_secs(60);

/// A connection that has been greeted.
pub struct Conversation {
    connection: Reader<Socket>,
    buffer: Vec<u8>,
    /// Whether the other side is known as a member. Strangers leave no series in the metrics.
    pub(crate) is_with_member: bool,
}

impl Conversation {
    pub(super) fn new(connection: Reader<Socket>, is_with_member: bool) -> Conversation {
        Conversation { connection, buffer: Vec::new(), is_with_member }
    }

    /// # Errors
    /// What the connection reports; it is of no more use then.
    pub fn send(&mut self, kind: Kind, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.buffer.clear();
        frame::write(&mut self.buffer, kind, write);
        let socket = self.connection.source();
        socket.set_write_patience(WRITE_PATIENCE)?;
        socket.set_unread_patience(WRITE_PATIENCE);
        socket.write_all(&self.buffer)
    }

    /// The next frame, waiting for it.
    ///
    /// # Errors
    /// What the connection reports; it is of no more use then. Or that nothing came in time.
    pub fn receive(&mut self, patience: Duration) -> io::Result<(Kind, &[u8])> {
        self.connection.source().set_read_patience(patience)?;
        self.connection.next()
    }

    /// Ends the conversation with a sentence.
    pub fn refuse(mut self, sentence: &str) {
        // The other side may be gone; then nobody needs to know.
        self.send(Kind::Refused, |out| out.extend_from_slice(sentence.as_bytes())).ok();
        self.connection.source().finish();
    }
}
