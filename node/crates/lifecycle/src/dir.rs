//! [`MemberDir`] owns the data directory: the names of its files, its markers, its lock, and every deletion in it.
//!
//! ```text
//! <data-dir>/member/lock           held while a process serves this directory; also the fence (see `fence`)
//! <data-dir>/member/wal/           the WAL, in etcd's format (or --wal-dir)
//! <data-dir>/member/store/         the state machine, or one that `current` names (see `current`)
//! <data-dir>/member/set-aside-N/   former data of this member (see `set_aside`)
//! <data-dir>/member/...            the files of `Marker`
//! ```
//!
//! Only `removal` deletes anything. `tests/suites/tidy` enforces that. `pinning` keeps all I/O in the directories
//! that the member has opened.

pub mod current;
pub mod fence;
pub mod known_peers;
mod pinning;
mod rebuilding;
mod recoveries;
mod removal;
mod set_aside;
mod wal_location;

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::{self, ballast, pinned};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_member::layout::MEMBER;
pub(crate) use kuorum_member::layout::WAL;
pub use kuorum_member::layout::{Marker, STORE_TEMPORARY};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{Level, MemberId, MemberIdentity};
use kuorum_store::storage;
use kuorum_wal::{FileDisk, Log, Metadata, Recovered};

pub(crate) use self::rebuilding::RebuildProgress;
pub(crate) use self::removal::FirstStart;
pub use self::set_aside::{CopyRecord, SetAside};
use crate::error::{FileError, at};
use crate::plan::DirNames;

/// How long a start waits for the previous process to release its files, which happens after it releases its ports.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL: Duration = Duration::from_millis(20);

pub(crate) const LOCK: &str = "lock";
/// etcd's directory for its database. Kuorum has a text file of this name, which keeps etcd from starting on its WAL.
pub(crate) const SNAP: &str = "snap";
/// The directories of compiled plugins, and of backups in progress.
pub const PLUGINS: &str = "plugins";
pub const BACKUP: &str = "backup";
/// The backups that a restore has downloaded from a plugin. A leftover one is discarded.
pub(crate) const DOWNLOAD: &str = "download";
/// The list of events that `kuorum status` shows.
pub const EVENTS: &str = "events";
/// The hashes of the simple tokens that are valid.
pub const LOGINS: &str = "logins";
/// The prefix of the directories with etcd's former files.
pub(crate) const ETCD_FILES: &str = "before-takeover";
const SELF_SIGNED: &str = "fixtures";
/// The content of the file `snap`.
const NO_DATABASE: &str = "This data directory is Kuorum's. It has no file snap/db, and etcd can't start on it.\n\
                           For a copy of the data, run `etcdctl snapshot save`.\n";

/// The directory `member` of a data directory, and its WAL. It holds nothing open. While they are
/// [pinned](pinned), `path` and `wal_dir` lead through the pins. `data_dir` is always the operator's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberDir {
    data_dir: PathBuf,
    path: PathBuf,
    wal_dir: PathBuf,
}

/// The names and inodes in `member` and in the WAL directory. It changes when a volume is mounted, or data is moved.
#[derive(PartialEq, Eq)]
pub(crate) struct Listing(Vec<(OsString, u64)>);

impl MemberDir {
    pub fn of(config: &Config) -> Self {
        Self { wal_dir: pinned::resolve(&config.member.wal_dir()), ..Self::within(&config.member.data_dir) }
    }

    /// The directory of a member without `--wal-dir`.
    pub fn within(data_dir: &Path) -> Self {
        let path = data_dir.join(MEMBER);
        Self { data_dir: data_dir.to_owned(), wal_dir: pinned::resolve(&path.join(WAL)), path: pinned::resolve(&path) }
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn wal_dir(&self) -> &Path {
        &self.wal_dir
    }

    /// The value of `--wal-dir`, unless the WAL is in its default place.
    pub fn wal_dir_flag(&self) -> Option<PathBuf> {
        Some(pinned::name_of(&self.wal_dir)).filter(|name| *name != pinned::name_of(&self.path).join(WAL))
    }

    pub fn names(&self) -> DirNames {
        let wal_dir = self.wal_dir_flag().map(|dir| dir.display().to_string());
        DirNames { data_dir: self.data_dir.display().to_string(), wal_dir, force_flag_file: self.force_flag_file() }
    }

    pub fn make(&self) -> Result<()> {
        make_dir(&pinned::resolve(&self.data_dir))?;
        make_dir(&self.path)
    }

    pub fn marker_path(&self, marker: Marker) -> PathBuf {
        self.path.join(marker.name())
    }

    pub fn has(&self, marker: Marker) -> bool {
        self.marker_path(marker).exists()
    }

    /// Reads a marker as text. Bytes that are no UTF-8 are replaced.
    pub fn read(&self, marker: Marker) -> Result<Option<String>, FileError> {
        let path = self.marker_path(marker);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(at(&path)(error)),
        }
    }

    /// Writes a marker atomically and durably.
    pub fn write(&self, marker: Marker, content: impl AsRef<[u8]>) -> Result<(), FileError> {
        replace_file(&self.marker_path(marker), content.as_ref())
    }

    /// Records corruption for the next start. If that fails, the corruption is found again.
    pub fn mark_corrupt(&self, finding: &str) {
        if let Err(error) = self.write(Marker::Corrupt, format!("{}\n", pinned::with_names(finding))) {
            warn!("the corruption can't be recorded for the next start", error = error.to_string());
        }
    }

    /// Records a conflict for the next start. If that fails, the conflict is found again.
    pub fn mark_conflict(&self, conflict: LogConflict) {
        let text = match conflict {
            LogConflict::LostEntries => String::new(),
            LogConflict::Fork(leader) => leader.to_string(),
        };
        if let Err(error) = self.write(Marker::Conflict, text) {
            warn!("the conflict with the leader can't be recorded for the next start", error = error.to_string());
        }
    }

    pub(crate) fn conflict(&self) -> Result<Option<LogConflict>, FileError> {
        let leader = |text: String| u64::from_str_radix(&text, 16).map(MemberId);
        Ok(self.read(Marker::Conflict)?.map(|text| leader(text).map_or(LogConflict::LostEntries, LogConflict::Fork)))
    }

    /// Keeps etcd from starting on this directory, where it would write to the WAL. Best effort: the disk may be full.
    pub(crate) fn guard_against_etcd(&self) {
        File::create_new(self.path.join(SNAP)).and_then(|mut file| file.write_all(NO_DATABASE.as_bytes())).ok();
    }

    /// Whether it has a WAL of Kuorum or etcd.
    pub fn has_wal(&self) -> Result<bool, FileError> {
        has_wal(&self.wal_dir)
    }

    /// The names of all stores, in use or not.
    pub fn stores(&self) -> Result<Vec<String>, FileError> {
        Ok(names(&self.path)?.into_iter().filter(|name| current::is_store(name)).collect())
    }

    pub fn has_stores(&self) -> Result<bool, FileError> {
        Ok(!self.stores()?.is_empty())
    }

    /// Whether this store has any file.
    pub(crate) fn has_store(&self, name: &str) -> Result<bool, FileError> {
        let path = self.path.join(name);
        Ok(path.is_file() || storage::has_entries(&path).map_err(at(&path))?)
    }

    /// `None` if it is missing, in use or corrupt.
    pub(crate) fn read_wal(&self) -> Option<Recovered> {
        self.wal_dir.is_dir().then(|| Log::read(&FileDisk::open(&self.wal_dir).ok()?).ok())?
    }

    /// Takes the lock. Refuses a directory whose feature level this build does not know.
    pub fn lock(&self, timeout: Duration) -> Result<File> {
        let path = &self.path.join(LOCK);
        let is_fence = fence::read(path)? > Level(0) || path.is_dir();
        let file = if is_fence { File::open(path) } else { File::create(path) };
        let file =
            file.map_err(|error| anyhow!("{}: not writable ({error}); use another --data-dir", path.display()))?;
        match retry_lock(timeout, || file.try_lock()) {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "{}: another process serves this data directory; stop it or use another --data-dir",
                    path.display()
                )
            }
            Err(TryLockError::Error(error)) => bail!("{}: can't be locked ({error})", path.display()),
        }
    }

    pub fn sync(&self) -> Result<(), FileError> {
        sync_dir(&self.path)
    }

    pub(crate) fn listing(&self) -> Listing {
        let entries = [&self.path, &self.wal_dir].into_iter().flat_map(|dir| fs::read_dir(dir).into_iter().flatten());
        let mut listing: Vec<_> = entries.flatten().map(|entry| (entry.file_name(), entry.ino())).collect();
        listing.sort();
        Listing(listing)
    }

    /// Logs a warning for each unknown file, and leaves it alone.
    pub(crate) fn warn_of_unknown_files(&self) -> Result<(), FileError> {
        let outer = names(&self.data_dir)?.into_iter().filter(|name| ![MEMBER, SELF_SIGNED].contains(&name.as_str()));
        let inner = names(&self.path)?.into_iter().filter(|name| !is_known(name));
        for path in outer.map(|name| self.data_dir.join(name)).chain(inner.map(|name| self.path.join(name))) {
            warn!("found a file that is not part of the data directory; it is left alone", path = path);
        }
        Ok(())
    }
}

/// Whether an entry of `member` belongs there.
fn is_known(name: &str) -> bool {
    let stem = name.strip_suffix(".tmp").unwrap_or(name);
    [LOCK, fence::TEMPORARY, WAL, STORE_TEMPORARY, PLUGINS, BACKUP, SNAP].contains(&name)
        || [EVENTS, LOGINS].contains(&stem)
        || Marker::is_name(stem)
        || current::is_known(name)
        || is_known_beside_wal(name)
}

/// Whether an entry that is no part of the WAL belongs in its directory.
pub(crate) fn is_known_beside_wal(name: &str) -> bool {
    name == ballast::FILE || name.starts_with(ETCD_FILES) || name.starts_with(set_aside::PREFIX)
}

/// Whether the directory contains a WAL of Kuorum or etcd.
pub fn has_wal(wal_dir: &Path) -> Result<bool, FileError> {
    if !wal_dir.is_dir() {
        return Ok(false);
    }
    let disk = FileDisk::open_to_read(wal_dir).map_err(at(wal_dir))?;
    Log::exists(&disk).map_err(|error| at(wal_dir)(io::Error::other(error)))
}

/// The metadata of a new WAL, with a random id for its data directory.
pub fn new_wal_metadata(MemberIdentity { cluster_id, member_id }: MemberIdentity) -> Metadata {
    Metadata { node_id: member_id.0, cluster_id: cluster_id.0, data_dir: rand::random::<u64>().max(1) }
}

pub fn make_dir(path: &Path) -> Result<()> {
    let Err(error) = create_private(path) else { return Ok(()) };
    if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotADirectory) {
        bail!("{}: a file stands where a directory is needed; move it or use another --data-dir", path.display());
    }
    bail!("{}: can't make the directory ({error}); make it writable or use another --data-dir", path.display())
}

/// Mode 0700, as in etcd. The files hold every secret that clients store.
fn create_private(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Retries a lock until the timeout, since the process that holds it may be about to exit.
pub(crate) fn retry_lock(timeout: Duration, lock: impl Fn() -> Result<(), TryLockError>) -> Result<(), TryLockError> {
    let waiting = Stopwatch::start();
    loop {
        let locked = lock();
        if !matches!(locked, Err(TryLockError::WouldBlock)) || waiting.elapsed() >= timeout {
            return locked;
        }
        thread::sleep(LOCK_POLL);
    }
}

/// Whether a rename between the directories would cross file systems.
pub(crate) fn crosses_file_systems(one: &Path, other: &Path) -> bool {
    let device = |dir: &Path| fs::metadata(dir).map(|dir| dir.dev()).ok();
    // Renaming a missing file detects two mounts of one device: Linux compares the mounts before it looks up the name.
    let tried = fs::rename(one.join(".no-such-file"), other.join(".no-such-file"));
    tried.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
        || device(one).zip(device(other)).is_some_and(|(one, other)| one != other)
}

/// The sorted names in a directory. A missing directory has none.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>, FileError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        entries => entries.map_err(at(dir))?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>().map_err(at(dir))?;
    names.sort();
    Ok(names)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn replace_file(path: &Path, content: &[u8]) -> Result<(), FileError> {
    let temporary = path.with_added_extension("tmp");
    ballast::retry_if_full(files::is_no_space, || files::replace(path, &temporary, content, true)).map_err(at(path))?;
    sync_dir(path.parent().expect("it is a name in a directory"))
}

fn sync_dir(dir: &Path) -> Result<(), FileError> {
    File::open(dir).and_then(|opened| opened.sync_all()).map_err(at(dir))
}
