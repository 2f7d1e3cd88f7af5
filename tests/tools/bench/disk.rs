//! What a row costs on disk, and what the disk does without a server.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use kuorum_tests::clock::now;
use kuorum_tests::random::Random;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// One write of the bare loop: a group commit of about 50 pods.
const WRITE_BYTES: u32 = 768 << 10;
/// The bare loop fills files of the size of a WAL segment, and keeps the newest.
const WRITES_PER_FILE: u32 = (64 << 20) / WRITE_BYTES;
const FILES_MAX: usize = 32;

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
