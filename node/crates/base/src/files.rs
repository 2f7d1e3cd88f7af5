//! File access, and the division of the open-file limit.
//!
//! Each connection takes a file descriptor. Without fixed shares, clients could starve the store and the peers of
//! descriptors. [`named`] opens the files that flags name. [`unsynced`] writes and [`removal`] deletes large files
//! without stalling other disk I/O. [`disk_reserve`] reserves free space for client writes, and [`ballast`] holds some
//! for the work that frees space. [`space`] owns both.
//! [`pinned`] keeps writes in the directories that were opened.
//! [`memory`] reads the memory limit from /proc and cgroups. [`text`] decodes text files, and [`json`] parses
//! hand-written JSON. [`misplaced`] hides a secret that was given in place of a file name.

pub mod ballast;
pub mod disk_reserve;
pub mod json;
pub mod misplaced;
pub mod named;
pub mod pinned;
pub mod removal;
pub mod space;
pub mod text;
pub mod unsynced;

use std::ffi::OsStr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

use crate::clock::in_flight::InFlight;

/// The unfinished writes and fsyncs of the WAL, and flushes of the store.
pub static WAL_WRITES: LazyLock<InFlight> = LazyLock::new(InFlight::default);
pub static FLUSHES: LazyLock<InFlight> = LazyLock::new(InFlight::default);

/// Descriptors for the WAL, value files, listeners, I/O workers, pipes to the plugin compiler, files being deleted, and
/// outgoing peer connections.
const RESERVED_FILES: u64 = 200;
/// Tables that the engine keeps open. It briefly opens more when it needs them. The upper bound is the engine's
/// default.
const TABLE_FILES: FileShare = FileShare { divisor: 8, min: 50, max: 900 };
/// Incoming peer connections. A member opens up to three, and a cluster rarely has more than seven members. The rest
/// is for connections that have not finished their handshake.
const PEER_FILES: FileShare = FileShare { divisor: 8, min: 16, max: 64 };
/// Clients get at least the limit divided by this.
const CLIENT_DIVISOR: u64 = 4;
/// Connections to the metrics URL.
const METRICS_FILES: FileShare = FileShare { divisor: 16, min: 8, max: 32 };

/// The beginnings of the names under which NFS, SMB and FUSE keep a deleted file for as long as it is open.
const LEFTOVER_PREFIXES: [&str; 3] = [".nfs", ".smbdelete", ".fuse_hidden"];

/// Whether a name is that of a file that was deleted while it was open. A crash of the host leaves such a file behind,
/// and so does a copy of its directory.
pub fn is_leftover_of_deletion(name: impl AsRef<OsStr>) -> bool {
    let name = name.as_ref().as_encoded_bytes();
    LEFTOVER_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// Whether the error means that a disk, or a checksumming file system, cannot read back what was written.
pub fn is_unreadable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
}

/// Fills a buffer from `read`, which takes an offset into it. Sectors that the disk can't read become zeros, which then
/// fail their checksums. Returns the offset of the first such sector.
pub fn read_around_errors(
    buffer: &mut [u8],
    read: impl Fn(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<Option<u64>> {
    const SECTOR_BYTES: usize = 4_096;
    match read(buffer, 0) {
        Err(error) if is_unreadable(&error) => {}
        read => return read.map(|()| None),
    }
    let mut first = None;
    for (sector, offset) in buffer.chunks_mut(SECTOR_BYTES).zip((0..).step_by(SECTOR_BYTES)) {
        match read(sector, offset) {
            Err(error) if is_unreadable(&error) => {
                sector.fill(0);
                first = first.or(Some(offset));
            }
            read => read?,
        }
    }
    Ok(first)
}

/// Whether the error means that the disk is full, or the user's disk quota is used up.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The open-file limit divided by `divisor`, clamped to `min..=max`.
struct FileShare {
    divisor: u64,
    min: u64,
    max: u64,
}

/// The number of file descriptors for each purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileLimits {
    pub tables: usize,
    pub peers: usize,
    pub metrics: usize,
    /// All remaining descriptors.
    pub clients: usize,
}

impl FileLimits {
    pub fn of_this_process() -> Self {
        Self::of(crate::machine::open_files_max().unwrap_or(u64::MAX))
    }

    fn of(files: u64) -> Self {
        let share = |FileShare { divisor, min, max }| (files / divisor).clamp(min, max);
        let [tables, peers, metrics] = [TABLE_FILES, PEER_FILES, METRICS_FILES].map(share);
        let left = files.saturating_sub(RESERVED_FILES + tables + peers + metrics);
        // Under a very low limit, clients get a part of the process's own reserve.
        let clients = left.max(files / CLIENT_DIVISOR).max(1);
        let [tables, peers, metrics, clients] =
            [tables, peers, metrics, clients].map(|files| usize::try_from(files).unwrap_or(usize::MAX));
        Self { tables, peers, metrics, clients }
    }
}

/// Creates a directory and its missing parents, and syncs the parent of each. Without that sync, a power cut can lose
/// the directory with all that was synced inside it.
///
/// The mode is 0700, as in etcd, because a member's files hold every secret that clients store.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = parent_of(path);
    if parent != path {
        create_private_dir(parent)?;
    }

    match fs::DirBuilder::new().mode(0o700).create(path) {
        // Another process was faster.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        created => created?,
    }
    sync_parent(path)
}

/// Syncs the directory that contains `path`, which makes the entry of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    // The path of a pin has no real parent, but its name has.
    let name = pinned::name_of(path);
    let parent = match fs::File::open(pinned::resolve(parent_of(&name))) {
        // A directory that may be written but not read can't be synced.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
        opened => opened?,
    };
    parent.sync_all()
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
}

/// Replaces a file atomically, by renaming `temporary`. Returns the new file. The directory is not synced.
pub fn replace(path: &Path, temporary: &Path, content: &[u8], syncs: bool) -> io::Result<fs::File> {
    let mut file = fs::File::create(temporary)?;
    io::Write::write_all(&mut file, content)?;
    if syncs {
        file.sync_all()?;
    }
    fs::rename(temporary, path).map(|()| file)
}

/// The disk space of a file, or of the files below a directory. Those that can't be read count for nothing.
pub fn tree_bytes(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => {
            fs::read_dir(path).into_iter().flatten().flatten().map(|entry| tree_bytes(&entry.path())).sum()
        }
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_and_metrics_get_descriptors_under_any_limit() {
        assert_eq!(FileLimits::of(0), FileLimits { tables: 50, peers: 16, metrics: 8, clients: 1 });
        assert_eq!(FileLimits::of(400), FileLimits { tables: 50, peers: 50, metrics: 25, clients: 100 });
        assert_eq!(FileLimits::of(1_024), FileLimits { tables: 128, peers: 64, metrics: 32, clients: 600 });
        assert_eq!(FileLimits::of(20_000), FileLimits { tables: 900, peers: 64, metrics: 32, clients: 18_804 });
    }
}
