//! The file format of an increment: all changes between two backups.
//!
//! ```text
//! KUORUMI1 | header | block ... | 0 u32 | SHA-256 of all before
//!
//! header   length u32 | crc u32 | cluster u64 | revision i64 | compacted revision i64 | HashKV u32
//! ```
//!
//! Blocks hold the applied Raft entries, see [`crate::block`]. A restore starts from the base backup and replays the
//! entries, up to any of them. So an increment has every change to keys, leases, users, roles, alarms, plugins and the
//! quota, and a restore needs no compacted history.
//!
//! The header also has the member's HashKV at a revision in the increment, to check a restored store against.
//! Revision 0 stands for none.

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;

use std::io::{self, Read, Write as _};

use bytes::Buf as _;
use kuorum_snapshot::sha256::Sha256;
use kuorum_store::mvcc::revision::Revision;

use crate::block::{self, Block};
use crate::stream::UploadWriter;

/// The beginning of `meta.format` for this file.
pub(crate) const FORMAT: &str = "kuorum-increment-1";
const MAGIC: &[u8; 8] = b"KUORUMI1";
/// The size of the header, without its length and checksum.
const HEADER_BYTES: usize = 28;

/// The fields of an increment that precede its blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IncrementHeader {
    pub(crate) cluster: u64,
    pub(crate) member_hash: Option<MemberHash>,
}

/// A member's HashKV response, which a restored store must reproduce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberHash {
    pub revision: Revision,
    /// The compacted revision at that time. -1 before the first compaction.
    pub compacted: Revision,
    pub hash: u32,
}

/// Writes the beginning of an increment: the magic number and the header.
pub(crate) fn write_header(out: &mut UploadWriter<'_>, header: IncrementHeader) -> io::Result<()> {
    let no_hash = MemberHash { revision: Revision(0), compacted: Revision(-1), hash: 0 };
    let MemberHash { revision, compacted, hash } = header.member_hash.unwrap_or(no_hash);
    let frame = block::frame(&[
        &header.cluster.to_le_bytes(),
        &revision.0.to_le_bytes(),
        &compacted.0.to_le_bytes(),
        &hash.to_le_bytes(),
    ]);

    out.write_all(MAGIC)?;
    out.write_all(&frame)
}

/// Writes the end of an increment: a zero length after the last block, and the SHA-256 of the file so far.
pub(crate) fn write_trailer(out: &mut UploadWriter<'_>) -> io::Result<()> {
    out.write_all(&0_u32.to_le_bytes())?;
    let hash = out.hash();
    out.write_all(&hash)
}

/// Reads an increment or a tail segment block by block, and verifies its checksums.
pub(crate) struct IncrementReader<'a> {
    source: HashingReader<'a>,
    pub(crate) header: IncrementHeader,
}

/// A reader that computes the SHA-256 of the bytes that pass through it.
struct HashingReader<'a> {
    plaintext: Box<dyn Read + 'a>,
    /// The hash of all that was read.
    hash: Sha256,
}

impl Read for HashingReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.plaintext.read(out)?;
        self.hash.update(&out[..length]);
        Ok(length)
    }
}

impl<'a> IncrementReader<'a> {
    /// Reads the magic number and the header of an increment. Fails if they are unknown or corrupt.
    pub(crate) fn open(plaintext: Box<dyn Read + 'a>) -> io::Result<Self> {
        let mut source = HashingReader { plaintext, hash: Sha256::default() };
        let mut magic = [0; MAGIC.len()];
        source.read_exact(&mut magic)?;
        if magic != *MAGIC {
            let text = "the file is not an incremental backup that this release can read";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let frame = Block::read_bytes(&mut source)?.ok_or_else(block::corrupt)?;
        if frame.len() != block::FRAME_BYTES + HEADER_BYTES {
            return Err(block::corrupt());
        }

        let mut fields = &frame[block::FRAME_BYTES..];
        let cluster = fields.get_u64_le();
        let revision = Revision(fields.get_i64_le());
        let compacted = Revision(fields.get_i64_le());
        let hash = fields.get_u32_le();
        // Revision 0 means that the header has no hash.
        let member_hash = if revision.0 > 0 { Some(MemberHash { revision, compacted, hash }) } else { None };
        Ok(IncrementReader { source, header: IncrementHeader { cluster, member_hash } })
    }

    /// Returns the next block. Returns `None` after the last one, once the file's SHA-256 is verified.
    pub(crate) fn next_block(&mut self) -> io::Result<Option<Block>> {
        if let Some(bytes) = Block::read_bytes(&mut self.source)? {
            return Block::decode(bytes).map(Some);
        }

        let computed: [u8; 32] = self.source.hash.get();
        let mut stored = [0; 32];
        self.source.read_exact(&mut stored)?;
        if stored != computed {
            return Err(block::corrupt());
        }

        let has_more_bytes = self.source.read(&mut [0])? > 0;
        if has_more_bytes { Err(block::corrupt()) } else { Ok(None) }
    }
}

#[cfg(test)]
mod tests {
    use super::fuzz::{read, written};
    use super::*;
    use crate::block::tests::block;

    #[test]
    fn an_increment_round_trips_and_every_flipped_bit_is_detected() {
        let member_hash = MemberHash { revision: Revision(6), compacted: Revision(-1), hash: 9 };
        let header = IncrementHeader { cluster: 7, member_hash: Some(member_hash) };
        let blocks = [block(4, 5, "a"), block(5, 6, "b")];
        let bytes = written(header, &blocks);
        assert_eq!(read(&bytes).unwrap(), (header, blocks.to_vec()));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&flipped).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(read(&bytes[..length]).is_err(), "{length} bytes");
        }
        assert!(read(&[bytes, vec![0]].concat()).is_err());
    }
}
