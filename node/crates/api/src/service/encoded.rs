//! Answers encoded in protobuf, ready for any way in to send on.
//!
//! An answer that is not small is counted in the budget as long as any of it is in memory. Whoever builds one that may be large
//! waits for room first, and then builds and encodes it in one go. So no more is in memory beyond the budget than threads build
//! at a time.

use bytes::Bytes;
use futures::stream::BoxStream;
use kuorum_base::budget::Budget;
use kuorum_state::refusal::Refusal;
use prost::Message;

/// Answers below this size are not counted: the stream that each of them is on takes as much.
pub(crate) const COUNTED_BYTES_MIN: usize = 4 << 10;
/// The longest message that grpc-go sends, and so etcd.
pub(super) const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// Large messages are handed on in pieces of this size. HTTP/2 asks for the next before the client has taken the last, and so it can
/// be seen how much of them was taken.
pub const PIECE_BYTES: usize = 64 << 10;

/// A message, encoded.
pub struct Encoded {
    /// The length of the whole message.
    pub bytes: usize,
    pub first: Bytes,
    pub rest: Vec<Bytes>,
    /// Whether it counts in the budget.
    pub(crate) is_counted: bool,
    /// The part that is read only when it is asked for.
    pub later: Option<BoxStream<'static, Result<Bytes, Refusal>>>,
}

impl Encoded {
    pub fn of(message: &impl Message, budget: &Budget) -> Encoded {
        let encoded = Bytes::from(message.encode_to_vec());
        let bytes = encoded.len();
        if bytes < COUNTED_BYTES_MIN {
            return Encoded { bytes, first: encoded, rest: Vec::new(), is_counted: false, later: None };
        }
        // The slices share the room of the whole.
        let mut pieces = cut(counted(encoded, budget));
        let first = pieces.next().unwrap_or_default();
        Encoded { bytes, first, rest: pieces.collect(), is_counted: true, later: None }
    }

    /// Makes a message that begins with these bytes. The rest is read when the client takes it.
    ///
    /// # Errors
    /// When no message can be as long.
    pub(super) fn of_stream(
        bytes: usize,
        first: Bytes,
        later: BoxStream<'static, Result<Bytes, Refusal>>,
    ) -> Result<Encoded, Refusal> {
        if bytes > MESSAGE_BYTES_MAX {
            return Err(Refusal::UnsendableAnswer { bytes });
        }
        Ok(Encoded { bytes, first, rest: Vec::new(), is_counted: false, later: Some(later) })
    }

    /// Makes a message of pieces.
    pub(super) fn of_pieces(bytes: usize, mut first: Bytes, mut rest: Vec<Bytes>, budget: &Budget) -> Encoded {
        let is_counted = bytes >= COUNTED_BYTES_MIN;
        if is_counted {
            let mut room = budget.hold(bytes);
            for piece in std::iter::once(&mut first).chain(&mut rest) {
                *piece = room.split(piece.len()).with(std::mem::take(piece));
            }
            // So that it shows how far a slow client has come. The room is held until the last slice of a piece is sent.
            let mut pieces = std::iter::once(first).chain(rest).flat_map(cut);
            (first, rest) = (pieces.next().unwrap_or_default(), pieces.collect());
        }
        Encoded { bytes, first, rest, is_counted, later: None }
    }
}

/// The same bytes in slices of [`PIECE_BYTES`].
pub fn cut(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    let next = move || bytes.split_to(bytes.len().min(PIECE_BYTES));
    std::iter::repeat_with(next).take_while(|piece| !piece.is_empty())
}

/// Counts bytes in the budget until they are sent, unless they are few.
pub(crate) fn counted(bytes: Bytes, budget: &Budget) -> Bytes {
    if bytes.len() < COUNTED_BYTES_MIN { bytes } else { budget.count(bytes) }
}
