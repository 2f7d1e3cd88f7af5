//! Buffers what h2 writes during one poll of its connection. h2 itself makes a system call for each frame of a kilobyte
//! or more. The frames of [`super::flow_control`] join the buffer here.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::client::ClientState;
use super::inbound::InboundSocket;

/// The most bytes of one write. Only a connection whose socket is full keeps its buffer between two polls.
const BUFFER_BYTES: usize = 128 << 10;

thread_local! {
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// From its first call on, this socket is flushed only by [`BufferedSocket::drive`], or when its buffer is full.
// h2 owns its socket, and the flush needs it too. Both run in one task, so the lock is never contended.
pub(super) struct BufferedSocket<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    socket: InboundSocket<S>,
    client: Arc<ClientState>,
    buffer: Vec<u8>,
    /// How much of the buffer the socket has taken.
    written: usize,
    /// The bytes that count as unread for the client.
    counted: usize,
    read_at: Instant,
    /// Whether h2 has flushed since its last write. It flushes only whole frames.
    is_between_frames: bool,
    /// Whether a read was put off, because too many of those frames were unsent.
    is_read_paused: bool,
    defers_flushes: bool,
}

impl<S: AsyncWrite + Unpin> BufferedSocket<S> {
    pub(super) fn new(socket: S, client: &Arc<ClientState>) -> Self {
        let (socket, client) = (InboundSocket::new(socket, Arc::clone(client)), Arc::clone(client));
        let buffered = Buffered {
            socket,
            client,
            buffer: Vec::new(),
            written: 0,
            counted: 0,
            read_at: Instant::now(),
            is_between_frames: false,
            is_read_paused: false,
            defers_flushes: false,
        };
        Self(Arc::new(Mutex::new(buffered)))
    }

    pub(super) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Must be called at the first call.
    pub(super) fn defer_flushes(&self) {
        self.0.lock().defers_flushes = true;
    }

    /// When the client last sent anything.
    pub(super) fn read_at(&self) -> Instant {
        self.0.lock().read_at
    }

    /// Runs the future that uses this socket, and flushes after each poll.
    pub(super) async fn drive<T>(&self, connection: impl Future<Output = T>) -> io::Result<T> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            self.0.lock().begin_poll(cx);
            let polled = connection.as_mut().poll(cx);
            match (polled, self.0.lock().end_poll(cx)) {
                (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error)),
                (polled, _) => polled.map(Ok),
            }
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    fn begin_poll(&mut self, cx: &Context<'_>) {
        self.socket.begin_poll();
        self.client.flow.set_task(cx.waker());
    }

    fn add_flow_frames(&mut self) {
        if self.is_between_frames && self.buffer.len() < BUFFER_BYTES {
            self.client.flow.take_frames(&mut self.buffer);
        }
    }

    fn end_poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.add_flow_frames();
        let drained = self.poll_drain(cx);
        let has_frames = self.is_between_frames && self.client.flow.has_frames();
        // No event will announce that the buffer has room for the frames now, or that reading may continue.
        if matches!(drained, Poll::Ready(Ok(()))) && (self.is_read_paused || has_frames) {
            self.is_read_paused = false;
            cx.waker().wake_by_ref();
        }
        if self.buffer.capacity() >= BUFFER_BYTES && self.buffer.len() < BUFFER_BYTES / 2 {
            let rest = self.buffer.split_off(std::mem::take(&mut self.written));
            self.buffer.clear();
            SPARE_BUFFER.set(std::mem::replace(&mut self.buffer, rest));
        } else if self.buffer.is_empty() {
            self.buffer = Vec::new();
        }
        self.count(self.buffer.capacity());
        ready!(drained)?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.buffer[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        self.written = 0;
        self.buffer.clear();
        Poll::Ready(Ok(()))
    }
}

impl<S> Buffered<S> {
    /// Counts a kept buffer against the budget, so that a stalled client can be evicted for it.
    fn count(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.counted, bytes);
        match bytes.checked_sub(before) {
            Some(0) => return,
            Some(more) => self.client.count_queued(more),
            None => self.client.count_sent(before - bytes),
        }
        self.client.count_small(bytes.abs_diff(before), bytes < before);
    }
}

impl<S> Drop for Buffered<S> {
    fn drop(&mut self) {
        self.count(0);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BufferedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        if buffered.client.flow.is_congested() {
            buffered.is_read_paused = true;
            return Poll::Pending;
        }
        Pin::new(&mut buffered.socket).poll_read(cx, buffer).map_ok(|()| buffered.read_at = Instant::now())
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut buffered = self.0.lock();
        if buffered.buffer.len() >= BUFFER_BYTES {
            ready!(buffered.poll_drain(cx))?;
        }
        buffered.is_between_frames = false;
        let buffer = &mut buffered.buffer;
        if buffer.capacity() == 0 {
            *buffer = SPARE_BUFFER.take();
        }
        let room = BUFFER_BYTES - buffer.len();
        buffer.reserve_exact(room);
        let taken = bytes.get(..room).unwrap_or(bytes);
        buffer.extend_from_slice(taken);
        Poll::Ready(Ok(taken.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        buffered.is_between_frames = true;
        buffered.add_flow_frames();
        // The handshake is sent at once. If the client has left meanwhile, that fails before any of its calls starts.
        if buffered.defers_flushes { Poll::Ready(Ok(())) } else { buffered.poll_drain(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        ready!(buffered.poll_drain(cx))?;
        Pin::new(&mut buffered.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kuorum_base::budget::Budget;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::rpc::listener::ListenerRole;

    #[tokio::test]
    async fn all_is_sent_in_order_and_counts_only_while_the_socket_is_full() {
        for bytes in [BUFFER_BYTES / 3, 3 * BUFFER_BYTES + 1] {
            let budget = Budget::new(8 << 20);
            let client = Arc::new(ClientState::new(([127, 0, 0, 1], 1).into(), ListenerRole::Client, budget.clone()));
            let ((near, mut far), sent) = (tokio::io::duplex(1_000), Vec::from_iter((0..251).cycle().take(bytes)));
            let (socket, mut received) = (BufferedSocket::new(near, &client), vec![0; bytes]);
            let mut writing = pin!(socket.drive(async {
                socket.share().write_all(&sent).await.unwrap();
                std::future::pending::<()>().await;
            }));
            assert!((&mut writing).now_or_never().is_none());
            assert!(budget.reserved_bytes() >= BUFFER_BYTES / 4);
            tokio::select! {
                ended = writing => panic!("{ended:?}"),
                read = far.read_exact(&mut received) => assert_eq!(read.unwrap(), bytes),
            }
            assert!(received == sent);
            assert_eq!(budget.reserved_bytes(), 0);
        }
    }
}
