//! Temporary directories of commands.
//!
//! ```text
//! kuorum-<16 hex digits>/lock     locked while the command runs; holds the directory's name and inode
//! kuorum-<16 hex digits>/files/   the command's files
//! kuorum-<16 hex digits>/label    only if the files are kept for a later command; a hash of what they are
//! ```
//!
//! A signal ends a command without a drop, and its files may hold decrypted data. So each new directory removes the
//! abandoned ones beside it. One that is kept counts as abandoned after [`KEPT_DAYS_MAX`].

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kuorum_base::files::removal;
use kuorum_base::hex;
use parking_lot::Mutex;
use rustix::process::geteuid;
use sha2::{Digest as _, Sha256};

use super::say;

const PREFIX: &str = "kuorum-";
const LOCK: &str = "lock";
const FILES: &str = "files";
const LABEL: &str = "label";
pub const KEPT_DAYS_MAX: u64 = 7;
/// Another thread may still create files in a directory that is being removed.
const REMOVAL_ATTEMPTS_MAX: usize = 20;
/// The most bytes to read from a lock file. Every text of [`proof`] is shorter.
const PROOF_BYTES_MAX: u64 = 128;

/// The roots of this process's directories that are to be removed.
// A lock, because the thread that handles a signal removes the directories of other threads.
static TEMPORARY: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// An empty temporary directory for compiled code, backups or keys, and its lock. It is removed on drop, unless it is
/// kept.
pub struct ScratchDir(pub PathBuf, Option<File>);

impl ScratchDir {
    pub fn new() -> Result<Self> {
        Self::within(&std::env::temp_dir())
    }

    pub fn within(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        remove_abandoned(dir);
        // The name is random, because processes in different containers can have the same PID.
        let root = dir.join(format!("{PREFIX}{:016x}", rand::random::<u64>()));
        // Other users must not be able to put code there, because it would be run.
        let create =
            |path: &Path| DirBuilder::new().mode(0o700).create(path).with_context(|| path.display().to_string());
        let mut temporary = TEMPORARY.lock();
        create(&root)?;
        temporary.push(root.clone());
        drop(temporary);
        // A file system without locks still serves. A killed command's files then stay.
        let scratch = Self(root.join(FILES), lock_new(&root).ok());
        create(&scratch.0)?;
        Ok(scratch)
    }

    /// Locks the directory in `parent` that an earlier command has kept with this label. It stays kept.
    pub fn kept(parent: &Path, label: &str) -> Option<Self> {
        let has_label =
            |root: &PathBuf| fs::read_to_string(root.join(LABEL)).is_ok_and(|stored| stored == label_hash(label));
        let is_owned = |root: &PathBuf| fs::symlink_metadata(root).is_ok_and(|found| is_private(&found));
        let mut found = roots(parent).filter(is_owned).filter(has_label).filter(|root| is_kept(root));
        found.find_map(|root| Some(Self(root.join(FILES), Some(lock_abandoned(&root)?))))
    }

    /// Lets the files outlast the command, however it ends. [`Self::kept`] finds them by the label.
    pub fn keep(&mut self, label: &str) -> Result<()> {
        let path = self.root().join(LABEL);
        let mut temporary = TEMPORARY.lock();
        fs::write(&path, label_hash(label)).with_context(|| path.display().to_string())?;
        temporary.retain(|root| root != self.root());
        Ok(())
    }

    /// Marks a kept directory for removal on drop.
    pub fn discard(&mut self) {
        TEMPORARY.lock().push(self.root().to_owned());
    }

    pub fn root(&self) -> &Path {
        self.0.parent().expect("the files are in a directory")
    }
}

/// Ends the process while other threads still use their directories.
pub fn remove_all_and_exit(code: i32) -> ! {
    // The lock is held to the end, so that no directory is added.
    let temporary = TEMPORARY.lock();
    for root in temporary.iter() {
        if !(0..REMOVAL_ATTEMPTS_MAX).any(|_| remove(root, None).is_ok()) {
            say(&format!("note: the temporary directory {} can't be removed; delete it by hand", root.display()));
        }
    }
    std::process::exit(code)
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let root = self.root().to_owned();
        if TEMPORARY.lock().contains(&root) {
            // If this fails, the next command tries again.
            remove(&root, self.1.take()).ok();
            TEMPORARY.lock().retain(|other| *other != root);
        }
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

/// Returns the content of the lock file. A copied or renamed directory does not match it.
fn proof(root: &Path) -> io::Result<String> {
    let name = root.file_name().unwrap_or_default().display();
    Ok(format!("Kuorum's temporary directory {name}, inode {}\n", fs::symlink_metadata(root)?.ino()))
}

fn label_hash(label: &str) -> String {
    hex(&Sha256::digest(label))
}

/// Returns true if a directory has a label that has not expired.
fn is_kept(root: &Path) -> bool {
    has_expired(&root.join(LABEL)).is_ok_and(|has_expired| !has_expired)
}

/// Returns true if a file was last written over [`KEPT_DAYS_MAX`] ago.
pub fn has_expired(file: &Path) -> io::Result<bool> {
    let age = fs::metadata(file)?.modified()?.elapsed().unwrap_or_default();
    Ok(age >= Duration::from_secs(KEPT_DAYS_MAX * 86_400))
}

fn roots(parent: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()))
        .map(|entry| entry.path())
}

fn remove_abandoned(parent: &Path) {
    for root in roots(parent).filter(|root| !is_kept(root)) {
        if let Some(lock) = lock_abandoned(&root)
            && !is_kept(&root)
            && let Err(error) = remove(&root, Some(lock))
        {
            say(&format!(
                "note: the temporary directory {} of an earlier command can't be removed: {error}; delete it by \
                 hand",
                root.display()
            ));
        }
    }
}

/// Takes the lock of a directory that this user's [`ScratchDir`] has made, if its command has ended.
fn lock_abandoned(root: &Path) -> Option<File> {
    let found = fs::symlink_metadata(root).ok()?;
    let path = root.join(LOCK);
    if !is_private(&found) || !fs::symlink_metadata(&path).ok()?.is_file() {
        return None;
    }
    // NFS locks only a file that is open for writing.
    let lock = File::options().read(true).write(true).open(path).ok()?;
    let text = io::read_to_string((&lock).take(PROOF_BYTES_MAX)).ok()?;
    (text == proof(root).ok()? && lock.try_lock().is_ok()).then_some(lock)
}

fn is_private(dir: &fs::Metadata) -> bool {
    dir.is_dir() && dir.uid() == geteuid().as_raw() && dir.mode() & 0o022 == 0
}

/// Removes the lock file last, so that an interrupted removal is repeated.
fn remove(root: &Path, lock: Option<File>) -> io::Result<()> {
    let unless_missing = |error: io::Error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    fs::remove_file(root.join(LABEL)).or_else(unless_missing)?;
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
    fn a_kept_directory_is_found_by_its_label_until_it_is_discarded_or_expires() {
        let home = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|label| {
            let mut dir = ScratchDir::within(home.path()).unwrap();
            dir.keep(label).unwrap();
            assert!(ScratchDir::kept(home.path(), label).is_none(), "it is in use");
            // A child of another test may hold the descriptor for a moment.
            dir.1.as_ref().unwrap().unlock().unwrap();
            dir.root().to_owned()
        });
        assert!(ScratchDir::kept(home.path(), "third").is_none());
        File::options().write(true).open(second.join(LABEL)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        drop(ScratchDir::within(home.path()).unwrap());
        assert!(first.exists() && !second.exists());
        ScratchDir::kept(home.path(), "first").unwrap().discard();
        assert!(!first.exists());
    }

    #[test]
    fn only_abandoned_directories_of_its_own_are_removed() {
        let home = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let new = || ScratchDir::within(home.path()).unwrap();
        let running = new();
        let made = [new(), new(), new(), new()];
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
