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
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::{is_leftover_of_deletion, pinned, sync_parent};
use kuorum_base::info;
use kuorum_config::Config;
use rustix::fs::{Access, access};

use crate::dir::{self, ETCD_FILES, LOCK, Marker, MemberDir, SNAP, WAL, crosses_file_systems, current};

/// Returns the first path `before-takeover.N` in `dir` that does not exist.
pub(super) fn unused_path_for_etcd_files(dir: &Path) -> PathBuf {
    dir::first_unused_path(dir, &format!("{ETCD_FILES}."))
}

/// Returns whether one of etcd's directories is not directly in `member`, or is on another file system.
pub(super) fn is_separate(dir: &Path, member_dir: &Path) -> bool {
    pinned::name_of(dir).parent() != Some(&pinned::name_of(member_dir)) || crosses_file_systems(dir, member_dir)
}

/// The source and the destination of a member's files.
pub struct DirMove {
    source: MemberDir,
    destination: MemberDir,
}

impl DirMove {
    /// Returns the move from the directories of one configuration to those of the other. Nothing is moved yet.
    pub fn new(from: &Config, to: &Config) -> Self {
        Self { source: MemberDir::of(from), destination: MemberDir::of(to) }
    }

    /// Returns the directories that the move changes: `member`, the WAL directory, and etcd's `snap`.
    fn destinations(&self) -> [PathBuf; 3] {
        [self.destination.path().to_owned(), self.destination.wal_dir().to_owned(), self.destination.path().join(SNAP)]
    }

    /// Returns whether renames can do the move: the destinations are writable, and on the file systems of the sources.
    pub fn is_possible(&self) -> bool {
        for dir in self.destinations() {
            if dir.is_dir() && access(&dir, Access::WRITE_OK).is_err() {
                return false;
            }
        }

        !crosses_file_systems(self.source.path(), nearest_existing(self.destination.path()))
            && !crosses_file_systems(self.source.wal_dir(), nearest_existing(self.destination.wal_dir()))
    }

    /// Returns whether the move has begun, and is not finished.
    pub fn is_started(&self) -> bool {
        self.source.has(Marker::Moving) || self.source.has(Marker::MovingWal)
    }

    /// Clears the destination and writes the marker `moving`. `member` must have no store but a follower's.
    pub fn begin(&self) -> Result<()> {
        self.destination.make()?;
        self.clear_destination_and_mark().with_context(|| self.destination.path().display().to_string())
    }

    /// Does the file operations of [`Self::begin`], in an order that is safe at every crash point.
    fn clear_destination_and_mark(&self) -> io::Result<()> {
        let following = self.source.marker_path(Marker::Following);
        let moving = self.source.marker_path(Marker::Moving);

        // A follower has its store in the destination already, and keeps it.
        if !following.exists() {
            self.destination.clear_stores()?;
        }
        for dir in self.destinations() {
            // The files of a previous takeover are kept, under the first free number.
            let previous = dir.join(ETCD_FILES);
            if previous.exists() {
                rename(&previous, &unused_path_for_etcd_files(&dir))?;
            }
        }
        sync_parent(self.destination.path())?;

        if following.exists() {
            // One rename turns the follower's disposable store into the member's data, so the store must be durable.
            File::open(self.destination.path())?.sync_all()?;
            fs::rename(following, moving)?;
        } else {
            File::create(moving)?;
        }
        File::open(self.source.path())?.sync_all()
    }

    /// Performs all remaining steps of the move, and removes the empty source.
    pub fn finish(&self) -> Result<()> {
        if self.source.has(Marker::Moving) && !dir::has_wal(self.source.wal_dir())? {
            bail!("{}: no WAL here: start the member with the --wal-dir that it had", self.source.wal_dir().display());
        }

        let from = self.source.path().display();
        let to = self.destination.path().display();
        while self.step().with_context(|| format!("moving the data from {from} to {to}"))? {}
        self.remove_source();

        let mut kept_dirs = Vec::new();
        for dir in [self.destination.path(), self.destination.wal_dir()] {
            let etcd_files = dir.join(ETCD_FILES);
            if etcd_files.exists() {
                kept_dirs.push(etcd_files.display().to_string());
            }
        }
        info!(
            "moved the data into `member`; etcd's old files are needed only to go back to etcd",
            from = from.to_string(),
            "old-files" = kept_dirs.join(",")
        );
        Ok(())
    }

    /// Performs the next step. Returns false if there is none.
    pub fn step(&self) -> Result<bool> {
        if let Some((from, to)) = self.next_rename()? {
            dir::make_dir(to.parent().expect("the path of a file has a parent"))?;
            rename(&from, &to).with_context(|| from.display().to_string())?;
            return Ok(true);
        }

        // The last step removes the marker.
        let is_marked = self.source.has(Marker::MovingWal);
        self.source.remove(Marker::MovingWal)?;
        Ok(is_marked)
    }

    /// Returns the next rename as `(from, to)`, or `None` if none is left. Once etcd's `snap` is empty, this also
    /// replaces it by the file that keeps etcd from starting.
    fn next_rename(&self) -> io::Result<Option<(PathBuf, PathBuf)>> {
        let source = &self.source;
        let destination = &self.destination;

        // Last phase: Kuorum's WAL moves in.
        if source.has(Marker::MovingWal) {
            let segment = first_name(source.wal_dir(), is_wal_file)?;
            return Ok(segment.map(|name| rename_between(source.wal_dir(), destination.wal_dir(), &name)));
        }
        if !source.has(Marker::Moving) {
            return Ok(None);
        }

        // First phase: Kuorum's stores move in, and then its other files.
        let staying = [Marker::Moving.name(), WAL, LOCK, Marker::Predecessor.name()];
        let store = first_name(source.path(), current::is_store)?;
        let other_file = first_name(source.path(), |name| !staying.contains(&name))?;
        if let Some(name) = store.or(other_file) {
            return Ok(Some(rename_between(source.path(), destination.path(), &name)));
        }

        // Second phase: etcd's database and snapshots move out.
        let snap_dir = destination.path().join(SNAP);
        if let Some(name) = first_name(&snap_dir, |name| !name.starts_with(ETCD_FILES) && name != "lost+found")? {
            return Ok(Some(rename_between(&snap_dir, &self.etcd_files_dir(&snap_dir), &name)));
        }
        // Best effort: a mount point can't be removed, and the disk may be full.
        fs::remove_dir(&snap_dir).ok();
        destination.guard_against_etcd();

        // Third phase: etcd's WAL moves out. Renaming the marker then begins the last phase.
        let wal_dir = destination.wal_dir();
        if let Some(name) = first_name(wal_dir, is_wal_file)? {
            return Ok(Some(rename_between(wal_dir, &self.etcd_files_dir(wal_dir), &name)));
        }
        Ok(Some((source.marker_path(Marker::Moving), source.marker_path(Marker::MovingWal))))
    }

    /// Returns the directory that keeps the files from `dir`, which is etcd's `snap` or its WAL directory.
    fn etcd_files_dir(&self, dir: &Path) -> PathBuf {
        if let Some(name) = pinned::name_of(dir).file_name()
            && !is_separate(dir, self.destination.path())
        {
            return self.destination.path().join(ETCD_FILES).join(name);
        }
        // A rename into `member` might cross file systems.
        dir.join(ETCD_FILES)
    }

    /// Removes the source if it has no data. Best effort: the next start tries again.
    pub fn remove_source(&self) {
        if self.source.has(Marker::Restoring) {
            return;
        }

        // `remove_dir` fails on a directory that is not empty, so no data is lost here.
        fs::remove_dir(self.source.wal_dir()).ok();
        self.source.remove(Marker::Predecessor).ok();
        self.source.remove_lock_file().ok();

        // These are the source's `member`, and the staging or legacy directory around it.
        for dir in self.source.path().ancestors().take(2) {
            fs::remove_dir(dir).ok();
        }
    }
}

/// Returns `path` if it exists, or else its nearest ancestor that does.
fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("."))
}

/// Returns the old and the new path of the entry `name`, which moves from one directory to another.
fn rename_between(from_dir: &Path, to_dir: &Path, name: &OsStr) -> (PathBuf, PathBuf) {
    (from_dir.join(name), to_dir.join(name))
}

/// Returns whether a name is that of a WAL segment, including those that etcd has preallocated or marked as broken.
fn is_wal_file(name: &str) -> bool {
    let extension = Path::new(name).extension().and_then(OsStr::to_str);
    matches!(extension, Some("wal" | "broken")) || name == "1.tmp" || kuorum_wal::is_wal_file(name)
}

/// Returns the smallest matching name in a directory, or `None` if none matches or the directory is missing.
fn first_name(dir: &Path, is_match: impl Fn(&str) -> bool) -> io::Result<Option<OsString>> {
    if !dir.is_dir() {
        return Ok(None);
    }

    let mut matching = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        // NFS refuses to rename a deleted file that is still open.
        if is_match(&name.to_string_lossy()) && !is_leftover_of_deletion(&name) {
            matching.push(name);
        }
    }
    Ok(matching.into_iter().min())
}

/// Renames durably, even into directories that were just created.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    // The two directories above `to` may both be new, as `before-takeover/snap` is.
    for new_dir in pinned::name_of(to).ancestors().skip(1).take(2) {
        sync_parent(new_dir)?;
    }

    fs::rename(from, to)?;
    sync_parent(to)?;
    sync_parent(from)
}
