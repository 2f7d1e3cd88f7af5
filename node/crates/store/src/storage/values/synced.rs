//! The file `synced`: the address up to which values are durable, as a u64 with its CRC-32C.
//!
//! It is synced after the values and before the tables. So no table points beyond it, and a start cuts off what a crash has left
//! there. Otherwise those values would count twice against the quota, since WAL replay appends them again.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::storage::error::{StorageError, io_error};

const NAME: &str = "synced";

/// `None` if the file is missing or torn. Nothing is cut off then, and garbage collection frees the space.
pub(super) fn read(dir: &Path) -> Option<u64> {
    let bytes = fs::read(dir.join(NAME)).ok()?;
    let (end, crc) = bytes.split_first_chunk()?;
    (crc == crc32c::crc32c(end).to_be_bytes()).then(|| u64::from_be_bytes(*end))
}

/// Overwrites in place, which needs no free space and no sync of the directory.
pub(super) fn write(dir: &Path, end: u64) -> Result<(), StorageError> {
    let (path, end) = (dir.join(NAME), end.to_be_bytes());
    let bytes = [&end[..], &crc32c::crc32c(&end).to_be_bytes()].concat();
    let opened = File::options().write(true).create(true).truncate(false).open(&path);
    opened.and_then(|file| file.write_all_at(&bytes, 0).and_then(|()| file.sync_data())).map_err(io_error(&path))
}
