//! The ballast: a file that holds disk space for the work that frees space.
//!
//! Other programs ignore the reserve, and may take the last free byte. A delete and a compaction then need some space before they
//! free any. The ballast is released only when such work needs it, since the other program would take that space too.
//!
//! The file has a length of 0, and its blocks are allocated beyond that. So a copy of the data directory does not grow by it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use super::disk_reserve;
use crate::clock::Stopwatch;
use crate::{info, warn};

/// The file's name, in `member` and in a WAL directory on another disk.
pub const FILE: &str = "ballast";
/// How long a claim outlasts its work. The WAL shrinks meanwhile, and waiting work is retried.
const CLAIM_LINGER: Duration = Duration::from_secs(3);
/// With less free space, a start may not be able to write its small files.
const START_BYTES_MIN: u64 = 1 << 20;

// A lock, since every thread that writes may need the ballast. It is never held during I/O.
static STATE: Mutex<BallastState> = Mutex::new(BallastState { dirs: Vec::new(), claims: 0, last_claim: None });

struct BallastState {
    /// The directories that have a ballast, the store's first. Empty in a process that is not a server.
    dirs: Vec<PathBuf>,
    claims: usize,
    /// When the last claim ended.
    last_claim: Option<Stopwatch>,
}

/// Marks work that needs disk space to free some. If the disk is nearly full, the work has the ballast's space.
pub struct Claim(());

impl Drop for Claim {
    fn drop(&mut self) {
        let mut state = STATE.lock();
        state.claims -= 1;
        state.last_claim = Some(Stopwatch::start());
    }
}

/// Names the directories that have a ballast, the store's first.
pub fn register(dirs: Vec<PathBuf>) {
    STATE.lock().dirs = dirs;
}

/// Begins work that frees space. Releases the ballast if the store's disk has less free space than it holds.
pub fn claim() -> Claim {
    let mut state = STATE.lock();
    state.claims += 1;
    let store_dir = state.dirs.first().cloned();
    drop(state);
    if store_dir.is_some_and(|dir| disk_reserve::free_bytes(&dir) < held_bytes(&dir)) {
        release_for_store();
    }
    Claim(())
}

/// Whether work has a claim now.
pub fn is_needed() -> bool {
    STATE.lock().claims > 0
}

/// Whether work has a claim, or had one a moment ago.
pub fn is_claimed() -> bool {
    let state = STATE.lock();
    state.claims > 0 || state.last_claim.is_some_and(|ended| ended.elapsed() < CLAIM_LINGER)
}

/// Runs a write that can be repeated. If it finds the disk full, releases the ballast and repeats it once.
pub fn retry_if_full<T, E>(is_no_space: fn(&E) -> bool, mut write: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    match write() {
        Err(error) if is_no_space(&error) => {
            let _claim = claim();
            release();
            write()
        }
        outcome => outcome,
    }
}

/// Frees the space of the ballast, on all disks.
fn release() {
    let dirs = STATE.lock().dirs.clone();
    dirs.iter().for_each(|dir| remove(dir));
    disk_reserve::set_ballast_bytes(0);
}

/// Frees the space of the ballast on the store's disk.
pub fn release_for_store() {
    let store_dir = STATE.lock().dirs.first().cloned();
    if let Some(dir) = store_dir {
        remove(&dir);
    }
    disk_reserve::set_ballast_bytes(0);
}

/// Frees the space of the ballast in `dir` if a start would find the disk full.
pub fn release_for_start(dir: &Path) {
    if disk_reserve::free_bytes(dir) < START_BYTES_MIN {
        remove(dir);
    }
}

/// The disk space that the ballast in `dir` holds.
pub fn held_bytes(dir: &Path) -> u64 {
    // POSIX counts blocks of 512 bytes.
    fs::metadata(dir.join(FILE)).map_or(0, |file| file.blocks() * 512)
}

/// Allocates this many bytes for the ballast in `dir`. Nothing is written.
///
/// # Errors
/// Also if the file system can't allocate space in advance.
pub fn resize(dir: &Path, bytes: u64) -> io::Result<()> {
    let path = dir.join(FILE);
    if held_bytes(dir) > bytes {
        fs::remove_file(&path)?;
    }
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes)?;
    // ZFS accepts the call and allocates nothing.
    if file.metadata()?.blocks() == 0 { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
}

fn remove(dir: &Path) {
    let (path, bytes) = (dir.join(FILE), held_bytes(dir));
    if bytes == 0 {
        return;
    }
    match fs::remove_file(&path) {
        Ok(()) => info!("released the ballast, since the disk is nearly full", path = path, bytes = bytes),
        // Another thread was quicker.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => warn!("the ballast can't be released; delete it", path = path, error = error.to_string()),
    }
}
