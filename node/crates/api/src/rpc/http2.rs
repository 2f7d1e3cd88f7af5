//! Serves an HTTP/2 connection with the h2 crate.
//!
//! A call is first polled on the connection's task. It gets a task of its own only if it has to wait, or if its
//! response has several chunks.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Once};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Buf;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use hyper::body::Body as _;
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Response};
use tokio::time::Instant;

use super::client::{CONNECTION_WINDOW_BYTES, ClientState, OpenCall};
use super::context::{ApiContext, RpcOptions, becomes_true};
use super::establish::HttpSocket;
use super::flow_control::STREAM_WINDOW_BYTES;
use super::outbound::BufferedSocket;
use super::reply::{self, BodyChunk, ReplyBody, ResponseFuture};
use crate::service::connection_slots::ConnectionSlot;

/// The send buffer of a stream. When it is full, backpressure stops the response (grpc-go: defaultWriteQuota).
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Bytes of all headers of one request.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Streams that a client may reset before they are accepted. h2's default of 20 disconnects legitimate clients that
/// cancel a burst of calls. Without a limit, a rapid reset attack could keep a core busy.
const PENDING_RESETS_MAX: usize = 1024;
/// How long an evicted connection waits for its client to take the GOAWAY frame.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

type Socket = BufferedSocket<HttpSocket>;

/// Serves requests until either side closes the connection, the node stops, or the slot is needed. `begin`
/// starts a call.
pub(super) async fn serve(
    api: &ApiContext,
    socket: HttpSocket,
    client: &Arc<ClientState>,
    slot: &ConnectionSlot,
    begin: impl Fn(Request<RecvStream>) -> (ResponseFuture, Option<OpenCall>),
) -> io::Result<()> {
    let socket = BufferedSocket::new(socket, client);
    client.flow.begin(api.calls.burst_max(), api.options.concurrent_streams_max);
    let serving = pin!(async {
        let mut stopping = pin!(becomes_true(api.stopping.clone()));
        let mut connection = tokio::select! {
            connection = builder(&api.options).handshake(socket.share()) => connection?,
            () = &mut stopping => return Ok(()),
            () = slot.evicted() => return Ok(()),
        };
        slot.occupancy.mark_http2();
        let first_call = Once::new();
        let begin = |request| {
            first_call.call_once(|| socket.defer_flushes());
            begin(request)
        };
        let pings = connection.ping_pong().expect("nobody else takes it");
        tokio::select! {
            biased;
            closed = accept_all(&mut connection, &begin) => return closed,
            () = until_silent(&api.options, &socket, pings) => return Ok(()),
            () = slot.evicted() => {
                // GOAWAY names the last call that was served. So the client repeats one that is on its way, on a new
                // connection, and its caller notices nothing.
                connection.abrupt_shutdown(Reason::NO_ERROR);
                let closed = poll_fn(|cx| connection.poll_closed(cx));
                return tokio::time::timeout(GOAWAY_TIMEOUT, closed).await.unwrap_or(Ok(()));
            }
            () = stopping => connection.graceful_shutdown(),
        }
        accept_all(&mut connection, &begin).await
    });
    socket.drive(serving).await?.map_err(io::Error::other)
}

fn builder(options: &RpcOptions) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_concurrent_streams(options.concurrent_streams_max);
    builder
}

/// Pings a client that has sent nothing for the keepalive interval. Resolves if it stays silent for the timeout too.
async fn until_silent(options: &RpcOptions, socket: &Socket, mut pings: PingPong) {
    while let Some(due) = options.keepalive_interval.and_then(|interval| socket.read_at().checked_add(interval)) {
        if Instant::now() < due {
            tokio::time::sleep_until(due).await;
        } else if !matches!(
            tokio::time::timeout(options.keepalive_timeout, pings.ping(Ping::opaque())).await,
            Ok(Ok(_))
        ) {
            return;
        }
    }
    std::future::pending().await
}

async fn accept_all(
    connection: &mut Connection<Socket, Data>,
    begin: &impl Fn(Request<RecvStream>) -> (ResponseFuture, Option<OpenCall>),
) -> Result<(), h2::Error> {
    while let Some((request, sender)) = connection.accept().await.transpose()? {
        let (response, call) = begin(request);
        let mut exchange = Exchange { stage: Stage::Head(response, sender), call };
        // A new task is always polled, and so replaces the waker.
        if let Poll::Pending | Poll::Ready(Ok(false)) = exchange.poll_head(&mut Context::from_waker(Waker::noop())) {
            // An error means that the stream or the connection is gone, and then nobody can be notified.
            tokio::spawn(poll_fn(move |cx| exchange.poll(cx)));
        }
    }
    Ok(())
}

/// A call until its whole response is handed to h2. Dropping it earlier resets the stream.
struct Exchange {
    stage: Stage,
    call: Option<OpenCall>,
}

enum Stage {
    Head(ResponseFuture, SendResponse<Data>),
    /// `next` is a chunk that waits for flow control.
    Body {
        body: ReplyBody,
        stream: SendStream<Data>,
        next: Option<BodyChunk>,
    },
}

impl Exchange {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        if let Poll::Ready(true) = self.poll_head(cx)? {
            return Poll::Ready(Ok(()));
        }
        let (body, stream, next) = match &mut self.stage {
            Stage::Head(_, sender) => return sender.poll_reset(cx).map_ok(drop),
            Stage::Body { body, stream, next } => (body, stream, next),
        };
        while stream.poll_reset(cx)?.is_pending() {
            while next.is_some() && stream.capacity() == 0 {
                ready!(stream.poll_capacity(cx)).ok_or(Reason::CANCEL)??;
            }
            if let Some(chunk) = next.take() {
                stream.send_data(Data { chunk, _call: None }, false)?;
            }
            let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(cx)) else {
                let end = Data { chunk: BodyChunk::Whole(bytes::Bytes::new()), _call: self.call.take() };
                return Poll::Ready(stream.send_data(end, true));
            };
            match frame.map(hyper::body::Frame::into_data) {
                Ok(Ok(chunk)) => *next = Some(chunk).filter(Buf::has_remaining),
                Ok(Err(trailers)) => {
                    return Poll::Ready(stream.send_trailers(trailers.into_trailers().unwrap_or_default()));
                }
                Err(_) => {
                    stream.send_reset(Reason::INTERNAL_ERROR);
                    break;
                }
            }
            // An idle stream must hold nothing of the connection's window. h2 asks for the rest of a chunk by itself.
            stream.reserve_capacity(usize::from(next.is_some()));
        }
        Poll::Ready(Ok(()))
    }

    /// Sends the headers, and with them a body of one chunk. Returns true if that was the whole response.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, h2::Error>> {
        let Stage::Head(response, sender) = &mut self.stage else { return Poll::Ready(Ok(false)) };
        let (mut head, body) = ready!(response.as_mut().poll(cx)).into_parts();
        let is_empty = body.is_end_stream();
        if is_empty && head.extensions.get::<reply::Unprocessed>().is_some() {
            sender.send_reset(Reason::REFUSED_STREAM);
            return Poll::Ready(Ok(true));
        }
        if let Some(length) = body.size_hint().exact().filter(|_| !is_empty) {
            head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let mut stream = sender.send_response(Response::from_parts(head, ()), is_empty)?;
        match body {
            ReplyBody::Unary { first: Some(chunk), rest } if rest.as_slice().is_empty() => {
                stream.send_data(Data { chunk, _call: self.call.take() }, false)?;
                Poll::Ready(stream.send_trailers(reply::ok_trailers()).map(|()| true))
            }
            body => {
                self.stage = Stage::Body { body, stream, next: None };
                Poll::Ready(Ok(is_empty))
            }
        }
    }
}

/// A chunk of a response in h2's queue. One that did not wait for flow control keeps its call counted until it is sent.
struct Data {
    chunk: BodyChunk,
    _call: Option<OpenCall>,
}

impl Buf for Data {
    fn remaining(&self) -> usize {
        self.chunk.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.chunk.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.chunk.advance(count);
    }
}
