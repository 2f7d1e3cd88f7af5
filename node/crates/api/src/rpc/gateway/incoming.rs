//! Counts the inbound bytes of a WebSocket, so that its messages wait for their memory like any other.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use crate::rpc::arrival::{Arrival, Extent, Transport};
use crate::rpc::error::RpcError;
use crate::service::Node;
use crate::service::caller::Caller;
use crate::service::request_budget::{Priority, RequestAccount};

/// The size of the library's read buffer, and so of one read.
pub(super) const READ_BYTES: usize = 16 << 10;

/// The connection underneath a WebSocket.
pub(super) struct CountedSocket {
    connection: TokioIo<Upgraded>,
    message: PartialMessage,
}

/// The message that is being received. Cheap to clone.
// A lock, since the WebSocket owns the connection. It is uncontended: both are in one task.
#[derive(Clone)]
pub(super) struct PartialMessage(Arc<Mutex<Incoming>>);

struct Incoming {
    node: Arc<Node>,
    account: RequestAccount,
    message_bytes_max: usize,
    /// The bytes of the message that have arrived.
    bytes: usize,
    arrival: Option<Arrival>,
    /// The library's read buffer keeps the size of the largest message for as long as the socket is open.
    buffer_bytes: usize,
    buffer_permit: Option<OwnedSemaphorePermit>,
    /// Why the last read has failed.
    refusal: Option<RpcError>,
}

impl CountedSocket {
    pub(super) fn new(
        connection: TokioIo<Upgraded>,
        node: &Arc<Node>,
        caller: &Caller,
        message_bytes_max: usize,
    ) -> Self {
        let incoming = Incoming {
            node: Arc::clone(node),
            account: node.request_budget.account(caller, Priority::Low),
            message_bytes_max,
            bytes: 0,
            arrival: None,
            buffer_bytes: READ_BYTES,
            buffer_permit: None,
            refusal: None,
        };
        Self { connection, message: PartialMessage(Arc::new(Mutex::new(incoming))) }
    }

    pub(super) fn message(&self) -> PartialMessage {
        self.message.clone()
    }
}

impl PartialMessage {
    /// Notes that a message of this length is whole. Fails if it has enlarged the read buffer beyond the budget for those.
    pub(super) fn complete(&self, bytes: usize) -> Result<(), RpcError> {
        let incoming = &mut *self.0.lock();
        incoming.bytes = 0;
        incoming.arrival = None;
        if bytes > incoming.buffer_bytes {
            incoming.buffer_permit = Some(incoming.node.request_budget.hold_buffer(bytes)?);
            incoming.buffer_bytes = bytes;
        }
        Ok(())
    }

    /// Subtracts the bytes of a control frame, which may arrive between the frames of a message.
    pub(super) fn subtract(&self, bytes: usize) {
        let mut incoming = self.0.lock();
        incoming.bytes = incoming.bytes.saturating_sub(bytes);
        if incoming.bytes == 0 {
            incoming.arrival = None;
        }
    }

    /// Resolves when the message is refused. A read notices that by itself.
    pub(super) async fn refused(&self) -> RpcError {
        std::future::poll_fn(|cx| match self.0.lock().poll_permission(cx) {
            Poll::Ready(Err(refusal)) => Poll::Ready(refusal),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// The refusal for which a read has failed.
    pub(super) fn take_refusal(&self) -> Option<RpcError> {
        self.0.lock().refusal.take()
    }
}

impl Incoming {
    fn poll_permission(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), RpcError>> {
        if self.bytes == 0 {
            return Poll::Ready(Ok(()));
        }
        let arrival =
            self.arrival.get_or_insert_with(|| Arrival::new(self.account.clone(), Transport::Exclusive, None));
        // The length is in the library's hands. So a message that outgrows the buffer claims the most that it may have.
        let expected = if self.bytes > self.buffer_bytes { self.message_bytes_max } else { 0 };
        arrival.advance(Extent { received: self.bytes, expected });
        arrival.poll_permission(cx)
    }
}

impl AsyncRead for CountedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { connection, message } = &mut *self;
        let mut incoming = message.0.lock();
        if let Err(refusal) = ready!(incoming.poll_permission(cx)) {
            incoming.refusal = Some(refusal);
            return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        let before = buffer.filled().len();
        let outcome = Pin::new(connection).poll_read(cx, buffer);
        incoming.bytes += buffer.filled().len() - before;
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
