//! Moves Kuorum's files into `member`, replacing etcd's. This is the last step of a takeover.
//!
//! ```text
//! member/before-takeover/snap, wal   etcd's files, unchanged. As a whole this is etcd's directory `member`.
//! <wal-dir>/before-takeover          etcd's WAL, if that has a directory or a disk of its own
//! member/snap                        a text file. It keeps etcd from starting on Kuorum's WAL.
//! ```
//!
//! Each step is one rename, and the files determine the next step, so a start after a crash resumes the move. `member`
//! and the WAL directory are never removed: they may be mount points, and tools treat a member without them as new. A
//! marker file in the source says whose segments the WAL directory holds: etcd's with `moving`, Kuorum's with
//! `moving-wal`.
//!
//! The stores move first. The release with the legacy layout refuses a store in `member` next to other data, so it
//! never serves a partial move.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::pinned;
use kuorum_base::info;
use kuorum_config::Config;
use rustix::fs::{Access, access};

use crate::dir::{self, ETCD_FILES, LOCK, Marker, MemberDir, SNAP, WAL, crosses_file_systems, current};

/// The first unused name in `dir` for files of etcd that are kept.
pub(super) fn free_name(dir: &Path) -> PathBuf {
    let mut numbered = (1..=u32::MAX).map(|number| dir.join(format!("{ETCD_FILES}.{number}")));
    numbered.find(|path| !path.exists()).expect("a directory has fewer entries")
}

/// Whether one of etcd's directories is outside `member`, or on another file system.
pub(super) fn is_separate(dir: &Path, member_dir: &Path) -> bool {
    pinned::name_of(dir).parent() != Some(&pinned::name_of(member_dir)) || crosses_file_systems(dir, member_dir)
}

/// The source and the destination of a member's files.
pub struct DirMove {
    source: MemberDir,
    destination: MemberDir,
}

impl DirMove {
    /// A move from the directories of one configuration to those of the other.
    pub fn new(from: &Config, to: &Config) -> Self {
        Self { source: MemberDir::of(from), destination: MemberDir::of(to) }
    }

    fn destinations(&self) -> [PathBuf; 3] {
        [self.destination.path().to_owned(), self.destination.wal_dir().to_owned(), self.destination.path().join(SNAP)]
    }

    pub fn is_possible(&self) -> bool {
        let is_writable = |dir: &Path| !dir.is_dir() || access(dir, Access::WRITE_OK).is_ok();
        let nearest = |dir: &'_ Path| dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new(".")).to_owned();
        self.destinations().iter().all(|dir| is_writable(dir))
            && !crosses_file_systems(self.source.path(), &nearest(self.destination.path()))
            && !crosses_file_systems(self.source.wal_dir(), &nearest(self.destination.wal_dir()))
    }

    pub fn is_started(&self) -> bool {
        self.source.has(Marker::Moving) || self.source.has(Marker::MovingWal)
    }

    /// Clears the destination and writes the marker. `member` must have no store but a follower's.
    pub fn begin(&self) -> Result<()> {
        self.destination.make()?;
        let begin = || {
            let following = self.source.marker_path(Marker::Following);
            if !following.exists() {
                self.destination.clear_stores()?;
            }
            for dir in self.destinations().iter().filter(|dir| dir.join(ETCD_FILES).exists()) {
                // The files of a previous takeover are kept, under the first free number.
                rename(&dir.join(ETCD_FILES), &free_name(dir))?;
            }
            sync_parent(self.destination.path())?;
            if following.exists() {
                File::open(self.destination.path())?.sync_all()?;
                fs::rename(following, self.source.marker_path(Marker::Moving))?;
            } else {
                File::create(self.source.marker_path(Marker::Moving))?;
            }
            File::open(self.source.path())?.sync_all()
        };
        begin().with_context(|| self.destination.path().display().to_string())
    }

    /// Performs all remaining steps.
    pub fn finish(&self) -> Result<()> {
        if self.source.has(Marker::Moving) && !dir::has_wal(self.source.wal_dir())? {
            bail!("{}: no WAL here: start the member with the --wal-dir that it had", self.source.wal_dir().display());
        }
        let context = || {
            format!("moving the data from {} to {}", self.source.path().display(), self.destination.path().display())
        };
        while self.step().with_context(context)? {}
        self.remove_source();
        let kept = [self.destination.path(), self.destination.wal_dir()].map(|dir| dir.join(ETCD_FILES));
        let kept: Vec<String> = kept.iter().filter(|dir| dir.exists()).map(|dir| dir.display().to_string()).collect();
        info!(
            "moved the data into `member`; etcd's old files are needed only to go back to it",
            from = self.source.path().display().to_string(),
            "old-files" = kept.join(",")
        );
        Ok(())
    }

    /// Performs the next step. Returns false if there is none.
    pub fn step(&self) -> Result<bool> {
        if let Some((from, to)) = self.next_rename()? {
            dir::make_dir(to.parent().expect("it is a name in a directory"))?;
            rename(&from, &to).with_context(|| from.display().to_string())?;
            return Ok(true);
        }
        let is_marked = self.source.has(Marker::MovingWal);
        self.source.remove(Marker::MovingWal)?;
        Ok(is_marked)
    }

    fn next_rename(&self) -> io::Result<Option<(PathBuf, PathBuf)>> {
        let rename_pair = |from: &Path, to: &Path, name: OsString| (from.join(&name), to.join(&name));
        if self.source.has(Marker::MovingWal) {
            return Ok(first(self.source.wal_dir(), is_wal_file)?
                .map(|name| rename_pair(self.source.wal_dir(), self.destination.wal_dir(), name)));
        }
        if !self.source.has(Marker::Moving) {
            return Ok(None);
        }
        let is_moved = |name: &str| ![Marker::Moving.name(), WAL, LOCK, Marker::Predecessor.name()].contains(&name);
        if let Some(name) = first(self.source.path(), current::is_store)?.or(first(self.source.path(), is_moved)?) {
            return Ok(Some(rename_pair(self.source.path(), self.destination.path(), name)));
        }
        let snap_dir = self.destination.path().join(SNAP);
        if let Some(name) = first(&snap_dir, |name| !name.starts_with(ETCD_FILES) && name != "lost+found")? {
            return Ok(Some(rename_pair(&snap_dir, &self.etcd_files_dir(&snap_dir), name)));
        }
        // Best effort: a mount point can't be removed, and the disk may be full.
        fs::remove_dir(&snap_dir).ok();
        self.destination.guard_against_etcd();
        Ok(Some(match first(self.destination.wal_dir(), is_wal_file)? {
            Some(name) => {
                rename_pair(self.destination.wal_dir(), &self.etcd_files_dir(self.destination.wal_dir()), name)
            }
            None => (self.source.marker_path(Marker::Moving), self.source.marker_path(Marker::MovingWal)),
        }))
    }

    /// Where the files from one of etcd's directories are kept.
    fn etcd_files_dir(&self, dir: &Path) -> PathBuf {
        match pinned::name_of(dir).file_name().filter(|_| !is_separate(dir, self.destination.path())) {
            Some(name) => self.destination.path().join(ETCD_FILES).join(name),
            None => dir.join(ETCD_FILES),
        }
    }

    /// Removes the source if it has no data. Best effort: the next start tries again.
    pub fn remove_source(&self) {
        if self.source.has(Marker::Restoring) {
            return;
        }
        fs::remove_dir(self.source.wal_dir()).ok();
        self.source.remove(Marker::Predecessor).ok();
        self.source.remove_lock_file().ok();
        for dir in self.source.path().ancestors().take(2) {
            fs::remove_dir(dir).ok();
        }
    }
}

/// Whether a name is that of a WAL segment, including those that etcd has preallocated or marked as broken.
fn is_wal_file(name: &str) -> bool {
    let extension = Path::new(name).extension().and_then(OsStr::to_str);
    matches!(extension, Some("wal" | "broken")) || name == "1.tmp" || kuorum_wal::is_wal_file(name)
}

/// The smallest matching name in a directory. A missing directory has none.
fn first(dir: &Path, is_match: impl Fn(&str) -> bool) -> io::Result<Option<OsString>> {
    if !dir.is_dir() {
        return Ok(None);
    }
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    Ok(names.into_iter().filter(|name| is_match(&name.to_string_lossy())).min())
}

/// Renames durably, even into directories that were just created.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    pinned::name_of(to).ancestors().skip(1).take(2).try_for_each(sync_parent)?;
    fs::rename(from, to)?;
    sync_parent(to)?;
    sync_parent(from)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    // The path of a pin has no real parent, but its name has.
    let name = pinned::name_of(path);
    let parent = name.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
    match File::open(pinned::resolve(parent)) {
        // An unreadable ancestor of the data directory has no new entry to sync.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    }
}
