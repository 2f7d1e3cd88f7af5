//! Responses encoded in protobuf, ready for gRPC or the gateway to send.
//!
//! Unless a response is small, it counts against the budget while any of it is in memory. A handler whose response may
//! be large waits for capacity first, and then builds and encodes it without yielding. So memory exceeds the budget by
//! at most one response per thread.

use bytes::Bytes;
use futures::stream::BoxStream;
use kuorum_base::budget::Budget;
use kuorum_state::refusal::Refusal;
use prost::Message;

/// Smaller responses are not counted: their HTTP/2 stream takes as much memory.
pub(crate) const COUNTED_BYTES_MIN: usize = 4 << 10;
/// The longest message that grpc-go sends, and so etcd.
pub(super) const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// Large messages are sent in chunks of this size. h2 asks for the next chunk before the client has read the last, and
/// chunks show how far the client has read.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

pub(crate) struct EncodedResponse {
    /// The length of the whole message.
    pub(crate) bytes: usize,
    pub(crate) first: Bytes,
    pub(crate) rest: Vec<Bytes>,
    /// Whether it counts against the budget.
    pub(crate) is_counted: bool,
    /// The remainder, which is read from the store on demand.
    pub(crate) lazy_rest: Option<BoxStream<'static, Result<Bytes, Refusal>>>,
}

impl EncodedResponse {
    pub(crate) fn of(message: &impl Message, budget: &Budget) -> Self {
        let encoded = Bytes::from(message.encode_to_vec());
        let bytes = encoded.len();
        if bytes < COUNTED_BYTES_MIN {
            return Self { bytes, first: encoded, rest: Vec::new(), is_counted: false, lazy_rest: None };
        }
        // The slices share one reservation.
        let mut chunks = split_chunks(counted(encoded, budget));
        let first = chunks.next().unwrap_or_default();
        Self { bytes, first, rest: chunks.collect(), is_counted: true, lazy_rest: None }
    }

    /// Makes a message of length `bytes` that begins with `first`. The rest is read at the client's pace.
    ///
    /// # Errors
    /// When the length exceeds [`MESSAGE_BYTES_MAX`].
    pub(super) fn of_stream(
        bytes: usize,
        first: Bytes,
        lazy_rest: BoxStream<'static, Result<Bytes, Refusal>>,
    ) -> Result<Self, Refusal> {
        if bytes > MESSAGE_BYTES_MAX {
            return Err(Refusal::UnsendableResponse { bytes });
        }
        Ok(Self { bytes, first, rest: Vec::new(), is_counted: false, lazy_rest: Some(lazy_rest) })
    }

    pub(super) fn of_chunks(bytes: usize, mut first: Bytes, mut rest: Vec<Bytes>, budget: &Budget) -> Self {
        let is_counted = bytes >= COUNTED_BYTES_MIN;
        if is_counted {
            let mut reservation = budget.reserve(bytes);
            for chunk in std::iter::once(&mut first).chain(&mut rest) {
                *chunk = reservation.split(chunk.len()).attach(std::mem::take(chunk));
            }
            // Slices show a slow client's progress. A chunk's reservation is held until its last slice is sent.
            let mut chunks = std::iter::once(first).chain(rest).flat_map(split_chunks);
            (first, rest) = (chunks.next().unwrap_or_default(), chunks.collect());
        }
        Self { bytes, first, rest, is_counted, lazy_rest: None }
    }
}

/// Splits bytes into slices of [`CHUNK_BYTES`].
pub(crate) fn split_chunks(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    let next = move || bytes.split_to(bytes.len().min(CHUNK_BYTES));
    std::iter::repeat_with(next).take_while(|chunk| !chunk.is_empty())
}

/// Counts bytes against the budget until they are sent, unless they are few.
pub(crate) fn counted(bytes: Bytes, budget: &Budget) -> Bytes {
    if bytes.len() < COUNTED_BYTES_MIN { bytes } else { budget.track(bytes) }
}
