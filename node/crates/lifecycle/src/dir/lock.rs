//! The lock that keeps a second process off a data directory.
//!
//! It is a lock on a regular file that is open for writing, because NFS passes no other exclusive lock to its server. At
//! feature level 0 that file is `member/lock`. Later `lock` is the directory of the [fence](super::fence), and the file is
//! the oldest note in it. On NFS the lock holds across hosts, unless the mount has `nolock` or `local_lock`.
//!
//! Older builds lock that directory, which NFS does only within one host. So this build locks the directory too. It
//! recognizes an older build on another host by the lock of its open store.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use kuorum_base::clock::Stopwatch;
use kuorum_store::storage;

use super::{LOCK, MemberDir, fence};

/// How long a start waits for the previous process to release its files, which happens after it releases its ports.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL: Duration = Duration::from_millis(20);

/// The lock of a data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct DirLock {
    _files: Vec<File>,
}

/// Why a lock was not taken.
pub(super) enum LockError {
    /// Another process has it.
    Held,
    Unwritable(io::Error),
    /// This note of the fence can't be opened for writing, and the file system grants no lock without that.
    UnwritableNote(PathBuf, io::Error),
    Unsupported(io::Error),
}

impl MemberDir {
    /// Locks the data directory. Waits up to `timeout` for another process to release it. Refuses a directory whose
    /// feature level this build does not know.
    pub fn lock(&self, timeout: Duration) -> Result<DirLock> {
        let lock = self.lock_beside_own_store(timeout)?;
        self.wait_until_unused(|| self.has_open_store())?;
        Ok(lock)
    }

    /// Like [`Self::lock`], for a process that has the store in this directory open already.
    pub fn lock_beside_own_store(&self, timeout: Duration) -> Result<DirLock> {
        let path = &self.path.join(LOCK);
        let shown = path.display();

        // The other process may raise the fence meanwhile, so each attempt opens the files anew.
        let attempt = || fence::read(path).map(|_| try_lock(path));
        match retry_while(timeout, attempt, |outcome| matches!(outcome, Ok(Err(LockError::Held))))? {
            Ok(lock) => Ok(lock),
            Err(LockError::Held) => Err(self.in_use_error()),
            Err(LockError::Unwritable(error)) => bail!("{shown}: not writable ({error}); use another --data-dir"),
            Err(LockError::UnwritableNote(note, error)) => {
                bail!("{}: not writable ({error}); make it writable for the user that runs Kuorum", note.display())
            }
            Err(LockError::Unsupported(error)) => {
                bail!("{shown}: can't be locked ({error}); put --data-dir on a file system that supports file locks")
            }
        }
    }

    /// Keeps members off the directory while the caller reads it. Returns `None` if a process uses it. This changes no
    /// file, and works on a read-only file system.
    pub(crate) fn lock_for_reading(&self) -> Option<DirLock> {
        let lock = self.path.join(LOCK);
        let note = fence::oldest_note(&lock);

        // A restored directory has no lock yet.
        let mut files = Vec::new();
        for file in [Some(lock), note].into_iter().flatten().flat_map(File::open) {
            if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
                return None;
            }
            files.push(file);
        }
        if self.has_open_store() { None } else { Some(DirLock { _files: files }) }
    }

    /// Refuses a directory that another process uses, and changes no file. It is for work that can't hold the lock,
    /// such as that of a takeover, which moves and removes the locks.
    pub fn check_is_unused(&self) -> Result<()> {
        self.wait_until_unused(|| self.lock_for_reading().is_none())
    }

    fn wait_until_unused(&self, is_used: impl Fn() -> bool) -> Result<()> {
        if retry_while(LOCK_TIMEOUT, is_used, |is_used| *is_used) {
            return Err(self.in_use_error());
        }
        Ok(())
    }

    /// Whoever opens the data reports a directory that can't be read.
    fn has_open_store(&self) -> bool {
        self.stores().unwrap_or_default().iter().any(|store| storage::is_open(&self.path.join(store)))
    }

    fn in_use_error(&self) -> anyhow::Error {
        let path = self.path.join(LOCK);
        anyhow!("{}: another process serves this data directory; stop it or use another --data-dir", path.display())
    }
}

/// Makes one attempt to lock `path`, which is a file or the directory of a fence.
pub(super) fn try_lock(path: &Path) -> Result<DirLock, LockError> {
    if !path.is_dir() {
        // Emptying the file also records the time of this start.
        let file = match File::create(path) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => return Err(LockError::Held),
            created => try_lock_file(created, path)?,
        };
        return Ok(DirLock { _files: vec![file] });
    }

    let dir = try_lock_file(File::open(path), path)?;
    let note_path = fence::oldest_note(path).unwrap_or_else(|| fence::note_of_no_level(path));
    let note = try_lock_note(&note_path)?;
    Ok(DirLock { _files: vec![dir, note] })
}

/// Locks a note of the fence. Older builds never wrote to it, so it may be read-only, or belong to root.
fn try_lock_note(path: &Path) -> Result<File, LockError> {
    let write_error = match File::options().write(true).create(true).truncate(false).open(path) {
        Ok(file) => return try_lock_file(Ok(file), path),
        Err(error) => error,
    };

    // A local file system also locks a file that is open for reading.
    match try_lock_file(File::open(path), path) {
        Err(LockError::Unwritable(_) | LockError::Unsupported(_)) => {
            Err(LockError::UnwritableNote(path.to_owned(), write_error))
        }
        locked => locked,
    }
}

/// Locks a file that was just opened at `path`.
fn try_lock_file(opened: io::Result<File>, path: &Path) -> Result<File, LockError> {
    let file = opened.map_err(LockError::Unwritable)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(LockError::Held),
        Err(TryLockError::Error(error)) => return Err(LockError::Unsupported(error)),
    }

    // The previous holder may have removed or replaced the file. A lock on that file excludes nobody.
    let locked_inode = file.metadata().map_err(LockError::Unsupported)?.ino();
    let is_in_place = fs::metadata(path).is_ok_and(|found| found.ino() == locked_inode);
    if is_in_place { Ok(file) } else { Err(LockError::Held) }
}

/// Repeats an attempt at a lock while its outcome `is_held`, since the process that holds the lock may be about to
/// exit. Returns the last outcome.
pub(crate) fn retry_while<T>(timeout: Duration, attempt: impl Fn() -> T, is_held: impl Fn(&T) -> bool) -> T {
    let waiting = Stopwatch::start();
    loop {
        let outcome = attempt();
        if !is_held(&outcome) || waiting.elapsed() >= timeout {
            return outcome;
        }
        thread::sleep(LOCK_POLL);
    }
}

impl From<LockError> for io::Error {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Held => ErrorKind::WouldBlock.into(),
            LockError::Unwritable(error) | LockError::UnwritableNote(_, error) | LockError::Unsupported(error) => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a locked directory whose fence has these notes.
    fn locked_with(home: &Path, notes: &[&str]) -> (MemberDir, DirLock) {
        let dir = MemberDir::within(home);
        fs::create_dir_all(dir.path.join(LOCK)).unwrap();
        for note in notes {
            fs::write(dir.path.join(LOCK).join(note), "a note").unwrap();
        }
        let lock = dir.lock(Duration::ZERO).unwrap();
        (dir, lock)
    }

    fn is_locked(path: &Path) -> bool {
        matches!(File::open(path).unwrap().try_lock_shared(), Err(TryLockError::WouldBlock))
    }

    #[test]
    fn the_oldest_note_is_locked_for_other_hosts_and_the_fence_for_older_builds() {
        let home = tempfile::tempdir().unwrap();
        let (dir, lock) = locked_with(home.path(), &["level-12", "level-4"]);
        let fence = dir.path.join(LOCK);
        assert!(is_locked(&fence) && is_locked(&fence.join("level-4")));
        assert_eq!(fs::read_to_string(fence.join("level-4")).unwrap(), "a note");
        assert!(dir.lock_for_reading().is_none());

        drop(lock);
        let _reading = dir.lock_for_reading().unwrap();
        assert!(dir.lock(Duration::ZERO).unwrap_err().to_string().contains("another process serves"));
    }

    #[test]
    fn a_note_that_can_only_be_read_is_locked_too() {
        // Root may write to any file, but not to a directory.
        let home = tempfile::tempdir().unwrap();
        let note = home.path().join("member/lock/level-4");
        fs::create_dir_all(&note).unwrap();
        let _lock = locked_with(home.path(), &[]);
        assert!(is_locked(&note));
    }

    #[test]
    fn a_fence_that_has_lost_its_notes_gets_one_without_a_level() {
        let home = tempfile::tempdir().unwrap();
        let (dir, _lock) = locked_with(home.path(), &[]);
        assert!(is_locked(&dir.path.join("lock/level-0")));
        assert_eq!(fence::read(&dir.path.join(LOCK)).unwrap().0, 0);
    }
}
