//! Keeps data that a member no longer serves.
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
use super::{Marker, MemberDir, create_private, crosses_file_systems, names, replace_file, sync_dir};
use crate::error::{FileError, at};
use crate::plan::Shortage;

pub(super) const PREFIX: &str = "set-aside";
const UNFINISHED: &str = "set-aside.new";
/// The name of a copy while it is deleted.
pub(super) const DELETED: &str = "set-aside.deleted";
const WORK: &str = "set-aside.work";
const RECORD: &str = "record.json";
/// The space of a new WAL's first segment, as in etcd.
const NEW_WAL_BYTES: u64 = 64_000_000;

pub struct SetAside {
    /// A data directory of its own.
    pub path: PathBuf,
    pub record: CopyRecord,
}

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
    pub fn new(reason: &str, history: Option<History>) -> Self {
        let reason = files::pinned::with_names(reason).into_owned();
        Self { reason, history, revision: None, coverage: Coverage::Pending, is_final: false, is_uncounted: true }
    }
}

impl SetAside {
    pub(crate) fn save_record(&self) -> Result<(), FileError> {
        replace_file(&self.path.join(RECORD), &serde_json::to_vec(&self.record).expect("a record is always JSON"))
    }
}

impl MemberDir {
    /// The complete copies. One without a readable record is compared like a new one.
    pub fn set_aside(&self) -> Result<Vec<SetAside>, FileError> {
        let read = |name: String| {
            let path = self.path.join(name);
            let record = fs::read(path.join(RECORD)).ok().and_then(|json| serde_json::from_slice(&json).ok());
            let mut record = record.unwrap_or_else(|| CopyRecord::new("its record is lost", None));
            if !record.is_uncounted && matches!(record.coverage, Coverage::Lacking(_)) {
                record.coverage = Coverage::Lacking("the data differs".to_owned());
            }
            SetAside { path, record }
        };
        Ok(names(&self.path)?.into_iter().filter(|name| is_copy(name)).map(read).collect())
    }

    /// The directory for the work files of a comparison.
    pub(crate) fn review_dir(&self) -> PathBuf {
        self.path.join(WORK)
    }

    /// Whether a rebuild lacks the room to keep the data, and to fetch as much again.
    pub fn shortage_for_rebuild(&self) -> Option<Shortage> {
        let stores = self.stores().unwrap_or_default();
        let store_bytes = stores.iter().map(|name| files::tree_bytes(&self.path.join(name))).max().unwrap_or(0);
        if store_bytes == 0 && !self.has_wal().unwrap_or(true) {
            return None;
        }
        let needs = match self.wal_dir.is_dir() && crosses_file_systems(&self.wal_dir, &self.path) {
            true => vec![(&self.path, store_bytes), (&self.wal_dir, NEW_WAL_BYTES)],
            false => vec![(&self.path, store_bytes + NEW_WAL_BYTES)],
        };
        needs.into_iter().find_map(|(dir, needed_bytes)| {
            let free_bytes = disk_reserve::free_bytes(dir).saturating_add(ballast::held_bytes(dir));
            (free_bytes < needed_bytes).then(|| Shortage { dir: dir.display().to_string(), needed_bytes, free_bytes })
        })
    }

    /// Sets the stores and the WAL aside, unless they have no data. The caller holds the locks.
    pub(super) fn set_aside_all(&self, record: &CopyRecord) -> Result<(), FileError> {
        let stores = self.filled(&self.stores()?)?;
        let is_begun = self.path.join(UNFINISHED).exists();
        if stores.is_empty() && !is_begun && !self.has_used_wal()? {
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

    /// Sets these stores aside without a WAL.
    pub(super) fn set_aside_stores(&self, stores: &[String], record: &CopyRecord) -> Result<(), FileError> {
        for store in self.filled(stores)? {
            self.finish_copy()?;
            let copy = self.begin_copy(record)?;
            create_private(&copy.wal_dir).map_err(at(&copy.wal_dir))?;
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
        let path = free_name(&self.path);
        rename(&unfinished, &path)?;
        warn!("set the former data aside; it is deleted once the cluster is proved to have all of it", path = path);
        Ok(())
    }

    /// The directory in this member's WAL directory that has the segments of a copy.
    pub(super) fn linked_wal(&self, copy: &Self) -> Option<PathBuf> {
        let target = fs::read_link(&copy.wal_dir).ok()?;
        target.file_name()?.to_str().filter(|name| is_copy(name)).map(|name| self.wal_dir.join(name))
    }

    fn filled(&self, stores: &[String]) -> Result<Vec<String>, FileError> {
        let filled = |name: &String| self.has_store(name).map(|has| has.then(|| name.clone())).transpose();
        stores.iter().filter_map(filled).collect()
    }

    fn begin_copy(&self, record: &CopyRecord) -> Result<Self, FileError> {
        let copy = Self::within(&self.path.join(UNFINISHED));
        ballast::retry_if_full(files::is_no_space, || create_private(&copy.path)).map_err(at(&copy.path))?;
        if !copy.data_dir.join(RECORD).exists() {
            SetAside { path: copy.data_dir.clone(), record: record.clone() }.save_record()?;
        }
        self.sync().map(|()| copy)
    }

    fn move_stores(&self, stores: &[String], copy: &Self) -> Result<(), FileError> {
        let names = stores.iter().flat_map(|store| [checkpoint_name(store), store.clone()]);
        let mut present = names.filter(|name| self.path.join(name).exists());
        present.try_for_each(|name| rename(&self.path.join(&name), &copy.path.join(&name)))
    }

    fn move_wal(&self, copy: &Self) -> Result<(), FileError> {
        let is_chosen = fs::symlink_metadata(&copy.wal_dir).is_ok();
        if !is_chosen && self.wal_dir.is_dir() && crosses_file_systems(&self.wal_dir, &self.path) {
            let target =
                std::path::absolute(files::pinned::name_of(&free_name(&self.wal_dir))).map_err(at(&self.wal_dir))?;
            symlink(target, &copy.wal_dir).map_err(at(&copy.wal_dir))?;
        }
        let to = self.linked_wal(copy).unwrap_or_else(|| copy.wal_dir.clone());
        create_private(&to).map_err(at(&to))?;
        copy.sync()?;
        let names = names(&self.wal_dir)?;
        let mut files = names.iter().filter(|name| is_wal_file(name));
        files.try_for_each(|name| rename(&self.wal_dir.join(name), &to.join(name)))
    }
}

fn is_copy(name: &str) -> bool {
    let number = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

fn free_name(dir: &Path) -> PathBuf {
    let mut paths = (1..=u32::MAX).map(|number| dir.join(format!("{PREFIX}-{number}")));
    paths.find(|path| !path.exists()).expect("a directory has fewer entries")
}

/// Renames durably. A name that is taken gets a number, so that nothing is overwritten.
fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    let numbered = (1..=u32::MAX).map(|number| to.with_added_extension(number.to_string()));
    let free = std::iter::once(to.to_owned()).chain(numbered).find(|path| !path.exists());
    fs::rename(from, free.expect("a directory has fewer entries")).map_err(at(from))?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_dir)
}
