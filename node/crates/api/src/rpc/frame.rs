//! Decodes gRPC's length-prefixed messages from a request body.
//!
//! tonic's decoder is not used, since clients match on grpc-go's code and text for an oversized message. This way,
//! framing an empty call costs a microsecond. A message within one DATA frame is not copied. The buffer holds at most
//! the size limit plus one DATA frame, and an oversized message is refused by its header alone.
//!
//! A large message is received only once it has its memory ([`super::arrival`]). A compressed message is inflated in a
//! thread pool, unless the result is small.

use std::future::poll_fn;
use std::io::Read as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::stream::{BoxStream, StreamExt as _};
use hyper::body::Body as _;

use super::arrival::{Arrival, Extent, Received, Transport};
use super::error::RpcError;
use super::reply::HEADER_BYTES;
use super::request_body::CountedBody;
use super::sender::Sender;
use crate::service::caller::Caller;
use crate::service::request_budget::{COUNTED_BYTES_MIN, Claim};
use crate::service::thread_pool::{JobOwner, ThreadPool};

/// Bytes that are inflated on an I/O worker, which takes a tenth of a millisecond.
const INLINE_INFLATE_BYTES_MAX: usize = 32 << 10;

/// The source of a [`MessageDecoder`].
pub(crate) trait Chunks {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Received, RpcError>>>;

    /// Begins the arrival of a message that is partial or large.
    fn arrival(&mut self) -> Arrival;
}

/// The framed messages that a client sends in one call.
pub(crate) struct RequestStream {
    pub(super) body: RequestBody,
    pub(super) sender: Sender,
}

pub(super) enum RequestBody {
    Grpc(CountedBody),
    /// From the JSON gateway, which frames them. Each chunk is one message.
    Json(BoxStream<'static, Result<Received, RpcError>>),
}

impl Chunks for RequestStream {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Received, RpcError>>> {
        let body = match &mut self.body {
            RequestBody::Grpc(body) => body,
            RequestBody::Json(messages) => return messages.poll_next_unpin(cx),
        };
        Poll::Ready(match ready!(Pin::new(body).poll_frame(cx)) {
            // gRPC ignores client trailers.
            Some(Ok(frame)) => Some(Ok(Received { bytes: frame.into_data().unwrap_or_default(), claim: None })),
            Some(Err(_)) => Some(Err(RpcError::Canceled)),
            None => None,
        })
    }

    fn arrival(&mut self) -> Arrival {
        let account = self.sender.account();
        match &mut self.body {
            RequestBody::Grpc(body) => {
                Arrival::new(account, Transport::Http2(Arc::clone(body.client())), body.take_credit())
            }
            RequestBody::Json(_) => Arrival::new(account, Transport::Exclusive, None),
        }
    }
}

/// How the client compresses the messages that it flags as compressed.
#[derive(Clone)]
pub(crate) enum Encoding {
    Identity,
    Gzip(Inflater),
}

/// The messages of one request body, in order.
pub(crate) struct MessageDecoder<B> {
    body: B,
    encoding: Encoding,
    message_bytes_max: usize,
    /// Buffered input: either one frame as it arrived (`slice`), or several joined (`joined`). Never both.
    slice: Bytes,
    joined: BytesMut,
    /// Set while the first message is partial, or waits for its memory.
    arrival: Option<Box<Arrival>>,
    /// The claim that came with the first message.
    claim: Option<Claim>,
}

impl MessageDecoder<RequestStream> {
    pub(crate) fn is_json(&self) -> bool {
        matches!(self.body.body, RequestBody::Json(_))
    }
}

impl<B: Chunks> MessageDecoder<B> {
    pub(crate) fn new(body: B, encoding: Encoding, message_bytes_max: usize) -> Self {
        let (slice, joined) = (Bytes::new(), BytesMut::new());
        Self { body, encoding, message_bytes_max, slice, joined, arrival: None, claim: None }
    }

    /// The next message, or `None` at the end of the body. Cancellation safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Received>, RpcError> {
        while self.buffered().is_empty() {
            // Many clients end a stream with an empty frame.
            let Some(chunk) = poll_fn(|cx| self.body.poll_chunk(cx)).await else { return Ok(None) };
            let Received { bytes, claim } = chunk?;
            self.slice = bytes;
            self.claim = claim;
        }
        if let Some(bytes) = self.next_buffered()? {
            return Ok(Some(Received { bytes, claim: self.claim.take() }));
        }
        // Boxed, since every call allocates and moves this future.
        Box::pin(self.next_in_steps()).await.map(Some)
    }

    /// The next message, if it is already buffered in full, is not compressed, and need not wait for memory.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<Bytes>, RpcError> {
        let Some(length) = self.length()? else { return Ok(None) };
        let is_complete = self.buffered().len() >= HEADER_BYTES + length;
        let has_memory = length < COUNTED_BYTES_MIN || self.claim.is_some();
        if !is_complete || !has_memory || self.buffered()[0] != 0 || self.arrival.is_some() {
            return Ok(None);
        }
        let (_, message) = self.first()?;
        self.consume(HEADER_BYTES + message.len());
        Ok(Some(message))
    }

    /// Receives, inflates and admits the first message. It leaves the buffer only afterwards, for cancellation safety.
    async fn next_in_steps(&mut self) -> Result<Received, RpcError> {
        self.receive_rest().await?;
        let (flag, message) = self.first()?;
        let framed_bytes = HEADER_BYTES + message.len();
        let arrival = self.arrival.get_or_insert_with(|| Box::new(self.body.arrival()));
        let bytes = match (flag, &self.encoding) {
            (0, _) => message,
            (1, Encoding::Gzip(inflater)) => inflater.inflate(message, self.message_bytes_max, arrival).await?,
            (1, Encoding::Identity) => return Err(RpcError::CompressedWithoutEncoding),
            (flag, _) => return Err(RpcError::UnknownFlag(flag)),
        };
        arrival.admit(Extent { received: bytes.len(), expected: bytes.len() }).await?;
        self.consume(framed_bytes);
        Ok(Received { bytes, claim: self.arrival.take().and_then(|arrival| arrival.into_claim()) })
    }

    /// Receives until the first message is whole.
    async fn receive_rest(&mut self) -> Result<(), RpcError> {
        loop {
            let received = self.buffered().len();
            let framed_bytes = self.length()?.map(|length| HEADER_BYTES + length);
            let expected = match framed_bytes {
                None => 0,
                Some(bytes) if received >= bytes => return Ok(()),
                // A claim can't grow, or messages would wait for each other's memory.
                Some(bytes) if self.buffered()[0] != 0 && bytes >= COUNTED_BYTES_MIN => bytes + self.message_bytes_max,
                Some(bytes) => bytes,
            };
            if !self.slice.is_empty() {
                // Copied, since a short slice would keep the connection's buffer alive while the message waits.
                self.joined = BytesMut::from(&std::mem::take(&mut self.slice)[..]);
            }

            let arrival = self.arrival.get_or_insert_with(|| Box::new(self.body.arrival()));
            let chunk = arrival.receive(Extent { received, expected }, poll_fn(|cx| self.body.poll_chunk(cx))).await?;
            let chunk = chunk.ok_or(RpcError::Truncated)??;
            if let Some(bytes) = framed_bytes.filter(|_| arrival.is_granted()) {
                self.joined.reserve(bytes - received);
            }
            self.joined.extend_from_slice(&chunk.bytes);
        }
    }

    fn buffered(&self) -> &[u8] {
        if self.joined.is_empty() { &self.slice } else { &self.joined }
    }

    /// The length of the next message, once its header has arrived.
    fn length(&self) -> Result<Option<usize>, RpcError> {
        let Some([_, length @ ..]) = self.buffered().first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.message_bytes_max {
            return Err(RpcError::MessageTooLarge { bytes: length, bytes_max: self.message_bytes_max });
        }
        Ok(Some(length))
    }

    /// Peeks at the first message and its compression flag. The message must be complete.
    fn first(&mut self) -> Result<(u8, Bytes), RpcError> {
        if !self.joined.is_empty() {
            self.slice = std::mem::take(&mut self.joined).freeze();
        }
        let length = self.length()?.expect("all of the message is here");
        Ok((self.slice[0], self.slice.slice(HEADER_BYTES..HEADER_BYTES + length)))
    }

    fn consume(&mut self, bytes: usize) {
        self.slice.advance(bytes);
        if self.slice.is_empty() || (bytes >= COUNTED_BYTES_MIN && self.slice.len() < bytes) {
            // A short rest would keep the whole buffer alive until the call ends.
            self.slice = Bytes::copy_from_slice(&self.slice);
        }
    }
}

/// Inflates the messages of one client.
#[derive(Clone)]
pub(crate) struct Inflater {
    pub(super) caller: Arc<Caller>,
    pub(super) pool: ThreadPool,
}

impl Inflater {
    async fn inflate(&self, message: Bytes, bytes_max: usize, arrival: &mut Arrival) -> Result<Bytes, RpcError> {
        match inflate(&message, bytes_max.min(INLINE_INFLATE_BYTES_MAX)) {
            Err(RpcError::InflatedTooLarge { .. }) if bytes_max > INLINE_INFLATE_BYTES_MAX => {
                arrival.admit(Extent { received: message.len(), expected: message.len() + bytes_max }).await?;
                self.pool.run(JobOwner::of_connection(&self.caller), move || inflate(&message, bytes_max)).await?
            }
            inflated => inflated,
        }
    }
}

fn inflate(message: &[u8], bytes_max: usize) -> Result<Bytes, RpcError> {
    let mut inflated = Vec::new();
    // Reading one byte past the limit detects an oversized message without inflating a zip bomb.
    GzDecoder::new(message).take(bytes_max as u64 + 1).read_to_end(&mut inflated).map_err(RpcError::Inflate)?;
    if inflated.len() > bytes_max {
        return Err(RpcError::InflatedTooLarge { bytes_max });
    }
    Ok(inflated.into())
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures::FutureExt as _;
    use kuorum_base::budget::Budget;

    use super::*;
    use crate::service::request_budget::{Priority, RequestBudget, Stage};

    const BYTES_MAX: usize = 100_000;

    /// Frames that arrive at once. The body ends after them, unless it stalls.
    struct Frames {
        frames: VecDeque<Bytes>,
        stalls: bool,
        budget: RequestBudget,
        caller: Caller,
    }

    impl Chunks for Frames {
        fn poll_chunk(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Received, RpcError>>> {
            match self.frames.pop_front() {
                None if self.stalls => Poll::Pending,
                frame => Poll::Ready(frame.map(|bytes| Ok(Received { bytes, claim: None }))),
            }
        }

        fn arrival(&mut self) -> Arrival {
            Arrival::new(self.budget.account(&self.caller, Priority::Normal), Transport::Exclusive, None)
        }
    }

    fn caller() -> Caller {
        Caller::anonymous(([127, 0, 0, 1], 1).into())
    }

    fn decoder(frames: impl IntoIterator<Item = Bytes>, encoding: Encoding) -> MessageDecoder<Frames> {
        let budget = RequestBudget::beside(&Budget::new(0));
        let body = Frames { frames: frames.into_iter().collect(), stalls: false, budget, caller: caller() };
        MessageDecoder::new(body, encoding, BYTES_MAX)
    }

    fn claimed_bytes(messages: &MessageDecoder<Frames>) -> usize {
        messages.body.budget.usage().bytes
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[flag], length.as_slice(), message].concat()
    }

    fn gzip() -> Encoding {
        Encoding::Gzip(Inflater { caller: Arc::new(caller()), pool: ThreadPool::start("test", 1, 0).unwrap() })
    }

    /// The messages in `stream` when it arrives in frames of `step` bytes. Each large one must come with its claim.
    fn check(stream: &[u8], step: usize, encoding: Encoding) -> Result<Vec<Bytes>, String> {
        let mut messages = decoder(stream.chunks(step).map(Bytes::copy_from_slice), encoding);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let mut out = Vec::new();
            while let Some(message) = messages.next().await.map_err(|error| error.to_string())? {
                let length = message.bytes.len();
                assert_eq!(claimed_bytes(&messages), if length < COUNTED_BYTES_MIN { 0 } else { length });
                out.push(message.bytes);
            }
            assert_eq!(claimed_bytes(&messages), 0);
            Ok(out)
        })
    }

    #[test]
    fn messages_are_the_same_however_the_stream_is_cut() {
        let stream = [framed(0, b"one"), framed(0, b""), framed(0, &[7; 300])].concat();
        for step in 1..=stream.len() {
            let out = check(&stream, step, Encoding::Identity).unwrap();
            assert_eq!(out, [&b"one"[..], b"", &[7; 300]], "in frames of {step}");
        }
    }

    #[tokio::test]
    async fn an_empty_frame_begins_no_message() {
        let (empty, message) = (Bytes::new(), Bytes::from(framed(0, b"one")));
        let (head, tail) = (message.slice(..3), message.slice(3..));
        let frames = [empty.clone(), head, empty.clone(), tail, empty];
        let mut messages = decoder(frames, Encoding::Identity);
        assert_eq!(messages.next().await.unwrap().unwrap().bytes, "one");
        assert!(messages.next().await.unwrap().is_none());
    }

    #[test]
    fn a_message_above_the_limit_is_refused_by_its_header_alone() {
        let refusal = check(&framed(0, &[0; BYTES_MAX + 1])[..5], 5, Encoding::Identity).unwrap_err();
        assert_eq!(refusal, "grpc: received message larger than max (100001 vs. 100000)");
        assert_eq!(check(&framed(0, &[0; BYTES_MAX]), 640, Encoding::Identity).unwrap().len(), 1);
    }

    #[test]
    fn a_stream_that_ends_inside_a_message_is_refused() {
        assert!(check(&framed(0, b"one")[..6], 6, Encoding::Identity).is_err());
    }

    #[test]
    fn gzip_is_inflated_within_the_limit() {
        let packed = |message: &[u8]| {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(message).unwrap();
            framed(1, &encoder.finish().unwrap())
        };
        for bytes in [1, INLINE_INFLATE_BYTES_MAX, INLINE_INFLATE_BYTES_MAX + 1, BYTES_MAX] {
            assert_eq!(check(&packed(&vec![7; bytes]), 10, gzip()).unwrap(), [vec![7; bytes]]);
        }
        let refusal = check(&packed(&[7; BYTES_MAX + 1]), 10, gzip()).unwrap_err();
        assert_eq!(refusal, "grpc: received message after decompression larger than max 100000");
        assert!(check(&framed(1, b"no gzip"), 99, gzip()).is_err());
        assert!(check(&packed(b"x"), 99, Encoding::Identity).unwrap_err().contains("compressed flag set"));
    }

    #[tokio::test]
    async fn a_message_claims_its_length_at_its_header() {
        for (bytes, claimed) in [(4, 0), (5, HEADER_BYTES + BYTES_MAX)] {
            let partial = Bytes::from(framed(0, &[0; BYTES_MAX])).slice(..bytes);
            let mut messages = decoder([partial], Encoding::Identity);
            messages.body.stalls = true;
            assert!(messages.next().now_or_never().is_none());
            assert_eq!(claimed_bytes(&messages), claimed);
        }
    }

    #[tokio::test]
    async fn a_message_is_not_read_until_it_has_its_memory() {
        let stream = Bytes::from(framed(0, &[7; BYTES_MAX]));
        let mut messages = decoder([stream.slice(..9), stream.slice(9..)], Encoding::Identity);
        let all = messages.body.budget.account(&caller(), Priority::Normal).claim(1 << 30, Stage::Whole);
        assert!(messages.next().now_or_never().is_none());
        assert_eq!(messages.body.frames.len(), 1);
        drop(all);
        assert_eq!(messages.next().await.unwrap().unwrap().bytes, vec![7; BYTES_MAX]);
    }

    #[tokio::test]
    async fn canceling_during_inflation_loses_no_message() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&[7; BYTES_MAX]).unwrap();
        let stream = Bytes::from(framed(1, &encoder.finish().unwrap()));
        let mut messages = decoder([stream], gzip());
        // The thread pool may or may not have finished by then.
        let first = messages.next().now_or_never();
        let message = match first {
            Some(message) => message,
            None => messages.next().await,
        };
        assert_eq!(message.unwrap().unwrap().bytes, vec![7; BYTES_MAX]);
        assert!(messages.next().await.unwrap().is_none());
    }
}
