//! Blocks of Raft entries: the record format of the spool and of increments.
//!
//! ```text
//! block    length u32 | crc u32 | after u64 | through u64 | revision i64 | time u64 | entry ...
//! entry    length u32 | crc u32 | index u64 | content
//! ```
//!
//! A *frame* is a length, a checksum and the bytes that follow. Blocks and entries are both frames.
//!
//! All numbers are little-endian. A length counts the bytes after its checksum. The checksum covers the length too, so
//! a flipped bit in a length is detected. A block holds the applied entries in the range (`after`, `through`], the
//! store's revision at `through`, and the Unix time in milliseconds.

use std::io::{self, BufReader, Read, Seek};

use bytes::{Buf as _, Bytes};
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

/// The size of an empty block, without its length and checksum.
const HEADER_BYTES: usize = 32;
/// The size of an entry's index.
const INDEX_BYTES: usize = 8;
/// The size of the length and the checksum that begin a frame.
pub(crate) const FRAME_BYTES: usize = 8;
/// The revision of a block that ends within a run of entries read from the WAL. Only the run's last block has the real
/// one.
pub(crate) const UNKNOWN_REVISION: Revision = Revision(0);

/// The applied Raft entries in the range (`after`, `through`]. Entries that a restore does not need are left out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Block {
    /// The entry before this block.
    pub after: Index,
    /// The last index that this block covers.
    pub through: Index,
    /// The store's revision at `through`, or 0 if that is unknown.
    pub revision: Revision,
    /// The time at which the last entry was known to be applied.
    pub at_ms: u64,
    /// Index and payload of each entry, in ascending order.
    pub entries: Vec<(Index, Bytes)>,
}

/// The header of a block. Its checksum is not checked, since that takes the whole block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockHead {
    /// The size of the encoded block.
    pub(crate) bytes: u64,
    pub(crate) through: Index,
    pub(crate) revision: Revision,
    pub(crate) at_ms: u64,
}

impl BlockHead {
    /// Reads the header of the next block, and skips its entries.
    pub(crate) fn read_and_skip(from: &mut BufReader<impl Read + Seek>) -> io::Result<Self> {
        let mut head = [0; FRAME_BYTES + HEADER_BYTES];
        from.read_exact(&mut head)?;

        let mut fields = &head[..];
        let length = fields.get_u32_le();
        let _crc = fields.get_u32_le();
        let _after = fields.get_u64_le();
        let through = Index::new(fields.get_u64_le());
        let revision = Revision(fields.get_i64_le());
        let at_ms = fields.get_u64_le();

        let entries_bytes = u64::from(length).checked_sub(HEADER_BYTES as u64).ok_or_else(corrupt)?;
        from.seek_relative(entries_bytes.cast_signed())?;
        Ok(Self { bytes: head.len() as u64 + entries_bytes, through, revision, at_ms })
    }

    /// Returns true if the block has at least one entry.
    pub(crate) fn has_entries(self) -> bool {
        self.bytes > (FRAME_BYTES + HEADER_BYTES) as u64
    }
}

impl Block {
    /// Returns the block in its stored format, with all checksums.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let entries_bytes: usize = self.entries.iter().map(|(_, data)| FRAME_BYTES + INDEX_BYTES + data.len()).sum();
        let mut out = Vec::with_capacity(FRAME_BYTES + HEADER_BYTES + entries_bytes);

        // Each frame begins with zeros, which `finish_frame` replaces with the length and the checksum.
        out.extend_from_slice(&[0; FRAME_BYTES]);
        for number in [self.after.get(), self.through.get(), self.revision.0.cast_unsigned(), self.at_ms] {
            out.extend_from_slice(&number.to_le_bytes());
        }

        for (index, data) in &self.entries {
            let start = out.len();
            out.extend_from_slice(&[0; FRAME_BYTES]);
            out.extend_from_slice(&index.get().to_le_bytes());
            out.extend_from_slice(data);
            finish_frame(&mut out[start..]);
        }

        finish_frame(&mut out);
        out
    }

    /// Reads the next frame, and verifies its checksum. Returns `None` at the zero length that follows the last block.
    ///
    /// # Errors
    /// `InvalidData` for a corrupt block, `UnexpectedEof` for a truncated one.
    pub(crate) fn read_bytes(from: &mut dyn Read) -> io::Result<Option<Vec<u8>>> {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        if length == [0; 4] {
            return Ok(None);
        }

        // The checksum and the content follow. Memory is allocated as they arrive, because the length may be corrupt.
        let expected_bytes = 4 + u64::from(u32::from_le_bytes(length));
        let mut frame = length.to_vec();
        let read_bytes = from.take(expected_bytes).read_to_end(&mut frame)?;
        if read_bytes as u64 != expected_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if is_intact(&frame) { Ok(Some(frame)) } else { Err(corrupt()) }
    }

    /// Decodes a block that [`Block::read_bytes`] returned. Fails if an entry is corrupt, out of order, or outside the
    /// block's range.
    pub(crate) fn decode(bytes: Vec<u8>) -> io::Result<Self> {
        let mut rest = Bytes::from(bytes);
        if rest.len() < FRAME_BYTES + HEADER_BYTES {
            return Err(corrupt());
        }

        rest.advance(FRAME_BYTES);
        let after = Index::new(rest.get_u64_le());
        let through = Index::new(rest.get_u64_le());
        let revision = Revision(rest.get_i64_le());
        let at_ms = rest.get_u64_le();
        if after > through {
            return Err(corrupt());
        }

        let mut entries = Vec::new();
        let mut previous = after;
        while !rest.is_empty() {
            let (index, data) = take_entry(&mut rest)?;
            if index <= previous || index > through {
                return Err(corrupt());
            }
            previous = index;
            entries.push((index, data));
        }
        Ok(Self { after, through, revision, at_ms, entries })
    }
}

/// Takes the first entry off the front of `rest`, and returns its index and payload. Fails if the entry is truncated or
/// corrupt.
fn take_entry(rest: &mut Bytes) -> io::Result<(Index, Bytes)> {
    let length = rest.first_chunk::<4>().ok_or_else(corrupt)?;
    let length = u32::from_le_bytes(*length) as usize;
    if length < INDEX_BYTES || rest.len() < FRAME_BYTES + length {
        return Err(corrupt());
    }

    let mut entry = rest.split_to(FRAME_BYTES + length);
    if !is_intact(&entry) {
        return Err(corrupt());
    }

    entry.advance(FRAME_BYTES);
    let index = Index::new(entry.get_u64_le());
    Ok((index, entry))
}

/// Returns the checksum of an entry's index and payload, see [`crate::spool::SpoolEnd::tail`].
pub(crate) fn checksum((index, data): &(Index, Bytes)) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&index.get().to_le_bytes()), data)
}

/// Returns a frame whose content is these parts, one after the other.
pub(crate) fn frame(parts: &[&[u8]]) -> Vec<u8> {
    let mut frame = [&[0; FRAME_BYTES][..], &parts.concat()].concat();
    finish_frame(&mut frame);
    frame
}

/// Writes length and checksum into the first bytes of a frame.
fn finish_frame(frame: &mut [u8]) {
    let length = u32::try_from(frame.len() - FRAME_BYTES).expect("a batch of the store has less than 4 GiB");
    frame[..4].copy_from_slice(&length.to_le_bytes());
    let crc = crc_of(frame);
    frame[4..FRAME_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Returns true if the checksum in a frame matches its length and content.
fn is_intact(frame: &[u8]) -> bool {
    frame.len() >= FRAME_BYTES && crc_of(frame).to_le_bytes() == frame[4..FRAME_BYTES]
}

/// Computes the checksum of a frame. It covers all bytes except the checksum field.
fn crc_of(frame: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&frame[..4]), &frame[FRAME_BYTES..])
}

/// Returns the error for corrupt data. Its kind is `InvalidData`.
pub(crate) fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch: the data is corrupt")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn block(after: u64, through: u64, data: &'static str) -> Block {
        let entries = (after + 1..=through).map(|index| (Index::new(index), Bytes::from(data))).collect();
        let revision = Revision(through.cast_signed());
        Block { after: Index::new(after), through: Index::new(through), revision, at_ms: 1_000 * through, entries }
    }

    fn read(mut bytes: &[u8]) -> io::Result<Option<Block>> {
        Block::read_bytes(&mut bytes)?.map(Block::decode).transpose()
    }

    #[test]
    fn blocks_round_trip_and_every_flipped_bit_is_detected() {
        let original = block(4, 6, "some content");
        let bytes = original.encode();
        assert_eq!(read(&bytes).unwrap(), Some(original));
        assert_eq!(read(&[0; 4]).unwrap(), None);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&flipped).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert_eq!(read(&bytes[..length]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn entries_out_of_order_are_refused() {
        let mut wrong = block(4, 6, "a");
        wrong.entries.reverse();
        assert!(read(&wrong.encode()).is_err());
        wrong.entries = vec![(Index::new(7), Bytes::new())];
        assert!(read(&wrong.encode()).is_err());
    }
}
