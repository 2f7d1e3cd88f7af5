//! The file format of the index checkpoint, which spares a start the scan of the store.
//!
//! ```text
//! header = magic (8) | format version u32 | revision i64 | compacted i64 | number of keys u64 | crc32c u32
//! block  = length u32 | xxh3 u64 | leaves        the last block is empty and ends the file
//! leaf   = varints: length of the page, length of the prefix, keys, 1 if there may be leases | bytes in the store u64
//! | page
//! ```
//!
//! Numbers are little-endian. The pages are copies of the leaves in memory, so neither writing nor loading works key by
//! key. A block's checksum covers its number too, so reordered blocks are detected. A load holds at most one unverified
//! block in memory. It refuses leaves that are out of order or miscounted, and trailing bytes. Inside a page it trusts
//! the checksum. A checkpoint is only a cache. If it is refused, the caller builds the index from the store.

use std::fmt;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::KeyIndex;
use super::bulk::{KeyIndexBuilder, UnsortedKey};
use super::leaf::Leaf;
use crate::mvcc::revision::Revision;

const MAGIC: [u8; 8] = *b"kuorumki";

/// The version of the format. It grows with every change, and a checkpoint of another version is refused.
const FORMAT_VERSION: u32 = 2;

const HEADER_BYTES: usize = 8 + 4 + 8 + 8 + 8 + 4;
const BLOCK_HEADER_BYTES: usize = 4 + 8;

/// The size at which a block is written. It holds some thousand keys, so the block's header costs next to nothing.
const BLOCK_BYTES: usize = 64 << 10;

/// The largest block. This is far above [`BLOCK_BYTES`] and the largest key in the store (60 KiB) together.
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// The state of the store when the checkpoint was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckpointHeader {
    /// The store's revision. The index holds every change up to it.
    pub(crate) revision: Revision,
    /// The store's compact revision at that time.
    pub(crate) compacted: Revision,
}

impl KeyIndex {
    #[cfg(test)]
    pub(crate) fn write_checkpoint(&self, w: &mut (impl Write + Seek), header: &CheckpointHeader) -> io::Result<()> {
        let mut writer = CheckpointWriter::new(w)?;
        while writer.fill_block(self) {
            writer.write_block()?;
        }
        writer.finish(header)
    }

    /// Reads a checkpoint. It must end where `r` ends.
    pub(crate) fn load(r: &mut impl Read) -> Result<(CheckpointHeader, Self), CheckpointError> {
        let mut bytes = [0; HEADER_BYTES];
        read_whole(r, &mut bytes, 0)?;
        let (header, keys) = decode_header(&bytes)?;
        let mut builder = KeyIndexBuilder::new();
        let (mut block, mut offset) = (Vec::new(), HEADER_BYTES as u64);
        for number in 0.. {
            read_block(r, number, offset, &mut block)?;
            if block.is_empty() {
                break;
            }
            let mut leaves = block.as_slice();
            while !leaves.is_empty() {
                let leaf = Leaf::decode_from(&mut leaves).ok_or(CheckpointError::Malformed { offset })?;
                builder.push_leaf(leaf).map_err(|UnsortedKey| CheckpointError::OutOfOrder { offset })?;
            }
            offset += (BLOCK_HEADER_BYTES + block.len()) as u64;
        }
        let index = builder.finish();
        let loaded = index.len as u64;
        if loaded != keys {
            return Err(CheckpointError::Count { declared: keys, found: loaded });
        }
        if r.take(1).read_to_end(&mut Vec::new())? > 0 {
            return Err(CheckpointError::Trailing);
        }
        Ok((header, index))
    }
}

fn encode_header(header: &CheckpointHeader, keys: usize) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes[12..20].copy_from_slice(&header.revision.0.to_le_bytes());
    bytes[20..28].copy_from_slice(&header.compacted.0.to_le_bytes());
    bytes[28..36].copy_from_slice(&(keys as u64).to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..36]);
    bytes[36..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode_header(bytes: &[u8; HEADER_BYTES]) -> Result<(CheckpointHeader, u64), CheckpointError> {
    if bytes[..8] != MAGIC {
        return Err(CheckpointError::BadMagic);
    }
    let version = u32::from_le_bytes(field(bytes, 8));
    if version != FORMAT_VERSION {
        return Err(CheckpointError::Version(version));
    }
    if crc32c::crc32c(&bytes[..36]) != u32::from_le_bytes(field(bytes, 36)) {
        return Err(CheckpointError::Corrupt { offset: 0 });
    }
    let header = CheckpointHeader {
        revision: Revision(i64::from_le_bytes(field(bytes, 12))),
        compacted: Revision(i64::from_le_bytes(field(bytes, 20))),
    };
    Ok((header, u64::from_le_bytes(field(bytes, 28))))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("a header holds all its fields")
}

/// Writes a checkpoint block by block. The index may change between two blocks.
pub struct CheckpointWriter<W> {
    out: W,
    keys: usize,
    /// The current block: its number and its leaves.
    number: u64,
    leaves: Vec<u8>,
    /// The lower bound of the keys that are not copied yet.
    next_key: Vec<u8>,
}

impl<W: Write + Seek> CheckpointWriter<W> {
    pub(crate) fn new(mut out: W) -> io::Result<Self> {
        // A placeholder for the header. An unfinished file so has no magic number.
        out.write_all(&[0; HEADER_BYTES])?;
        Ok(Self { out, keys: 0, number: 0, leaves: Vec::new(), next_key: Vec::new() })
    }

    /// Copies the next keys into the block, without I/O. Returns true when [`CheckpointWriter::write_block`] is due,
    /// false at the end.
    pub(crate) fn fill_block(&mut self, index: &KeyIndex) -> bool {
        let start = std::mem::take(&mut self.next_key);
        let mut copy = |leaf: &Leaf| {
            let first = leaf.rank(&start);
            if first < leaf.len() {
                leaf.encode_into(first, &mut self.leaves);
                self.keys += leaf.len() - first;
            }
            if self.leaves.len() < BLOCK_BYTES {
                return ControlFlow::Continue(());
            }
            self.next_key = leaf.last_key();
            self.next_key.push(0);
            ControlFlow::Break(())
        };
        index.root.visit_leaves(&start, &mut copy).is_break()
    }

    /// Writes the keys since the last block. Returns how many bytes they take.
    pub(crate) fn write_block(&mut self) -> io::Result<usize> {
        let bytes = self.leaves.len();
        let len = u32::try_from(bytes).ok().filter(|_| bytes <= BLOCK_BYTES_MAX);
        let len = len.ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "a key does not fit a block"))?;
        self.out.write_all(&len.to_le_bytes())?;
        self.out.write_all(&xxh3_64_with_seed(&self.leaves, self.number).to_le_bytes())?;
        self.out.write_all(&self.leaves)?;
        self.number += 1;
        self.leaves.clear();
        Ok(bytes)
    }

    /// Finishes the checkpoint. The caller syncs.
    pub(crate) fn finish(mut self, header: &CheckpointHeader) -> io::Result<()> {
        if !self.leaves.is_empty() {
            self.write_block()?;
        }
        // The empty block that ends the file.
        self.write_block()?;
        self.out.seek(SeekFrom::Start(0))?;
        self.out.write_all(&encode_header(header, self.keys))?;
        self.out.flush()
    }
}

/// Reads a block, and checks its checksum.
fn read_block(r: &mut impl Read, number: u64, offset: u64, leaves: &mut Vec<u8>) -> Result<(), CheckpointError> {
    let mut header = [0; BLOCK_HEADER_BYTES];
    read_whole(r, &mut header, offset)?;
    let len = u32::from_le_bytes(field(&header, 0)) as usize;
    if len > BLOCK_BYTES_MAX {
        return Err(CheckpointError::Corrupt { offset });
    }
    leaves.resize(len, 0);
    read_whole(r, leaves, offset)?;
    if xxh3_64_with_seed(leaves, number) != u64::from_le_bytes(field(&header, 4)) {
        return Err(CheckpointError::Corrupt { offset });
    }
    Ok(())
}

fn read_whole(r: &mut impl Read, bytes: &mut [u8], offset: u64) -> Result<(), CheckpointError> {
    r.read_exact(bytes).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => CheckpointError::Truncated { offset },
        _ => CheckpointError::Io(error),
    })
}

/// Why a checkpoint is not usable. An offset is the start of the header or of a block in the file.
#[derive(Debug)]
pub(crate) enum CheckpointError {
    Io(io::Error),
    BadMagic,
    Version(u32),
    Truncated { offset: u64 },
    Corrupt { offset: u64 },
    Malformed { offset: u64 },
    OutOfOrder { offset: u64 },
    Count { declared: u64, found: u64 },
    Trailing,
}

impl fmt::Display for CheckpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "reading the index checkpoint: {error}"),
            Self::BadMagic => write!(f, "the file is not an index checkpoint"),
            Self::Version(version) => {
                write!(f, "the index checkpoint has format {version}, and this build reads format {FORMAT_VERSION}")
            }
            Self::Truncated { offset } => write!(f, "the index checkpoint is truncated after offset {offset}"),
            Self::Corrupt { offset } => write!(f, "the index checkpoint is corrupt at offset {offset}"),
            Self::Malformed { offset } => write!(f, "the index checkpoint is malformed at offset {offset}"),
            Self::OutOfOrder { offset } => write!(f, "the index checkpoint has unsorted keys at offset {offset}"),
            Self::Count { declared, found } => {
                write!(f, "the index checkpoint declares {declared} keys and holds {found}")
            }
            Self::Trailing => write!(f, "the index checkpoint has trailing bytes"),
        }
    }
}

impl From<io::Error> for CheckpointError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::key_index::KeyState;
    use crate::mvcc::key_range::KeyRange;
    use crate::mvcc::revision::ChangeId;

    const HEADER: CheckpointHeader = CheckpointHeader { revision: Revision(907), compacted: Revision(12) };

    fn state(main: i64) -> KeyState {
        let modified = ChangeId { main: Revision(main), sub: 0 };
        KeyState { modified, created: Revision(2), version: 3, lease: main % 2, record_bytes: 90 }
    }

    fn index(keys: i64) -> KeyIndex {
        KeyIndex::bulk_build((0..keys).map(|n| (format!("/registry/pods/{n:08}"), state(n))))
    }

    fn dump(index: &KeyIndex) -> Vec<u8> {
        let mut bytes = Vec::new();
        index.write_checkpoint(&mut io::Cursor::new(&mut bytes), &HEADER).unwrap();
        bytes
    }

    fn load_error(bytes: &[u8]) -> CheckpointError {
        match KeyIndex::load(&mut &bytes[..]) {
            Ok((_, index)) => panic!("loaded {} keys", index.len()),
            Err(error) => error,
        }
    }

    fn contents(index: &KeyIndex) -> Vec<(Vec<u8>, KeyState)> {
        let mut contents = Vec::new();
        index.visit(KeyRange::ALL, |key, state| {
            contents.push((key.to_vec(), *state));
            ControlFlow::Continue(())
        });
        contents
    }

    /// Makes a checkpoint of these blocks. Everything is correct except the content of the blocks.
    fn crafted(keys: usize, blocks: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = CheckpointWriter::new(io::Cursor::new(&mut bytes)).unwrap();
        for block in blocks {
            writer.leaves.extend_from_slice(block);
            writer.write_block().unwrap();
        }
        writer.keys = keys;
        writer.finish(&HEADER).unwrap();
        bytes
    }

    /// The block of an index with these keys.
    fn block_of(keys: &[&str]) -> Vec<u8> {
        let mut writer = CheckpointWriter::new(io::Cursor::new(Vec::new())).unwrap();
        assert!(!writer.fill_block(&KeyIndex::bulk_build(keys.iter().map(|key| (key, state(7))))));
        writer.leaves
    }

    #[test]
    fn a_checkpoint_round_trips() {
        for keys in [0, 1, 2, 30_000] {
            let index = index(keys);
            let (header, loaded) = KeyIndex::load(&mut dump(&index).as_slice()).unwrap();
            loaded.check();
            assert_eq!((header, loaded.len()), (HEADER, index.len()));
            assert!(contents(&loaded) == contents(&index));
        }
    }

    #[test]
    fn keys_of_60_kib_round_trip() {
        let keys = (0..5).map(|n| ([vec![b'k'; 60 << 10], vec![n]].concat(), state(9)));
        let index = KeyIndex::bulk_build(keys);
        let (_, loaded) = KeyIndex::load(&mut dump(&index).as_slice()).unwrap();
        assert!(contents(&loaded) == contents(&index));
    }

    #[test]
    fn key_larger_than_a_block_is_refused_when_writing() {
        let mut index = KeyIndex::new();
        index.insert(&vec![0; BLOCK_BYTES_MAX], state(2));
        let error = index.write_checkpoint(&mut io::Cursor::new(Vec::new()), &HEADER).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn any_corrupt_byte_is_refused() {
        let bytes = dump(&index(12));
        for at in 0..bytes.len() {
            for flip in 1..=255 {
                let mut corrupted = bytes.clone();
                corrupted[at] ^= flip;
                load_error(&corrupted);
            }
        }
    }

    #[test]
    fn any_truncation_and_any_addition_is_refused() {
        let mut bytes = dump(&index(12));
        for end in 0..bytes.len() {
            assert!(matches!(load_error(&bytes[..end]), CheckpointError::Truncated { .. }), "at {end}");
        }
        bytes.push(0);
        assert!(matches!(load_error(&bytes), CheckpointError::Trailing));
    }

    #[test]
    fn blocks_that_moved_are_refused() {
        let (a, b) = (block_of(&["a"]), block_of(&["b"]));
        assert!(KeyIndex::load(&mut crafted(2, &[&a, &b]).as_slice()).is_ok());
        let mut bytes = crafted(2, &[&a, &b]);
        let block = BLOCK_HEADER_BYTES + a.len();
        bytes[HEADER_BYTES..HEADER_BYTES + 2 * block].rotate_left(block);
        assert!(matches!(load_error(&bytes), CheckpointError::Corrupt { offset: 40 }));
    }

    #[test]
    fn malformed_leaves_are_refused() {
        let good = block_of(&["b", "d"]);
        for end in 1..good.len() {
            assert!(
                matches!(load_error(&crafted(2, &[&good[..end]])), CheckpointError::Malformed { offset: 40 }),
                "{end}"
            );
        }
        for key in ["a", "c", "d"] {
            assert!(matches!(load_error(&crafted(3, &[&good, &block_of(&[key])])), CheckpointError::OutOfOrder { .. }));
        }
        assert!(matches!(load_error(&crafted(3, &[&good])), CheckpointError::Count { declared: 3, found: 2 }));
    }

    #[test]
    fn no_wrong_byte_under_a_right_checksum_makes_a_load_panic() {
        let good = block_of(&["kb", "kc", "kd"]);
        for (at, byte) in (0..good.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut wrong = good.clone();
            wrong[at] = byte;
            let bytes = crafted(5, &[&block_of(&["a"]), &wrong, &block_of(&["z"])]);
            assert!(KeyIndex::load(&mut bytes.as_slice()).is_ok() || wrong != good);
        }
    }

    #[test]
    fn keys_with_leases_are_found_after_a_load() {
        let mut index = KeyIndex::bulk_build((0..5_000).map(|n| (format!("{n:04}"), state(2))));
        index.insert(b"0017", state(3));
        index.insert(b"4999+", state(3));
        let (_, loaded) = KeyIndex::load(&mut dump(&index).as_slice()).unwrap();
        let mut leased = Vec::new();
        loaded.visit_leased(&mut |lease, key| leased.push((lease, key.to_vec())));
        assert_eq!(leased, [(1, b"0017".to_vec()), (1, b"4999+".to_vec())]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn remaining_keys_are_written_once_while_leaves_merge(stays_one_in in 2..40_usize) {
            let (mut index, mut bytes) = (index(10_000), io::Cursor::new(Vec::new()));
            let mut writer = CheckpointWriter::new(&mut bytes).unwrap();
            assert!(writer.fill_block(&index));
            writer.write_block().unwrap();
            let mut expected = Vec::new();
            for (number, (key, state)) in contents(&index).into_iter().enumerate() {
                let stays = number % stays_one_in == 0;
                if !stays {
                    index.remove(&key);
                }
                expected.extend((stays || number < writer.keys).then_some((key, state)));
            }
            while writer.fill_block(&index) {
                writer.write_block().unwrap();
            }
            writer.finish(&HEADER).unwrap();
            let (_, loaded) = KeyIndex::load(&mut bytes.get_ref().as_slice()).unwrap();
            loaded.check();
            assert!(contents(&loaded) == expected);
        }
    }
}
