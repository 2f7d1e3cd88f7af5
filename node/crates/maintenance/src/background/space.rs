//! The space thread. Ten times a second it measures the disks of the store and of the WAL, and does what the
//! [`planner`] decides.
//!
//! It polls because no file system reports when another program fills it. It is a thread of its own because `statvfs`
//! can hang.

mod planner;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use kuorum_base::clock::now_ms;
use kuorum_base::files::space::DiskSpace;
use kuorum_base::files::{self, ballast};
use kuorum_base::warn;
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::space::{DiskUsage, FreeSpace};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::Reader;

use self::planner::{Activity, Allocation, DiskLevel, Observation, SpaceAction, SpacePlanner};

const TICK_INTERVAL: Duration = Duration::from_millis(100);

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
    /// The start of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes. Nothing waits for that, since its disk may hang.
pub fn start(parts: SpaceParts) -> std::io::Result<()> {
    let SpaceParts { store, consensus, wal, durability, dirs, sizes, free_space, started, stop } = parts;
    let mut keeper = SpaceKeeper::new(DiskSpace::of_process(), dirs, SpaceOutputs { durability, sizes, free_space });
    let mut tick = move || {
        let store = store.get();
        keeper.tick(Activity {
            now_ms: now_ms(started),
            store_bytes: store.sizes().allocated_bytes,
            wal_bytes: wal.wal_bytes(),
            applied: consensus.status().applied,
            running_commit: store.running_commit(),
        });
    };
    // Before the first request: the disk may be full already.
    tick();
    let run = move || {
        while stop.recv_timeout(TICK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            tick();
        }
    };
    std::thread::Builder::new().name("space".into()).spawn(run).map(drop)
}

/// The receivers of measurements and requests, see [`SpaceParts`].
struct SpaceOutputs {
    durability: Sender<()>,
    sizes: DiskUsage,
    free_space: FreeSpace,
}

struct SpaceKeeper<'a> {
    space: &'a DiskSpace,
    /// The store's directory, and then the WAL's if that is on another disk.
    dirs: Vec<PathBuf>,
    outputs: SpaceOutputs,
    planner: SpacePlanner,
}

impl<'a> SpaceKeeper<'a> {
    fn new(space: &'a DiskSpace, dirs: [PathBuf; 2], outputs: SpaceOutputs) -> Self {
        let dirs = space.register(dirs.into());
        Self { space, planner: SpacePlanner::new(dirs.len()), dirs, outputs }
    }

    fn tick(&mut self, activity: Activity) {
        let levels: Vec<_> = (0..self.dirs.len()).map(|disk| self.measure(disk, activity.store_bytes)).collect();
        // The fuller disk decides.
        if let Some(level) = levels.iter().flatten().min_by_key(|level| level.spare_bytes()) {
            self.outputs.free_space.update(level.unused_bytes(), level.reserve_bytes);
        }
        let (is_low, demand) = (self.outputs.free_space.is_low(), self.space.demand());
        for action in self.planner.step(Observation { levels: &levels, is_low, demand, activity }) {
            self.perform(action, activity.now_ms);
        }
    }

    /// Measures a disk, and publishes the result if it is the store's.
    fn measure(&self, disk: usize, store_bytes: u64) -> Option<DiskLevel> {
        let (disks, dir) = (self.space.disks(), &self.dirs[disk]);
        let volume = disks.volume(dir)?;
        // The ballast is read second, so that one that is released meanwhile does not count twice.
        let level = DiskLevel::new(volume, disks.ballast_bytes(dir), store_bytes);
        if disk == 0 {
            // 0 means "not measured yet".
            self.outputs.sizes.set_disk_free_bytes(level.free_bytes.max(1));
            self.outputs.sizes.set_disk_unused_bytes(level.unused_bytes().max(1));
            self.space.reserve(volume, level.reserve_bytes, level.ballast_bytes);
        }
        Some(level)
    }

    fn perform(&mut self, action: SpaceAction, now_ms: u64) {
        match action {
            SpaceAction::UnblockCommit => {
                let _claim = self.space.claim();
                self.space.release_for_store();
            }
            SpaceAction::ShrinkWal(cause) => {
                // If the channel is full, the next tick tries again.
                if self.outputs.durability.try_send(()).is_ok() {
                    self.planner.shrink_requested(cause, now_ms);
                }
            }
            SpaceAction::ReleaseBallast => self.space.release_for_store(),
            SpaceAction::ResizeBallast { disk, bytes } => self.resize_ballast(disk, bytes, now_ms),
        }
    }

    fn resize_ballast(&mut self, disk: usize, bytes: u64, now_ms: u64) {
        let error = self.space.disks().resize_ballast(&self.dirs[disk], bytes).err();
        let outcome = match &error {
            None => Allocation::Succeeded,
            Some(error) if error.kind() == ErrorKind::Unsupported => Allocation::Unsupported,
            Some(_) => Allocation::Failed { at_ms: now_ms },
        };
        let before = self.planner.allocated(disk, outcome);
        let is_news = before == Allocation::Succeeded || outcome == Allocation::Unsupported;
        // A full disk is logged where writes are refused.
        if let Some(error) = error.filter(|error| is_news && !files::is_no_space(error)) {
            warn!(
                "the ballast can't be allocated; if another program fills this disk, deletes and compactions may have \
                 to wait",
                path = self.dirs[disk].join(ballast::FILE),
                error = error.to_string()
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use kuorum_base::files::space::{Disks, FakeDisk, Volume};

    use super::*;

    /// A disk that can't allocate space in advance. It reports each attempt.
    struct CopyOnWriteDisk(Sender<()>);

    impl Disks for CopyOnWriteDisk {
        fn volume(&self, dir: &Path) -> Option<Volume> {
            FakeDisk::new(8 << 30).volume(dir)
        }

        fn ballast_bytes(&self, _: &Path) -> u64 {
            0
        }

        fn resize_ballast(&self, _: &Path, _: u64) -> std::io::Result<()> {
            self.0.try_send(()).unwrap();
            Err(ErrorKind::Unsupported.into())
        }

        fn remove_ballast(&self, _: &Path) {}
    }

    #[test]
    fn a_ballast_that_the_file_system_cannot_allocate_is_tried_once() {
        let ((attempt, attempts), (durability, _)) = (crossbeam_channel::bounded(9), crossbeam_channel::bounded(1));
        let space = DiskSpace::new(CopyOnWriteDisk(attempt));
        let outputs = SpaceOutputs { durability, sizes: DiskUsage::default(), free_space: FreeSpace::default() };
        let mut keeper = SpaceKeeper::new(&space, ["member".into(), "wal".into()], outputs);
        for now_ms in [0, 100, 60_000, 3_600_000] {
            keeper.tick(Activity { now_ms, ..Activity::default() });
        }
        assert_eq!(attempts.len(), 1);
    }

    #[test]
    fn a_filled_disk_refuses_writes_gives_its_ballast_to_work_and_recovers() {
        let (disk, free_space) = (FakeDisk::new(8 << 30), FreeSpace::default());
        let (space, (durability, requests)) = (DiskSpace::new(disk.clone()), crossbeam_channel::bounded(1));
        let outputs = SpaceOutputs { durability, sizes: DiskUsage::default(), free_space: free_space.clone() };
        let mut keeper = SpaceKeeper::new(&space, ["member".into(), "wal".into()], outputs);
        // Whether the disk is low, the ballast's mebibytes, and whether the WAL is to shrink.
        let mut tick = |free_mebibytes: u64| {
            disk.leave_free(free_mebibytes << 20);
            keeper.tick(Activity { wal_bytes: 1 << 30, ..Activity::default() });
            (free_space.is_low(), disk.ballast_bytes(Path::new("member")) >> 20, requests.try_recv().is_ok())
        };
        assert_eq!([tick(999), tick(184), tick(183)], [(false, 32, false), (false, 32, false), (true, 32, false)]);
        assert_eq!(space.reserved_bytes(), 184 << 20);
        let claim = space.claim();
        assert_eq!([tick(100), tick(31), tick(64)], [(true, 32, true), (true, 0, false), (true, 0, false)]);
        drop(claim);
        assert_eq!(tick(999), (false, 32, false));
    }
}
