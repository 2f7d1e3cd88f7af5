//! Compresses a temporary copy of a backup, and reads it with random access.
//!
//! ```text
//! KUORUMZ1 | block ...      block: stored length u32, length u32, LZ4 of that many bytes
//! ```

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt as _;

use bytes::Buf as _;
use parking_lot::Mutex;

pub(crate) const MAGIC: &[u8; 8] = b"KUORUMZ1";
/// The content of each block but the last. A block holds a large value whole, so it compresses as well as in the store.
const BLOCK_BYTES: usize = 1 << 20;
const HEADER_BYTES: usize = 8;
/// A walk through a snapshot reads each branch before its leaves, which lie in the blocks before it.
const CACHED_BLOCKS_MAX: usize = 4;

/// Compresses all of `source` into `out`.
pub fn compress(source: &mut dyn Read, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(MAGIC)?;
    let mut block = Vec::new();
    while (&mut *source).take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
        let stored = lz4_flex::block::compress(&block);
        for length in [stored.len(), block.len()] {
            out.write_all(&u32::try_from(length).expect("a block is small").to_le_bytes())?;
        }
        out.write_all(&stored)?;
        block.clear();
    }
    Ok(())
}

/// A file that [`compress`] wrote.
pub struct CompressedFile {
    file: File,
    /// The offset and the stored length of each block.
    blocks: Vec<(u64, usize)>,
    /// The length of the content.
    pub(crate) bytes: u64,
    /// The number and the content of the blocks that were read last, the latest first.
    // A lock, since a restore reads on another thread.
    cached: Mutex<VecDeque<(usize, Vec<u8>)>>,
}

impl CompressedFile {
    /// Finds all blocks of a file by their headers. Fails with `InvalidData` if a header is corrupt.
    pub(crate) fn open(file: File) -> io::Result<Self> {
        let file_bytes = file.metadata()?.len();
        let mut blocks = Vec::new();
        let mut content_bytes = 0;
        let mut offset = MAGIC.len() as u64;

        while offset < file_bytes {
            let mut header = [0; HEADER_BYTES];
            file.read_exact_at(&mut header, offset)?;
            let mut header = &header[..];
            let stored_bytes = header.get_u32_le() as usize;
            let block_bytes = header.get_u32_le() as usize;

            // A read finds its block by division, so only the last block may be short.
            let follows_full_blocks = content_bytes == blocks.len() as u64 * BLOCK_BYTES as u64;
            if !follows_full_blocks || block_bytes > BLOCK_BYTES || stored_bytes > 2 * BLOCK_BYTES {
                return Err(corrupt());
            }

            blocks.push((offset + HEADER_BYTES as u64, stored_bytes));
            offset += (HEADER_BYTES + stored_bytes) as u64;
            content_bytes += block_bytes as u64;
        }
        Ok(Self { file, blocks, bytes: content_bytes, cached: Mutex::default() })
    }

    /// Fills `out` from this offset of the content. Fails with `UnexpectedEof` if the content ends before that.
    pub(crate) fn read_exact_at(&self, mut out: &mut [u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(|_| ErrorKind::UnexpectedEof)?;
        let mut number = offset / BLOCK_BYTES;
        let mut offset_in_block = offset % BLOCK_BYTES;

        let mut cached = self.cached.lock();
        while !out.is_empty() {
            let position = cached.iter().position(|(cached, _)| *cached == number);
            let block = match position.and_then(|position| cached.remove(position)) {
                Some((_, block)) => block,
                None => self.read_block(number)?,
            };

            // A write to a slice copies as much as fits, and leaves in `out` the part that is still to be filled.
            let content = block.get(offset_in_block..).ok_or(ErrorKind::UnexpectedEof)?;
            out.write(content).map(drop)?;

            cached.push_front((number, block));
            cached.truncate(CACHED_BLOCKS_MAX);
            number += 1;
            offset_in_block = 0;
        }
        Ok(())
    }

    /// Reads a block from the file, and decompresses it.
    fn read_block(&self, number: usize) -> io::Result<Vec<u8>> {
        let (offset, stored_bytes) = *self.blocks.get(number).ok_or(ErrorKind::UnexpectedEof)?;
        let mut stored = vec![0; stored_bytes];
        self.file.read_exact_at(&mut stored, offset)?;
        lz4_flex::block::decompress(&stored, BLOCK_BYTES).map_err(|_| corrupt())
    }
}

fn corrupt() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the temporary compressed copy of the backup is corrupt")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_part_is_read_back() {
        let content: Vec<u8> = (0..=250).cycle().take(2 * BLOCK_BYTES + 9).collect();
        let mut file = tempfile::tempfile().unwrap();
        compress(&mut &content[..], &mut file).unwrap();
        assert!(file.metadata().unwrap().len() < 100_000);
        let file = CompressedFile::open(file).unwrap();
        assert_eq!(file.bytes, content.len() as u64);
        for part in [BLOCK_BYTES - 1..2 * BLOCK_BYTES + 9, 0..5, 7..BLOCK_BYTES] {
            let mut read = vec![0; part.len()];
            file.read_exact_at(&mut read, part.start as u64).unwrap();
            assert!(read == content[part]);
        }
        assert_eq!(file.read_exact_at(&mut [0; 2], file.bytes - 1).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
