//! The file format of an increment: all changes between two backups.
//!
//! ```text
//! KUORUMI1 | head | block ... | 0 u32 | SHA-256 of all before
//!
//! head     length u32 | crc u32 | cluster u64 | revision i64 | compacted revision i64 | HashKV u32
//! ```
//!
//! Blocks hold the applied Raft entries, see [`super::block`]. A restore starts from the base backup and replays the entries, up
//! to any of them. So an increment has every change to keys, leases, users, roles and alarms, and a restore needs no compacted
//! history.
//!
//! The header also has the member's HashKV at a revision in the increment, to check a restored store against.
//! Revision 0 stands for none.

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;

use std::io::{self, Read as _, Write as _};

use bytes::Buf as _;
use kuorum_store::mvcc::revision::Revision;

use super::block::{self, Block};
use super::stream::{Sink, Source};
use super::target::Download;

/// The beginning of `meta.format` for this file.
pub(super) const FORMAT: &str = "kuorum-increment-1";
const MAGIC: &[u8; 8] = b"KUORUMI1";
/// The size of the header, without its length and checksum.
const HEAD_BYTES: usize = 28;

/// The file's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Head {
    pub(super) cluster: u64,
    pub(super) witness: Option<Witness>,
}

/// A member's HashKV response, which a restored store must reproduce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Witness {
    pub(super) revision: Revision,
    /// The compacted revision at that time. -1 before the first compaction.
    pub(super) compacted: Revision,
    pub(super) hash: u32,
}

/// Writes everything before the blocks.
pub(super) fn begin(out: &mut Sink<'_>, head: Head) -> io::Result<()> {
    let none = Witness { revision: Revision(0), compacted: Revision(-1), hash: 0 };
    let Witness { revision, compacted, hash } = head.witness.unwrap_or(none);
    let (revision, compacted) = (revision.0.to_le_bytes(), compacted.0.to_le_bytes());
    out.write_all(MAGIC)?;
    out.write_all(&block::frame(&[&head.cluster.to_le_bytes(), &revision, &compacted, &hash.to_le_bytes()]))
}

/// Writes everything after the blocks.
pub(super) fn end(out: &mut Sink<'_>) -> io::Result<()> {
    out.write_all(&0_u32.to_le_bytes())?;
    let hash = out.hash();
    out.write_all(&hash)
}

/// An increment that is being read.
pub(super) struct Increment<'a> {
    source: Source<'a>,
    pub(super) head: Head,
}

impl<'a> Increment<'a> {
    pub(super) fn open(download: Box<dyn Download + 'a>) -> io::Result<Increment<'a>> {
        let mut source = Source::new(download);
        let mut magic = [0; MAGIC.len()];
        source.read_exact(&mut magic)?;
        if magic != *MAGIC {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not an increment that this release can read"));
        }
        let frame = Block::read_bytes(&mut source)?.unwrap_or_default();
        let mut rest =
            frame.get(block::FRAME_BYTES..).filter(|head| head.len() == HEAD_BYTES).ok_or_else(block::damaged)?;
        let cluster = rest.get_u64_le();
        let (revision, compacted, hash) = (Revision(rest.get_i64_le()), Revision(rest.get_i64_le()), rest.get_u32_le());
        let witness = (revision.0 > 0).then_some(Witness { revision, compacted, hash });
        Ok(Increment { source, head: Head { cluster, witness } })
    }

    /// Returns the next block. `None` after the last one, once the file's SHA-256 is verified.
    pub(super) fn next_block(&mut self) -> io::Result<Option<Block>> {
        if let Some(bytes) = Block::read_bytes(&mut self.source)? {
            return Block::decode(bytes).map(Some);
        }
        let expected = self.source.hash();
        let mut found = [0; 32];
        self.source.read_exact(&mut found)?;
        if found == expected && self.source.read(&mut [0])? == 0 { Ok(None) } else { Err(block::damaged()) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::block::tests::block;
    use super::fuzz::{read, written};
    use super::*;

    #[test]
    fn an_increment_comes_back_and_every_flipped_bit_is_found() {
        let witness = Witness { revision: Revision(6), compacted: Revision(-1), hash: 9 };
        let head = Head { cluster: 7, witness: Some(witness) };
        let blocks = [block(4, 5, "a"), block(5, 6, "b")];
        let bytes = written(head, &blocks);
        assert_eq!(read(&bytes).unwrap(), (head, blocks.to_vec()));
        for place in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[place / 8] ^= 1 << (place % 8);
            assert!(read(&flipped).is_err(), "bit {place}");
        }
        for length in 0..bytes.len() {
            assert!(read(&bytes[..length]).is_err(), "{length} bytes");
        }
        assert!(read(&[bytes, vec![0]].concat()).is_err());
    }
}
