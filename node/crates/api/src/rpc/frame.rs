//! Decodes gRPC's length-prefixed messages from a request body.
//!
//! tonic's decoder is not used, since clients match on grpc-go's code and text for an oversized message. This way,
//! framing an empty call costs a microsecond. A message within one DATA frame is not copied. The buffer holds at most
//! the size limit plus one DATA frame, and an oversized message is refused by its header alone.
//!
//! A partial message is counted until it is complete ([`super::partial`]). A compressed message is inflated in a thread
//! pool, unless the result is small.

use std::future::poll_fn;
use std::io::Read as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::stream::{BoxStream, StreamExt as _};
use hyper::body::{Body, Frame};

use super::error::RpcError;
use super::partial::{PartialRequest, PartialRequests};
use super::reply::HEADER_BYTES;
use super::request_body::CountedBody;
use crate::service::request_budget::{COUNTED_BYTES_MIN, RequestAccount};
use crate::service::thread_pool::{JobOwner, ThreadPool};

/// Bytes that are inflated on an I/O worker, which takes a tenth of a millisecond.
const INLINE_INFLATE_BYTES_MAX: usize = 32 << 10;

/// The framed messages that a client sends in one call.
pub(crate) enum RequestStream {
    Grpc(CountedBody),
    /// From the JSON gateway, which frames them.
    Json(BoxStream<'static, Result<Bytes, RpcError>>),
}

impl Body for RequestStream {
    type Data = Bytes;
    type Error = RpcError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RpcError>>> {
        match &mut *self {
            Self::Grpc(body) => Pin::new(body).poll_frame(cx).map_err(|_| RpcError::Canceled),
            Self::Json(messages) => messages.poll_next_unpin(cx).map_ok(Frame::data),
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
    partials: PartialRequests,
    /// Set while a message is incomplete.
    partial: Option<PartialRequest>,
}

impl MessageDecoder<RequestStream> {
    pub(crate) fn is_json(&self) -> bool {
        matches!(self.body, RequestStream::Json(_))
    }
}

impl<B: Body<Data = Bytes, Error = RpcError> + Unpin> MessageDecoder<B> {
    pub(crate) fn new(body: B, encoding: Encoding, message_bytes_max: usize, partials: PartialRequests) -> Self {
        let (slice, joined) = (Bytes::new(), BytesMut::new());
        Self { body, encoding, message_bytes_max, slice, joined, partials, partial: None }
    }

    /// The next message, or `None` at the end of the body. Cancellation safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, RpcError> {
        if self.buffered().is_empty() && !self.receive().await? {
            return Ok(None);
        }
        if self.length()?.is_none_or(|length| self.buffered().len() < HEADER_BYTES + length) {
            Box::pin(self.receive_rest()).await?;
        }
        self.take().await.map(Some)
    }

    /// Receives the rest of a partial message.
    async fn receive_rest(&mut self) -> Result<(), RpcError> {
        loop {
            let (bytes, length) = (self.buffered().len(), self.length()?);
            let partial = self.partial.get_or_insert_with(|| self.partials.begin());
            partial.grow(bytes);
            if !partial.timeout(length).wait(self.receive()).await?? {
                return Err(RpcError::Truncated);
            }
            if self.length()?.is_some_and(|length| self.buffered().len() >= HEADER_BYTES + length) {
                self.partial = None;
                return Ok(());
            }
        }
    }

    /// Receives another chunk of the body; false at its end.
    async fn receive(&mut self) -> Result<bool, RpcError> {
        loop {
            match poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                Some(Ok(frame)) => {
                    // gRPC ignores client trailers. Empty frames are skipped too: many clients end a stream with one.
                    if let Ok(data) = frame.into_data()
                        && !data.is_empty()
                    {
                        self.append(data);
                        return Ok(true);
                    }
                }
                Some(Err(error)) => return Err(error),
                None => return Ok(false),
            }
        }
    }

    fn buffered(&self) -> &[u8] {
        if self.joined.is_empty() { &self.slice } else { &self.joined }
    }

    fn append(&mut self, data: Bytes) {
        if self.slice.is_empty() && self.joined.is_empty() {
            self.slice = data;
            return;
        }
        if !self.slice.is_empty() {
            self.joined.extend_from_slice(&self.slice);
            self.slice = Bytes::new();
        }
        self.joined.extend_from_slice(&data);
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

    /// The next message, if it is already buffered in full and is not compressed.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<Bytes>, RpcError> {
        let is_complete = self.length()?.is_some_and(|length| self.buffered().len() >= HEADER_BYTES + length);
        if !is_complete || self.buffered()[0] != 0 {
            return Ok(None);
        }
        let (_, message) = self.first()?;
        self.consume(HEADER_BYTES + message.len());
        Ok(Some(message))
    }

    /// Peeks at the first message and its compression flag. The message must be complete.
    fn first(&mut self) -> Result<(u8, Bytes), RpcError> {
        if !self.joined.is_empty() {
            self.slice = std::mem::take(&mut self.joined).freeze();
        }
        let length = self.length()?.expect("all of the message is here");
        Ok((self.slice[0], self.slice.slice(HEADER_BYTES..HEADER_BYTES + length)))
    }

    /// Takes and inflates the first message, which must be complete. It leaves the buffer only afterwards, for
    /// cancellation safety.
    async fn take(&mut self) -> Result<Bytes, RpcError> {
        let (flag, message) = self.first()?;
        let bytes = HEADER_BYTES + message.len();
        let plain = match (flag, &self.encoding) {
            (0, _) => message,
            (1, Encoding::Gzip(inflater)) => inflater.inflate(message, self.message_bytes_max).await?,
            (1, Encoding::Identity) => return Err(RpcError::CompressedWithoutEncoding),
            (flag, _) => return Err(RpcError::UnknownFlag(flag)),
        };
        self.consume(bytes);
        Ok(plain)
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
    pub(super) account: RequestAccount,
    pub(super) pool: ThreadPool,
}

impl Inflater {
    async fn inflate(&self, message: Bytes, bytes_max: usize) -> Result<Bytes, RpcError> {
        match inflate(&message, bytes_max.min(INLINE_INFLATE_BYTES_MAX)) {
            Err(RpcError::InflatedTooLarge { .. }) if bytes_max > INLINE_INFLATE_BYTES_MAX => {
                let _compressed = self.account.hold(message.len())?;
                let account = self.account.clone();
                // The result counts too, since a busy I/O worker may leave many of them waiting.
                let job = move || -> Result<_, RpcError> {
                    let inflated = inflate(&message, bytes_max)?;
                    Ok((account.hold(inflated.len())?, inflated))
                };
                let (_permit, inflated) = self.pool.run(JobOwner::of_connection(&self.account.caller), job).await??;
                Ok(inflated)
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
    use std::sync::Arc;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures::FutureExt as _;
    use kuorum_base::budget::Budget;

    use super::*;
    use crate::service::caller::Caller;
    use crate::service::request_budget::{Priority, RequestBudget};

    struct FrameBody(VecDeque<Bytes>);

    impl Body for FrameBody {
        type Data = Bytes;
        type Error = RpcError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, RpcError>>> {
            Poll::Ready(self.0.pop_front().map(|data| Ok(Frame::data(data))))
        }
    }

    const BYTES_MAX: usize = 100_000;

    fn partials() -> PartialRequests {
        PartialRequests::new(Budget::new(1 << 20), BYTES_MAX)
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[flag], length.as_slice(), message].concat()
    }

    fn gzip() -> Encoding {
        let caller = Arc::new(Caller::anonymous(([127, 0, 0, 1], 1).into()));
        let account = RequestBudget::new().account(&caller, Priority::Normal);
        Encoding::Gzip(Inflater { account, pool: ThreadPool::start("test", 1, 0).unwrap() })
    }

    /// The messages in `stream` when it arrives in frames of `step` bytes.
    fn check(stream: &[u8], step: usize, encoding: Encoding) -> Result<Vec<Bytes>, String> {
        let frames = stream.chunks(step).map(Bytes::copy_from_slice).collect();
        let budget = Budget::new(1 << 20);
        let partials = PartialRequests::new(budget.clone(), BYTES_MAX);
        let mut messages = MessageDecoder::new(FrameBody(frames), encoding, BYTES_MAX, partials);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let mut out = Vec::new();
            while let Some(message) = messages.next().await.map_err(|error| error.to_string())? {
                out.push(message);
            }
            assert_eq!(budget.reserved_bytes(), 0);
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
        let mut messages = MessageDecoder::new(FrameBody(frames.into()), Encoding::Identity, BYTES_MAX, partials());
        assert_eq!(messages.next().await.unwrap().unwrap(), "one");
        assert_eq!(messages.next().await.unwrap(), None);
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

    /// A body that yields one frame and then stalls.
    struct StalledBody(Option<Bytes>);

    impl Body for StalledBody {
        type Data = Bytes;
        type Error = RpcError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, RpcError>>> {
            self.0.take().map_or(Poll::Pending, |data| Poll::Ready(Some(Ok(Frame::data(data)))))
        }
    }

    #[tokio::test]
    async fn a_partial_message_counts_against_the_budget() {
        for (bytes, counted) in [(4, 0), (4_095, 0), (5_000, 5_000), (90_000, 90_000)] {
            let budget = Budget::new(1 << 20);
            let partial = framed(0, &[0; BYTES_MAX])[..bytes].to_vec();
            let partials = PartialRequests::new(budget.clone(), BYTES_MAX);
            let mut messages =
                MessageDecoder::new(StalledBody(Some(partial.into())), Encoding::Identity, BYTES_MAX, partials);
            assert!(messages.next().now_or_never().is_none());
            assert_eq!(budget.reserved_bytes(), counted);
            drop(messages);
            assert_eq!(budget.reserved_bytes(), 0);
        }
    }

    #[tokio::test]
    async fn canceling_during_inflation_loses_no_message() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&[7; BYTES_MAX]).unwrap();
        let stream = Bytes::from(framed(1, &encoder.finish().unwrap()));
        let mut messages = MessageDecoder::new(FrameBody([stream].into()), gzip(), BYTES_MAX, partials());
        // The thread pool may or may not have finished by then.
        let first = messages.next().now_or_never();
        let message = match first {
            Some(message) => message,
            None => messages.next().await,
        };
        assert_eq!(message.unwrap().unwrap(), vec![7; BYTES_MAX]);
        assert_eq!(messages.next().await.unwrap(), None);
    }
}
