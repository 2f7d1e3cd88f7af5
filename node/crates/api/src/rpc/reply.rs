//! Response bodies: framed messages and the trailers that carry the status.
//!
//! A response arrives encoded ([`EncodedResponse`]) and is not copied again. Unless it is small, the client's progress
//! in reading it is tracked (see [`super::client`]).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use kuorum_base::budget::Budget;
use prost::Message;
use tonic::Status;

use super::client::{ClientState, OpenCall};
use super::error::RpcError;
use super::event_batch::EventBatch;
use crate::service::encoded::{CHUNK_BYTES, COUNTED_BYTES_MIN, EncodedResponse, split_chunks};

const CONTENT_TYPE_GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const STATUS_OK: HeaderValue = HeaderValue::from_static("0");

/// A flag byte and a length.
pub(super) const HEADER_BYTES: usize = 5;
/// Messages up to this size are encoded on the I/O worker: a tenth of a millisecond, or more if they have many fields.
const INLINE_ENCODE_BYTES_MAX: usize = 128 << 10;

/// A future response. Boxed, since an I/O worker holds one for every open stream and they differ much in size.
pub(super) type ResponseFuture = BoxFuture<'static, Response<ReplyBody>>;

/// The response body of one request, for gRPC or HTTP.
pub(crate) enum ReplyBody {
    /// The one message of a unary call, perhaps in several chunks, then the trailers of success.
    Unary { first: Option<BodyChunk>, rest: std::vec::IntoIter<Bytes> },
    /// Messages or parts of them as they come; the first error, or the end, becomes the trailers.
    Stream(BoxStream<'static, Result<BodyChunk, Status>>),
    /// The body has ended.
    Done,
    /// The body of an HTTP endpoint.
    Http(axum::body::Body, Arc<ClientState>),
}

pub(crate) trait UnaryResponse {
    /// Whether the handler has already waited for capacity in the budget.
    const HAS_CAPACITY: bool;

    /// Whether encoding it would block the I/O worker for too long.
    fn is_long(&self) -> bool;

    fn encoded(self, budget: &Budget) -> EncodedResponse;
}

impl<M: Message> UnaryResponse for M {
    const HAS_CAPACITY: bool = false;

    fn is_long(&self) -> bool {
        self.encoded_len() > INLINE_ENCODE_BYTES_MAX
    }

    fn encoded(self, budget: &Budget) -> EncodedResponse {
        EncodedResponse::of(&self, budget)
    }
}

/// Appends a message with its frame, and returns the message's length.
pub(crate) fn put_framed(message: &impl Message, out: &mut BytesMut) -> usize {
    let bytes = message.encoded_len();
    out.reserve(HEADER_BYTES + bytes);
    out.put_slice(&header(bytes));
    message.encode_raw(out);
    bytes
}

impl UnaryResponse for EncodedResponse {
    const HAS_CAPACITY: bool = true;

    fn is_long(&self) -> bool {
        false
    }

    fn encoded(self, _: &Budget) -> EncodedResponse {
        self
    }
}

/// Tracks when the client has read these bytes, unless they are few.
pub(crate) fn tracked(bytes: Bytes, client: &Arc<ClientState>) -> Bytes {
    if bytes.len() < COUNTED_BYTES_MIN { bytes } else { always_tracked(bytes, client) }
}

fn always_tracked(bytes: Bytes, client: &Arc<ClientState>) -> Bytes {
    client.count_queued(bytes.len());
    Bytes::from_owner(TrackedBytes { bytes, client: Arc::clone(client) })
}

/// Response bytes that count as unread until they are dropped.
struct TrackedBytes {
    bytes: Bytes,
    client: Arc<ClientState>,
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A small chunk of a stream, which shares its reservation with others.
struct SmallChunk(TrackedBytes);

impl AsRef<[u8]> for SmallChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for SmallChunk {
    fn drop(&mut self) {
        self.0.client.count_small(self.0.bytes.len(), true);
    }
}

impl Drop for TrackedBytes {
    fn drop(&mut self) {
        self.client.count_sent(self.bytes.len());
    }
}

/// Responds with one message. Also returns its length.
pub(super) fn unary(response: EncodedResponse, client: &Arc<ClientState>) -> (Response<ReplyBody>, usize) {
    let EncodedResponse { bytes, mut first, mut rest, is_counted, lazy_rest } = response;
    if is_counted {
        for slice in std::iter::once(&mut first).chain(&mut rest) {
            *slice = tracked(std::mem::take(slice), client);
        }
    }
    let first = BodyChunk::Framed { header: header(bytes), sent: 0, message: first };
    let reply = match lazy_rest {
        None => ReplyBody::Unary { first: Some(first), rest: rest.into_iter() },
        Some(lazy_rest) => {
            let client = Arc::clone(client);
            let lazy_rest = lazy_rest.map(move |slice| match slice {
                Ok(slice) => Ok(BodyChunk::Whole(tracked(slice, &client))),
                Err(refusal) => Err(RpcError::from(refusal).status()),
            });
            ReplyBody::Stream(stream::iter([Ok(first)]).chain(lazy_rest).boxed())
        }
    };
    (with_headers(reply), bytes)
}

/// Responds with a stream of messages, or of parts of one.
pub(crate) fn stream(chunks: BoxStream<'static, Result<BodyChunk, Status>>) -> Response<ReplyBody> {
    with_headers(ReplyBody::Stream(chunks))
}

/// A trailers-only response: the status is in the headers, and there is no body.
pub(crate) fn refused(status: &Status) -> Response<ReplyBody> {
    let mut response = with_headers(ReplyBody::Done);
    put_status(status, response.headers_mut());
    response
}

/// Marks the refusal of a call that had no effect. Over HTTP/2 its stream is reset with REFUSED_STREAM instead, on which
/// gRPC libraries repeat the call by themselves, even a write.
#[derive(Clone)]
pub(crate) struct Unprocessed;

/// Refuses a request that is not gRPC at all, as grpc-go does.
pub(crate) fn not_grpc(code: StatusCode, status: &Status) -> Response<ReplyBody> {
    let mut response = refused(status);
    *response.status_mut() = code;
    response
}

fn with_headers(reply: ReplyBody) -> Response<ReplyBody> {
    let mut response = Response::new(reply);
    response.headers_mut().insert(CONTENT_TYPE, CONTENT_TYPE_GRPC);
    response
}

fn put_status(status: &Status, headers: &mut HeaderMap) {
    // Percent encoding makes any text a valid header. If it failed, tonic would return a substitute status.
    if let Err(substitute) = status.add_header(headers) {
        headers.insert(STATUS, HeaderValue::from(i32::from(substitute.code())));
    }
}

pub(super) fn header(bytes: usize) -> [u8; HEADER_BYTES] {
    let length = u32::try_from(bytes).expect("no answer is longer than MESSAGE_BYTES_MAX");
    let [a, b, c, d] = length.to_be_bytes();
    [0, a, b, c, d]
}

pub(super) fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(STATUS, STATUS_OK);
    trailers
}

impl Body for ReplyBody {
    type Data = BodyChunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<BodyChunk>, axum::Error>>> {
        let (frame, last) = match &mut *self {
            Self::Unary { first, rest } => match first.take().or_else(|| rest.next().map(BodyChunk::Whole)) {
                Some(slice) => (Frame::data(slice), false),
                None => (Frame::trailers(ok_trailers()), true),
            },
            Self::Stream(messages) => match ready!(messages.poll_next_unpin(cx)) {
                Some(Ok(chunk)) => (Frame::data(chunk), false),
                Some(Err(status)) => {
                    let mut trailers = HeaderMap::with_capacity(2);
                    put_status(&status, &mut trailers);
                    (Frame::trailers(trailers), true)
                }
                None => (Frame::trailers(ok_trailers()), true),
            },
            Self::Done => return Poll::Ready(None),
            Self::Http(body, client) => {
                let frame = ready!(Pin::new(body).poll_frame(cx));
                let whole = |data| BodyChunk::Whole(tracked(data, client));
                return Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(whole))));
            }
        };
        if last {
            *self = Self::Done;
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Done => true,
            Self::Http(body, _) => body.is_end_stream(),
            Self::Unary { .. } | Self::Stream(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http(body, _) => body.size_hint(),
            Self::Done | Self::Unary { .. } | Self::Stream(_) => SizeHint::default(),
        }
    }
}

/// A response body that keeps its call counted until it is sent or dropped.
pub(super) struct OpenReply {
    pub(super) reply: ReplyBody,
    pub(super) _call: Option<OpenCall>,
}

impl Body for OpenReply {
    type Data = BodyChunk;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<BodyChunk>, axum::Error>>> {
        Pin::new(&mut self.get_mut().reply).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.reply.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.reply.size_hint()
    }
}

/// Bytes to write: a chunk of a message, a header with a message or its first chunk, or several messages that share
/// parts with other streams.
pub(crate) enum BodyChunk {
    Whole(Bytes),
    Framed {
        header: [u8; HEADER_BYTES],
        sent: usize,
        message: Bytes,
    },
    /// None of them is empty.
    Slices(VecDeque<Bytes>),
    Events(Box<EventBatch>),
}

impl BodyChunk {
    pub(crate) fn framed(message: Bytes) -> Self {
        Self::Framed { header: header(message.len()), sent: 0, message }
    }
}

/// Counts a stream's bytes until its client has read them. Small chunks count too, since h2 buffers some for every
/// stream.
pub(super) struct StreamAccount {
    client: Arc<ClientState>,
}

impl StreamAccount {
    pub(super) fn of(client: &Arc<ClientState>) -> Self {
        Self { client: Arc::clone(client) }
    }

    /// Counts a chunk that no other stream shares.
    pub(super) fn track(&self, chunk: BodyChunk) -> BodyChunk {
        match chunk {
            BodyChunk::Whole(bytes) if bytes.len() <= CHUNK_BYTES => BodyChunk::Whole(self.track_bytes(bytes)),
            BodyChunk::Whole(bytes) => BodyChunk::Slices(self.in_chunks(self.client.budget.track(bytes)).collect()),
            BodyChunk::Framed { header, sent, message } if message.len() <= CHUNK_BYTES => {
                BodyChunk::Framed { header, sent, message: self.track_bytes(message) }
            }
            BodyChunk::Framed { header, message, .. } => {
                let message = self.in_chunks(self.client.budget.track(message));
                BodyChunk::Slices(std::iter::once(Bytes::copy_from_slice(&header)).chain(message).collect())
            }
            BodyChunk::Slices(slices) => {
                BodyChunk::Slices(slices.into_iter().map(|slice| self.track_bytes(slice)).collect())
            }
            BodyChunk::Events(batch) => BodyChunk::Events(batch),
        }
    }

    fn track_bytes(&self, bytes: Bytes) -> Bytes {
        if bytes.len() >= COUNTED_BYTES_MIN {
            return always_tracked(self.client.budget.track(bytes), &self.client);
        }
        self.client.count_queued(bytes.len());
        self.client.count_small(bytes.len(), false);
        Bytes::from_owner(SmallChunk(TrackedBytes { bytes, client: Arc::clone(&self.client) }))
    }

    /// Splits bytes into chunks, which show a slow client's progress.
    fn in_chunks(&self, bytes: Bytes) -> impl Iterator<Item = Bytes> {
        split_chunks(bytes).map(|slice| always_tracked(slice, &self.client))
    }
}

impl Buf for BodyChunk {
    fn remaining(&self) -> usize {
        match self {
            Self::Whole(bytes) => bytes.len(),
            Self::Framed { sent, message, .. } => HEADER_BYTES - sent + message.len(),
            Self::Slices(slices) => slices.iter().map(Bytes::len).sum(),
            Self::Events(batch) => batch.remaining(),
        }
    }

    fn chunk(&self) -> &[u8] {
        match self {
            Self::Whole(bytes) => bytes,
            Self::Framed { header, sent, .. } if *sent < HEADER_BYTES => &header[*sent..],
            Self::Framed { message, .. } => message,
            Self::Slices(slices) => slices.front().map_or(&[], Bytes::as_ref),
            Self::Events(batch) => batch.chunk(),
        }
    }

    fn advance(&mut self, count: usize) {
        match self {
            Self::Whole(bytes) => bytes.advance(count),
            Self::Events(batch) => batch.advance(count),
            Self::Framed { sent, message, .. } => {
                let of_header = count.min(HEADER_BYTES - *sent);
                *sent += of_header;
                message.advance(count - of_header);
            }
            Self::Slices(slices) => {
                let mut left = count;
                while let Some(slice) = slices.front_mut()
                    && left > 0
                {
                    let of_slice = left.min(slice.len());
                    slice.advance(of_slice);
                    left -= of_slice;
                    if slice.is_empty() {
                        slices.pop_front();
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_message_is_written_behind_its_header_however_it_is_cut() {
        for step in 1..12 {
            let mut chunk = BodyChunk::framed(Bytes::from_static(b"message"));
            let mut written = Vec::new();
            while chunk.has_remaining() {
                let slice = chunk.chunk().len().min(step);
                written.extend_from_slice(&chunk.chunk()[..slice]);
                chunk.advance(slice);
            }
            assert_eq!(written, b"\0\0\0\0\x07message", "in steps of {step}");
        }
    }
}
