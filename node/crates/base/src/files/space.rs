//! The owner of a member's disk space: its [reserve](super::disk_reserve), its [ballast](super::ballast), and the
//! claims on that.
//!
//! Every thread that writes asks it, so a server has one for the whole process. It reaches the disks only through
//! [`Disks`]. Tests make their own, with disks that they fill at will. The space thread decides the sizes of the
//! reserve and the ballast.

mod disks;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;

#[cfg(any(test, feature = "testing"))]
pub use self::disks::FakeDisk;
use self::disks::SystemDisks;
pub use self::disks::{Disks, Volume};
use crate::clock::Stopwatch;

/// How long a claim outlasts its work. The WAL shrinks meanwhile, and waiting work is retried.
const CLAIM_LINGER: Duration = Duration::from_secs(3);
/// The reserve exceeds what writes need by one part in this many, because free space is only polled.
const MARGIN_DIVISOR: u64 = 8;

pub struct DiskSpace {
    disks: Box<dyn Disks>,
    // A lock, since every thread that writes may need the ballast. It is never held during I/O.
    state: Mutex<SpaceState>,
}

#[derive(Default)]
struct SpaceState {
    /// The directories that have a ballast, the store's first. Empty in a process that is not a server.
    dirs: Vec<PathBuf>,
    claims: usize,
    /// When the last claim ended.
    last_claim: Option<Stopwatch>,
    reserve: Reserve,
}

/// The space that only client writes may use. Empty in a process that is not a server.
#[derive(Clone, Copy, Default)]
struct Reserve {
    /// The store's disk.
    device: Option<u64>,
    bytes: u64,
    /// The part that the ballast holds. It need not be free.
    ballast_bytes: u64,
}

/// Whether any work needs disk space to free some.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    Idle,
    Running,
    /// The last such work has just ended.
    Lingering,
}

/// Marks work that needs disk space to free some. If the disk is nearly full, the work has the ballast's space.
pub struct Claim<'a>(&'a DiskSpace);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.claims -= 1;
        state.last_claim = Some(Stopwatch::start());
    }
}

impl DiskSpace {
    pub fn new(disks: impl Disks + 'static) -> Self {
        Self { disks: Box::new(disks), state: Mutex::default() }
    }

    /// The owner for this process, on the real disks.
    pub fn of_process() -> &'static Self {
        static SPACE: LazyLock<DiskSpace> = LazyLock::new(|| DiskSpace::new(SystemDisks));
        &SPACE
    }

    pub fn disks(&self) -> &dyn Disks {
        &*self.disks
    }

    /// Names the directories of the store and of the WAL. Returns those that get a ballast: one for each disk.
    pub fn register(&self, mut dirs: Vec<PathBuf>) -> Vec<PathBuf> {
        dirs.dedup_by_key(|dir| self.disks.volume(dir).map(|volume| volume.device));
        self.state.lock().dirs.clone_from(&dirs);
        dirs
    }

    /// Reserves this many bytes for writes on the store's disk. The ballast there holds some of them.
    pub fn reserve(&self, volume: Volume, bytes: u64, ballast_bytes: u64) {
        self.state.lock().reserve =
            Reserve { device: Some(volume.device), bytes: bytes + bytes / MARGIN_DIVISOR, ballast_bytes };
    }

    pub(super) fn inherit(&self, dir: &Path, reserved_bytes: u64) {
        let device = self.disks.volume(dir).map(|volume| volume.device);
        self.state.lock().reserve = Reserve { device, bytes: reserved_bytes, ballast_bytes: 0 };
    }

    /// The free bytes that only client writes may use on the store's disk.
    pub fn reserved_bytes(&self) -> u64 {
        self.state.lock().reserve.free_bytes()
    }

    pub(super) fn free_bytes(&self, dir: &Path) -> u64 {
        self.disks.volume(dir).map_or(u64::MAX, |volume| volume.free_bytes)
    }

    /// The free bytes of a volume without its reserve, which is at least `reserve_bytes_min`.
    pub(super) fn available_bytes(&self, volume: Option<Volume>, reserve_bytes_min: u64) -> u64 {
        let Some(volume) = volume else { return u64::MAX };
        let reserve = self.state.lock().reserve;
        let reserved_bytes = if reserve.device == Some(volume.device) { reserve.free_bytes() } else { 0 };
        volume.free_bytes.saturating_sub(reserved_bytes.max(reserve_bytes_min))
    }

    pub(super) fn check(&self, dir: &Path, bytes: u64) -> io::Result<()> {
        let reserve = self.state.lock().reserve;
        // Other disks have no reserve: the OS reports when they are full.
        let volume = if reserve.free_bytes() > 0 { self.disks.volume(dir) } else { None };
        match self.available_bytes(volume.filter(|volume| reserve.device == Some(volume.device)), 0) < bytes {
            true => Err(io::Error::new(io::ErrorKind::StorageFull, "the rest of the disk is kept free for writes")),
            false => Ok(()),
        }
    }

    /// Begins work that frees space. Releases the ballast if the store's disk has less free space than it holds.
    pub fn claim(&self) -> Claim<'_> {
        self.state.lock().claims += 1;
        if self.store_dir().is_some_and(|dir| self.free_bytes(&dir) < self.disks.ballast_bytes(&dir)) {
            self.release_for_store();
        }
        Claim(self)
    }

    pub fn demand(&self) -> Demand {
        let state = self.state.lock();
        match state.last_claim {
            _ if state.claims > 0 => Demand::Running,
            Some(ended) if ended.elapsed() < CLAIM_LINGER => Demand::Lingering,
            Some(_) | None => Demand::Idle,
        }
    }

    /// Frees the space of the ballast on the store's disk.
    pub fn release_for_store(&self) {
        self.release(self.store_dir().as_slice());
    }

    pub(super) fn retry_if_full<T, E>(
        &self,
        is_no_space: fn(&E) -> bool,
        mut write: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        match write() {
            Err(error) if is_no_space(&error) => {
                let _claim = self.claim();
                let dirs = self.state.lock().dirs.clone();
                self.release(&dirs);
                write()
            }
            outcome => outcome,
        }
    }

    /// Frees the ballast in these directories, the first of which is the store's.
    fn release(&self, dirs: &[PathBuf]) {
        dirs.iter().for_each(|dir| self.disks.remove_ballast(dir));
        self.state.lock().reserve.ballast_bytes = 0;
    }

    fn store_dir(&self) -> Option<PathBuf> {
        self.state.lock().dirs.first().cloned()
    }
}

impl Reserve {
    fn free_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.ballast_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk of 1,000 bytes with a reserve of 90, of which the ballast holds 30.
    fn with_free_bytes(free_bytes: u64) -> (DiskSpace, FakeDisk, &'static Path) {
        let (disk, dir) = (FakeDisk::new(1_000), Path::new("member"));
        let space = DiskSpace::new(disk.clone());
        assert_eq!(space.register(vec![dir.into(), "wal".into()]), [dir], "both are on one disk");
        disk.resize_ballast(dir, 30).unwrap();
        disk.leave_free(free_bytes);
        space.reserve(disk.volume(dir).unwrap(), 80, 30);
        (space, disk, dir)
    }

    #[test]
    fn copies_leave_the_free_part_of_the_reserve_on_the_disk_of_the_store() {
        let (space, disk, dir) = with_free_bytes(100);
        assert_eq!((space.check(dir, 40).is_ok(), space.check(dir, 41).is_ok()), (true, false));
        let other = disk.volume(dir).map(|volume| Volume { device: 7, ..volume });
        assert_eq!([0, 70].map(|bytes_min| space.available_bytes(other, bytes_min)), [100, 30]);
        space.release_for_store();
        assert_eq!((space.reserved_bytes(), space.available_bytes(disk.volume(dir), 0)), (90, 40));
    }

    #[test]
    fn a_claim_gets_the_ballast_only_if_less_is_free() {
        for (free_bytes, left_bytes) in [(30, 30), (29, 0)] {
            let (space, disk, dir) = with_free_bytes(free_bytes);
            assert_eq!(space.demand(), Demand::Idle);
            let _claim = space.claim();
            assert_eq!((space.demand(), disk.ballast_bytes(dir)), (Demand::Running, left_bytes));
        }
    }

    #[test]
    fn a_write_that_finds_the_disk_full_is_repeated_once_with_the_ballast() {
        for (bytes, expected) in [(50, (Ok(()), 1)), (80, (Ok(()), 2)), (81, (Err(()), 2))] {
            let ((space, _, dir), mut attempts) = (with_free_bytes(50), 0);
            let write = || {
                attempts += 1;
                if space.free_bytes(dir) >= bytes { Ok(()) } else { Err(()) }
            };
            assert_eq!((space.retry_if_full(|()| true, write), attempts), expected);
        }
    }
}
