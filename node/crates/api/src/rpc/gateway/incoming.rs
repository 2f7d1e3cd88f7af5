//! What comes over a websocket. A message of which only a part has come is counted, like every unfinished request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::rpc::unfinished::{Part, Unfinished};

/// The connection below a websocket.
pub(super) struct Incoming {
    connection: TokioIo<Upgraded>,
    message: Message,
}

/// The message that is coming. Cheap to clone.
#[derive(Clone)]
pub(super) struct Message {
    unfinished: Unfinished,
    // A lock, since the websocket owns the connection. Both are on one shard, so nobody waits for it.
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
    /// Notes that the message is whole.
    pub(super) fn is_here(&self) {
        *self.come.lock() = None;
    }

    /// Notes bytes that were no part of the message: a ping may come between its frames.
    pub(super) fn is_passed_by(&self, bytes: usize) {
        let mut come = self.come.lock();
        if let Some((_, held)) = &mut *come {
            *held = held.saturating_sub(bytes);
        }
        if come.as_ref().is_some_and(|(_, held)| *held == 0) {
            *come = None;
        }
    }

    /// Whether the rest of the message has to be waited for no more.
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
