//! Writes the engine's files to the disk while they grow.
//!
//! The engine (fjall 3.1) syncs its journal before each flush, and the last table of each compaction, under locks that every
//! write passes. The system may keep tens of megabytes of such a file in memory until then, and writes stand still for as long
//! as the disk takes for them. The thread here syncs these files all the time, so that little is left to do under a lock.
//!
//! A compaction may write faster than the disk. Each sync would then be larger than the one before, and the log would wait behind it. So
//! compactions and flushes wait for the thread, see [`Pace`].
//!
//! The thread has the journals open, so that their room becomes free little by little once the engine has removed them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use kuorum_base::files::removal;

use super::tables;

/// The pause after a sync. It doubles with each look that finds nothing to do, up to the second one.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A file is synced when it has grown by this. A sync of the log may wait for it, for about a millisecond.
const GROWN_BYTES: u64 = 256 << 10;
/// Bytes of rows that a compaction writes while those before them are synced, and how long it waits for that at most. So a disk with
/// slow syncs still gets 40 MB a second.
const AHEAD_BYTES: usize = 1 << 20;
const WAIT_MAX: Duration = Duration::from_millis(25);
/// How many of the newest files in a directory are looked at. Of the tables, that of a compaction and those of flushes beside it
/// may grow. Of the journals, the engine has some sixteen at most.
const TABLES_MAX: usize = 4;
const JOURNALS_MAX: usize = 32;
/// The unit in which the system counts the room that a file takes.
const BLOCK_BYTES: u64 = 512;

/// The thread works for as long as this is there.
pub(super) struct WriteBack(Arc<Shared>);

struct Shared {
    call: Sender<()>,
    /// Whether writers of tables are behind, and so do not wait.
    is_in_hurry: AtomicBool,
}

impl WriteBack {
    /// Starts the thread for the store in this directory. Without a thread, writes wait longer for the disk now and then.
    pub(super) fn start(store: &Path) -> WriteBack {
        let mut folders = Vec::from(tables::dirs(store).map(|dir| Folder::new(dir, TABLES_MAX)));
        folders.push(Folder::new(store.to_owned(), JOURNALS_MAX));
        // Without a place in between, so a call gets through only between two rounds.
        let (call, calls) = bounded(0);
        std::thread::Builder::new().name("write-back".into()).spawn(move || run(&mut folders, &calls)).ok();
        WriteBack(Arc::new(Shared { call, is_in_hurry: AtomicBool::new(false) }))
    }

    pub(super) fn pace(&self) -> Pace {
        Pace { shared: Arc::downgrade(&self.0), bytes: 0 }
    }
}

/// Keeps a writer of tables from getting far ahead of the disk.
#[derive(Clone)]
pub(super) struct Pace {
    shared: Weak<Shared>,
    /// Bytes since the last call.
    bytes: usize,
}

impl Pace {
    /// Notes that bytes are written. May wait for the disk.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= AHEAD_BYTES {
            self.bytes = 0;
            self.next_round();
        }
    }

    /// Waits until next to all that was written is synced: one round has to begin and to end.
    pub(super) fn finish(&self) {
        self.next_round();
        self.next_round();
    }

    /// Ends the waiting for all writers, or brings it back.
    pub(super) fn set_hurry(&self, is_in_hurry: bool) {
        if let Some(shared) = self.shared.upgrade() {
            shared.is_in_hurry.store(is_in_hurry, Ordering::Relaxed);
        }
    }

    /// Waits for the end of the thread's round over the files, and has it begin the next.
    fn next_round(&self) {
        if let Some(shared) = self.shared.upgrade().filter(|shared| !shared.is_in_hurry.load(Ordering::Relaxed)) {
            // The engine's own sync covers the file anyway.
            shared.call.send_timeout((), WAIT_MAX).ok();
        }
    }
}

fn run(folders: &mut [Folder], calls: &Receiver<()>) {
    let mut pause = PAUSE_MAX;
    while calls.recv_timeout(pause) != Err(RecvTimeoutError::Disconnected) {
        let mut synced = false;
        for folder in &mut *folders {
            // The engine syncs the same files, and says what is wrong with them.
            synced |= folder.sync().unwrap_or(false);
        }
        pause = if synced { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
    }
}

/// A directory with numbered files, the newest of which grow.
struct Folder {
    path: PathBuf,
    files_max: usize,
    /// When the directory was changed last, as of the last look at its entries.
    changed: Option<SystemTime>,
    newest: Vec<Growing>,
}

struct Growing {
    number: u64,
    file: File,
    synced_bytes: u64,
}

impl Folder {
    fn new(path: PathBuf, files_max: usize) -> Folder {
        Folder { path, files_max, changed: None, newest: Vec::new() }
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
            // A journal has its full length from the start, but takes no room before it is written.
            let bytes = growing.file.metadata()?.blocks() * BLOCK_BYTES;
            if bytes >= growing.synced_bytes + GROWN_BYTES {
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
            let number = name.to_str().and_then(|name| name.strip_suffix(".jnl").unwrap_or(name).parse::<u64>().ok());
            numbers.extend(number.map(|number| (number, name)));
        }
        numbers.sort_unstable_by(|one, other| other.cmp(one));
        numbers.truncate(self.files_max);
        for old in self.newest.extract_if(.., |growing| numbers.iter().all(|(number, _)| *number != growing.number)) {
            removal::let_go(Arc::new(old.file));
        }
        for (number, name) in numbers {
            if self.newest.iter().all(|growing| growing.number != number) {
                // A file that went meanwhile is not missed.
                let Ok(file) = File::options().write(true).open(self.path.join(name)) else { continue };
                self.newest.push(Growing { number, file, synced_bytes: 0 });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn the_newest_files_are_synced_once_they_have_grown() {
        let dir = tempfile::tempdir().unwrap();
        let mut folder = Folder::new(dir.path().to_owned(), 4);
        for name in ["8", "9", "10.jnl", "11", "12", "notes"] {
            // The engine reserves room for a journal.
            File::create(dir.path().join(name)).unwrap().set_len(64 * GROWN_BYTES).unwrap();
        }
        let grow = |name: &str, bytes: u64| {
            let mut file = fs::OpenOptions::new().write(true).open(dir.path().join(name)).unwrap();
            file.write_all(&vec![1; usize::try_from(bytes).unwrap()]).unwrap();
        };
        let mut synced = || {
            let any = folder.sync().unwrap();
            let synced = folder.newest.iter().filter(|growing| growing.synced_bytes > 0);
            let mut numbers: Vec<u64> = synced.map(|growing| growing.number).collect();
            numbers.sort_unstable();
            (any, numbers)
        };
        assert_eq!(synced(), (false, vec![]));
        for name in ["8", "10.jnl"] {
            grow(name, GROWN_BYTES);
        }
        grow("11", GROWN_BYTES / 2);
        assert_eq!(synced(), (true, vec![10]));
        grow("11", GROWN_BYTES);
        assert_eq!(synced(), (true, vec![10, 11]));
        assert_eq!(synced(), (false, vec![10, 11]));
    }

    #[test]
    fn a_writer_calls_for_a_round_after_each_part_and_for_two_at_its_end() {
        let (call, calls) = bounded(100);
        let write_back = WriteBack(Arc::new(Shared { call, is_in_hurry: AtomicBool::new(false) }));
        let mut pace = write_back.pace();
        (0..7).for_each(|_| pace.add(AHEAD_BYTES / 2));
        pace.finish();
        write_back.pace().set_hurry(true);
        pace.add(AHEAD_BYTES);
        drop(write_back);
        assert_eq!(calls.iter().count(), 3 + 2);
    }
}
