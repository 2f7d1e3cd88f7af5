//! What a row costs on disk, and what the disk does without a server.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_tests::clock::now;
use kuorum_tests::random::Random;
use rustix::fs::{major, minor, syncfs};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// One write of the bare loop: a group commit of about 50 pods.
const WRITE_BYTES: u32 = 768 << 10;
/// The bare loop fills files of the size of a WAL segment, and keeps the newest.
const WRITES_PER_FILE: u32 = (64 << 20) / WRITE_BYTES;
const FILES_MAX: usize = 32;
/// The place of the written sectors among the statistics of a block device. A sector has [`BLOCK_BYTES`].
const WRITTEN_SECTORS_FIELD: usize = 6;

/// The start of a measurement of the bytes that reach a device. `/proc/PID/io` would count dirtied pages instead: too
/// many for a page that is written twice before a sync, and none for the file system's own blocks.
pub(crate) struct DeviceMark {
    dir: File,
    statistics: PathBuf,
    written_bytes: u64,
}

impl DeviceMark {
    /// Takes the device that has this directory.
    pub(crate) fn new(dir: &Path) -> Result<Self, String> {
        let failed = |error| format!("{}: {error}", dir.display());
        let opened = File::open(dir).map_err(failed)?;
        let device = opened.metadata().map_err(failed)?.dev();
        let statistics = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)).into();
        let mut mark = Self { dir: opened, statistics, written_bytes: 0 };
        mark.written_bytes = mark.written_bytes()?;
        Ok(mark)
    }

    /// The bytes since the mark, with those that were still in the page cache.
    pub(crate) fn written_bytes(&self) -> Result<u64, String> {
        syncfs(&self.dir).map_err(|error| format!("syncfs: {error}"))?;
        let path = self.statistics.display();
        let statistics = fs::read_to_string(&self.statistics)
            .map_err(|error| format!("{path}: {error}: set TMPDIR to a directory on a block device"))?;
        let field = statistics.split_whitespace().nth(WRITTEN_SECTORS_FIELD);
        let sectors: u64 =
            field.and_then(|field| field.parse().ok()).ok_or(format!("{path} has no written sectors"))?;
        Ok(sectors * BLOCK_BYTES - self.written_bytes)
    }
}

/// The disk space of all files below a directory. Files that vanish meanwhile count for nothing.
pub(crate) fn used_bytes(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

/// Writes and syncs this many bytes, evenly over this time or as fast as the disk allows. Returns the longest write with its sync.
pub(crate) fn bare_pause(bytes: u64, time: Duration) -> io::Result<Duration> {
    let mut random = Random::new(1);
    let noise = random.bytes(WRITE_BYTES as usize);
    let writes = u32::try_from(bytes / u64::from(WRITE_BYTES)).unwrap_or(u32::MAX).max(1);
    let begun = now();
    let mut files = VecDeque::new();
    let mut longest = Duration::ZERO;
    for number in (0..writes).take_while(|_| now() - begun < time) {
        std::thread::sleep((time / writes * number).saturating_sub(now() - begun));
        if number % WRITES_PER_FILE == 0 {
            files.truncate(FILES_MAX - 1);
            files.push_front(tempfile::NamedTempFile::new()?);
        }
        let file = files[0].as_file_mut();
        let before = now();
        file.write_all(&noise)?;
        file.sync_data()?;
        longest = longest.max(now() - before);
    }
    Ok(longest)
}
