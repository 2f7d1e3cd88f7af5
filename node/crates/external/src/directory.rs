//! File access for plugins, confined to a granted directory.
//!
//! Each path component is opened with `openat` below its parent, and symlinks are never followed. So a path cannot
//! escape the directory, even under concurrent changes. A file is written under a temporary name and renamed
//! atomically.
//!
//! A temporary file is locked, and its name begins with a dot, which plugins can neither use nor see. One that a killed
//! process left has no lock, and is removed when a later file is created in its directory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kuorum_base::clock::date;
use kuorum_base::files::disk_reserve;
use kuorum_base::files::unsynced::UnsyncedBytes;
use parking_lot::Mutex;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{
    AtFlags, Dir, FileType, FlockOperation, Mode, OFlags, flock, fstat, mkdirat, openat, renameat, statat, unlinkat,
};
use rustix::io::Errno;

use crate::clock;
use crate::messages::{Entry, FsError};

/// Components of a path.
const DEPTH_MAX: usize = 8;
/// Bytes of one path component: the file system limit. The name of an increment grows with the number of members.
const NAME_BYTES_MAX: usize = 255;
/// Bytes of a name that its temporary name repeats. The rest is for the affixes and a unique number.
const TEMP_STEM_BYTES_MAX: usize = 200;
/// The pause between searches for stale temporary files. Each reads the whole directory, and a tail creates a file
/// every few seconds.
const SWEEP_PAUSE: Duration = Duration::from_secs(600);
/// Files in one listing, and the total bytes of their paths. [`BoundedListing`] chooses what to drop beyond that.
const ENTRIES_MAX: usize = 100_000;
const PATHS_BYTES_MAX: usize = 48 << 20;
/// Bytes of one read.
const READ_BYTES_MAX: u32 = 1 << 20;
/// Disk space that plugins must leave free, since the store may be on the same disk.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// The prefix and suffix of temporary file names.
const TEMP_AFFIXES: (&str, &str) = (".", ".part");
const FILE_MODE: Mode = Mode::from_raw_mode(0o600);
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o700);

type FsResult<T> = Result<T, FsError>;

/// A directory that a plugin was granted. Cheap to clone.
#[derive(Clone)]
pub struct GrantedDirectory {
    path: Arc<Path>,
    // A lock, since a plugin may be called on several threads.
    last_sweep: Arc<Mutex<Option<Sweep>>>,
}

/// A search for stale temporary files.
struct Sweep {
    /// The path of the subdirectory, or empty.
    folder: String,
    at: Instant,
}

/// A file that is being written. Dropping it uncommitted removes it.
pub struct Writer {
    directory: OwnedFd,
    file: File,
    unsynced: UnsyncedBytes,
    /// The temporary name. Empty once the file is committed.
    temp: String,
    name: String,
}

impl GrantedDirectory {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        match File::open(path)?.metadata()?.is_dir() {
            true => Ok(Self { path: path.into(), last_sweep: Arc::default() }),
            false => Err(io::Error::new(io::ErrorKind::NotADirectory, "it is not a directory")),
        }
    }

    /// Creates a file and its parent directories.
    pub fn create(&self, path: &str) -> FsResult<Writer> {
        let (parents, name) = parse(path)?;
        let mut directory = self.open_root()?;
        for parent in parents {
            match mkdirat(&directory, parent, DIRECTORY_MODE) {
                Ok(()) => rustix::fs::fsync(&directory).map_err(of_errno)?,
                Err(Errno::EXIST) => {}
                Err(error) => return Err(of_errno(error)),
            }
            directory = open_subdirectory(directory.as_fd(), parent)?;
        }
        if self.claim_sweep(&path[..path.len() - name.len()], clock::now()) {
            remove_stale_temps(directory.as_fd());
        }
        match statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => {}
            Ok(_) => return Err(FsError::Exists),
            Err(error) => return Err(of_errno(error)),
        }
        let (temp, file) = create_temp(directory.as_fd(), name)?;
        Ok(Writer { directory, file, unsynced: UnsyncedBytes::default(), temp, name: name.to_owned() })
    }

    /// Reads a chunk of a file. The chunk is empty past the end of the file.
    pub fn read(&self, path: &str, offset: u64, max: u32) -> FsResult<Vec<u8>> {
        let (parents, name) = parse(path)?;
        let directory = self.parent(&parents)?;
        let mut file = open_file(directory.as_fd(), name)?;
        let mut bytes = Vec::new();
        let read = file.seek(SeekFrom::Start(offset));
        let read = read.and_then(|_| file.take(max.min(READ_BYTES_MAX).into()).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(of_io)
    }

    pub fn remove(&self, path: &str) -> FsResult<()> {
        let (parents, name) = parse(path)?;
        let directory = self.parent(&parents)?;
        // Checks that it is a regular file, not a symlink.
        drop(open_file(directory.as_fd(), name)?);
        unlinkat(&directory, name, AtFlags::empty()).and_then(|()| rustix::fs::fsync(&directory)).map_err(of_errno)
    }

    /// Lists the files whose path begins with `under`, in order.
    pub fn list(&self, under: &str) -> FsResult<Vec<Entry>> {
        let mut listing = BoundedListing::new(ENTRIES_MAX);
        walk(&self.open_root()?, "", under, DEPTH_MAX, &mut listing)?;
        Ok(listing.into_entries())
    }

    /// Returns whether a folder is due for a sweep. If so, the sweep is recorded.
    fn claim_sweep(&self, folder: &str, now: Instant) -> bool {
        let mut last = self.last_sweep.lock();
        let is_due = last.as_ref().is_none_or(|last| last.folder != folder || now >= last.at + SWEEP_PAUSE);
        if is_due {
            *last = Some(Sweep { folder: folder.to_owned(), at: now });
        }
        is_due
    }

    /// Opens the directory again each time, since another disk may have been mounted there.
    fn open_root(&self) -> FsResult<OwnedFd> {
        File::open(&self.path).map(OwnedFd::from).map_err(of_io)
    }

    fn parent(&self, parents: &[&str]) -> FsResult<OwnedFd> {
        parents.iter().try_fold(self.open_root()?, |directory, name| open_subdirectory(directory.as_fd(), name))
    }
}

impl Writer {
    pub fn append(&mut self, chunk: &[u8]) -> FsResult<()> {
        if disk_reserve::available_for_file(&self.file, FREE_BYTES_MIN) < chunk.len() as u64 {
            return Err(FsError::NoSpace);
        }
        self.unsynced.write(chunk, &self.file).map_err(of_io)
    }

    /// Syncs the file and renames it to its final name.
    pub fn commit(mut self) -> FsResult<()> {
        self.file.sync_all().map_err(of_io)?;
        renameat(&self.directory, &self.temp, &self.directory, &self.name).map_err(of_errno)?;
        self.temp.clear();
        rustix::fs::fsync(&self.directory).map_err(of_errno)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.temp.is_empty() {
            // If this fails, a later sweep cleans it up.
            unlinkat(&self.directory, &self.temp, AtFlags::empty()).ok();
        }
    }
}

struct ListedFile {
    bytes: u64,
    modified_ms: u64,
}

/// A bounded listing of files, with sizes and mtimes. It keeps the last in name order, which for backups are the
/// newest. In a shared directory, other files are dropped first, and then the backups in deeper folders.
struct BoundedListing {
    /// Keyed by whether a file is named like a backup, its depth, and its path.
    entries: BTreeMap<(bool, Reverse<usize>, String), ListedFile>,
    entries_max: usize,
    paths_bytes: usize,
}

impl BoundedListing {
    fn new(entries_max: usize) -> Self {
        Self { entries: BTreeMap::new(), entries_max, paths_bytes: 0 }
    }

    fn add(&mut self, path: String, bytes: u64, modified_ms: u64) {
        self.paths_bytes += path.len();
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_backup = name.split_once("-r").is_some_and(|(time, _)| date::parse_compact(time).is_some());
        self.entries.insert((is_backup, Reverse(path.matches('/').count()), path), ListedFile { bytes, modified_ms });
        while self.entries.len() > self.entries_max || self.paths_bytes > PATHS_BYTES_MAX {
            let Some(((.., first), _)) = self.entries.pop_first() else { return };
            self.paths_bytes -= first.len();
        }
    }

    fn into_entries(self) -> Vec<Entry> {
        let entry = |((_, _, path), ListedFile { bytes, modified_ms })| Entry { path, bytes, modified_ms };
        let mut entries: Vec<Entry> = self.entries.into_iter().map(entry).collect();
        entries.sort_by(|one, other| one.path.cmp(&other.path));
        entries
    }
}

/// Splits a path into directories and a name. Refuses anything that could escape, and names that begin with a dot.
fn parse(path: &str) -> FsResult<(Vec<&str>, &str)> {
    let mut parts: Vec<&str> = path.split('/').collect();
    let is_valid = |part: &&str| {
        (1..=NAME_BYTES_MAX).contains(&part.len()) && !part.starts_with('.') && !part.contains(char::is_control)
    };
    if parts.len() > DEPTH_MAX || !parts.iter().all(is_valid) {
        return Err(FsError::Denied);
    }
    let name = parts.pop().ok_or(FsError::Denied)?;
    Ok((parts, name))
}

fn open_subdirectory(directory: BorrowedFd<'_>, name: &str) -> FsResult<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(directory, name, flags, Mode::empty()).map_err(of_errno)
}

/// Opens a regular file. Refuses symlinks, devices, pipes and directories.
fn open_file(directory: BorrowedFd<'_>, name: &str) -> FsResult<File> {
    let is_file = |mode| FileType::from_raw_mode(mode) == FileType::RegularFile;
    let found = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map_err(of_errno)?;
    if !is_file(found.st_mode) {
        return Err(FsError::Denied);
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = openat(directory, name, flags, Mode::empty()).map_err(of_errno)?;
    // It may have been replaced between stat and open.
    match is_file(fstat(&file).map_err(of_errno)?.st_mode) {
        true => Ok(file.into()),
        false => Err(FsError::Denied),
    }
}

/// Creates and locks a temporary file with a unique name.
fn create_temp(directory: BorrowedFd<'_>, name: &str) -> FsResult<(String, File)> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let stem = &name[..name.floor_char_boundary(TEMP_STEM_BYTES_MAX)];
    let temp = format!("{}{stem}.{}-{number}{}", TEMP_AFFIXES.0, std::process::id(), TEMP_AFFIXES.1);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(directory, &temp, flags, FILE_MODE).map_err(of_errno)?;
    // On a file system without locks, files of killed processes are never cleaned up.
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok();
    Ok((temp, file.into()))
}

/// Removes the temporary files of killed processes. After an error, the next call tries again.
fn remove_stale_temps(directory: BorrowedFd<'_>) {
    let Ok(entries) = Dir::read_from(directory) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy();
        if name.starts_with(TEMP_AFFIXES.0) && name.ends_with(TEMP_AFFIXES.1) && is_stale(directory, &name) {
            unlinkat(directory, name.as_ref(), AtFlags::empty()).ok();
        }
    }
}

fn is_stale(directory: BorrowedFd<'_>, temp: &str) -> bool {
    open_file(directory, temp).is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok())
}

/// Adds the files below a directory. `path` is its own, with a slash at the end, or empty.
fn walk(directory: &OwnedFd, path: &str, under: &str, depth: usize, listing: &mut BoundedListing) -> FsResult<()> {
    for entry in Dir::read_from(directory).map_err(of_errno)? {
        let entry = entry.map_err(of_errno)?;
        // A name that plugins cannot use is not one of their files.
        let Ok(name) = entry.file_name().to_str() else { continue };
        let path = format!("{path}{name}");
        let may_match = path.starts_with(under) || under.starts_with(&path);
        if parse(name).is_err() || !may_match {
            continue;
        }
        let found = match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => found,
            // It was removed meanwhile.
            Err(Errno::NOENT) => continue,
            Err(error) => return Err(of_errno(error)),
        };
        match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory if depth > 1 => {
                let subdirectory = open_subdirectory(directory.as_fd(), name)?;
                walk(&subdirectory, &format!("{path}/"), under, depth - 1, listing)?;
            }
            FileType::RegularFile if path.starts_with(under) => {
                let modified_ms = u64::try_from(found.st_mtime).unwrap_or_default().saturating_mul(1000);
                listing.add(path, u64::try_from(found.st_size).unwrap_or_default(), modified_ms);
            }
            _ => {}
        }
    }
    Ok(())
}

fn of_io(error: io::Error) -> FsError {
    error.raw_os_error().map_or(FsError::Io, |code| of_errno(Errno::from_raw_os_error(code)))
}

fn of_errno(error: Errno) -> FsError {
    match error {
        Errno::NOENT => FsError::NotFound,
        Errno::EXIST => FsError::Exists,
        Errno::NOSPC | Errno::DQUOT => FsError::NoSpace,
        Errno::FBIG => FsError::TooLarge,
        // ELOOP is a symlink under NOFOLLOW, and ENOTDIR is a file where a directory was expected.
        Errno::LOOP | Errno::NOTDIR | Errno::ISDIR | Errno::ACCESS | Errno::PERM | Errno::ROFS => FsError::Denied,
        _ => FsError::Io,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn directory() -> (tempfile::TempDir, GrantedDirectory) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("granted")).unwrap();
        let directory = GrantedDirectory::open(&dir.path().join("granted")).unwrap();
        (dir, directory)
    }

    fn paths(directory: &GrantedDirectory, under: &str) -> Vec<String> {
        directory.list(under).unwrap().into_iter().map(|entry| entry.path).collect()
    }

    #[test]
    fn a_file_appears_whole_or_never() {
        let (dir, directory) = directory();
        let mut writer = directory.create("year/b1").unwrap();
        writer.append(b"ab").unwrap();
        writer.append(b"c").unwrap();
        assert!(paths(&directory, "").is_empty());
        assert_eq!(directory.read("year/b1", 0, 9), Err(FsError::NotFound));
        writer.commit().unwrap();
        assert_eq!(directory.read("year/b1", 1, 9).unwrap(), b"bc");
        assert!(directory.read("year/b1", 7, 9).unwrap().is_empty());
        assert!(matches!(directory.create("year/b1"), Err(FsError::Exists)));
        drop(directory.create("year/b2").unwrap());
        assert_eq!((paths(&directory, "year/b"), paths(&directory, "x")), (vec!["year/b1".to_owned()], Vec::new()));
        directory.remove("year/b1").unwrap();
        assert_eq!(directory.remove("year/b1"), Err(FsError::NotFound));
        assert_eq!(fs::read_dir(dir.path().join("granted/year")).unwrap().count(), 0);
    }

    #[test]
    fn of_too_many_files_the_last_ones_are_listed() {
        let mut listing = BoundedListing::new(2);
        for path in ["b3", "b1", "b4", "b2"] {
            listing.add(path.to_owned(), 1, 1);
        }
        assert_eq!(
            (listing.entries.keys().map(|(.., path)| path.as_str()).collect::<Vec<_>>(), listing.paths_bytes),
            (vec!["b3", "b4"], 4)
        );
        listing.add("b".repeat(PATHS_BYTES_MAX), 1, 1);
        assert_eq!((listing.entries.len(), listing.paths_bytes), (1, PATHS_BYTES_MAX));
    }

    #[test]
    fn foreign_files_push_no_backup_out_of_a_list() {
        let backups = ["20261219T182000123Z-r7-full@7", "20261219T183000000Z-r8-increment@8"];
        let mut listing = BoundedListing::new(2);
        for path in [backups[1], "logs/1", "other/20261220T000000000Z-r1-full@1", backups[0], "zebra"] {
            listing.add(path.to_owned(), 1, 1);
        }
        assert_eq!(listing.into_entries().into_iter().map(|entry| entry.path).collect::<Vec<_>>(), backups);
    }

    #[test]
    fn stale_temp_files_are_removed_on_create() {
        let (dir, directory) = directory();
        let left = dir.path().join("granted/.b1.1-0.part");
        fs::write(&left, "half").unwrap();
        let other = directory.create("b2").unwrap();
        assert!(!left.exists());
        directory.create("b3").unwrap().commit().unwrap();
        other.commit().unwrap();
        assert_eq!(paths(&directory, ""), ["b2", "b3"]);
    }

    #[test]
    fn a_directory_is_not_read_for_each_new_file() {
        let (dir, directory) = directory();
        directory.create("b1").unwrap().commit().unwrap();
        let swept_at = directory.last_sweep.lock().as_ref().unwrap().at;
        assert!(!directory.claim_sweep("", swept_at + SWEEP_PAUSE / 2));
        assert!(directory.claim_sweep("", swept_at + SWEEP_PAUSE));
        let left = dir.path().join("granted/.b1.1-0.part");
        fs::write(&left, "half").unwrap();
        directory.create("b2").unwrap().commit().unwrap();
        assert!(left.exists());
        assert!(directory.claim_sweep("other/", swept_at));
    }

    #[test]
    fn a_name_may_be_as_long_as_the_file_system_allows() {
        let (_dir, directory) = directory();
        let name = format!("a{}", "é".repeat(127));
        directory.create(&name).unwrap().commit().unwrap();
        assert!(matches!(directory.create(&format!("{name}a")), Err(FsError::Denied)));
        assert_eq!(paths(&directory, ""), [name]);
    }

    #[test]
    fn no_path_escapes_the_directory() {
        let (dir, directory) = directory();
        let outside = dir.path().join("secret");
        fs::write(&outside, "secret").unwrap();
        let granted = dir.path().join("granted");
        symlink(&outside, granted.join("link")).unwrap();
        symlink(dir.path(), granted.join("up")).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, granted.join("pipe"), FileType::Fifo, FILE_MODE, 0).unwrap();
        let absolute = outside.to_str().unwrap();
        for path in [
            "link",
            "up/secret",
            "../secret",
            "a/../../secret",
            absolute,
            "",
            ".",
            "..",
            "pipe",
            ".b.part",
            "a//b",
            "a\nb",
        ] {
            assert_eq!(directory.read(path, 0, 9), Err(FsError::Denied), "{path:?}");
            assert_eq!(directory.remove(path), Err(FsError::Denied), "{path:?}");
        }
        for path in ["up/new", "../new", "/tmp/new", "a/../../new"] {
            assert!(matches!(directory.create(path), Err(FsError::Denied)), "{path:?}");
        }
        assert!(paths(&directory, "").is_empty());
        assert_eq!(fs::read(&outside).unwrap(), b"secret");
    }
}
