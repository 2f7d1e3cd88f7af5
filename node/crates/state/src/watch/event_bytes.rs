//! Encoded events, as a cursor over pieces. Large values are pieces of their own, so that nothing copies them before
//! the socket.

use std::sync::Arc;

use bytes::{Buf, Bytes};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventBytes(Layout);

#[derive(Clone, Debug)]
enum Layout {
    Whole(Bytes),
    /// `len` bytes, from `offset` in the piece `index` on. No piece is empty.
    Pieces {
        pieces: Arc<[Bytes]>,
        index: usize,
        offset: usize,
        len: usize,
    },
}

impl From<Bytes> for EventBytes {
    fn from(bytes: Bytes) -> Self {
        Self(Layout::Whole(bytes))
    }
}

impl FromIterator<Bytes> for EventBytes {
    fn from_iter<I: IntoIterator<Item = Bytes>>(pieces: I) -> Self {
        let pieces: Arc<[Bytes]> = pieces.into_iter().filter(|piece| !piece.is_empty()).collect();
        Self(Layout::Pieces { len: pieces.iter().map(Bytes::len).sum(), pieces, index: 0, offset: 0 })
    }
}

impl EventBytes {
    /// Splits off the first bytes.
    pub(super) fn split_to(&mut self, count: usize) -> Self {
        let mut first = self.clone();
        self.advance(count);
        match &mut first.0 {
            Layout::Whole(bytes) => bytes.truncate(count),
            Layout::Pieces { len, .. } => *len = count,
        }
        first
    }

    /// The remaining bytes, piece by piece.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let (pieces, mut offset, mut left) = match &self.0 {
            Layout::Whole(bytes) => (std::slice::from_ref(bytes), 0, bytes.len()),
            Layout::Pieces { pieces, index, offset, len } => (&pieces[*index..], *offset, *len),
        };
        pieces.iter().map_while(move |piece| {
            let rest = &piece[std::mem::take(&mut offset)..];
            let slice = rest.get(..left).unwrap_or(rest);
            left -= slice.len();
            (!slice.is_empty()).then_some(slice)
        })
    }
}

impl Buf for EventBytes {
    fn remaining(&self) -> usize {
        match &self.0 {
            Layout::Whole(bytes) => bytes.len(),
            Layout::Pieces { len, .. } => *len,
        }
    }

    fn chunk(&self) -> &[u8] {
        self.slices().next().unwrap_or_default()
    }

    fn advance(&mut self, count: usize) {
        match &mut self.0 {
            Layout::Whole(bytes) => bytes.advance(count),
            Layout::Pieces { pieces, index, offset, len } => {
                *len = len.checked_sub(count).expect("nobody advances past the end");
                *offset += count;
                while let Some(piece) = pieces.get(*index).filter(|piece| piece.len() <= *offset) {
                    (*index, *offset) = (*index + 1, *offset - piece.len());
                }
            }
        }
    }
}
