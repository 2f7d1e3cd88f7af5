//! Counts the inbound bytes of a WebSocket, so that a partial message is bounded like any partial request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::rpc::partial::{PartialRequest, PartialRequests};

/// The connection underneath a WebSocket.
pub(super) struct CountedSocket {
    connection: TokioIo<Upgraded>,
    message: PartialMessage,
}

/// The message that is being received. Cheap to clone.
#[derive(Clone)]
pub(super) struct PartialMessage {
    partials: PartialRequests,
    // A lock, since the WebSocket owns the connection. It is uncontended: both are on one I/O worker.
    received: Arc<Mutex<Option<Received>>>,
}

/// The part of a message that has arrived.
struct Received {
    partial: PartialRequest,
    bytes: usize,
}

impl CountedSocket {
    pub(super) fn new(connection: TokioIo<Upgraded>, partials: &PartialRequests) -> Self {
        Self { connection, message: PartialMessage { partials: partials.clone(), received: Arc::default() } }
    }

    pub(super) fn message(&self) -> PartialMessage {
        self.message.clone()
    }
}

impl PartialMessage {
    /// Stops counting, because the message is complete.
    pub(super) fn complete(&self) {
        *self.received.lock() = None;
    }

    /// Subtracts the bytes of a control frame, which may arrive between the frames of a message.
    pub(super) fn subtract(&self, bytes: usize) {
        let mut received = self.received.lock();
        if let Some(held) = &mut *received {
            held.bytes = held.bytes.saturating_sub(bytes);
        }
        if received.as_ref().is_some_and(|held| held.bytes == 0) {
            *received = None;
        }
    }

    /// Whether the partial message has timed out or was evicted.
    pub(super) fn must_abort(&self) -> bool {
        self.received.lock().as_ref().is_some_and(|Received { partial, bytes }| partial.must_abort(*bytes))
    }

    fn grow(&self, more: usize) {
        let mut received = self.received.lock();
        let Received { partial, bytes } =
            received.get_or_insert_with(|| Received { partial: self.partials.begin(), bytes: 0 });
        *bytes += more;
        partial.grow(*bytes);
    }
}

impl AsyncRead for CountedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let outcome = Pin::new(&mut self.connection).poll_read(cx, buffer);
        let more = buffer.filled().len() - before;
        if more > 0 {
            self.message.grow(more);
        }
        outcome
    }
}

impl AsyncWrite for CountedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        chunks: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, chunks)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}
