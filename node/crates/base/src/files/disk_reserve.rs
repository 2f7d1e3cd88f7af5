//! The reserve: free space on the store's disk for client writes. These functions ask the [owner](super::space) of this
//! process.
//!
//! A member refuses writes when its disk is nearly full, and if half of the members do, the whole cluster stops. So
//! copies, caches and backups fail before they use the reserve.

use std::io;
use std::path::Path;

use rustix::fd::AsFd;

use super::space::{DiskSpace, Volume};

/// Takes over the [`reserved_bytes`] of the member that has started this process.
pub fn inherit(dir: &Path, reserved_bytes: u64) {
    DiskSpace::of_process().inherit(dir, reserved_bytes);
}

/// The free bytes that only client writes may use on the store's disk.
pub fn reserved_bytes() -> u64 {
    DiskSpace::of_process().reserved_bytes()
}

/// The free bytes on the disk of `dir`, including the reserve. `u64::MAX` if the OS does not report them.
pub fn free_bytes(dir: &Path) -> u64 {
    DiskSpace::of_process().free_bytes(dir)
}

/// The free bytes on the disk of `dir`, excluding the reserve. `u64::MAX` if the OS does not report them.
pub fn available_bytes(dir: &Path) -> u64 {
    let space = DiskSpace::of_process();
    space.available_bytes(space.disks().volume(dir), 0)
}

/// Like [`available_bytes`] for the disk of an open file, with a reserve of at least `reserve_bytes_min`.
pub fn available_for_file(file: impl AsFd, reserve_bytes_min: u64) -> u64 {
    DiskSpace::of_process().available_bytes(Volume::of_file(file), reserve_bytes_min)
}

/// Checks that this many bytes can be written without using the reserve. The error is `StorageFull`.
pub fn check(dir: &Path, bytes: u64) -> io::Result<()> {
    DiskSpace::of_process().check(dir, bytes)
}
