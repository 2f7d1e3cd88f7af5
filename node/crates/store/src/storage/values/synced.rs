//! The file `synced`: an address that no table points beyond. A start cuts off what a crash has left there. Otherwise
//! those values would count twice against the quota, since WAL replay appends them again.
//!
//! The file may be stale, after a lost write or a careless copy. So it names the tables that it speaks of, by their
//! highest sequence number. With newer tables nothing is cut off, and garbage collection frees the space.
//!
//! ```text
//! address u64, sequence number u64, CRC-32C u32      (an earlier release has no sequence number, and ignores a file
//! with one)
//! ```

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::storage::error::{StorageError, io_error};

const NAME: &str = "synced";

#[derive(Clone, Copy)]
pub(in crate::storage) struct Synced {
    pub(super) end: u64,
    /// The highest sequence number in `kv`. `None` in the file of an earlier release.
    pub(super) seqno: Option<u64>,
}

/// `None` if the file is missing or torn.
pub(super) fn read(dir: &Path) -> Option<Synced> {
    let bytes = fs::read(dir.join(NAME)).ok()?;
    let (numbers, crc) = bytes.split_last_chunk()?;
    let (end, seqno) = numbers.split_first_chunk().filter(|_| *crc == crc32c::crc32c(numbers).to_be_bytes())?;
    Some(Synced { end: u64::from_be_bytes(*end), seqno: seqno.try_into().ok().map(u64::from_be_bytes) })
}

/// Overwrites in place, which needs no free space and no sync of the directory.
pub(super) fn write(dir: &Path, end: u64, seqno: u64) -> Result<File, StorageError> {
    let (path, numbers) = (dir.join(NAME), [end, seqno].map(u64::to_be_bytes).concat());
    let bytes = [&numbers[..], &crc32c::crc32c(&numbers).to_be_bytes()].concat();
    let opened = File::options().write(true).create(true).truncate(false).open(&path);
    opened.and_then(|file| file.write_all_at(&bytes, 0).map(|()| file)).map_err(io_error(&path))
}
