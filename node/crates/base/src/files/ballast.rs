//! The ballast: a file that holds disk space for the work that frees space. These functions ask the
//! [owner](super::space) of this process.
//!
//! Other programs ignore the reserve, and may take the last free byte. A delete and a compaction then need some space
//! before they free any. The ballast is released only when such work needs it, since the other program would take that
//! space too.
//!
//! The file has a length of 0, and its blocks are allocated beyond that. So a copy of the data directory does not grow
//! by it.

use std::path::Path;

use super::space::{Claim, DiskSpace};

/// The file's name, in `member` and in a WAL directory on another disk.
pub const FILE: &str = "ballast";
/// With less free space, a start may not be able to write its small files.
const START_BYTES_MIN: u64 = 1 << 20;

/// Begins work that frees space, see [`DiskSpace::claim`].
pub fn claim() -> Claim<'static> {
    DiskSpace::of_process().claim()
}

/// Runs a write that can be repeated. If it finds the disk full, releases the ballast on all disks and repeats it once.
pub fn retry_if_full<T, E>(is_no_space: fn(&E) -> bool, write: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    DiskSpace::of_process().retry_if_full(is_no_space, write)
}

/// Frees the space of the ballast on the store's disk.
pub fn release_for_store() {
    DiskSpace::of_process().release_for_store();
}

/// Returns whether a start would find the disk of `dir` full.
pub fn is_too_full_for_start(dir: &Path) -> bool {
    DiskSpace::of_process().free_bytes(dir) < START_BYTES_MIN
}

/// Frees the space of the ballast in `dir`, which an earlier process has made.
pub fn release_for_start(dir: &Path) {
    DiskSpace::of_process().disks().remove_ballast(dir);
}

/// The disk space that the ballast in `dir` holds.
pub fn held_bytes(dir: &Path) -> u64 {
    DiskSpace::of_process().disks().ballast_bytes(dir)
}
