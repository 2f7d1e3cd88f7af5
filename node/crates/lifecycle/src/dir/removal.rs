//! The only code that deletes in a data directory. Each function names its proof that no acknowledged write goes with
//! the files, and checks it. Data without such a proof is set aside: it is moved into a *copy* (see `set_aside`).
//!
//! An assertion here states only what the code guarantees for every input and crash point. A proof that depends on the
//! files is checked by `if`, since an operator or another process may change them.

use std::fs;
use std::path::Path;

use kuorum_base::files::pinned::{self, DirId};
use kuorum_member::takeover_layout::STAGING;
use kuorum_raft::snapshot_transfer::checkpoint_name;
use kuorum_state::cluster::RESTORED_TERM;
use kuorum_store::external_sort;
use kuorum_wal::{FileDisk, Index};

use super::set_aside::{CopyRecord, DELETED, SetAside, is_copy};
use super::{
    BACKUP, DOWNLOAD, LOCK, MEMBER, Marker, MemberDir, PLUGINS, SNAP, STORE_TEMPORARY, WAL, current, is_missing, names,
    sync_dir,
};
use crate::disposal::Covered;
use crate::error::{FileError, at};

/// The markers that describe a store. They go with it, or else they would be attributed to the next store.
const STORE_MARKERS: [Marker; 9] = [
    Marker::FromEtcd,
    Marker::History,
    Marker::Diverged,
    Marker::Forcing,
    Marker::Conflict,
    Marker::Dropped,
    Marker::Standby,
    Marker::FailedOver,
    Marker::RestoredFrom,
];

/// The proof that `member` was empty when this process locked it.
pub(crate) struct FirstStart {
    /// Identifies the directory `member` that was empty.
    id: DirId,
    /// Whether this process has made the data directory.
    has_made_data_dir: bool,
    /// Whether the WAL directory was missing, so that this process is the one to make it.
    has_made_wal_dir: bool,
    /// Whether this process has made a WAL or a store there. Otherwise any data comes from elsewhere.
    pub(crate) has_made_data: bool,
}

impl MemberDir {
    /// Removes a marker durably. A missing one is not an error.
    pub fn remove(&self, marker: Marker) -> Result<(), FileError> {
        if !self.has(marker) {
            return Ok(());
        }
        remove_entry(&self.path, marker.name())?;
        self.sync()
    }

    /// Removes `lock` if it is a file. If it is a directory, it is the fence, and stays.
    pub(crate) fn remove_lock_file(&self) -> Result<(), FileError> {
        if self.path.join(LOCK).is_dir() {
            return Ok(());
        }
        remove_entry(&self.path, LOCK)
    }

    /// Prepares `member` for a store from elsewhere. Sets any store aside, and removes the files that would be
    /// attributed to the new one.
    pub fn clear_stores(&self) -> Result<(), FileError> {
        let record = CopyRecord::new("it was left in an otherwise new data directory", None);
        self.set_aside_stores(&self.stores()?, &record)?;

        self.remove_derived()?;
        for marker in [Marker::Restoring, Marker::Corrupt, Marker::Rebuilding] {
            self.remove(marker)?;
        }
        remove_entry(&self.path, PLUGINS)
    }

    /// Removes empty stores, unfinished stores, and the files that only describe a store.
    ///
    /// Proof: the caller has set aside every store that has a file.
    pub(super) fn remove_derived(&self) -> Result<(), FileError> {
        for store in self.stores()? {
            assert!(!self.has_store(&store)?, "{store} in {} was not set aside", self.path.display());
        }
        self.remove_stores()
    }

    /// Removes the files of an unfinished restore, and then its marker. Does nothing without that marker.
    pub(crate) fn discard_unfinished_restore(&self) -> Result<(), FileError> {
        self.discard_restored_files()?;
        self.remove(Marker::Restoring)
    }

    /// Removes the store and the WAL of an unfinished restore, and keeps its marker. Does nothing without that marker.
    /// Keeps the WAL of another member, which may have started in the WAL directory meanwhile.
    ///
    /// Proof: the marker of the restore exists, and nothing is served while it does.
    pub(crate) fn discard_restored_files(&self) -> Result<(), FileError> {
        let Some(marked_dir_id) = self.read(Marker::Restoring)? else { return Ok(()) };
        if self.wal_dir.exists() {
            // Opening fails if a running member holds the lock of the WAL directory.
            drop(FileDisk::open(&self.wal_dir).map_err(at(&self.wal_dir))?);
        }

        let may_remove_wal = match self.read_wal() {
            Some(log) => log.metadata.data_dir.to_string() == marked_dir_id,
            // A corrupt WAL can't show that the marker is current, so the data is set aside first.
            None if self.has_wal()? && self.is_wal_dir_inside() => {
                self.set_aside_all(&CopyRecord::new("it was marked as an unfinished restore", None))?;
                true
            }
            None => !self.has_wal()?,
        };

        self.remove_stores()?;
        if may_remove_wal {
            self.remove_wal()?;
            // This spares a directory that holds foreign files, and one that is pinned, which is still needed.
            fs::remove_dir(&self.wal_dir).ok();
        }
        Ok(())
    }

    /// Returns whether the WAL directory lies inside `member`.
    fn is_wal_dir_inside(&self) -> bool {
        pinned::name_of(&self.wal_dir).starts_with(pinned::name_of(&self.path))
    }

    /// Removes the backups that a restore has downloaded. The caller holds the lock.
    ///
    /// Proof: they are copies of backups that the target still has.
    pub(crate) fn discard_download(&self) -> Result<(), FileError> {
        remove_entry(&self.path, DOWNLOAD)
    }

    /// Removes the store that `--follow-etcd` has copied from a running etcd. Does nothing without the proof.
    ///
    /// Proof: the staging directory `staged` has the follower's marker, and etcd's files are in place.
    pub fn discard_follower_store(&self, staged: &Self) -> Result<(), FileError> {
        if !staged.has(Marker::Following) {
            return Ok(());
        }
        // After a takeover `snap` is a file. The marker is then stale, and the store is the member's own.
        if self.path.join(SNAP).is_file() {
            return Ok(());
        }

        self.remove_stores()?;
        self.sync()
    }

    /// Removes the staging directory of a takeover, with its WAL and any store of a follower.
    ///
    /// Proof: the caller has found that nothing was served from it. It has a follower's marker or no `member`, or the
    /// data is in the legacy directory.
    pub fn discard_staging(&self, staged: &Self) -> Result<(), FileError> {
        let staging = pinned::resolve(&staged.data_dir);
        assert!(
            staging.starts_with(&self.path) && staged.data_dir.ends_with(STAGING),
            "{} is not the staging directory of {}",
            staged.data_dir.display(),
            self.data_dir.display()
        );
        // The staged WAL is inside the staging directory, or in `<wal-dir>/takeover`. It is never --wal-dir itself.
        let staged_wal = pinned::name_of(&staged.wal_dir);
        assert!(
            staged_wal.ends_with(Path::new(STAGING).join(MEMBER).join(WAL)) || staged_wal.ends_with(STAGING),
            "{} is not the WAL of a staging directory",
            staged_wal.display()
        );

        self.discard_follower_store(staged)?;
        remove_path(&staged.wal_dir)?;
        remove_path(&staging)
    }

    /// Makes the directory `member`. Returns the proof that it is empty, or `None` if it has files or there is a WAL.
    pub(crate) fn make_for_first_start(&self) -> anyhow::Result<Option<FirstStart>> {
        let has_made_data_dir = !self.data_dir.exists();
        let has_made_wal_dir = !self.wal_dir.exists();
        self.make()?;

        let has_only_lock = names(&self.path)?.iter().all(|name| name == LOCK);
        let is_empty = has_only_lock && !self.has_wal()?;
        let id = DirId::of(&self.path).map_err(at(&self.path))?;
        if !is_empty {
            return Ok(None);
        }
        Ok(Some(FirstStart { id, has_made_data_dir, has_made_wal_dir, has_made_data: false }))
    }

    /// Removes all that a failed first start has made. Best effort: the next start copes with leftovers. The caller
    /// holds the lock.
    ///
    /// Proof: `member` was empty, and [`Self::has_only_unused_files_of`] finds nothing in it that came from elsewhere.
    pub(crate) fn discard_first_start(&self, first: &FirstStart) {
        if !self.has_only_unused_files_of(first) {
            return;
        }

        // Opening fails if another member has started to use the directory meanwhile.
        if first.has_made_wal_dir && self.wal_dir.exists() && FileDisk::open(&self.wal_dir).is_ok() {
            remove_with_content(&self.wal_dir);
        }
        remove_with_content(&self.path);
        if first.has_made_data_dir {
            remove_if_empty(&self.data_dir);
        }
    }

    /// Returns whether all data here was made by this first start, and holds no write. Returns false if in doubt.
    fn has_only_unused_files_of(&self, first: &FirstStart) -> bool {
        let is_same_dir = DirId::of(&self.path).is_ok_and(|id| id == first.id);
        let has_data = self.has_stores().unwrap_or(true) || self.has_wal().unwrap_or(true);
        let has_foreign_data = has_data && !first.has_made_data;
        let has_no_copies = self.set_aside().is_ok_and(|copies| copies.is_empty());
        if !is_same_dir || has_foreign_data || !has_no_copies {
            return false;
        }

        // A volume may have been mounted since. No election has reached a WAL of this start, so it has no write.
        match self.read_wal() {
            Some(log) => log.hard_state.term <= RESTORED_TERM,
            None => matches!(self.has_wal(), Ok(false)),
        }
    }

    /// Removes a store that a Raft snapshot has replaced, or one that was never installed. If the store and the
    /// snapshot were found to contradict each other, the store is set aside instead.
    ///
    /// Proof: a Raft snapshot is the committed state at a later index.
    pub fn retire_store(&self, name: &str) -> Result<(), FileError> {
        assert!(current::is_store(name), "{name} is not the name of a store");

        if let Some(diverged) = self.read(Marker::Diverged)? {
            // A marker that names no store may mean any store.
            let may_have_diverged = diverged == name || !current::is_store(&diverged);
            if may_have_diverged {
                let record = CopyRecord::new("the leader's Raft snapshot contradicts it", None);
                self.set_aside_stores(&[name.to_owned()], &record)?;
                self.remove(Marker::Diverged)?;
            }
        }

        remove_entry(&self.path, name)?;
        remove_entry(&self.path, &checkpoint_name(name))
    }

    /// Retires all stores except the one in use, and removes their index checkpoints.
    ///
    /// Proof: the caller has found that the store `in_use` fits the WAL.
    pub(crate) fn retire_other_stores(&self, in_use: &str) -> Result<(), FileError> {
        // With any other name, no store would be spared.
        assert!(current::is_store(in_use), "{in_use} is not the name of a store");

        for store in self.stores()? {
            if store != in_use {
                self.retire_store(&store)?;
            }
        }

        // A checkpoint that was being written when its store was removed outlives that store.
        for name in names(&self.path)? {
            // The name of this marker looks like that of a checkpoint.
            if name == Marker::InitialMember.name() {
                continue;
            }
            if current::store_of_checkpoint(&name).is_some_and(|store| store != in_use) {
                remove_entry(&self.path, &name)?;
            }
        }
        Ok(())
    }

    /// Removes a WAL without data.
    ///
    /// Proof: the caller has set aside a used WAL. What is left has no segment, or reads as empty.
    pub(super) fn discard_empty_wal(&self) -> Result<(), FileError> {
        assert!(!self.has_used_wal()?, "the WAL in {} was not set aside", self.wal_dir.display());
        self.remove_wal()
    }

    /// Returns whether there is a WAL that has entries or a snapshot, or that can't be read.
    pub(crate) fn has_used_wal(&self) -> Result<bool, FileError> {
        if !self.has_wal()? {
            return Ok(false);
        }
        let Some(log) = self.read_wal() else { return Ok(true) };
        Ok(!log.entries.is_empty() || log.snapshot.index != Index::new(0))
    }

    /// Deletes a copy that was set aside.
    ///
    /// Proof: a [`Covered`] exists only if a quorum of the same history has all that the copy holds.
    pub(crate) fn discard_copy(&self, copy: &SetAside, _: Covered) -> Result<(), FileError> {
        assert_eq!(copy.path.parent(), Some(self.path()), "a copy lies in its member's directory");
        let name = copy.path.file_name().unwrap_or_default().to_string_lossy();
        assert!(is_copy(&name), "{} is not a copy that was set aside", copy.path.display());

        // An interrupted deletion may still occupy the name.
        self.finish_discarding()?;

        // The copy is renamed first, so that no crash leaves a part of it under the name of a complete copy.
        fs::rename(&copy.path, self.path.join(DELETED)).map_err(at(&copy.path))?;
        self.sync()?;
        self.finish_discarding()
    }

    /// Deletes the copy that is named `set-aside.deleted`, if there is one, and its segments in the WAL directory.
    ///
    /// Proof: only [`Self::discard_copy`] gives a directory this name.
    pub(crate) fn finish_discarding(&self) -> Result<(), FileError> {
        let deleted = Self::within(&self.path.join(DELETED));
        if let Some(linked) = self.linked_wal(&deleted) {
            // Wherever the copy's symlink points, nothing outside this member's WAL directory is deleted.
            assert!(
                linked.starts_with(&self.wal_dir) && linked != self.wal_dir,
                "{} is not inside the WAL directory {}",
                linked.display(),
                self.wal_dir.display()
            );
            remove_path(&linked)?;
        }
        remove_entry(&self.path, DELETED)
    }

    /// Removes all stores and the files that belong to them. The caller has the proof.
    fn remove_stores(&self) -> Result<(), FileError> {
        for name in names(&self.path)? {
            if belongs_to_a_store(&name) {
                assert!(!is_copy(&name) && name != WAL && name != LOCK, "{name} must outlast the stores");
                remove_entry(&self.path, &name)?;
            }
        }
        Ok(())
    }

    /// Removes the WAL's files durably, and keeps all other files in its directory. The caller has the proof.
    fn remove_wal(&self) -> Result<(), FileError> {
        let names = names(&self.wal_dir)?;
        if names.is_empty() {
            // The directory may be missing, and could not be synced then.
            return Ok(());
        }

        for name in names {
            if is_wal_file(&name) {
                remove_entry(&self.wal_dir, &name)?;
            }
        }
        sync_dir(&self.wal_dir)
    }
}

/// Returns whether an entry of `member` is a store, describes one, or is a work file for one.
fn belongs_to_a_store(name: &str) -> bool {
    // A crash leaves the temporary file of the marker that was being written.
    let marker_name = name.strip_suffix(".tmp").unwrap_or(name);

    current::is_known(name)
        || name == STORE_TEMPORARY
        || name == BACKUP
        || STORE_MARKERS.iter().any(|marker| marker.name() == marker_name)
        || name.starts_with(external_sort::FILE_PREFIX)
}

/// Returns whether a name is that of a WAL segment, or of another file that the WAL creates.
pub(super) fn is_wal_file(name: &str) -> bool {
    name.ends_with(".wal") || kuorum_wal::is_wal_file(name)
}

/// Empties a directory that may be pinned, and removes it. Best effort.
fn remove_with_content(dir: &Path) {
    for name in names(dir).unwrap_or_default() {
        remove_entry(dir, &name).ok();
    }
    remove_if_empty(dir);
}

/// Removes a directory if it is empty. Best effort.
///
/// A directory can be removed only by its name, not through a pin. If another directory has that name by now, that one
/// is empty too, or stays.
fn remove_if_empty(dir: &Path) {
    fs::remove_dir(pinned::name_of(dir)).ok();
}

/// Removes the entry `name` of `dir`: a file, a symlink or a whole directory. A missing one is not an error.
fn remove_entry(dir: &Path, name: &str) -> Result<(), FileError> {
    let is_plain_name = !matches!(name, "" | "." | "..") && !name.contains('/');
    assert!(is_plain_name, "{name:?} does not name an entry inside {}", dir.display());

    remove_path(&dir.join(name))
}

/// Removes a file, a symlink or a whole directory. It may be missing. The caller has asserted where it lies.
fn remove_path(path: &Path) -> Result<(), FileError> {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|entry| entry.is_dir());
    let removed = if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Ok(()) => Ok(()),
        Err(error) if is_missing(&error) => Ok(()),
        Err(error) => Err(at(path)(error)),
    }
}
