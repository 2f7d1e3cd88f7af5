//! Verifies the table of contents at the end of each table, before fjall reads it.
//!
//! fjall uses its offset and its number of entries before it compares the checksum. A bad offset gives EINVAL without a
//! file name, and a bad number aborts the process in an allocation.

use std::fs::File;
use std::io::{Cursor, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Buf as _;
use xxhash_rust::xxh3::xxh3_128;

use super::error::{StorageError, corrupt_file, io_error};

/// A table ends with this magic, and the checksum u128, the offset u64 and the length u64 of its table of contents.
const FOOTER_MAGIC: &[u8] = b"SFA!\x01\x00";
const FOOTER_BYTES: usize = FOOTER_MAGIC.len() + 16 + 8 + 8;
/// Covers the footer and the table of contents, which has about ten entries of 30 bytes.
const TAIL_BYTES: u64 = 4 << 10;

/// A table in a manifest.
pub(super) struct ListedTable {
    pub(super) id: u64,
    /// The checksum of the whole file.
    pub(super) checksum: u128,
    /// The number to add to the sequence numbers of its records.
    pub(super) seqno: u64,
    /// The number of its run. Older runs have higher ones.
    pub(super) run: usize,
}

/// The tables in a manifest whose checksum is verified. Other table files are unfinished, and may hold anything.
pub(super) fn listed_tables(manifest: &[u8]) -> Option<Vec<ListedTable>> {
    intact_contents(manifest, 0)?;
    let archive = sfa::Reader::from_reader(&mut Cursor::new(manifest)).ok()?;
    let mut rest = manifest.get(usize::try_from(archive.toc().section(b"tables")?.pos()).ok()?..)?;
    let (mut tables, mut run) = (Vec::new(), 0);
    for _level in 0..rest.try_get_u8().ok()? {
        for _run in 0..rest.try_get_u8().ok()? {
            for _table in 0..rest.try_get_u32_le().ok()? {
                let (id, _checksum_kind) = (rest.try_get_u64_le().ok()?, rest.try_get_u8().ok()?);
                let (checksum, seqno) = (rest.try_get_u128_le().ok()?, rest.try_get_u64_le().ok()?);
                tables.push(ListedTable { id, checksum, seqno, run });
            }
            run += 1;
        }
    }
    Some(tables)
}

/// The offset at which the data blocks of a table end, if the end of the file is intact.
pub(super) fn data_end(table: &[u8]) -> Option<u64> {
    intact_contents(table, 0)?;
    let archive = sfa::Reader::from_reader(&mut Cursor::new(table)).ok()?;
    archive.toc().section(b"data").map(sfa::TocEntry::len)
}

/// Verifies the end of a listed table.
///
/// # Errors
/// `CorruptFile` if the table is missing, truncated or corrupt there. A failed read is `Io`, since it may pass.
pub(super) fn check(path: &Path) -> Result<(), StorageError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(corrupt_file(path, 0, "the file is missing")),
        file => file.map_err(io_error(path))?,
    };
    let length = file.metadata().map_err(io_error(path))?.len();
    let tail_offset = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; usize::try_from(length - tail_offset).expect("a few KiB")];
    file.read_exact_at(&mut tail, tail_offset).map_err(io_error(path))?;
    let footer_offset = length.saturating_sub(FOOTER_BYTES as u64);
    intact_contents(&tail, tail_offset)
        .map(drop)
        .ok_or_else(|| corrupt_file(path, footer_offset, "the table is truncated, or its end is corrupt"))
}

/// The table of contents, if it matches the footer. Its stored length is ignored, as fjall does.
fn intact_contents(tail: &[u8], tail_offset: u64) -> Option<&[u8]> {
    let (before, footer) = tail.split_last_chunk::<FOOTER_BYTES>()?;
    let mut fields = footer.strip_prefix(FOOTER_MAGIC)?;
    let checksum = fields.get_u128_le();
    let start = usize::try_from(fields.get_u64_le().checked_sub(tail_offset)?).ok()?;
    before.get(start..).filter(|contents| xxh3_128(contents) == checksum)
}
