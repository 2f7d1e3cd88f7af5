//! Response bodies: framed messages and the trailers that carry the status.
//!
//! A response arrives encoded ([`Encoded`]) and is not copied again. Unless it is small, the client's progress in reading it is
//! tracked (see [`super::client`]).

use std::collections::VecDeque;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt as _};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use kuorum_base::budget::Budget;
use prost::Message;
use tonic::Status;

use super::call::Call;
use super::client::{Client, OpenCall};
use super::fault::Fault;
use crate::service::encoded::{COUNTED_BYTES_MIN, Encoded, PIECE_BYTES, cut};

const CONTENT_TYPE_GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const STATUS_OK: HeaderValue = HeaderValue::from_static("0");

/// A flag byte and a length.
pub(super) const HEADER_BYTES: usize = 5;
/// Messages up to this size are encoded on the I/O worker: a tenth of a millisecond, or more if they have many fields.
const ENCODED_HERE_MAX: usize = 128 << 10;
/// Message parts up to this size are copied into the preceding piece instead of becoming a separate one.
const JOINED_BYTES_MAX: usize = 1 << 10;

/// The response body of one request, for gRPC or HTTP.
pub(crate) enum Reply {
    /// The one message of a unary call, perhaps in several pieces, then the trailers of success.
    Unary { first: Option<Chunk>, rest: std::vec::IntoIter<Bytes> },
    /// Messages or parts of them as they come; the first error, or the end, becomes the trailers.
    Stream(BoxStream<'static, Result<Chunk, Status>>),
    /// The body has ended.
    Done,
    /// The body of an HTTP endpoint.
    Page(axum::body::Body, Arc<Client>),
}

/// The response to a unary call.
pub(crate) trait UnaryAnswer {
    /// Whether the handler has already waited for capacity in the budget.
    const HAS_ROOM: bool;

    /// Whether encoding it would block the I/O worker for too long.
    fn is_long(&self) -> bool;

    fn encoded(self, budget: &Budget) -> Encoded;
}

impl<M: Message> UnaryAnswer for M {
    const HAS_ROOM: bool = false;

    fn is_long(&self) -> bool {
        self.encoded_len() > ENCODED_HERE_MAX
    }

    fn encoded(self, budget: &Budget) -> Encoded {
        Encoded::of(&self, budget)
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

impl UnaryAnswer for Encoded {
    const HAS_ROOM: bool = true;

    fn is_long(&self) -> bool {
        false
    }

    fn encoded(self, _: &Budget) -> Encoded {
        self
    }
}

/// Tracks when the client has read these bytes, unless they are few.
pub(crate) fn awaited(bytes: Bytes, client: &Arc<Client>) -> Bytes {
    if bytes.len() < COUNTED_BYTES_MIN { bytes } else { always_awaited(bytes, client) }
}

fn always_awaited(bytes: Bytes, client: &Arc<Client>) -> Bytes {
    client.awaited(bytes.len());
    Bytes::from_owner(Awaited { bytes, client: Arc::clone(client) })
}

/// Response bytes that count as unread until they are dropped.
struct Awaited {
    bytes: Bytes,
    client: Arc<Client>,
}

impl AsRef<[u8]> for Awaited {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A small piece of a stream, which shares its reservation with others.
struct SmallPiece(Awaited);

impl AsRef<[u8]> for SmallPiece {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for SmallPiece {
    fn drop(&mut self) {
        self.0.client.awaits_small(self.0.bytes.len(), true);
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.client.took(self.bytes.len());
    }
}

/// Responds with one message. Also returns its length.
pub(super) fn unary(answer: Encoded, client: &Arc<Client>) -> (Response<Reply>, usize) {
    let Encoded { bytes, mut first, mut rest, is_counted, later } = answer;
    if is_counted {
        for piece in std::iter::once(&mut first).chain(&mut rest) {
            *piece = awaited(std::mem::take(piece), client);
        }
    }
    let first = Chunk::Framed { header: header(bytes), sent: 0, message: first };
    let reply = match later {
        None => Reply::Unary { first: Some(first), rest: rest.into_iter() },
        Some(later) => {
            let client = Arc::clone(client);
            let later = later.map(move |piece| match piece {
                Ok(piece) => Ok(Chunk::Whole(awaited(piece, &client))),
                Err(refusal) => Err(Fault::from(refusal).status()),
            });
            Reply::Stream(stream::iter([Ok(first)]).chain(later).boxed())
        }
    };
    (with_headers(reply), bytes)
}

/// Responds with a stream of messages, or of parts of one.
pub(crate) fn stream(chunks: BoxStream<'static, Result<Chunk, Status>>) -> Response<Reply> {
    with_headers(Reply::Stream(chunks))
}

/// A trailers-only response: the status is in the headers, and there is no body.
pub(crate) fn refused(status: &Status) -> Response<Reply> {
    let mut response = with_headers(Reply::Done);
    put_status(status, response.headers_mut());
    response
}

/// Refuses a request that is not gRPC at all, as grpc-go does.
pub(crate) fn not_grpc(code: StatusCode, status: &Status) -> Response<Reply> {
    let mut response = refused(status);
    *response.status_mut() = code;
    response
}

fn with_headers(reply: Reply) -> Response<Reply> {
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

fn ok_trailers() -> Frame<Chunk> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(STATUS, STATUS_OK);
    Frame::trailers(trailers)
}

impl Body for Reply {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        let (frame, last) = match &mut *self {
            Reply::Unary { first, rest } => match first.take().or_else(|| rest.next().map(Chunk::Whole)) {
                Some(piece) => (Frame::data(piece), false),
                None => (ok_trailers(), true),
            },
            Reply::Stream(messages) => match ready!(messages.poll_next_unpin(context)) {
                Some(Ok(chunk)) => (Frame::data(chunk), false),
                Some(Err(status)) => {
                    let mut trailers = HeaderMap::with_capacity(2);
                    put_status(&status, &mut trailers);
                    (Frame::trailers(trailers), true)
                }
                None => (ok_trailers(), true),
            },
            Reply::Done => return Poll::Ready(None),
            Reply::Page(page, client) => {
                let frame = ready!(Pin::new(page).poll_frame(context));
                let whole = |data| Chunk::Whole(awaited(data, client));
                return Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(whole))));
            }
        };
        if last {
            *self = Reply::Done;
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Reply::Done => true,
            Reply::Page(page, _) => page.is_end_stream(),
            Reply::Unary { .. } | Reply::Stream(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Page(page, _) => page.size_hint(),
            Reply::Done | Reply::Unary { .. } | Reply::Stream(_) => SizeHint::default(),
        }
    }
}

/// A response body that keeps its call counted until it is sent or dropped.
pub(super) struct Open {
    pub(super) reply: Reply,
    pub(super) _call: Option<OpenCall>,
}

impl Body for Open {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        Pin::new(&mut self.reply).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.reply.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.reply.size_hint()
    }
}

/// Bytes to write: a piece of a message, a header with a message or its first piece, or several messages that share parts with
/// other streams.
pub(crate) enum Chunk {
    Whole(Bytes),
    Framed {
        header: [u8; HEADER_BYTES],
        sent: usize,
        message: Bytes,
    },
    /// None of them is empty.
    Pieces(VecDeque<Bytes>),
}

impl Chunk {
    pub(crate) fn framed(message: Bytes) -> Chunk {
        Chunk::Framed { header: header(message.len()), sent: 0, message }
    }
}

/// Counts a stream's bytes until its client has read them. Small chunks count too, since h2 buffers some for every stream.
pub(super) struct Account {
    client: Arc<Client>,
}

impl Account {
    pub(super) fn of(call: &Call) -> Account {
        Account { client: Arc::clone(&call.client) }
    }

    /// Counts a chunk that no other stream shares.
    pub(super) fn own(&self, chunk: Chunk) -> Chunk {
        match chunk {
            Chunk::Whole(bytes) if bytes.len() <= PIECE_BYTES => Chunk::Whole(self.own_bytes(bytes)),
            Chunk::Whole(bytes) => Chunk::Pieces(self.in_pieces(self.client.budget.count(bytes)).collect()),
            Chunk::Framed { header, sent, message } if message.len() <= PIECE_BYTES => {
                Chunk::Framed { header, sent, message: self.own_bytes(message) }
            }
            Chunk::Framed { header, message, .. } => {
                let message = self.in_pieces(self.client.budget.count(message));
                Chunk::Pieces(std::iter::once(Bytes::copy_from_slice(&header)).chain(message).collect())
            }
            Chunk::Pieces(pieces) => Chunk::Pieces(pieces.into_iter().map(|piece| self.own_bytes(piece)).collect()),
        }
    }

    /// Counts messages with shared parts. Those parts already count against the budget, once for all streams.
    pub(super) fn messages(&self, messages: Messages) -> Chunk {
        match messages.into_chunk() {
            Chunk::Pieces(pieces) => {
                let mut counted = VecDeque::with_capacity(pieces.len());
                for (place, piece) in pieces.into_iter().enumerate() {
                    match place % 2 {
                        0 => counted.push_back(self.own_bytes(piece)),
                        _ => counted.extend(self.in_pieces(piece)),
                    }
                }
                Chunk::Pieces(counted)
            }
            whole => self.own(whole),
        }
    }

    fn own_bytes(&self, bytes: Bytes) -> Bytes {
        if bytes.len() >= COUNTED_BYTES_MIN {
            return always_awaited(self.client.budget.count(bytes), &self.client);
        }
        self.client.awaited(bytes.len());
        self.client.awaits_small(bytes.len(), false);
        Bytes::from_owner(SmallPiece(Awaited { bytes, client: Arc::clone(&self.client) }))
    }

    /// Splits bytes into pieces, which show a slow client's progress.
    fn in_pieces(&self, bytes: Bytes) -> impl Iterator<Item = Bytes> {
        cut(bytes).map(|piece| always_awaited(piece, &self.client))
    }
}

/// Batches messages into one chunk. Small parts are copied into one piece, and large ones are referenced.
#[derive(Default)]
pub(crate) struct Messages {
    pieces: VecDeque<Bytes>,
    /// The bytes that follow the pieces.
    last: Vec<u8>,
    count: usize,
    bytes: usize,
}

impl Messages {
    /// Adds a message of two parts, of which others may share the second.
    pub(crate) fn add(&mut self, first: &[u8], second: &Bytes) {
        let bytes = first.len() + second.len();
        let joined: &[u8] = if second.len() <= JOINED_BYTES_MAX { second } else { &[] };
        self.last.reserve(HEADER_BYTES + first.len() + joined.len());
        for part in [&header(bytes)[..], first, joined] {
            self.last.extend_from_slice(part);
        }
        if joined.len() < second.len() {
            self.pieces.extend([std::mem::take(&mut self.last).into(), second.clone()]);
        }
        self.count += 1;
        self.bytes += bytes;
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Pieces at even indexes belong to this stream, and those at odd indexes are shared.
    pub(crate) fn into_chunk(mut self) -> Chunk {
        if self.pieces.is_empty() {
            return Chunk::Whole(self.last.into());
        }
        if !self.last.is_empty() {
            self.pieces.push_back(self.last.into());
        }
        Chunk::Pieces(self.pieces)
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        match self {
            Chunk::Whole(bytes) => bytes.len(),
            Chunk::Framed { sent, message, .. } => HEADER_BYTES - sent + message.len(),
            Chunk::Pieces(pieces) => pieces.iter().map(Bytes::len).sum(),
        }
    }

    fn chunk(&self) -> &[u8] {
        match self {
            Chunk::Whole(bytes) => bytes,
            Chunk::Framed { header, sent, .. } if *sent < HEADER_BYTES => &header[*sent..],
            Chunk::Framed { message, .. } => message,
            Chunk::Pieces(pieces) => pieces.front().map_or(&[], Bytes::as_ref),
        }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        match self {
            Chunk::Framed { header, sent, message } if *sent < HEADER_BYTES && slices.len() > 1 => {
                slices[0] = IoSlice::new(&header[*sent..]);
                slices[1] = IoSlice::new(message);
                2
            }
            Chunk::Pieces(pieces) => {
                let filled = slices.iter_mut().zip(pieces);
                filled.map(|(slice, piece)| *slice = IoSlice::new(piece)).count()
            }
            Chunk::Whole(_) | Chunk::Framed { .. } => {
                let Some(first) = slices.first_mut() else { return 0 };
                *first = IoSlice::new(self.chunk());
                1
            }
        }
    }

    fn advance(&mut self, count: usize) {
        match self {
            Chunk::Whole(bytes) => bytes.advance(count),
            Chunk::Framed { sent, message, .. } => {
                let of_header = count.min(HEADER_BYTES - *sent);
                *sent += of_header;
                message.advance(count - of_header);
            }
            Chunk::Pieces(pieces) => {
                let mut left = count;
                while let Some(piece) = pieces.front_mut()
                    && left > 0
                {
                    let of_piece = left.min(piece.len());
                    piece.advance(of_piece);
                    left -= of_piece;
                    if piece.is_empty() {
                        pieces.pop_front();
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
            let mut chunk = Chunk::framed(Bytes::from_static(b"message"));
            let mut written = Vec::new();
            while chunk.has_remaining() {
                let piece = chunk.chunk().len().min(step);
                written.extend_from_slice(&chunk.chunk()[..piece]);
                chunk.advance(piece);
            }
            assert_eq!(written, b"\0\0\0\0\x07message", "in steps of {step}");
        }
    }

    #[test]
    fn a_vectored_write_offers_header_and_message_at_once() {
        let mut chunk = Chunk::framed(Bytes::from_static(b"message"));
        chunk.advance(2);
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!(chunk.chunks_vectored(&mut slices), 2);
        assert_eq!((&*slices[0], &*slices[1]), (&b"\0\0\x07"[..], &b"message"[..]));
    }

    #[test]
    fn messages_with_large_parts_are_written_in_order_however_they_are_cut() {
        let large = Bytes::from(vec![b'l'; JOINED_BYTES_MAX + 1]);
        let mut expected = Vec::new();
        for step in [1, 7, 1_000, 5_000] {
            let mut messages = Messages::default();
            expected.clear();
            for second in [&Bytes::from_static(b"small"), &large, &Bytes::new(), &large] {
                messages.add(b"own", second);
                expected.extend([&header(3 + second.len())[..], b"own", second].concat());
            }
            assert_eq!((messages.count(), messages.bytes()), (4, expected.len() - 4 * HEADER_BYTES));
            let mut chunk = messages.into_chunk();
            let mut written = Vec::new();
            while chunk.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 3];
                let count = chunk.chunks_vectored(&mut slices);
                let ahead: Vec<u8> = slices[..count].iter().flat_map(|slice| slice.iter().copied()).collect();
                let taken = ahead.len().min(step);
                written.extend_from_slice(&ahead[..taken]);
                chunk.advance(taken);
            }
            assert!(written == expected, "in steps of {step}");
        }
    }
}
