//! The on-disk cache of compiled code, which saves recompiling after a restart.
//!
//! ```text
//! <data-dir>/member/plugins/<key>.code    magic, sha256 of what follows, compiled code
//! ```
//!
//! The key is the SHA-256 of the engine's fingerprint and the plugin's file. So code for another wasmtime version, CPU
//! or configuration is never found. Nothing here comes from another member. Code is verified against its checksum
//! before it runs. A corrupt entry is removed, and its plugin is recompiled. An unwritable cache only costs time.
//! Entries are renamed into place without an fsync, because the checksum detects a torn write.
//!
//! Commands such as `plugin test` share a directory of the user, without a lock. Each writes its own temporary file. If
//! another removes a file meanwhile, that costs at most a compilation.

mod shared;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kuorum_base::files::{self, disk_reserve};
use kuorum_base::warn;
use rustix::event::Timespec;
use rustix::fs::{AtFlags, CWD, Timestamps, UTIME_NOW, utimensat};
use rustix::process::{Resource, getrlimit};
use sha2::{Digest, Sha256};

pub(super) use self::shared::SharedCode;

const MAGIC: &[u8; 8] = b"KUOCODE1";
const CHECKSUM_BYTES: usize = 32;
const EXTENSION: &str = "code";
const TEMP_EXTENSION: &str = "new";
/// The capacity: the current and the previous revision of as many plugins as a cluster can have.
const ENTRIES_MAX: usize = 64;
const BYTES_MAX: u64 = 2 << 30;
/// Tells `utimensat` to use the current time.
const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };

pub(super) struct CodeCache {
    dir: PathBuf,
    /// The fingerprint of the engine.
    fingerprint: [u8; 32],
    entries_max: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum CacheLookup {
    Found(Vec<u8>),
    Missing,
    /// The entry was corrupt and has been removed.
    Corrupt,
}

impl CodeCache {
    /// Opens the cache and removes temporary files that a crash left. Nothing is cached while the directory is
    /// unusable.
    pub(super) fn open(dir: &Path, fingerprint: [u8; 32]) -> Self {
        let cache = Self { dir: dir.to_owned(), fingerprint, entries_max: ENTRIES_MAX };
        if let Err(error) = unless_gone(cache.remove_temp_files()) {
            warn!("the cache of compiled code is unusable", path = dir.to_owned(), error = error.to_string());
        }
        cache
    }

    fn remove_temp_files(&self) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if has_extension(&path, TEMP_EXTENSION) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn path(&self, file: &[u8]) -> PathBuf {
        let key = Sha256::new().chain_update(self.fingerprint).chain_update(file).finalize();
        let name: String = kuorum_base::hex(&key);
        self.dir.join(name).with_extension(EXTENSION)
    }

    /// Looks up the compiled code of a plugin's file.
    pub(super) fn get(&self, file: &[u8]) -> io::Result<CacheLookup> {
        let path = self.path(file);
        let mut bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(CacheLookup::Missing),
            Err(error) => return Err(error),
        };
        if is_intact(&bytes) {
            // The mtime orders the LRU eviction. If it cannot be set, the entry is only evicted sooner.
            let now = Timestamps { last_access: NOW, last_modification: NOW };
            utimensat(CWD, &path, &now, AtFlags::empty()).ok();
            bytes.drain(..MAGIC.len() + CHECKSUM_BYTES);
            return Ok(CacheLookup::Found(bytes));
        }
        fs::remove_file(path)?;
        Ok(CacheLookup::Corrupt)
    }

    /// Stores compiled code, and evicts the least recently used entries beyond the limits.
    pub(super) fn put(&self, file: &[u8], code: &[u8]) -> io::Result<()> {
        unless_gone(self.write(file, code))
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.dir.display())))
    }

    fn write(&self, file: &[u8], code: &[u8]) -> io::Result<()> {
        let path = self.path(file);
        let temp = path.with_extension(format!("{}.{TEMP_EXTENSION}", std::process::id()));
        fs::create_dir_all(&self.dir)?;
        disk_reserve::check(&self.dir, code.len() as u64)?;
        let mut bytes = Vec::with_capacity(MAGIC.len() + CHECKSUM_BYTES + code.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(checksum_of(code).as_ref());
        bytes.extend_from_slice(code);
        // SIGXFSZ would end a command.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| bytes.len() as u64 > limit) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if let Err(error) = files::replace(&path, &temp, &bytes, false) {
            // A partial file would waste disk space, which may be short already.
            fs::remove_file(temp).ok();
            return Err(error);
        }
        self.trim()
    }

    /// Removes code that the engine rejected.
    pub(super) fn remove(&self, file: &[u8]) -> io::Result<()> {
        fs::remove_file(self.path(file))
    }

    fn trim(&self) -> io::Result<()> {
        let mut entries: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if has_extension(&path, EXTENSION) {
                let metadata = fs::metadata(&path)?;
                entries.push((metadata.modified()?, metadata.len(), path));
            }
        }
        entries.sort_unstable();
        let mut bytes: u64 = entries.iter().map(|(_, bytes, _)| bytes).sum();
        let mut left = entries.len();
        for (_, entry_bytes, path) in entries {
            // The newest entry stays whatever its size, because it was just stored.
            if (left <= self.entries_max && bytes <= BYTES_MAX) || left == 1 {
                break;
            }
            fs::remove_file(path)?;
            left -= 1;
            bytes -= entry_bytes;
        }
        Ok(())
    }
}

/// Accepts that another process has removed a file.
fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

fn is_intact(bytes: &[u8]) -> bool {
    let parts = bytes.strip_prefix(MAGIC).and_then(|rest| rest.split_first_chunk::<CHECKSUM_BYTES>());
    parts.is_some_and(|(sum, code)| checksum_of(code).as_ref() == sum)
}

/// The SHA-256 of megabytes of code. On a CPU without SHA instructions, ring is 1.6 times as fast as the crate `sha2`.
fn checksum_of(code: &[u8]) -> ring::digest::Digest {
    ring::digest::digest(&ring::digest::SHA256, code)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(dir: &Path) -> CodeCache {
        CodeCache::open(dir, [1; 32])
    }

    #[test]
    fn an_entry_comes_back_for_its_file_and_engine_alone() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache(dir.path());
        cache.put(b"file", b"code").unwrap();
        assert_eq!(cache.get(b"file").unwrap(), CacheLookup::Found(b"code".to_vec()));
        assert_eq!(cache.get(b"other").unwrap(), CacheLookup::Missing);
        let other_engine = CodeCache::open(dir.path(), [2; 32]);
        assert_eq!(other_engine.get(b"file").unwrap(), CacheLookup::Missing);
    }

    #[test]
    fn a_corrupt_or_torn_entry_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache(dir.path());
        for corrupt in [&(|bytes: &mut Vec<u8>| *bytes.last_mut().unwrap() ^= 1) as &dyn Fn(&mut Vec<u8>), &|bytes| {
            bytes.truncate(20);
        }] {
            cache.put(b"file", b"code").unwrap();
            let path = cache.path(b"file");
            let mut bytes = fs::read(&path).unwrap();
            corrupt(&mut bytes);
            fs::write(&path, bytes).unwrap();
            assert_eq!(cache.get(b"file").unwrap(), CacheLookup::Corrupt);
            assert_eq!(cache.get(b"file").unwrap(), CacheLookup::Missing);
        }
    }

    #[test]
    fn the_number_of_entries_is_bounded_and_the_newest_stays() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache(dir.path());
        for number in 0..ENTRIES_MAX + 5 {
            cache.put(&number.to_be_bytes(), b"code").unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), ENTRIES_MAX);
        assert_ne!(cache.get(&(ENTRIES_MAX + 4).to_be_bytes()).unwrap(), CacheLookup::Missing);
    }

    #[test]
    fn a_used_entry_is_not_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache(dir.path());
        for number in 0..ENTRIES_MAX {
            cache.put(&number.to_be_bytes(), b"code").unwrap();
        }
        // Longer than the file system's timestamp granularity.
        std::thread::sleep(std::time::Duration::from_millis(20));
        assert_ne!(cache.get(&0_usize.to_be_bytes()).unwrap(), CacheLookup::Missing);
        for number in ENTRIES_MAX..2 * ENTRIES_MAX - 1 {
            cache.put(&number.to_be_bytes(), b"code").unwrap();
        }
        assert_ne!(cache.get(&0_usize.to_be_bytes()).unwrap(), CacheLookup::Missing);
        assert_eq!(cache.get(&1_usize.to_be_bytes()).unwrap(), CacheLookup::Missing);
    }

    #[test]
    fn a_directory_that_can_not_be_used_costs_time_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plugins");
        fs::write(&path, "in the way").unwrap();
        let cache = cache(&path);
        cache.put(b"file", b"code").unwrap_err();
        cache.get(b"file").unwrap_err();
        fs::remove_file(&path).unwrap();
        cache.put(b"file", b"code").unwrap();
        assert_eq!(cache.get(b"file").unwrap(), CacheLookup::Found(b"code".to_vec()));
    }

    #[test]
    fn a_failed_write_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache(dir.path());
        // A rename onto a non-empty directory fails.
        fs::create_dir_all(cache.path(b"file").join("taken")).unwrap();
        cache.put(b"file", b"code").unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_write_survives_other_commands_that_open_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let writer = cache(dir.path());
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| (0..200).for_each(|_| writer.put(b"file", b"code").unwrap()));
            while !writing.is_finished() {
                assert_ne!(cache(dir.path()).get(b"file").unwrap(), CacheLookup::Corrupt);
            }
        });
    }

    #[test]
    fn temp_files_are_removed_on_open() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("ab.new"), b"x").unwrap();
        cache(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
