//! Moves Kuorum's files into `member`, replacing etcd's. This is the last step of a takeover.
//!
//! ```text
//! member/before-takeover/snap, wal   etcd's files, unchanged. As a whole this is etcd's directory `member`.
//! <wal-dir>/before-takeover          etcd's WAL, if that has a directory or a disk of its own
//! member/snap                        a text file. It keeps etcd from starting on Kuorum's WAL.
//! ```
//!
//! Each step is one rename, and the files determine the next step, so a start after a crash resumes the move. `member` and the
//! WAL directory are never removed: they may be mount points, and tools treat a member without them as new. A marker file in
//! the source says whose segments the WAL directory holds: etcd's with `moving`, Kuorum's with `moving-wal`.
//!
//! The stores move first. The release with the legacy layout refuses a store in `member` next to other data, so it
//! never serves a partial move.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kuorum_base::info;
use kuorum_config::Config;
use rustix::fs::{Access, access};

use crate::server::{current, data_dir, rebuild, restore, takeover};

pub(in crate::server) const ETCD_FILES_DIR: &str = "before-takeover";
const SNAP: &str = "snap";
const WAL: &str = "wal";
const LOCK: &str = "lock";
/// The marker of a process that follows etcd. The store in `member` is then its copy, which has never been served.
pub(super) const FOLLOWING: &str = "following";
const MOVING: &str = "moving";
const MOVING_WAL: &str = "moving-wal";
/// Files that a member whose store was removed by hand may have left. They would be attributed to the new store.
pub(super) const LEFTOVERS: [&str; 4] =
    [restore::MARKER, rebuild::CORRUPTION_MARKER, rebuild::PROGRESS_FILE, data_dir::PLUGINS];
/// The content of the file `member/snap`.
const NO_DATABASE: &str = "This data directory is Kuorum's. It has no file snap/db, and etcd can't start on it.\n\
                           For a copy of the data, run `etcdctl snapshot save`.\n";

/// Whether an entry of `member` was left by a move.
pub(in crate::server) fn is_known(name: &str) -> bool {
    name == SNAP || name.starts_with(ETCD_FILES_DIR)
}

/// Whether one of etcd's directories is outside `member`, or on another file system.
pub(super) fn is_separate(dir: &Path, member_dir: &Path) -> bool {
    dir.parent() != Some(member_dir) || crosses_file_systems(dir, member_dir)
}

/// The source and the destination of a member's files.
pub(super) struct DirMove {
    from: PathBuf,
    from_wal: PathBuf,
    to: PathBuf,
    to_wal: PathBuf,
}

impl DirMove {
    /// A move from the directories of one configuration to those of the other.
    pub(super) fn new(from: &Config, to: &Config) -> Self {
        Self {
            from: from.member.data_dir.join("member"),
            from_wal: from.member.wal_dir(),
            to: to.member.data_dir.join("member"),
            to_wal: to.member.wal_dir(),
        }
    }

    fn destinations(&self) -> [PathBuf; 3] {
        [self.to.clone(), self.to_wal.clone(), self.to.join(SNAP)]
    }

    pub(super) fn is_possible(&self) -> bool {
        let is_writable = |dir: &Path| !dir.is_dir() || access(dir, Access::WRITE_OK).is_ok();
        let nearest = |dir: &'_ Path| dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new(".")).to_owned();
        self.destinations().iter().all(|dir| is_writable(dir))
            && !crosses_file_systems(&self.from, &nearest(&self.to))
            && !crosses_file_systems(&self.from_wal, &nearest(&self.to_wal))
    }

    pub(super) fn is_started(&self) -> bool {
        [MOVING, MOVING_WAL].iter().any(|marker| self.from.join(marker).exists())
    }

    /// Clears the destination and writes the marker. `member` must have no store but a follower's.
    pub(super) fn begin(&self) -> Result<()> {
        data_dir::make_dir(&self.to)?;
        let begin = || {
            let following = self.from.join(FOLLOWING);
            if !following.exists() {
                restore::remove_stores(&self.to, &LEFTOVERS)?;
            }
            for dir in self.destinations().iter().filter(|dir| dir.join(ETCD_FILES_DIR).exists()) {
                // The files of a previous takeover are kept, under the first free number.
                let mut numbered = (1..=u32::MAX).map(|number| dir.join(format!("{ETCD_FILES_DIR}.{number}")));
                let free = numbered.find(|path| !path.exists());
                rename(&dir.join(ETCD_FILES_DIR), &free.ok_or(ErrorKind::AlreadyExists)?)?;
            }
            sync_parent(&self.to)?;
            if following.exists() {
                File::open(&self.to)?.sync_all()?;
                fs::rename(following, self.from.join(MOVING))?;
            } else {
                File::create(self.from.join(MOVING))?;
            }
            File::open(&self.from)?.sync_all()
        };
        begin().with_context(|| self.to.display().to_string())
    }

    /// Performs all remaining steps.
    pub(super) fn finish(&self) -> Result<()> {
        if self.from.join(MOVING).exists() && !data_dir::has_wal(&self.from_wal)? {
            bail!("{}: no WAL here: start the member with the --wal-dir that it had", self.from_wal.display());
        }
        let context = || format!("moving the data from {} to {}", self.from.display(), self.to.display());
        while self.step().with_context(context)? {}
        self.remove_source();
        let kept = [&self.to, &self.to_wal].map(|dir| dir.join(ETCD_FILES_DIR));
        let kept: Vec<String> = kept.iter().filter(|dir| dir.exists()).map(|dir| dir.display().to_string()).collect();
        info!(
            "moved the data into `member`; etcd's old files are needed only to go back to it",
            from = self.from.display().to_string(),
            "old-files" = kept.join(",")
        );
        Ok(())
    }

    /// Performs the next step. Returns false if there is none.
    pub(super) fn step(&self) -> Result<bool> {
        if let Some((from, to)) = self.next_rename()? {
            data_dir::make_dir(to.parent().expect("it is a name in a directory"))?;
            rename(&from, &to).with_context(|| from.display().to_string())?;
            return Ok(true);
        }
        let marker = self.from.join(MOVING_WAL);
        if !marker.exists() {
            return Ok(false);
        }
        fs::remove_file(&marker)?;
        sync_parent(&marker)?;
        Ok(true)
    }

    fn next_rename(&self) -> io::Result<Option<(PathBuf, PathBuf)>> {
        let rename_pair = |from: &Path, to: &Path, name: OsString| (from.join(&name), to.join(&name));
        if self.from.join(MOVING_WAL).exists() {
            return Ok(first(&self.from_wal, is_wal_file)?.map(|name| rename_pair(&self.from_wal, &self.to_wal, name)));
        }
        if !self.from.join(MOVING).exists() {
            return Ok(None);
        }
        let is_moved = |name: &str| ![MOVING, WAL, LOCK, takeover::FINGERPRINT_FILE].contains(&name);
        if let Some(name) = first(&self.from, current::is_store)?.or(first(&self.from, is_moved)?) {
            return Ok(Some(rename_pair(&self.from, &self.to, name)));
        }
        let snap_dir = self.to.join(SNAP);
        if let Some(name) = first(&snap_dir, |name| !name.starts_with(ETCD_FILES_DIR) && name != "lost+found")? {
            return Ok(Some(rename_pair(&snap_dir, &self.etcd_files_dir(&snap_dir), name)));
        }
        // Best effort: a mount point can't be removed, and the disk may be full.
        fs::remove_dir(&snap_dir).ok();
        File::create_new(&snap_dir).and_then(|mut file| file.write_all(NO_DATABASE.as_bytes())).ok();
        Ok(Some(match first(&self.to_wal, is_wal_file)? {
            Some(name) => rename_pair(&self.to_wal, &self.etcd_files_dir(&self.to_wal), name),
            None => (self.from.join(MOVING), self.from.join(MOVING_WAL)),
        }))
    }

    /// Where the files from one of etcd's directories are kept.
    fn etcd_files_dir(&self, dir: &Path) -> PathBuf {
        match dir.file_name().filter(|_| !is_separate(dir, &self.to)) {
            Some(name) => self.to.join(ETCD_FILES_DIR).join(name),
            None => dir.join(ETCD_FILES_DIR),
        }
    }

    /// Removes the source if it has no data. Best effort: the next start tries again.
    pub(super) fn remove_source(&self) {
        if self.from.join(restore::MARKER).exists() {
            return;
        }
        fs::remove_dir(&self.from_wal).ok();
        for name in [takeover::FINGERPRINT_FILE, LOCK] {
            fs::remove_file(self.from.join(name)).ok();
        }
        for dir in self.from.ancestors().take(2) {
            fs::remove_dir(dir).ok();
        }
    }
}

/// Whether a name is that of a WAL segment, including those that etcd has preallocated or marked as broken.
fn is_wal_file(name: &str) -> bool {
    let extension = Path::new(name).extension().and_then(OsStr::to_str);
    matches!(extension, Some("wal" | "broken")) || ["0.tmp", "1.tmp"].contains(&name)
}

/// The smallest matching name in a directory. A missing directory has none.
fn first(dir: &Path, is_match: impl Fn(&str) -> bool) -> io::Result<Option<OsString>> {
    if !dir.is_dir() {
        return Ok(None);
    }
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    Ok(names.into_iter().filter(|name| is_match(&name.to_string_lossy())).min())
}

/// Whether a rename between the directories would cross file systems.
fn crosses_file_systems(one: &Path, other: &Path) -> bool {
    let device = |dir: &Path| fs::metadata(dir).map(|dir| dir.dev()).ok();
    // Renaming a missing file detects two mounts of one device: Linux compares the mounts before it looks up the name.
    let tried = fs::rename(one.join(".no-such-file"), other.join(".no-such-file"));
    tried.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
        || device(one).zip(device(other)).is_some_and(|(one, other)| one != other)
}

/// Renames durably, even into directories that were just created.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    to.ancestors().skip(1).take(2).try_for_each(sync_parent)?;
    fs::rename(from, to)?;
    sync_parent(to)?;
    sync_parent(from)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match File::open(path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))) {
        // An unreadable ancestor of the data directory has no new entry to sync.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    }
}
