//! Room on the store's disk that writes need.
//!
//! A member refuses writes when its disk is nearly full, and with half of the members that stops the whole cluster. So copies, caches and backups
//! give up before.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fd::AsFd;
use rustix::fs::{Stat, StatVfs, fstat, fstatvfs, stat, statvfs};

/// The bytes to keep free, and the device where. 0 in a process that serves nobody.
static KEPT_BYTES: AtomicU64 = AtomicU64::new(0);
static DEVICE: AtomicU64 = AtomicU64::new(0);
/// How much more is kept than writes need, as one part in so many. The disk is looked at only now and then.
const MARGIN_DIVISOR: u64 = 8;

/// Notes how many bytes writes need on the disk of `dir`.
pub fn keep(dir: &Path, bytes: u64) {
    if let Ok(Stat { st_dev, .. }) = stat(dir) {
        DEVICE.store(st_dev, Ordering::Relaxed);
        KEPT_BYTES.store(bytes + bytes / MARGIN_DIVISOR, Ordering::Relaxed);
    }
}

/// The bytes that everything but writes has to leave on the store's disk.
pub fn kept_bytes() -> u64 {
    KEPT_BYTES.load(Ordering::Relaxed)
}

/// The free bytes on the disk of `dir`, with those that are kept. All if the system does not say.
pub fn free_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |disk| left(&disk, None, 0))
}

/// The bytes that may be taken on the disk of `dir`. All if the system does not say.
pub fn left_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |disk| left(&disk, stat(dir).ok(), 0))
}

/// The same on the disk of an open file, of which at least `least_bytes` stay free.
pub fn left_beside(file: impl AsFd, least_bytes: u64) -> u64 {
    fstatvfs(&file).map_or(u64::MAX, |disk| left(&disk, fstat(&file).ok(), least_bytes))
}

fn is_stores(file: Stat) -> bool {
    file.st_dev == DEVICE.load(Ordering::Relaxed)
}

fn left(disk: &StatVfs, file: Option<Stat>, least_bytes: u64) -> u64 {
    if disk.f_blocks == 0 {
        return u64::MAX;
    }
    let kept_bytes = if file.is_some_and(is_stores) { kept_bytes() } else { 0 };
    (disk.f_bavail * disk.f_frsize).saturating_sub(kept_bytes.max(least_bytes))
}

/// Refuses to take so many bytes if writes would lack them.
///
/// # Errors
/// `StorageFull`.
pub fn check(dir: &Path, bytes: u64) -> io::Result<()> {
    // Elsewhere the system says itself that a disk is full.
    let file = if kept_bytes() > 0 { stat(dir).ok().filter(|file| is_stores(*file)) } else { None };
    match file.is_some() && statvfs(dir).is_ok_and(|disk| left(&disk, file, 0) < bytes) {
        true => Err(io::Error::new(io::ErrorKind::StorageFull, "the rest of the disk is kept free for writes")),
        false => Ok(()),
    }
}
