//! Deletes large files by truncating them in steps.
//!
//! A file system frees a file's blocks all at once, and fsyncs of all other files wait for that. With the mount option
//! `discard` they wait 30 ms for 64 MB (measured on ext4). Truncation in steps delays them by 5 ms at most.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use super::disk_reserve;
use crate::clock::Stopwatch;

/// Bytes freed per step. The pause after a step is as long as the step took, within the next two bounds.
const STEP_BYTES: u64 = 2 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// The most files in the queue. Further files are freed at once.
const QUEUED_MAX: usize = 32;
/// From this queue length on, callers that can postpone a deletion do so. The other slots are for the WAL, which can't.
const QUEUED_BUSY: usize = 8;
/// With less free space on its disk, a file is freed at once.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The number of queued files.
static QUEUED: AtomicUsize = AtomicUsize::new(0);

/// The queue of the `removal` thread. `None` if the thread could not be started; then all files are freed at once.
static QUEUE: LazyLock<Option<Sender<Arc<File>>>> = LazyLock::new(|| {
    let (sender, files) = bounded(QUEUED_MAX);
    std::thread::Builder::new().name("removal".into()).spawn(move || run(&files)).ok().map(|_| sender)
});

fn run(queue: &Receiver<Arc<File>>) {
    while let Ok(first) = queue.recv() {
        let mut files = vec![first];
        while !files.is_empty() {
            files.extend(queue.try_iter());
            // The smallest file goes first, since a huge one takes minutes. Files that still have a reader are skipped.
            let unread = (0..files.len()).filter(|at| Arc::strong_count(&files[*at]) == 1);
            match unread.min_by_key(|at| unlinked_bytes(&files[*at])) {
                Some(at) if truncate_step(&files[at]) => continue,
                Some(at) => {
                    drop(files.swap_remove(at));
                    QUEUED.fetch_sub(1, Ordering::Relaxed);
                }
                None => {}
            }
            std::thread::sleep(PAUSE_MIN);
        }
    }
}

/// Queues an unlinked file. Its space is freed in the background once no other clone of the `Arc` exists. A file that
/// still has a link is not changed.
pub fn free_in_background(file: Arc<File>) {
    let Some(queue) = QUEUE.as_ref().filter(|_| unlinked_bytes(&file) > STEP_BYTES) else { return };
    if QUEUED.fetch_add(1, Ordering::Relaxed) >= QUEUED_MAX || queue.try_send(file).is_err() {
        QUEUED.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether the queue is so long that further deletions should wait.
pub fn is_busy() -> bool {
    QUEUED.load(Ordering::Relaxed) >= QUEUED_BUSY
}

/// Blocks while [`is_busy`] is true.
pub fn wait_while_busy() {
    while is_busy() {
        std::thread::sleep(PAUSE_MAX);
    }
}

/// Deletes a file and returns when its space is free. A reader can finish if [`named::open`](super::named::open) opened
/// it.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    // Unlink first: a file with another hard link must not be truncated.
    let file = File::options().write(true).open(path);
    fs::remove_file(path)?;
    if let Ok(file) = file
        && file.try_lock().is_ok()
    {
        while truncate_step(&file) {}
    }
    Ok(())
}

/// Deletes a directory recursively and returns when its space is free.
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

/// The length of an unlinked file. 0 if it still has a link.
fn unlinked_bytes(file: &File) -> u64 {
    file.metadata().ok().filter(|metadata| metadata.nlink() == 0).map_or(0, |metadata| metadata.len())
}

/// Truncates a file by one step. Returns false when the rest should be freed at once.
fn truncate_step(file: &File) -> bool {
    let (bytes, step) = (unlinked_bytes(file), Stopwatch::start());
    if bytes <= STEP_BYTES
        || disk_reserve::available_for_file(file, 0) < FREE_BYTES_MIN
        || file.set_len(bytes - STEP_BYTES).is_err()
    {
        return false;
    }
    std::thread::sleep(step.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unlinked_file_is_truncated() {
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
    fn a_file_is_not_truncated_while_it_is_read() {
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
        free_in_background(Arc::clone(&read));
        // A file that is being read does not delay the others.
        let other = tempfile::tempfile().unwrap();
        other.set_len(3 * STEP_BYTES).unwrap();
        free_in_background(Arc::new(other.try_clone().unwrap()));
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
    fn a_directory_is_removed_recursively() {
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
