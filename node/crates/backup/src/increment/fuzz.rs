//! Fuzzes the reader of increments. The input is a file.

use std::io;

use kuorum_wal::Index;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::block::{self, Block, FRAME_BYTES};
use crate::stream::MemoryUpload;

/// The size of a block before its entries.
const BLOCK_HEADER_BYTES: usize = 32;

/// Returns the file of an increment with this header and these blocks.
pub(super) fn written(header: IncrementHeader, blocks: &[Block]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = UploadWriter::new(Box::new(MemoryUpload(&mut bytes)), &|_| true);

    write_header(&mut out, header).expect("writing to memory can't fail");
    for block in blocks {
        out.write_all(&block.encode()).expect("writing to memory can't fail");
    }
    write_trailer(&mut out).expect("writing to memory can't fail");

    out.finish().expect("writing to memory can't fail");
    bytes
}

/// Decodes a whole increment file, and verifies its checksums.
pub(super) fn read(bytes: &[u8]) -> io::Result<(IncrementHeader, Vec<Block>)> {
    let mut increment = IncrementReader::open(Box::new(bytes))?;
    let mut blocks = Vec::new();
    while let Some(block) = increment.next_block()? {
        blocks.push(block);
    }
    Ok((increment.header, blocks))
}

/// Returns valid increment files, from which the fuzzer starts.
pub fn seeds() -> Vec<Vec<u8>> {
    let member_hash = Some(MemberHash { revision: Revision(5), compacted: Revision(-1), hash: 9 });
    vec![
        written(IncrementHeader { cluster: 7, member_hash }, &[seed_block(4), seed_block(7)]),
        written(IncrementHeader { cluster: 7, member_hash: None }, &[]),
    ]
}

/// Returns a block that covers the three indexes after `after`, and has entries for the first two.
fn seed_block(after: u64) -> Block {
    let entries = (after + 1..after + 3).map(|index| (Index::new(index), "entry".into())).collect();
    Block { after: Index::new(after), through: Index::new(after + 3), revision: Revision(5), at_ms: 1_000, entries }
}

/// Checks the reader with the input, and with a copy whose checksums are repaired. Returns true if the reader accepts
/// the input as it is.
pub fn check(input: &[u8]) -> bool {
    // A random change nearly always breaks a checksum. The repaired copy reaches the code behind those checks.
    let (magic, frames) = input.split_at(MAGIC.len().min(input.len()));
    let mut repaired = [magic, &with_checksums(frames, true), &[0; 4]].concat();
    let hash = Sha256::digest(&repaired);
    repaired.extend_from_slice(&hash);
    check_round_trip(&repaired);

    check_round_trip(input)
}

/// Returns true if the reader accepts the file. Panics if its content then changes when it is written and read again.
fn check_round_trip(file: &[u8]) -> bool {
    let Ok((header, blocks)) = read(file) else { return false };
    assert_eq!(read(&written(header, &blocks)).ok(), Some((header, blocks)));
    true
}

/// Returns the leading complete frames of `bytes` with correct checksums. If the frames are blocks, their entries are
/// repaired too, and the remaining bytes are dropped.
fn with_checksums(mut bytes: &[u8], are_blocks: bool) -> Vec<u8> {
    let mut out = Vec::new();
    while let Some(content) = first_frame_content(bytes) {
        if are_blocks && let Some((header, entries)) = content.split_at_checked(BLOCK_HEADER_BYTES) {
            out.extend(block::frame(&[header, &with_checksums(entries, false)]));
        } else {
            out.extend(block::frame(&[content]));
        }
        bytes = &bytes[FRAME_BYTES + content.len()..];
    }

    if !are_blocks {
        out.extend_from_slice(bytes);
    }
    out
}

/// Returns the content of the frame that `bytes` begins with. Returns `None` if the frame is empty or truncated.
fn first_frame_content(bytes: &[u8]) -> Option<&[u8]> {
    let length = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
    if length == 0 {
        return None;
    }
    bytes.get(FRAME_BYTES..FRAME_BYTES + length)
}
