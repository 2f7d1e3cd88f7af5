//! The space thread. Ten times a second it measures the free space on the disks of the store and of the WAL.
//!
//! It also keeps their [`ballast`], which counts as a part of the reserve. While work has a claim on a low disk, it has the WAL
//! shrink, and releases the ballast if little else is free. It is a thread of its own because `statvfs` can hang.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::{self, ballast, disk_reserve};
use kuorum_base::warn;
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::space::{DiskUsage, FreeSpace};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{Index, Reader, SHRUNK_BYTES_MAX};

const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The free disk space below which writes are refused. It is for the writes that are admitted already or come from other members,
/// for flushes, and for the ballast.
const DISK_RESERVE_BYTES: u64 = 192 << 20;
/// Merges of tables wait for free space, and the store slows down without them. So the reserve grows by 1/N of the store's size,
/// up to a limit.
const MERGE_DIVISOR: u64 = 8;
const MERGE_BYTES_MAX: u64 = 768 << 20;
/// On a small disk the reserve is at most 1/N of its size.
const DISK_RESERVE_DIVISOR: u64 = 3;
/// The ballast is 1/N of the reserve, since a larger store has more keys to delete. The minimum fits a flush of the fullest write
/// buffer.
const BALLAST_DIVISOR: u64 = 6;
const BALLAST_BYTES_MIN: u64 = 32 << 20;
/// The ballast is resized in steps of this size.
const BALLAST_STEP_BYTES: u64 = 4 << 20;
/// The pause after the ballast could not be allocated, and after a request to shrink the WAL while no entry is applied.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

pub struct SpaceParts {
    pub store: CurrentStore,
    pub consensus: RaftHandle,
    pub wal: Reader,
    /// Requests that the store be made durable. The WAL is truncated then.
    pub durability: Sender<()>,
    /// The directories of the store and of the WAL, which may be on different disks.
    pub dirs: [PathBuf; 2],
    /// Receive the measurements.
    pub sizes: DiskUsage,
    pub free_space: FreeSpace,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes. Nothing waits for that, since its disk may hang.
pub fn start(parts: SpaceParts) -> std::io::Result<()> {
    let mut dirs = parts.dirs.to_vec();
    dirs.dedup_by_key(|dir| dir.metadata().map(|found| found.dev()).ok());
    ballast::register(dirs.clone());
    let disks = dirs.into_iter().map(|dir| WatchedDisk { dir, failed: None }).collect();
    let mut thread = SpaceThread { parts, disks, commit: None, shrunk: None };
    // Before the first request: the disk may be full already.
    thread.tick();
    let run = move || {
        while thread.parts.stop.recv_timeout(TICK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            thread.tick();
        }
    };
    std::thread::Builder::new().name("space".into()).spawn(run).map(drop)
}

struct SpaceThread {
    parts: SpaceParts,
    /// The store's disk, and then the WAL's if that is another one.
    disks: Vec<WatchedDisk>,
    /// The store's commit that was running at the last tick.
    commit: Option<u64>,
    /// The last request to shrink the WAL, until it has shrunk. During a claim, it has the applied index and whether work ran.
    shrunk: Option<(Option<(Index, bool)>, Stopwatch)>,
}

struct WatchedDisk {
    dir: PathBuf,
    /// When the ballast last could not be allocated.
    failed: Option<Stopwatch>,
}

/// One measurement of a disk.
#[derive(Clone, Copy)]
struct DiskSpace {
    free_bytes: u64,
    ballast_bytes: u64,
    reserve_bytes: u64,
}

impl SpaceThread {
    fn tick(&mut self) {
        let store = self.parts.store.get();
        let merge_bytes = (store.sizes().allocated_bytes / MERGE_DIVISOR).min(MERGE_BYTES_MAX);
        let spaces: Vec<_> = self.disks.iter().map(|disk| disk.measure(merge_bytes)).collect();
        self.publish(&spaces);
        let before = std::mem::replace(&mut self.commit, store.running_commit());
        let is_low = self.parts.free_space.is_low();
        if is_low && before.is_some() && before == self.commit {
            // The commit waits for a flush that does not fit, and all deletes wait behind it.
            drop(ballast::claim());
            ballast::release_for_store();
        }
        // The flush that lets the WAL shrink may fit only after the work has ended.
        let has_wal_to_free = spaces.last().copied().flatten().is_some_and(DiskSpace::is_low)
            && self.parts.wal.wal_bytes() > SHRUNK_BYTES_MAX;
        if has_wal_to_free && (ballast::is_claimed() || self.shrunk.is_some()) {
            self.shrink_wal();
        } else {
            self.shrunk = None;
        }
        if is_low && ballast::is_claimed() {
            // A released ballast is lost to a program that fills the disk, so the free space is used first.
            if ballast::is_needed() && spaces[0].is_some_and(|space| space.free_bytes < space.ballast_bytes) {
                ballast::release_for_store();
            }
            return;
        }
        for (disk, space) in self.disks.iter_mut().zip(spaces) {
            if let Some(bytes) = space.and_then(DiskSpace::new_ballast_bytes) {
                disk.resize_ballast(bytes);
            }
        }
    }

    fn publish(&self, spaces: &[Option<DiskSpace>]) {
        if let Some(space) = spaces[0] {
            // 0 means "not measured yet".
            self.parts.sizes.set_disk_free_bytes(space.free_bytes.max(1));
            self.parts.sizes.set_disk_unused_bytes(space.unused_bytes().max(1));
            disk_reserve::reserve(&self.disks[0].dir, space.reserve_bytes);
            disk_reserve::set_ballast_bytes(space.ballast_bytes);
        }
        // The fuller disk decides.
        if let Some(space) = spaces.iter().flatten().min_by_key(|space| space.spare_bytes()) {
            self.parts.free_space.update(space.unused_bytes(), space.reserve_bytes);
        }
    }

    /// Has the WAL release all that the store has. Under load that takes two requests: the first ends the last segment.
    fn shrink_wal(&mut self) {
        // The flush for an earlier request may not have fitted. So the start and the end of work each repeat it.
        let state = ballast::is_claimed().then(|| (self.parts.consensus.status().applied, ballast::is_needed()));
        let is_due = self.shrunk.is_none_or(|(before, at)| before != state || at.elapsed() > RETRY_PAUSE);
        // If the channel is full, the next tick tries again.
        if is_due && self.parts.durability.try_send(()).is_ok() {
            self.shrunk = Some((state, Stopwatch::start()));
        }
    }
}

impl WatchedDisk {
    /// Returns `None` for a file system that reports no sizes.
    fn measure(&self, merge_bytes: u64) -> Option<DiskSpace> {
        let disk = rustix::fs::statvfs(&self.dir).ok().filter(|disk| disk.f_blocks > 0)?;
        Some(DiskSpace {
            free_bytes: disk.f_bavail * disk.f_frsize,
            // Read second, so that a ballast that is released meanwhile does not count twice.
            ballast_bytes: ballast::held_bytes(&self.dir),
            reserve_bytes: (DISK_RESERVE_BYTES + merge_bytes).min(disk.f_blocks * disk.f_frsize / DISK_RESERVE_DIVISOR),
        })
    }

    fn resize_ballast(&mut self, bytes: u64) {
        if self.failed.is_some_and(|failed| failed.elapsed() < RETRY_PAUSE) {
            return;
        }
        let error = ballast::resize(&self.dir, bytes).err();
        let before = std::mem::replace(&mut self.failed, error.as_ref().map(|_| Stopwatch::start()));
        // A full disk is logged where writes are refused.
        if let Some(error) = error.filter(|error| before.is_none() && !files::is_no_space(error)) {
            warn!(
                "the ballast can't be allocated; if another program fills this disk, deletes and compactions may have to wait",
                path = self.dir.join(ballast::FILE),
                error = error.to_string()
            );
        }
    }
}

impl DiskSpace {
    /// The free bytes and the ballast. So the ballast never decides whether writes are refused.
    fn unused_bytes(self) -> u64 {
        self.free_bytes + self.ballast_bytes
    }

    fn spare_bytes(self) -> u64 {
        self.unused_bytes().saturating_sub(self.reserve_bytes)
    }

    fn is_low(self) -> bool {
        self.spare_bytes() < FreeSpace::margin_bytes(self.reserve_bytes)
    }

    /// The size that the ballast should have, if it differs. It grows to half of the unused space at most. It shrinks only with
    /// the reserve, and not on a low disk.
    fn new_ballast_bytes(self) -> Option<u64> {
        let whole_bytes = (self.reserve_bytes / BALLAST_DIVISOR).max(BALLAST_BYTES_MIN).min(self.reserve_bytes / 2);
        let bytes = whole_bytes.min(self.unused_bytes() / 2) / BALLAST_STEP_BYTES * BALLAST_STEP_BYTES;
        let shrinks = bytes > 0 && self.ballast_bytes > 2 * whole_bytes && !self.is_low();
        (bytes > self.ballast_bytes || shrinks).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ballast_follows_the_reserve_and_leaves_half_of_a_low_disk() {
        let resized = |free: u64, ballast: u64, reserve: u64| {
            let space =
                DiskSpace { free_bytes: free << 20, ballast_bytes: ballast << 20, reserve_bytes: reserve << 20 };
            space.new_ballast_bytes().map(|bytes| bytes >> 20)
        };
        assert_eq!([resized(999, 0, 192), resized(999, 32, 200), resized(999, 32, 960)], [Some(32), None, Some(160)]);
        assert_eq!([resized(7, 0, 192), resized(33, 0, 192), resized(17, 16, 192)], [None, Some(16), None]);
        assert_eq!([resized(0, 32, 192), resized(0, 160, 192), resized(999, 160, 192)], [None, None, Some(32)]);
        assert_eq!(resized(99, 0, 40), Some(20));
    }
}
