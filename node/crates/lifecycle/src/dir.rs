//! [`MemberDir`] owns the data directory: the names of its files, its markers, its lock, and every deletion in it.
//!
//! ```text
//! <data-dir>/member/lock           held while a process uses this directory (see `lock`); also the fence (see `fence`)
//! <data-dir>/member/wal/           the WAL, in etcd's format (or --wal-dir)
//! <data-dir>/member/store/         the state machine, or one that `current` names (see `current`)
//! <data-dir>/member/set-aside-N/   former data of this member (see `set_aside`)
//! <data-dir>/member/...            the files of `Marker`
//! ```
//!
//! A *marker* is a small file that records one fact for the next start. A *pin* is an open handle of a directory. A
//! path that leads through a pin reaches the same directory even after a rename or a mount.
//!
//! Only `removal` deletes anything. `tests/suites/tidy` enforces that. `pinning` keeps all I/O in the directories
//! that the member has opened.

pub mod current;
pub mod fence;
mod founding;
pub mod known_peers;
mod lock;
mod markers;
mod pinning;
mod rebuilding;
mod recoveries;
mod removal;
mod set_aside;
mod wal_location;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use kuorum_base::files::{self, ballast, pinned};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_member::layout::MEMBER;
pub(crate) use kuorum_member::layout::WAL;
pub use kuorum_member::layout::{Marker, STORE_TEMPORARY};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{MemberId, MemberIdentity};
use kuorum_store::storage;
use kuorum_wal::{FileDisk, Log, Metadata, Recovered};
use serde::de::DeserializeOwned;

pub(crate) use self::founding::RestoreRecord;
pub(crate) use self::lock::retry_while;
pub use self::lock::{DirLock, LOCK_TIMEOUT};
pub(crate) use self::rebuilding::RebuildProgress;
pub(crate) use self::removal::FirstStart;
pub use self::set_aside::{CopyRecord, SetAside};
pub(crate) use self::wal_location::end_of;
use crate::error::{FileError, at};
use crate::plan::DirNames;

pub(crate) const LOCK: &str = "lock";
/// etcd's directory for its database. Kuorum has a text file of this name, which keeps etcd from starting on its WAL.
pub(crate) const SNAP: &str = "snap";
/// The directory of compiled plugins.
pub const PLUGINS: &str = "plugins";
/// The directory of backups in progress.
pub const BACKUP: &str = "backup";
/// The backups that a restore has downloaded from a plugin. A leftover one is discarded.
pub(crate) const DOWNLOAD: &str = "download";
/// The list of events that `kuorum status` shows.
pub const EVENTS: &str = "events";
/// The hashes of the simple tokens that are valid.
pub const LOGINS: &str = "logins";
/// The prefix of the directories with etcd's former files.
pub(crate) const ETCD_FILES: &str = "before-takeover";
/// The directory of self-signed certificates, next to `member`.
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
    /// Returns the directories that `--data-dir` and `--wal-dir` name.
    pub fn of(config: &Config) -> Self {
        Self { wal_dir: pinned::resolve(&config.member.wal_dir()), ..Self::within(&config.member.data_dir) }
    }

    /// Returns the directories of a member that has no `--wal-dir`.
    pub fn within(data_dir: &Path) -> Self {
        let path = data_dir.join(MEMBER);
        let wal_dir = pinned::resolve(&path.join(WAL));
        Self { data_dir: data_dir.to_owned(), path: pinned::resolve(&path), wal_dir }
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

    /// Returns the value of `--wal-dir`, or `None` if the WAL is in its default place.
    pub fn wal_dir_flag(&self) -> Option<PathBuf> {
        let wal_dir = pinned::name_of(&self.wal_dir);
        let default_wal_dir = pinned::name_of(&self.path).join(WAL);
        if wal_dir == default_wal_dir { None } else { Some(wal_dir) }
    }

    /// Returns this member's paths as text, for use in messages.
    pub fn names(&self) -> DirNames {
        let wal_dir = self.wal_dir_flag().map(|dir| dir.display().to_string());
        DirNames { data_dir: self.data_dir.display().to_string(), wal_dir, force_flag_file: self.force_flag_file() }
    }

    /// Creates the data directory and `member`, unless they exist.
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

    /// Reads a marker as text, or returns `None` if it is missing. Bytes that are not UTF-8 are replaced.
    pub fn read(&self, marker: Marker) -> Result<Option<String>, FileError> {
        let path = self.marker_path(marker);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(at(&path)(error)),
        }
    }

    /// Reads a marker that holds JSON. Returns `None` if it is missing, and an error if it is unreadable or corrupt.
    pub(crate) fn read_json<T: DeserializeOwned>(&self, marker: Marker) -> Result<Option<T>> {
        let Some(json) = self.read(marker)? else { return Ok(None) };
        Ok(Some(serde_json::from_str(&json)?))
    }

    /// Writes a marker atomically and durably.
    pub fn write(&self, marker: Marker, content: impl AsRef<[u8]>) -> Result<(), FileError> {
        replace_file(&self.marker_path(marker), content.as_ref())
    }

    /// Records corruption for the next start. If that fails, the corruption is found again.
    pub fn mark_corrupt(&self, finding: &str) {
        if let Err(error) = self.write(Marker::Corrupt, format!("{}\n", pinned::with_names(finding))) {
            warn!("the corruption can't be recorded for the next start; check the disk", error = error.to_string());
        }
    }

    /// Records for the next start that the Raft log conflicts with the leader's. If that fails, the conflict is found
    /// again.
    pub fn mark_conflict(&self, conflict: LogConflict) {
        let text = match conflict {
            LogConflict::LostEntries => String::new(),
            LogConflict::Fork(leader) => leader.to_string(),
        };
        if let Err(error) = self.write(Marker::Conflict, text) {
            warn!(
                "the conflict with the leader can't be recorded for the next start; check the disk",
                error = error.to_string()
            );
        }
    }

    /// Returns the conflict that [`Self::mark_conflict`] has recorded, if any.
    fn conflict(&self) -> Result<Option<LogConflict>, FileError> {
        let Some(text) = self.read(Marker::Conflict)? else { return Ok(None) };

        // The marker of a fork holds the leader's id. The marker of lost entries is empty.
        let conflict = match u64::from_str_radix(&text, 16) {
            Ok(leader) => LogConflict::Fork(MemberId(leader)),
            Err(_) => LogConflict::LostEntries,
        };
        Ok(Some(conflict))
    }

    /// Keeps etcd from starting on this directory, where it would write to the WAL. It creates a file where etcd needs
    /// its directory `snap`. Best effort: the disk may be full.
    pub(crate) fn guard_against_etcd(&self) {
        if let Ok(mut file) = File::create_new(self.path.join(SNAP)) {
            file.write_all(NO_DATABASE.as_bytes()).ok();
        }
    }

    /// Returns whether this member's WAL directory contains a WAL of Kuorum or etcd.
    pub fn has_wal(&self) -> Result<bool, FileError> {
        has_wal(&self.wal_dir)
    }

    /// Returns the names of all stores, in use or not.
    pub fn stores(&self) -> Result<Vec<String>, FileError> {
        Ok(names(&self.path)?.into_iter().filter(|name| current::is_store(name)).collect())
    }

    pub fn has_stores(&self) -> Result<bool, FileError> {
        Ok(!self.stores()?.is_empty())
    }

    /// Returns whether the store with this name has any file.
    pub(crate) fn has_store(&self, name: &str) -> Result<bool, FileError> {
        let path = self.path.join(name);
        Ok(path.is_file() || storage::has_entries(&path).map_err(at(&path))?)
    }

    /// Reads the WAL without changing it. Returns `None` if the WAL is missing, in use or corrupt.
    pub(crate) fn read_wal(&self) -> Option<Recovered> {
        if !self.wal_dir.is_dir() {
            return None;
        }
        let disk = FileDisk::open(&self.wal_dir).ok()?;
        Log::read(&disk).ok()
    }

    /// Makes the entries of the directory `member` durable.
    pub fn sync(&self) -> Result<(), FileError> {
        sync_dir(&self.path)
    }

    /// Returns the current names and inodes in `member` and in the WAL directory. Leaves out what can't be read.
    pub(crate) fn listing(&self) -> Listing {
        let mut listing = Vec::new();
        for dir in [&self.path, &self.wal_dir] {
            let Ok(entries) = fs::read_dir(dir) else { continue };
            for entry in entries.flatten() {
                if !files::is_leftover_of_deletion(entry.file_name()) {
                    listing.push((entry.file_name(), entry.ino()));
                }
            }
        }

        listing.sort();
        Listing(listing)
    }

    /// Logs a warning for each unknown file in the data directory and in `member`, and leaves the file alone.
    pub(crate) fn warn_of_unknown_files(&self) -> Result<(), FileError> {
        let mut unknown = Vec::new();
        for name in names(&self.data_dir)? {
            if name != MEMBER && name != SELF_SIGNED {
                unknown.push(self.data_dir.join(name));
            }
        }
        for name in names(&self.path)? {
            if !is_known(&name) {
                unknown.push(self.path.join(name));
            }
        }

        for path in unknown {
            warn!("found a file that is not part of the data directory; it is left alone", path = path);
        }
        Ok(())
    }
}

/// Returns whether Kuorum itself creates an entry with this name in `member`.
fn is_known(name: &str) -> bool {
    let stem = name.strip_suffix(".tmp").unwrap_or(name);
    [LOCK, fence::TEMPORARY, WAL, STORE_TEMPORARY, PLUGINS, BACKUP, SNAP].contains(&name)
        || [EVENTS, LOGINS].contains(&stem)
        || Marker::is_name(stem)
        || current::is_known(name)
        || is_known_beside_wal(name)
}

/// Returns whether Kuorum itself creates an entry with this name in the WAL directory, apart from the WAL's files.
pub(crate) fn is_known_beside_wal(name: &str) -> bool {
    name == ballast::FILE || name.starts_with(ETCD_FILES) || name.starts_with(set_aside::PREFIX)
}

/// Returns whether the directory contains a WAL of Kuorum or etcd.
pub fn has_wal(wal_dir: &Path) -> Result<bool, FileError> {
    if !wal_dir.is_dir() {
        return Ok(false);
    }
    let disk = FileDisk::open_to_read(wal_dir).map_err(at(wal_dir))?;
    Log::exists(&disk).map_err(|error| at(wal_dir)(io::Error::other(error)))
}

/// Returns the metadata for a new WAL, with a random id for its data directory. The id is never 0, which means none.
pub fn new_wal_metadata(MemberIdentity { cluster_id, member_id }: MemberIdentity) -> Metadata {
    Metadata { node_id: member_id.0, cluster_id: cluster_id.0, data_dir: rand::random::<u64>().max(1) }
}

/// Creates a private directory and its parents durably, unless it exists. The error says what the operator can do.
pub fn make_dir(path: &Path) -> Result<()> {
    let Err(error) = files::create_private_dir(path) else { return Ok(()) };

    if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotADirectory) {
        bail!("{}: a file stands where a directory is needed; move it or use another --data-dir", path.display());
    }
    bail!("{}: can't make the directory ({error}); make it writable or use another --data-dir", path.display())
}

/// Returns whether a rename between the directories would cross file systems.
pub(crate) fn crosses_file_systems(one: &Path, other: &Path) -> bool {
    // Renaming a missing file detects two mounts of one device: Linux compares the mounts before it looks up the name.
    let renamed = fs::rename(one.join(".no-such-file"), other.join(".no-such-file"));
    if renamed.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices) {
        return true;
    }

    match (fs::metadata(one), fs::metadata(other)) {
        (Ok(one), Ok(other)) => one.dev() != other.dev(),
        _ => false,
    }
}

/// Returns the first path `PREFIX1`, `PREFIX2`, … in `dir` that does not exist.
pub(crate) fn first_unused_path(dir: &Path, prefix: &str) -> PathBuf {
    let mut paths = (1..=u32::MAX).map(|number| dir.join(format!("{prefix}{number}")));
    paths.find(|path| !path.exists()).expect("a directory has fewer than 2^32 entries")
}

/// Returns the sorted names in a directory, without the deleted files that a network file system still shows. A missing
/// directory has none.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>, FileError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        entries => entries.map_err(at(dir))?,
    };

    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(at(dir))?.file_name();
        if !files::is_leftover_of_deletion(&name) {
            names.push(name.to_string_lossy().into_owned());
        }
    }
    names.sort();
    Ok(names)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Replaces a file's content atomically and durably. On a full disk it frees the ballast file and tries again.
fn replace_file(path: &Path, content: &[u8]) -> Result<(), FileError> {
    let temporary = path.with_added_extension("tmp");
    ballast::retry_if_full(files::is_no_space, || files::replace(path, &temporary, content, true)).map_err(at(path))?;
    sync_dir(path.parent().expect("the path of a file has a parent"))
}

fn sync_dir(dir: &Path) -> Result<(), FileError> {
    File::open(dir).and_then(|opened| opened.sync_all()).map_err(at(dir))
}
