//! The WAL's file system interface: named files in one directory.
//!
//! [`FileDisk`] is the real disk. The simulation uses `MemDisk`, which loses, tears and flips bytes on demand. The WAL
//! reaches its segments only through these traits, and nothing here knows about records. Every call blocks.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt as _, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use kuorum_base::files::{self, disk_reserve, removal};

/// One directory. `sync_dir` makes a name durable. A file's own sync does not.
pub trait Disk: Send + Sync {
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes an empty file. Empties the file if the name exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn sync_dir(&self) -> io::Result<()>;
    /// The free disk space beyond the reserve for writes, in bytes.
    fn left_bytes(&self) -> u64;
}

/// One open file. It stays the same file after a rename.
pub trait DiskFile: Send + Sync {
    fn size(&self) -> io::Result<u64>;
    /// Reads `buffer.len()` bytes, or fewer at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes`. A failed call may have written any part of them.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes content and size durable. Returns how long that took.
    fn sync(&self) -> io::Result<Duration>;
    fn truncate(&self, size: u64) -> io::Result<()>;
    /// Reserves space up to `size` and makes the file at least that long. New bytes read as zeros.
    fn preallocate(&self, size: u64) -> io::Result<()>;
    /// Writes zeros to a preallocated range. Syncs of later writes there take half as long, since the file system has
    /// no metadata left to update.
    fn fill(&self, _: Range<u64>) -> io::Result<()> {
        Ok(())
    }
    /// Overwrites the start of a file whose content a power cut may take back.
    fn overwrite_lazily(&self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(bytes, 0)
    }
    /// A number that distinguishes this file from its copies, as far as the file system can.
    fn id(&self) -> u64 {
        0
    }
    /// Closes an unlinked file, and frees its space gradually.
    fn let_go(self: Arc<Self>) {}
}

/// A directory of the file system. Its exclusive lock stops two processes from writing one WAL.
#[derive(Debug)]
pub struct FileDisk {
    path: PathBuf,
    directory: File,
    is_read_only: bool,
}

impl FileDisk {
    /// Opens the directory and takes its lock. Makes missing directories first.
    pub fn open(path: &Path) -> io::Result<Self> {
        files::create_private_dir(path)?;
        let directory = File::open(path)?;
        match directory.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), directory, is_read_only: false }),
            Err(TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("{} is in use by another process", path.display()),
            )),
            Err(TryLockError::Error(source)) => Err(source),
        }
    }

    /// Opens a directory read-only. It may belong to another user, or be on a read-only file system.
    pub fn open_to_read(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), directory: File::open(path)?, is_read_only: true })
    }
}

impl Disk for FileDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        // etcd uses mode 0600 too (fileutil.PrivateFileMode). The WAL holds every secret that clients put.
        let path = self.path.join(name);
        Ok(Arc::new(OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(!self.is_read_only).open(self.path.join(name))?;
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn left_bytes(&self) -> u64 {
        disk_reserve::available_bytes(&self.path)
    }
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match FileExt::read_at(self, &mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(count) => read += count,
                Err(source) if source.kind() == io::ErrorKind::Interrupted => {}
                Err(source) => return Err(source),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the disk is the seam at which a sync is timed; a simulated disk answers its own time"
    )]
    fn sync(&self) -> io::Result<Duration> {
        let start = Instant::now();
        self.sync_data()?;
        Ok(start.elapsed())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.set_len(size)
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::Errno;
        match fallocate(self, FallocateFlags::empty(), 0, size) {
            // etcd's preallocExtend does the same. Some file systems lack fallocate, and signals may interrupt a long
            // one for ever.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) if self.metadata()?.len() < size => self.set_len(size),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) | Ok(()) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    fn fill(&self, range: Range<u64>) -> io::Result<()> {
        let zeros = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        self.write_all_at(&zeros, range.start)
    }

    fn id(&self) -> u64 {
        let Ok(metadata) = self.metadata() else { return 0 };
        // A new file often gets the inode of one that was just deleted.
        let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        metadata.ino().rotate_left(32) ^ created.as_secs() ^ (u64::from(created.subsec_nanos()) << 32)
    }

    fn let_go(self: Arc<Self>) {
        removal::free_in_background(self);
    }
}
