//! Keeps data that a member no longer serves. Such data is *set aside*, and each directory of it is called a *copy*.
//!
//! ```text
//! member/set-aside-N/member/        the stores and the WAL: a data directory for `kuorum snapshot salvage`
//! member/set-aside-N/member/wal     a symlink to <wal-dir>/set-aside-M, if the WAL has a disk of its own
//! member/set-aside-N/record.json    why it was set aside, and how it compares with the cluster
//! member/set-aside.new              a copy until all its files have been moved
//! ```
//!
//! Files are only renamed, so this takes no space, and resumes after a crash.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use kuorum_base::files::{self, ballast, disk_reserve};
use kuorum_base::warn;
use kuorum_member::history::History;
use kuorum_member::member_state::{CopyRevision, Coverage};
use kuorum_raft::snapshot_transfer::checkpoint_name;
use serde::{Deserialize, Serialize};

use super::removal::is_wal_file;
use super::{Marker, MemberDir, crosses_file_systems, first_unused_path, names, replace_file, sync_dir};
use crate::error::{FileError, at};
use crate::plan::Shortage;

pub(super) const PREFIX: &str = "set-aside";
/// The name of a copy while files are moved into it.
const UNFINISHED: &str = "set-aside.new";
/// The name of a copy while it is deleted.
pub(super) const DELETED: &str = "set-aside.deleted";
const WORK: &str = "set-aside.work";
const RECORD: &str = "record.json";
/// The space of a new WAL's first segment, as in etcd.
const NEW_WAL_BYTES: u64 = 64_000_000;

/// A copy of data that was set aside.
pub struct SetAside {
    /// A data directory of its own.
    pub path: PathBuf,
    pub record: CopyRecord,
}

/// The content of a copy's `record.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyRecord {
    pub reason: String,
    pub history: Option<History>,
    pub revision: Option<CopyRevision>,
    pub coverage: Coverage,
    /// Whether another comparison could prove no more.
    pub is_final: bool,
    /// False in the record of an older build, whose text may understate the lost writes.
    #[serde(default)]
    is_uncounted: bool,
}

impl CopyRecord {
    /// Returns the record of a copy that has not been compared with the cluster yet.
    pub fn new(reason: &str, history: Option<History>) -> Self {
        let reason = files::pinned::with_names(reason).into_owned();
        Self { reason, history, revision: None, coverage: Coverage::Pending, is_final: false, is_uncounted: true }
    }
}

impl SetAside {
    /// Writes the copy's `record.json` atomically and durably.
    pub(crate) fn save_record(&self) -> Result<(), FileError> {
        let json = serde_json::to_vec(&self.record).expect("a record is always JSON");
        replace_file(&self.path.join(RECORD), &json)
    }
}

impl MemberDir {
    /// Returns the complete copies that were set aside in this directory.
    pub fn set_aside(&self) -> Result<Vec<SetAside>, FileError> {
        let mut copies = Vec::new();
        for name in names(&self.path)? {
            if is_copy(&name) {
                let path = self.path.join(name);
                let record = read_record(&path);
                copies.push(SetAside { path, record });
            }
        }
        Ok(copies)
    }

    /// Returns the directory for the work files of a comparison between a copy and the cluster.
    pub(crate) fn review_dir(&self) -> PathBuf {
        self.path.join(WORK)
    }

    /// Checks that a rebuild has the disk space to keep the current data, and to fetch as much again. Returns the first
    /// directory that has too little, or `None` if the space is enough.
    pub fn shortage_for_rebuild(&self) -> Option<Shortage> {
        let stores = self.stores().unwrap_or_default();
        let store_bytes = stores.iter().map(|name| files::tree_bytes(&self.path.join(name))).max().unwrap_or(0);
        if store_bytes == 0 && !self.has_wal().unwrap_or(true) {
            return None;
        }

        if self.has_wal_on_other_file_system() {
            shortage_in(&self.path, store_bytes).or_else(|| shortage_in(&self.wal_dir, NEW_WAL_BYTES))
        } else {
            shortage_in(&self.path, store_bytes + NEW_WAL_BYTES)
        }
    }

    fn has_wal_on_other_file_system(&self) -> bool {
        self.wal_dir.is_dir() && crosses_file_systems(&self.wal_dir, &self.path)
    }

    /// Sets the stores and the WAL aside, unless they have no data. Resumes an unfinished copy. The caller holds the
    /// locks.
    pub(super) fn set_aside_all(&self, record: &CopyRecord) -> Result<(), FileError> {
        let stores = self.stores_with_files(&self.stores()?)?;
        let has_unfinished_copy = self.path.join(UNFINISHED).exists();
        if stores.is_empty() && !has_unfinished_copy && !self.has_used_wal()? {
            return Ok(());
        }

        let copy = self.begin_copy(record)?;
        self.move_stores(&stores, &copy)?;
        if self.has(Marker::Current) {
            rename(&self.marker_path(Marker::Current), &copy.marker_path(Marker::Current))?;
        }
        self.move_wal(&copy)?;
        self.finish_copy()
    }

    /// Sets each of these stores aside as a copy of its own, without a WAL. Skips a store that has no file.
    pub(super) fn set_aside_stores(&self, stores: &[String], record: &CopyRecord) -> Result<(), FileError> {
        for store in self.stores_with_files(stores)? {
            // An unfinished copy from before a crash must not receive this store too.
            self.finish_copy()?;

            let copy = self.begin_copy(record)?;
            files::create_private_dir(&copy.wal_dir).map_err(at(&copy.wal_dir))?;
            self.move_stores(&[store], &copy)?;
            self.finish_copy()?;
        }
        Ok(())
    }

    /// Gives an unfinished copy its number. After a crash, call this once no rebuild is to be resumed.
    pub(crate) fn finish_copy(&self) -> Result<(), FileError> {
        let unfinished = self.path.join(UNFINISHED);
        if !unfinished.exists() {
            return Ok(());
        }

        let path = unused_copy_path(&self.path);
        rename(&unfinished, &path)?;
        warn!("set the former data aside; it is deleted once the cluster is proved to have all of it", path = path);
        Ok(())
    }

    /// Returns the directory inside this member's WAL directory that has the WAL segments of a copy. Returns `None` if
    /// the copy's `wal` is not a symlink to such a directory.
    pub(super) fn linked_wal(&self, copy: &Self) -> Option<PathBuf> {
        let target = fs::read_link(&copy.wal_dir).ok()?;
        let name = target.file_name()?.to_str()?;
        if is_copy(name) { Some(self.wal_dir.join(name)) } else { None }
    }

    /// Returns those of `stores` that have at least one file.
    fn stores_with_files(&self, stores: &[String]) -> Result<Vec<String>, FileError> {
        let mut with_files = Vec::new();
        for store in stores {
            if self.has_store(store)? {
                with_files.push(store.clone());
            }
        }
        Ok(with_files)
    }

    /// Creates the unfinished copy, and returns its directories. If it exists already, it keeps its record.
    fn begin_copy(&self, record: &CopyRecord) -> Result<Self, FileError> {
        let copy = Self::within(&self.path.join(UNFINISHED));
        ballast::retry_if_full(files::is_no_space, || files::create_private_dir(&copy.path)).map_err(at(&copy.path))?;

        if !copy.data_dir.join(RECORD).exists() {
            SetAside { path: copy.data_dir.clone(), record: record.clone() }.save_record()?;
        }
        self.sync()?;
        Ok(copy)
    }

    /// Moves these stores and their index checkpoints into the copy. Skips those that are not here.
    fn move_stores(&self, stores: &[String], copy: &Self) -> Result<(), FileError> {
        for store in stores {
            for name in [&checkpoint_name(store), store] {
                let from = self.path.join(name);
                if from.exists() {
                    rename(&from, &copy.path.join(name))?;
                }
            }
        }
        Ok(())
    }

    /// Moves the WAL's files into the copy.
    fn move_wal(&self, copy: &Self) -> Result<(), FileError> {
        // A rename can't cross file systems. The files then stay on theirs, and the copy gets a symlink to them. An
        // interrupted move has chosen the destination already.
        let has_destination = fs::symlink_metadata(&copy.wal_dir).is_ok();
        if !has_destination && self.has_wal_on_other_file_system() {
            let target = files::pinned::name_of(&unused_copy_path(&self.wal_dir));
            let target = std::path::absolute(target).map_err(at(&self.wal_dir))?;
            symlink(target, &copy.wal_dir).map_err(at(&copy.wal_dir))?;
        }

        let destination = self.linked_wal(copy).unwrap_or_else(|| copy.wal_dir.clone());
        files::create_private_dir(&destination).map_err(at(&destination))?;
        copy.sync()?;

        for name in names(&self.wal_dir)? {
            if is_wal_file(&name) {
                rename(&self.wal_dir.join(&name), &destination.join(&name))?;
            }
        }
        Ok(())
    }
}

/// Reads the record of the copy at `copy_dir`. A copy without a readable record is compared like a new one.
fn read_record(copy_dir: &Path) -> CopyRecord {
    let json = fs::read(copy_dir.join(RECORD)).ok();
    let saved = json.and_then(|json| serde_json::from_slice(&json).ok());
    let mut record = saved.unwrap_or_else(|| CopyRecord::new("its record is lost", None));

    // The text of an older build may understate the lost writes.
    if !record.is_uncounted && matches!(record.coverage, Coverage::Lacking(_)) {
        record.coverage = Coverage::Lacking("the data differs".to_owned());
    }
    record
}

/// Returns the shortage if the disk of `dir` has less than `needed_bytes` free. The ballast file counts as free.
fn shortage_in(dir: &Path, needed_bytes: u64) -> Option<Shortage> {
    let free_bytes = disk_reserve::free_bytes(dir).saturating_add(ballast::held_bytes(dir));
    if free_bytes >= needed_bytes {
        return None;
    }
    Some(Shortage { dir: dir.display().to_string(), needed_bytes, free_bytes })
}

/// Returns whether a name is that of a complete copy: `set-aside-N`.
pub(super) fn is_copy(name: &str) -> bool {
    let number = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns the first path `set-aside-N` in `dir` that does not exist.
fn unused_copy_path(dir: &Path) -> PathBuf {
    first_unused_path(dir, &format!("{PREFIX}-"))
}

/// Renames durably. If `to` exists, the new name gets a number, so that nothing is overwritten.
fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    let mut unused = to.to_owned();
    let mut number = 0_u64;
    while unused.exists() {
        number += 1;
        unused = to.with_added_extension(number.to_string());
    }
    fs::rename(from, unused).map_err(at(from))?;

    for path in [to, from] {
        if let Some(parent) = path.parent() {
            sync_dir(parent)?;
        }
    }
    Ok(())
}
