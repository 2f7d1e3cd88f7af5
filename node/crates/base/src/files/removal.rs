//! Frees the room of large files little by little.
//!
//! A file system frees the room of a file in one piece, and syncs of all other files wait for that. With the mount option
//! `discard` they wait 30 ms for 64 MB (measured on ext4). A file that gets shorter step by step has them wait 5 ms at most.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use super::room;
use crate::clock::Stopwatch;

/// Bytes that are freed at a time. The pause behind them is as long as that took, within these bounds.
const STEP_BYTES: u64 = 2 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Files that may wait. Those past that free their room at once.
const WAITING_MAX: usize = 32;
/// From so many on, whoever can keep a file does so. The other places are for the log, which can't.
const WAITING_MANY: usize = 8;
/// With less room on its disk, a file frees its room at once.
const ROOM_BYTES_MIN: u64 = 1 << 30;

/// The number of files that wait.
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// The way to the thread that frees room. `None` if there is none; then all files free their room at once.
static TO_FREE: LazyLock<Option<Sender<Arc<File>>>> = LazyLock::new(|| {
    let (sender, files) = bounded(WAITING_MAX);
    std::thread::Builder::new().name("removal".into()).spawn(move || run(&files)).ok().map(|_| sender)
});

fn run(new: &Receiver<Arc<File>>) {
    while let Ok(first) = new.recv() {
        let mut files = vec![first];
        while !files.is_empty() {
            files.extend(new.try_iter());
            // The shortest goes first, since one of many gigabytes takes minutes. Somebody may still read some.
            let unread = (0..files.len()).filter(|at| Arc::strong_count(&files[*at]) == 1);
            match unread.min_by_key(|at| nameless_bytes(&files[*at])) {
                Some(at) if shorten(&files[at]) => continue,
                Some(at) => {
                    drop(files.swap_remove(at));
                    WAITING.fetch_sub(1, Ordering::Relaxed);
                }
                None => {}
            }
            std::thread::sleep(PAUSE_MIN);
        }
    }
}

/// Lets go of a file whose name was removed. Its room becomes free soon, once nobody else has this `Arc`. A file that still has a
/// name stays as it is.
pub fn let_go(file: Arc<File>) {
    let Some(to_free) = TO_FREE.as_ref().filter(|_| nameless_bytes(&file) > STEP_BYTES) else { return };
    if WAITING.fetch_add(1, Ordering::Relaxed) >= WAITING_MAX || to_free.try_send(file).is_err() {
        WAITING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether many files are on their way, so that one more should wait.
pub fn is_busy() -> bool {
    WAITING.load(Ordering::Relaxed) >= WAITING_MANY
}

/// Waits while many files are on their way.
pub fn wait_for_turn() {
    while is_busy() {
        std::thread::sleep(PAUSE_MAX);
    }
}

/// Removes a file. Returns when its room is free. Whoever reads it may finish, if [`named::open`](super::named::open) opened it.
pub fn remove_file(path: &Path) -> io::Result<()> {
    // The name goes first. Should the file have another one, it belongs to somebody else too.
    let file = File::options().write(true).open(path);
    fs::remove_file(path)?;
    if let Ok(file) = file
        && file.try_lock().is_ok()
    {
        while shorten(&file) {}
    }
    Ok(())
}

/// Removes a directory with all that is in it. Returns when the room is free.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            remove_dir_all(&entry.path())?;
        } else if kind.is_file() {
            remove_file(&entry.path())?;
        }
    }
    fs::remove_dir_all(path)
}

/// The length of a file. 0 if it has a name.
fn nameless_bytes(file: &File) -> u64 {
    file.metadata().ok().filter(|facts| facts.nlink() == 0).map_or(0, |facts| facts.len())
}

/// Makes a file one step shorter. Returns false when the rest is to go in one piece.
fn shorten(file: &File) -> bool {
    let (bytes, step) = (nameless_bytes(file), Stopwatch::start());
    if bytes <= STEP_BYTES || room::left_beside(file, 0) < ROOM_BYTES_MIN || file.set_len(bytes - STEP_BYTES).is_err() {
        return false;
    }
    std::thread::sleep(step.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_a_name_gets_shorter() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("file"), dir.path().join("other"));
        let file = File::create(&path).unwrap();
        file.set_len(3 * STEP_BYTES + 1).unwrap();
        fs::hard_link(&path, &other).unwrap();
        remove_file(&path).unwrap();
        assert!(!path.exists());
        assert_eq!(file.metadata().unwrap().len(), 3 * STEP_BYTES + 1);
        remove_file(&other).unwrap();
        assert!(file.metadata().unwrap().len() <= STEP_BYTES);
        assert!(remove_file(&other).is_err());
    }

    #[test]
    fn a_file_is_whole_while_somebody_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        File::create(&path).unwrap().set_len(2 * STEP_BYTES).unwrap();
        let restored = super::super::named::open(&path).unwrap();
        remove_file(&path).unwrap();
        assert_eq!(restored.metadata().unwrap().len(), 2 * STEP_BYTES);
        let read = Arc::new(File::create(&path).unwrap());
        read.set_len(2 * STEP_BYTES).unwrap();
        let seen = read.try_clone().unwrap();
        fs::remove_file(&path).unwrap();
        let_go(Arc::clone(&read));
        // Others do not wait for it.
        let other = tempfile::tempfile().unwrap();
        other.set_len(3 * STEP_BYTES).unwrap();
        let_go(Arc::new(other.try_clone().unwrap()));
        while other.metadata().unwrap().len() > STEP_BYTES {
            std::thread::sleep(PAUSE_MIN);
        }
        assert_eq!(seen.metadata().unwrap().len(), 2 * STEP_BYTES);
        drop(read);
        while seen.metadata().unwrap().len() > STEP_BYTES {
            std::thread::sleep(PAUSE_MIN);
        }
    }

    #[test]
    fn a_directory_goes_with_all_that_is_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let (store, outside) = (dir.path().join("store"), dir.path().join("outside"));
        fs::create_dir_all(store.join("tables")).unwrap();
        fs::write(&outside, "kept").unwrap();
        File::create(store.join("tables/1")).unwrap().set_len(2 * STEP_BYTES).unwrap();
        std::os::unix::fs::symlink(&outside, store.join("link")).unwrap();
        remove_dir_all(&store).unwrap();
        assert!(!store.exists() && outside.exists());
        assert_eq!(remove_dir_all(&store).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
