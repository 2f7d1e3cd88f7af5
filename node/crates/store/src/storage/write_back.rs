//! The thread that syncs tables and value files while they grow.
//!
//! fjall syncs the last table of each merge under a lock that every read takes, and a flush syncs the value files. The
//! OS may hold tens of megabytes of dirty pages until then, and WAL syncs stall while the disk takes them. This thread
//! syncs these files continuously, so that little is left.
//!
//! A merge may write faster than the disk. Each sync would then be larger than the last. So merges and flushes wait for
//! this thread, see [`WritePacer`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use super::engine_thread::IDLE_INTERVAL;
use super::tables;
use super::values::VALUES_DIR;

/// The pause after a sync. It doubles with each idle round, up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// After this many rounds without a sync, the thread rests until a writer wakes it.
const QUIET_ROUNDS: u32 = 20;
/// A file is synced when it has grown by this. That may delay a WAL sync by about a millisecond.
const GROWN_BYTES: u64 = 256 << 10;
/// The bytes that a writer may be ahead of the syncs, and the longest that it waits for them. So a disk with slow syncs
/// still gets 40 MB a second.
const AHEAD_BYTES: usize = 1 << 20;
const WAIT_MAX: Duration = Duration::from_millis(25);
/// How many of the newest files in a directory are tracked: those of a rewrite, a merge and a flush.
const FILES_MAX: usize = 4;

/// The thread runs until this is dropped.
pub(super) struct WriteBack(Arc<WriteBackState>);

struct WriteBackState {
    wake: Sender<()>,
    /// True while writers of tables are behind. They are not paced then.
    is_unpaced: AtomicBool,
    is_resting: Arc<AtomicBool>,
}

impl WriteBack {
    /// Starts the thread for the store in this directory. If it can't be spawned, only tail latency suffers.
    pub(super) fn start(store: &Path) -> Self {
        let dirs = tables::dirs(store).into_iter().chain([store.join(VALUES_DIR)]);
        let mut dirs: Vec<_> = dirs.map(SyncedDir::new).collect();
        // A rendezvous channel, so a send succeeds only between two rounds.
        let (wake, wakes) = bounded(0);
        let is_resting = Arc::new(AtomicBool::new(false));
        let state = WriteBackState { wake, is_unpaced: AtomicBool::new(false), is_resting: Arc::clone(&is_resting) };
        std::thread::Builder::new().name("write-back".into()).spawn(move || run(&mut dirs, &wakes, &is_resting)).ok();
        Self(Arc::new(state))
    }

    /// Ends a rest of the thread. Never waits.
    pub(super) fn wake(&self) {
        if self.0.is_resting.load(Ordering::Relaxed) {
            // If the thread is in a round, the next call reaches it.
            self.0.wake.try_send(()).ok();
        }
    }

    pub(super) fn pacer(&self) -> WritePacer {
        WritePacer { shared: Arc::downgrade(&self.0), bytes: 0 }
    }
}

/// Keeps a writer of tables from getting far ahead of the disk.
#[derive(Clone)]
pub(super) struct WritePacer {
    shared: Weak<WriteBackState>,
    /// Bytes since the last wait.
    bytes: usize,
}

impl WritePacer {
    /// Counts written bytes. May wait for the disk.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= AHEAD_BYTES {
            self.bytes = 0;
            self.next_round();
        }
    }

    /// Waits until nearly all written bytes are synced. That takes one round from its start to its end.
    pub(super) fn finish(&self) {
        self.next_round();
        self.next_round();
    }

    /// Turns pacing off for all writers, or back on.
    pub(super) fn set_unpaced(&self, is_unpaced: bool) {
        if let Some(shared) = self.shared.upgrade() {
            shared.is_unpaced.store(is_unpaced, Ordering::Relaxed);
        }
    }

    /// Waits for the thread's current round of syncs, and starts the next.
    fn next_round(&self) {
        if let Some(shared) = self.shared.upgrade().filter(|shared| !shared.is_unpaced.load(Ordering::Relaxed)) {
            // A timeout is harmless, since fjall's own sync covers the file.
            shared.wake.send_timeout((), WAIT_MAX).ok();
        }
    }
}

fn run(dirs: &mut [SyncedDir], wakes: &Receiver<()>, is_resting: &AtomicBool) {
    let mut pause = PAUSE_MAX;
    let mut quiet_rounds = 0;
    loop {
        let rests = quiet_rounds == QUIET_ROUNDS;
        is_resting.store(rests, Ordering::Relaxed);
        match wakes.recv_timeout(if rests { IDLE_INTERVAL } else { pause }) {
            Ok(()) => quiet_rounds = 0,
            Err(RecvTimeoutError::Timeout) => quiet_rounds = QUIET_ROUNDS.min(quiet_rounds + 1),
            Err(RecvTimeoutError::Disconnected) => return,
        }
        pause = PAUSE_MAX.min(2 * pause);
        for synced_dir in &mut *dirs {
            // Their writers sync the same files, and report their errors.
            if synced_dir.sync().unwrap_or(false) {
                (pause, quiet_rounds) = (PAUSE_MIN, 0);
            }
        }
    }
}

/// A directory with numbered files, the newest of which grow.
struct SyncedDir {
    path: PathBuf,
    /// The directory's mtime when it was last listed.
    changed: Option<SystemTime>,
    newest: Vec<GrowingFile>,
}

struct GrowingFile {
    number: u64,
    file: File,
    synced_bytes: u64,
}

impl SyncedDir {
    fn new(path: PathBuf) -> Self {
        Self { path, changed: None, newest: Vec::new() }
    }

    /// Syncs the files that have grown. Returns whether there were any.
    fn sync(&mut self) -> io::Result<bool> {
        let changed = fs::metadata(&self.path)?.modified()?;
        if self.changed != Some(changed) {
            self.find_newest()?;
            self.changed = Some(changed);
        }
        let mut synced = false;
        for growing in &mut self.newest {
            let metadata = growing.file.metadata()?;
            let bytes = metadata.len();
            if metadata.nlink() == 0 {
                // An mtime is coarse and can miss a deletion. The open file would keep its disk space.
                self.changed = None;
            } else if bytes >= growing.synced_bytes + GROWN_BYTES {
                growing.file.sync_data()?;
                growing.synced_bytes = bytes;
                synced = true;
            }
        }
        Ok(synced)
    }

    fn find_newest(&mut self) -> io::Result<()> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.parse::<u64>().ok());
            numbers.extend(number.map(|number| (number, name)));
        }
        numbers.sort_unstable_by(|one, other| other.cmp(one));
        numbers.truncate(FILES_MAX);
        // The others are only closed, never truncated. If another program has deleted one, the store still reads it.
        self.newest.retain(|growing| numbers.iter().any(|(number, _)| *number == growing.number));
        for (number, name) in numbers {
            if self.newest.iter().all(|growing| growing.number != number) {
                // A file that was deleted meanwhile needs no sync.
                let Ok(file) = File::options().write(true).open(self.path.join(name)) else { continue };
                self.newest.push(GrowingFile { number, file, synced_bytes: 0 });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use kuorum_base::files::removal;

    use super::*;

    #[test]
    fn the_newest_files_are_synced_once_they_have_grown() {
        let dir = tempfile::tempdir().unwrap();
        let mut synced_dir = SyncedDir::new(dir.path().to_owned());
        for name in ["8", "9", "10", "11", "12", "notes"] {
            File::create(dir.path().join(name)).unwrap();
        }
        let grow = |name: &str, bytes: u64| {
            let mut file = fs::OpenOptions::new().append(true).open(dir.path().join(name)).unwrap();
            file.write_all(&vec![1; usize::try_from(bytes).unwrap()]).unwrap();
        };
        let mut synced = || {
            let any = synced_dir.sync().unwrap();
            let synced = synced_dir.newest.iter().filter(|growing| growing.synced_bytes > 0);
            let mut numbers: Vec<u64> = synced.map(|growing| growing.number).collect();
            numbers.sort_unstable();
            (any, numbers)
        };
        assert_eq!(synced(), (false, vec![]));
        for name in ["8", "10"] {
            grow(name, GROWN_BYTES);
        }
        grow("11", GROWN_BYTES / 2);
        assert_eq!(synced(), (true, vec![10]));
        grow("11", GROWN_BYTES);
        assert_eq!(synced(), (true, vec![10, 11]));
        assert_eq!(synced(), (false, vec![10, 11]));
    }

    #[test]
    fn a_deleted_file_is_closed_even_if_the_mtime_of_its_directory_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (mut synced_dir, path) = (SyncedDir::new(dir.path().to_owned()), dir.path().join("1"));
        File::create(&path).unwrap();
        synced_dir.sync().unwrap();
        fs::remove_file(path).unwrap();
        File::open(dir.path()).unwrap().set_modified(synced_dir.changed.unwrap()).unwrap();
        synced_dir.sync().and_then(|_| synced_dir.sync()).unwrap();
        assert!(synced_dir.newest.is_empty());
    }

    #[test]
    fn a_writer_waits_for_one_round_per_chunk_and_two_at_its_end() {
        let (wake, wakes) = bounded(100);
        let write_back =
            WriteBack(Arc::new(WriteBackState { wake, is_unpaced: false.into(), is_resting: Arc::default() }));
        let mut pacer = write_back.pacer();
        (0..7).for_each(|_| pacer.add(AHEAD_BYTES / 2));
        pacer.finish();
        write_back.pacer().set_unpaced(true);
        pacer.add(AHEAD_BYTES);
        drop(write_back);
        assert_eq!(wakes.iter().count(), 3 + 2);
    }

    #[test]
    fn a_file_that_another_program_deletes_keeps_its_bytes() {
        const FILE_BYTES: usize = 3 << 20;
        let dir = tempfile::tempdir().unwrap();
        let (mut synced_dir, paths) =
            (SyncedDir::new(dir.path().to_owned()), ["1", "larger"].map(|name| dir.path().join(name)));
        fs::write(&paths[0], vec![1; FILE_BYTES]).unwrap();
        fs::write(&paths[1], vec![1; 2 * FILE_BYTES]).unwrap();
        let [table, larger] = paths.each_ref().map(|path| File::options().write(true).open(path).unwrap());
        synced_dir.sync().unwrap();
        paths.iter().for_each(|path| fs::remove_file(path).unwrap());
        synced_dir.sync().and_then(|_| synced_dir.sync()).unwrap();

        // Smaller files are truncated first. So once this one is freed, the table would be too.
        let larger = Arc::new(larger);
        let queued = Arc::downgrade(&larger);
        removal::free_in_background(larger);
        while queued.strong_count() > 0 {
            std::thread::sleep(PAUSE_MIN);
        }
        assert_eq!(table.metadata().unwrap().len(), FILE_BYTES as u64);
    }
}
