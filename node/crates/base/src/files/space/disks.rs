//! The seam between disk space decisions and the file systems: all measurements, and all changes of a ballast.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fd::AsFd;
use rustix::fs::{FallocateFlags, Stat, StatVfs, fallocate, fstat, fstatvfs, stat, statvfs};
use rustix::io::Errno;

use crate::files::ballast::FILE;
use crate::{info, warn};

/// The unit in which POSIX counts the blocks of a file.
const BLOCK_BYTES: u64 = 512;

/// One measurement of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Volume {
    pub device: u64,
    pub total_bytes: u64,
    /// The bytes that an unprivileged process may still write.
    pub free_bytes: u64,
}

/// The file systems of a member's directories. Any call may hang.
pub trait Disks: Send + Sync {
    /// Measures the file system of a directory. `None` if that reports no sizes.
    fn volume(&self, dir: &Path) -> Option<Volume>;

    /// The disk space that the ballast in a directory holds.
    fn ballast_bytes(&self, dir: &Path) -> u64;

    /// Allocates this many bytes for the ballast. Fails with `Unsupported` if the file system can't allocate space in
    /// advance, and then leaves no file.
    fn resize_ballast(&self, dir: &Path, bytes: u64) -> io::Result<()>;

    /// Frees the space of the ballast. A failure is logged.
    fn remove_ballast(&self, dir: &Path);
}

pub(super) struct SystemDisks;

impl Volume {
    pub(in crate::files) fn of_file(file: impl AsFd) -> Option<Self> {
        Self::of(&fstatvfs(&file).ok()?, &fstat(&file).ok()?)
    }

    fn of(disk: &StatVfs, file: &Stat) -> Option<Self> {
        let [total_bytes, free_bytes] =
            [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        (disk.f_blocks > 0).then_some(Self { device: file.st_dev, total_bytes, free_bytes })
    }
}

impl Disks for SystemDisks {
    fn volume(&self, dir: &Path) -> Option<Volume> {
        Volume::of(&statvfs(dir).ok()?, &stat(dir).ok()?)
    }

    fn ballast_bytes(&self, dir: &Path) -> u64 {
        fs::metadata(dir.join(FILE)).map_or(0, |file| file.blocks() * BLOCK_BYTES)
    }

    fn resize_ballast(&self, dir: &Path, bytes: u64) -> io::Result<()> {
        let path = dir.join(FILE);
        if self.ballast_bytes(dir) > bytes {
            fs::remove_file(&path)?;
        }
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes) {
            Ok(()) if is_allocated(file.metadata()?.blocks(), bytes) => return Ok(()),
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            Err(error) => return Err(error.into()),
        }
        // The block of an empty file would pass for a ballast. If it stays, a release removes it.
        fs::remove_file(&path).ok();
        Err(io::Error::new(io::ErrorKind::Unsupported, "the file system does not allocate space in advance"))
    }

    fn remove_ballast(&self, dir: &Path) {
        let (path, bytes) = (dir.join(FILE), self.ballast_bytes(dir));
        if bytes == 0 {
            return;
        }
        match fs::remove_file(&path) {
            Ok(()) => info!(
                "released the ballast file (reserved disk space), because the disk is nearly full",
                path = path,
                bytes = bytes
            ),
            // Another thread was quicker.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn!("the ballast can't be released; delete it", path = path, error = error.to_string()),
        }
    }
}

/// Whether a file with this many blocks holds the bytes. ZFS accepts `fallocate`, allocates nothing, and counts a block
/// for an empty file.
fn is_allocated(blocks: u64, bytes: u64) -> bool {
    blocks * BLOCK_BYTES >= bytes
}

/// One disk for all directories, which a test fills and frees. Clones share it.
// A lock, since the test and the owner of the space both change it.
#[cfg(any(test, feature = "testing"))]
#[derive(Clone)]
pub struct FakeDisk(std::sync::Arc<parking_lot::Mutex<FakeDiskState>>);

#[cfg(any(test, feature = "testing"))]
struct FakeDiskState {
    volume: Volume,
    ballast_bytes: u64,
}

#[cfg(any(test, feature = "testing"))]
impl FakeDisk {
    pub fn new(total_bytes: u64) -> Self {
        let volume = Volume { device: 1, total_bytes, free_bytes: total_bytes };
        Self(std::sync::Arc::new(FakeDiskState { volume, ballast_bytes: 0 }.into()))
    }

    /// Lets another program take or free space, so that this much is left.
    pub fn leave_free(&self, free_bytes: u64) {
        self.0.lock().volume.free_bytes = free_bytes;
    }
}

#[cfg(any(test, feature = "testing"))]
impl Disks for FakeDisk {
    fn volume(&self, _: &Path) -> Option<Volume> {
        Some(self.0.lock().volume)
    }

    fn ballast_bytes(&self, _: &Path) -> u64 {
        self.0.lock().ballast_bytes
    }

    fn resize_ballast(&self, _: &Path, bytes: u64) -> io::Result<()> {
        let mut disk = self.0.lock();
        let unused_bytes = disk.volume.free_bytes + disk.ballast_bytes;
        disk.volume.free_bytes = unused_bytes.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        disk.ballast_bytes = bytes;
        Ok(())
    }

    fn remove_ballast(&self, _: &Path) {
        let mut disk = self.0.lock();
        let freed_bytes = std::mem::take(&mut disk.ballast_bytes);
        disk.volume.free_bytes += freed_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_blocks_of_an_empty_file_are_no_ballast() {
        let allocated = [0, 1, 8_191, 8_192, 8_200].map(|blocks| is_allocated(blocks, 4 << 20));
        assert_eq!(allocated, [false, false, false, true, true]);
    }
}
