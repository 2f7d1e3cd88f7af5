//! Reads the intact data blocks of one table, without its index.
//!
//! A table begins with its data blocks, and each has a header with its length and checksum. So they can be found in a
//! file that is cut or corrupt. lsm-tree decodes a block only after its checksum has passed.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kuorum_base::files;
use lsm_tree::InternalValue;
use lsm_tree::coding::Decode as _;
use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use xxhash_rust::xxh3::xxh3_128;

use super::FileCorruption;
use crate::storage::error::{FileFault, StorageError, io_error};
use crate::storage::table_contents::{self, ListedTable};
use crate::storage::trees::TABLES_DIR;

const HEADER_BYTES: usize = Header::serialized_len();
const MAGIC: &[u8] = b"LSM\x03";
/// The offset of the data's checksum u128 in a header. The stored and the uncompressed length u32 follow it.
const CHECKSUM_OFFSET: usize = MAGIC.len() + 1;
/// LZ4 expands its input by less than this factor.
const EXPANSION_MAX: usize = 255;

pub(super) struct TableRemains {
    path: PathBuf,
    listed: ListedTable,
    /// The sequence number of all records, in a table that no manifest lists.
    seqno: Option<u64>,
    /// The offset and the length of each intact block.
    blocks: Vec<(u64, usize)>,
}

impl TableRemains {
    /// Finds the intact blocks, and adds the rest to `corruption`.
    pub(super) fn read(
        tree: &Path,
        listed: ListedTable,
        corruption: &mut Vec<FileCorruption>,
    ) -> Result<Self, StorageError> {
        let path = tree.join(TABLES_DIR).join(listed.id.to_string());
        let mut table = Self { path, listed, seqno: None, blocks: Vec::new() };
        let read = File::open(&table.path).and_then(|file| {
            let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
            let unreadable = files::read_around_errors(&mut bytes, |part, at| file.read_exact_at(part, at))?;
            Ok((bytes, unreadable))
        });
        match read {
            Ok((bytes, None)) => corruption.extend(table.find_blocks(&bytes)),
            Ok((bytes, Some(_))) => {
                corruption.extend(
                    table
                        .find_blocks(&bytes)
                        .into_iter()
                        .map(|gap| FileCorruption { what: FileFault::ReadError, ..gap }),
                );
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                corruption.push(FileCorruption::new(&table.path, 0, FileFault::BadData("the file is missing")));
            }
            Err(error) if files::is_unreadable(&error) => {
                corruption.push(FileCorruption::new(&table.path, 0, FileFault::ReadError))
            }
            Err(error) => return Err(io_error(&table.path)(error)),
        }
        Ok(table)
    }

    pub(super) fn run(&self) -> usize {
        self.listed.run
    }

    pub(super) fn with_seqno(self, seqno: u64) -> Self {
        Self { seqno: Some(seqno), ..self }
    }

    /// The records of the intact blocks, in order. No file stays open, since there may be more tables than descriptors.
    pub(super) fn records(&self) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
        self.blocks.iter().flat_map(|(offset, length)| {
            let mut bytes = vec![0; *length];
            let read = File::open(&self.path).and_then(|file| file.read_exact_at(&mut bytes, *offset));
            let renumbered = |mut record: InternalValue| {
                record.key.seqno = self.seqno.unwrap_or(record.key.seqno.saturating_add(self.listed.seqno));
                Ok(record)
            };
            match read.and_then(|()| decode(&bytes).ok_or(ErrorKind::InvalidData.into())) {
                Ok(records) => records.into_iter().map(renumbered).collect(),
                Err(error) => vec![Err(error.into())],
            }
        })
    }

    /// Returns the gaps between the intact blocks.
    fn find_blocks(&mut self, bytes: &[u8]) -> Vec<FileCorruption> {
        let data_end = table_contents::data_end(bytes).and_then(|end| usize::try_from(end).ok());
        let (mut gaps, mut offset, mut last_key) = (Vec::<FileCorruption>::new(), 0, None::<Bytes>);
        while data_end.is_none_or(|end| offset < end) {
            let rest = &bytes[offset.min(bytes.len())..];
            let length = match header(rest) {
                Some(header) if header.block_type != BlockType::Data => break,
                Some(header) => HEADER_BYTES + header.data_length as usize,
                None => (1..rest.len()).find(|at| header(&rest[*at..]).is_some()).unwrap_or(rest.len() + 1),
            };
            // A value in a corrupt block may hold the image of another table.
            let is_in_order = |records: &Vec<InternalValue>| {
                records
                    .first()
                    .is_some_and(|first| last_key.as_ref().is_none_or(|last| last[..] <= *first.key.user_key))
            };
            let open_gap = gaps.last_mut().filter(|gap| gap.before.is_none());
            if let Some(records) = rest.get(..length).and_then(decode).filter(is_in_order) {
                let key = |record: &InternalValue| Bytes::copy_from_slice(&record.key.user_key);
                open_gap.into_iter().for_each(|gap| gap.before = records.first().map(key));
                last_key = records.last().map(key);
                self.blocks.push((offset as u64, length));
            } else if open_gap.is_none() {
                let what = if length > rest.len() { "the file is truncated" } else { "checksum mismatch" };
                gaps.push(FileCorruption {
                    after: last_key.clone(),
                    ..FileCorruption::new(&self.path, offset as u64, FileFault::BadData(what))
                });
            }
            if length > rest.len() {
                break;
            }
            offset += length;
        }
        gaps
    }
}

/// The header that these bytes begin with, if it passes its own checksum.
fn header(mut bytes: &[u8]) -> Option<Header> {
    bytes.starts_with(MAGIC).then(|| Header::decode_from(&mut bytes).ok())?
}

/// The records of a block whose data passes its checksum. The rest of the header may be corrupt, and only its kind must
/// not.
fn decode(block: &[u8]) -> Option<Vec<InternalValue>> {
    let (head, stored) = block.split_first_chunk::<HEADER_BYTES>()?;
    let (checksum, lengths) = head[CHECKSUM_OFFSET..].split_first_chunk::<16>()?;
    if xxh3_128(stored).to_le_bytes() != *checksum || head[MAGIC.len()] != u8::from(BlockType::Data) {
        return None;
    }
    let (data_length, uncompressed_length) =
        (u32::try_from(stored.len()).ok()?, u32::from_le_bytes(*lengths.get(4..)?.first_chunk()?));
    let length = Some(uncompressed_length as usize).filter(|length| *length <= stored.len() * EXPANSION_MAX)?;
    // The header does not say whether the block is compressed. No block of records is valid LZ4.
    let data = lz4_flex::block::decompress(stored, length).unwrap_or_else(|_| stored.to_vec());
    if data.len() != length || (length == stored.len() && header(block).is_none()) {
        return None;
    }
    let checksum = lsm_tree::Checksum::from_raw(u128::from_le_bytes(*checksum));
    let header = Header { block_type: BlockType::Data, checksum, data_length, uncompressed_length };
    let block = DataBlock::new(Block { header, data: data.into() });
    Some(block.iter().map(|record| record.materialize(block.as_slice())).collect())
}
