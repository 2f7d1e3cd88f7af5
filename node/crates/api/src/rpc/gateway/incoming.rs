//! Counts the inbound bytes of a WebSocket, so that a partial message is bounded like any partial request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::rpc::unfinished::{Part, Unfinished};

/// The connection underneath a WebSocket.
pub(super) struct Incoming {
    connection: TokioIo<Upgraded>,
    message: Message,
}

/// The message that is being received. Cheap to clone.
#[derive(Clone)]
pub(super) struct Message {
    unfinished: Unfinished,
    // A lock, since the WebSocket owns the connection. It is uncontended: both are on one I/O worker.
    come: Arc<Mutex<Option<(Part, usize)>>>,
}

impl Incoming {
    pub(super) fn new(connection: TokioIo<Upgraded>, unfinished: &Unfinished) -> Incoming {
        Incoming { connection, message: Message { unfinished: unfinished.clone(), come: Arc::default() } }
    }

    pub(super) fn message(&self) -> Message {
        self.message.clone()
    }
}

impl Message {
    /// Stops counting, because the message is complete.
    pub(super) fn is_here(&self) {
        *self.come.lock() = None;
    }

    /// Subtracts the bytes of a control frame, which may arrive between the frames of a message.
    pub(super) fn is_passed_by(&self, bytes: usize) {
        let mut come = self.come.lock();
        if let Some((_, held)) = &mut *come {
            *held = held.saturating_sub(bytes);
        }
        if come.as_ref().is_some_and(|(_, held)| *held == 0) {
            *come = None;
        }
    }

    /// Whether the partial message has timed out or was evicted.
    pub(super) fn has_to_end(&self) -> bool {
        self.come.lock().as_ref().is_some_and(|(part, bytes)| part.has_to_end(*bytes))
    }

    fn grow(&self, more: usize) {
        let mut come = self.come.lock();
        let (part, bytes) = come.get_or_insert_with(|| (self.unfinished.begin(), 0));
        *bytes += more;
        part.grow(*bytes);
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let outcome = Pin::new(&mut self.connection).poll_read(context, buffer);
        let more = buffer.filled().len() - before;
        if more > 0 {
            self.message.grow(more);
        }
        outcome
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}
