//! Reserves free space on the store's disk for client writes.
//!
//! A member refuses writes when its disk is nearly full, and if half of the members do, the whole cluster stops. So copies,
//! caches and backups fail before they use the reserve.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fd::AsFd;
use rustix::fs::{Stat, StatVfs, fstat, fstatvfs, stat, statvfs};

/// The bytes to keep free, and the device to keep them on. 0 in a process that is not a server.
static RESERVED_BYTES: AtomicU64 = AtomicU64::new(0);
static DEVICE: AtomicU64 = AtomicU64::new(0);
/// The part of the reserve that the ballast holds. It need not be free.
static BALLAST_BYTES: AtomicU64 = AtomicU64::new(0);
/// The reserve exceeds what writes need by one part in this many, because free space is only polled.
const MARGIN_DIVISOR: u64 = 8;

/// Reserves this many bytes for writes on the disk of `dir`.
pub fn reserve(dir: &Path, bytes: u64) {
    if let Ok(Stat { st_dev, .. }) = stat(dir) {
        DEVICE.store(st_dev, Ordering::Relaxed);
        RESERVED_BYTES.store(bytes + bytes / MARGIN_DIVISOR, Ordering::Relaxed);
    }
}

/// Takes over the [`reserved_bytes`] of the member that has started this process.
pub fn inherit(dir: &Path, reserved_bytes: u64) {
    reserve(dir, 0);
    RESERVED_BYTES.store(reserved_bytes, Ordering::Relaxed);
}

/// Records the size of the ballast on the store's disk.
pub fn set_ballast_bytes(bytes: u64) {
    BALLAST_BYTES.store(bytes, Ordering::Relaxed);
}

/// The free bytes that only client writes may use on the store's disk.
pub fn reserved_bytes() -> u64 {
    RESERVED_BYTES.load(Ordering::Relaxed).saturating_sub(BALLAST_BYTES.load(Ordering::Relaxed))
}

/// The free bytes on the disk of `dir`, including the reserve. `u64::MAX` if the OS does not report them.
pub fn free_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |disk| available(&disk, None, 0))
}

/// The free bytes on the disk of `dir`, excluding the reserve. `u64::MAX` if the OS does not report them.
pub fn available_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |disk| available(&disk, stat(dir).ok(), 0))
}

/// Like [`available_bytes`] for the disk of an open file, with a reserve of at least `reserve_bytes_min`.
pub fn available_for_file(file: impl AsFd, reserve_bytes_min: u64) -> u64 {
    fstatvfs(&file).map_or(u64::MAX, |disk| available(&disk, fstat(&file).ok(), reserve_bytes_min))
}

fn is_on_store_disk(file: Stat) -> bool {
    file.st_dev == DEVICE.load(Ordering::Relaxed)
}

fn available(disk: &StatVfs, file: Option<Stat>, reserve_bytes_min: u64) -> u64 {
    if disk.f_blocks == 0 {
        return u64::MAX;
    }
    let reserved_bytes = if file.is_some_and(is_on_store_disk) { reserved_bytes() } else { 0 };
    (disk.f_bavail * disk.f_frsize).saturating_sub(reserved_bytes.max(reserve_bytes_min))
}

/// Checks that this many bytes can be written without using the reserve. The error is `StorageFull`.
pub fn check(dir: &Path, bytes: u64) -> io::Result<()> {
    // Other disks have no reserve: the OS reports when they are full.
    let file = if reserved_bytes() > 0 { stat(dir).ok().filter(|file| is_on_store_disk(*file)) } else { None };
    match file.is_some() && statvfs(dir).is_ok_and(|disk| available(&disk, file, 0) < bytes) {
        true => Err(io::Error::new(io::ErrorKind::StorageFull, "the rest of the disk is kept free for writes")),
        false => Ok(()),
    }
}
