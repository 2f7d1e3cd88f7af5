//! Encoded events, as a cursor over chunks. Large values are chunks of their own, so that nothing copies them before
//! the socket.

use std::sync::Arc;

use bytes::{Buf, Bytes};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventBytes(Layout);

#[derive(Clone, Debug)]
enum Layout {
    Whole(Bytes),
    /// `len` bytes, from `offset` in the chunk `index` on. No chunk is empty.
    Slices {
        chunks: Arc<[Bytes]>,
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
    fn from_iter<I: IntoIterator<Item = Bytes>>(chunks: I) -> Self {
        let chunks: Arc<[Bytes]> = chunks.into_iter().filter(|chunk| !chunk.is_empty()).collect();
        Self(Layout::Slices { len: chunks.iter().map(Bytes::len).sum(), chunks, index: 0, offset: 0 })
    }
}

impl EventBytes {
    /// Splits off the first bytes.
    pub(super) fn split_to(&mut self, count: usize) -> Self {
        let mut first = self.clone();
        self.advance(count);
        match &mut first.0 {
            Layout::Whole(bytes) => bytes.truncate(count),
            Layout::Slices { len, .. } => *len = count,
        }
        first
    }

    /// The remaining bytes, chunk by chunk.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let (chunks, mut offset, mut left) = match &self.0 {
            Layout::Whole(bytes) => (std::slice::from_ref(bytes), 0, bytes.len()),
            Layout::Slices { chunks, index, offset, len } => (&chunks[*index..], *offset, *len),
        };
        chunks.iter().map_while(move |chunk| {
            let rest = &chunk[std::mem::take(&mut offset)..];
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
            Layout::Slices { len, .. } => *len,
        }
    }

    fn chunk(&self) -> &[u8] {
        self.slices().next().unwrap_or_default()
    }

    fn advance(&mut self, count: usize) {
        match &mut self.0 {
            Layout::Whole(bytes) => bytes.advance(count),
            Layout::Slices { chunks, index, offset, len } => {
                *len = len.checked_sub(count).expect("nobody advances past the end");
                *offset += count;
                while let Some(chunk) = chunks.get(*index).filter(|chunk| chunk.len() <= *offset) {
                    (*index, *offset) = (*index + 1, *offset - chunk.len());
                }
            }
        }
    }
}
