//! Temporary directories of commands.
//!
//! ```text
//! kuorum-<16 hex digits>/lock     locked while the command runs; holds the directory's name and inode
//! kuorum-<16 hex digits>/files/   the command's files
//! ```
//!
//! A signal ends a command without a drop, and its files may hold decrypted data. So each new directory removes the abandoned
//! ones beside it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kuorum_base::files::removal;
use rustix::process::geteuid;

use super::say;

const PREFIX: &str = "kuorum-";
const LOCK: &str = "lock";
const FILES: &str = "files";
/// More than any text of [`proof`].
const PROOF_BYTES_MAX: u64 = 128;

/// An empty temporary directory for compiled code or backups, and its lock. It is removed on drop.
pub(crate) struct ScratchDir(pub(crate) PathBuf, Option<File>);

impl ScratchDir {
    pub(crate) fn new() -> Result<Self> {
        Self::within(&std::env::temp_dir())
    }

    pub(crate) fn within(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        remove_abandoned(dir);
        // The name is random, because processes in different containers can have the same PID.
        let root = dir.join(format!("{PREFIX}{:016x}", rand::random::<u64>()));
        // Other users must not be able to put code there, because it would be run.
        let create =
            |path: &Path| DirBuilder::new().mode(0o700).create(path).with_context(|| path.display().to_string());
        create(&root)?;
        // A file system without locks still serves. A killed command's files then stay.
        let scratch = Self(root.join(FILES), lock_new(&root).ok());
        create(&scratch.0)?;
        Ok(scratch)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If this fails, the next command tries again.
        remove(self.0.parent().expect("the files are in a directory"), self.1.take()).ok();
    }
}

/// Writes the proof after it has the lock, so that nobody takes a new directory for an abandoned one.
fn lock_new(root: &Path) -> io::Result<File> {
    let mut lock = File::create_new(root.join(LOCK))?;
    lock.try_lock()?;
    lock.write_all(proof(root)?.as_bytes())?;
    // After a power cut, the files must not be there without it.
    lock.sync_data()?;
    Ok(lock)
}

/// The content of the lock file. It fits no copy of the directory, and no renamed one.
fn proof(root: &Path) -> io::Result<String> {
    let name = root.file_name().unwrap_or_default().display();
    Ok(format!("Kuorum's temporary directory {name}, inode {}\n", fs::symlink_metadata(root)?.ino()))
}

fn remove_abandoned(parent: &Path) {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())) {
        let root = entry.path();
        if let Some(lock) = lock_abandoned(&root)
            && let Err(error) = remove(&root, Some(lock))
        {
            say(&format!("note: {} is left from an earlier command, and stays: {error}; delete it", root.display()));
        }
    }
}

/// Takes the lock of a directory that this user's [`ScratchDir`] has made, if its command has ended.
fn lock_abandoned(root: &Path) -> Option<File> {
    let (found, path) = (fs::symlink_metadata(root).ok()?, root.join(LOCK));
    let is_private = found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o022 == 0;
    if !is_private || !fs::symlink_metadata(&path).ok()?.is_file() {
        return None;
    }
    // NFS locks only a file that is open for writing.
    let lock = File::options().read(true).write(true).open(path).ok()?;
    let text = io::read_to_string((&lock).take(PROOF_BYTES_MAX)).ok()?;
    (text == proof(root).ok()? && lock.try_lock().is_ok()).then_some(lock)
}

/// Removes the lock file last, so that an interrupted removal is repeated.
fn remove(root: &Path, lock: Option<File>) -> io::Result<()> {
    let unless_missing = |error: io::Error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    removal::remove_dir_all(&root.join(FILES)).or_else(unless_missing)?;
    // NFS keeps a directory that has an open file.
    drop(lock);
    fs::remove_dir_all(root).or_else(unless_missing)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    /// Leaves a directory as a killed command does. Returns its root.
    fn abandon(scratch: ScratchDir) -> PathBuf {
        fs::write(scratch.0.join("backup"), "decrypted").unwrap();
        let scratch = std::mem::ManuallyDrop::new(scratch);
        scratch.1.as_ref().unwrap().unlock().unwrap();
        scratch.0.parent().unwrap().to_owned()
    }

    #[test]
    fn only_abandoned_directories_of_its_own_are_removed() {
        let (home, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let new = || ScratchDir::within(home.path()).unwrap();
        let (running, made) = (new(), [new(), new(), new(), new()]);
        let [killed, renamed, shared, unproven] = made.map(abandon);
        let kept = home.path().join("kuorum-0123456789abcdef");
        fs::rename(renamed, &kept).unwrap();
        fs::set_permissions(&shared, fs::Permissions::from_mode(0o777)).unwrap();
        fs::write(unproven.join(LOCK), "").unwrap();
        let linked = abandon(ScratchDir::within(elsewhere.path()).unwrap());
        symlink(&linked, home.path().join(linked.file_name().unwrap())).unwrap();

        let next = new().0.parent().unwrap().to_owned();
        assert!(!killed.exists() && !next.exists() && running.0.exists());
        for root in [kept, shared, unproven, linked] {
            assert!(root.join("files/backup").exists(), "{}", root.display());
        }
    }
}
