//! Fuzzes the reader of increments. The input is a file.

use std::io;

use kuorum_wal::Index;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::block::{self, Block, FRAME_BYTES};
use crate::stream::MemoryUpload;

/// The size of a block before its entries.
const BLOCK_HEADER_BYTES: usize = 32;

pub(super) fn written(header: IncrementHeader, blocks: &[Block]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = UploadWriter::new(Box::new(MemoryUpload(&mut bytes)), &|_| true);
    let all = write_header(&mut out, header)
        .and_then(|()| blocks.iter().try_for_each(|block| out.write_all(&block.encode())));
    all.and_then(|()| write_trailer(&mut out)).expect("writing to memory can't fail");
    out.finish().expect("writing to memory can't fail");
    bytes
}

pub(super) fn read(bytes: &[u8]) -> io::Result<(IncrementHeader, Vec<Block>)> {
    let mut increment = IncrementReader::open(Box::new(bytes))?;
    let mut blocks = Vec::new();
    while let Some(block) = increment.next_block()? {
        blocks.push(block);
    }
    Ok((increment.header, blocks))
}

pub fn seeds() -> Vec<Vec<u8>> {
    let block = |after: u64| {
        let entries = (after + 1..after + 3).map(|index| (Index::new(index), "entry".into())).collect();
        Block { after: Index::new(after), through: Index::new(after + 3), revision: Revision(5), at_ms: 1_000, entries }
    };
    let member_hash = Some(MemberHash { revision: Revision(5), compacted: Revision(-1), hash: 9 });
    vec![
        written(IncrementHeader { cluster: 7, member_hash }, &[block(4), block(7)]),
        written(IncrementHeader { cluster: 7, member_hash: None }, &[]),
    ]
}

/// An accepted file must survive a round trip.
pub fn check(input: &[u8]) -> bool {
    let check_file = |file: &[u8]| {
        read(file)
            .map(|(header, blocks)| assert_eq!(read(&written(header, &blocks)).ok(), Some((header, blocks))))
            .is_ok()
    };
    let (magic, frames) = input.split_at(MAGIC.len().min(input.len()));
    let file = [magic, &with_checksums(frames, true), &[0; 4]].concat();
    check_file(&[&file[..], &Sha256::digest(&file)].concat());
    check_file(input)
}

/// Recomputes the checksums of the leading complete frames, and of their entries if they are blocks.
fn with_checksums(mut bytes: &[u8], are_blocks: bool) -> Vec<u8> {
    let mut out = Vec::new();
    while let Some(length) =
        bytes.first_chunk().map(|length| u32::from_le_bytes(*length) as usize).filter(|length| *length > 0)
        && let Some(body) = bytes.get(FRAME_BYTES..FRAME_BYTES + length)
    {
        out.extend(match body.split_at_checked(BLOCK_HEADER_BYTES).filter(|_| are_blocks) {
            Some((header, entries)) => block::frame(&[header, &with_checksums(entries, false)]),
            None => block::frame(&[body]),
        });
        bytes = &bytes[FRAME_BYTES + length..];
    }
    if are_blocks { out } else { [&out, bytes].concat() }
}
