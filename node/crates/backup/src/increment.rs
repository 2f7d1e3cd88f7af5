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

/// Writes everything before the blocks.
pub(crate) fn write_header(out: &mut UploadWriter<'_>, header: IncrementHeader) -> io::Result<()> {
    let none = MemberHash { revision: Revision(0), compacted: Revision(-1), hash: 0 };
    let MemberHash { revision, compacted, hash } = header.member_hash.unwrap_or(none);
    let (revision, compacted) = (revision.0.to_le_bytes(), compacted.0.to_le_bytes());
    out.write_all(MAGIC)?;
    out.write_all(&block::frame(&[&header.cluster.to_le_bytes(), &revision, &compacted, &hash.to_le_bytes()]))
}

/// Writes everything after the blocks.
pub(crate) fn write_trailer(out: &mut UploadWriter<'_>) -> io::Result<()> {
    out.write_all(&0_u32.to_le_bytes())?;
    let hash = out.hash();
    out.write_all(&hash)
}

pub(crate) struct IncrementReader<'a> {
    source: HashingReader<'a>,
    pub(crate) header: IncrementHeader,
}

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
    pub(crate) fn open(plaintext: Box<dyn Read + 'a>) -> io::Result<Self> {
        let mut source = HashingReader { plaintext, hash: Sha256::default() };
        let mut magic = [0; MAGIC.len()];
        source.read_exact(&mut magic)?;
        if magic != *MAGIC {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not an increment that this release can read"));
        }
        let frame = Block::read_bytes(&mut source)?.unwrap_or_default();
        let mut rest =
            frame.get(block::FRAME_BYTES..).filter(|header| header.len() == HEADER_BYTES).ok_or_else(block::corrupt)?;
        let cluster = rest.get_u64_le();
        let (revision, compacted, hash) = (Revision(rest.get_i64_le()), Revision(rest.get_i64_le()), rest.get_u32_le());
        let member_hash = (revision.0 > 0).then_some(MemberHash { revision, compacted, hash });
        Ok(IncrementReader { source, header: IncrementHeader { cluster, member_hash } })
    }

    /// Returns the next block. `None` after the last one, once the file's SHA-256 is verified.
    pub(crate) fn next_block(&mut self) -> io::Result<Option<Block>> {
        if let Some(bytes) = Block::read_bytes(&mut self.source)? {
            return Block::decode(bytes).map(Some);
        }
        let expected: [u8; 32] = self.source.hash.get();
        let mut found = [0; 32];
        self.source.read_exact(&mut found)?;
        if found == expected && self.source.read(&mut [0])? == 0 { Ok(None) } else { Err(block::corrupt()) }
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
