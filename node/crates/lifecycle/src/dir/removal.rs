//! The only code that deletes in a data directory. Each function names its proof that no acknowledged write goes with
//! the files, and checks it. Data without such a proof is set aside.

use std::fs;
use std::path::Path;

use kuorum_base::files::pinned::{self, DirId};
use kuorum_raft::snapshot_transfer::checkpoint_name;
use kuorum_state::cluster::RESTORED_TERM;
use kuorum_store::external_sort;
use kuorum_wal::{FileDisk, Index};

use super::set_aside::{CopyRecord, DELETED, SetAside};
use super::{
    BACKUP, DOWNLOAD, LOCK, Marker, MemberDir, PLUGINS, SNAP, STORE_TEMPORARY, current, is_missing, names, sync_dir,
};
use crate::disposal::Covered;
use crate::error::{FileError, at};

/// The proof that `member` was empty when this process locked it.
pub(crate) struct FirstStart {
    id: DirId,
    /// Whether this process has made the data directory, and the WAL directory.
    has_made_data_dir: bool,
    has_made_wal_dir: bool,
    /// Whether this process has made a WAL or a store there. Otherwise any data comes from elsewhere.
    pub(crate) has_made_data: bool,
}

impl MemberDir {
    /// Removes a marker durably. A missing one is no error.
    pub fn remove(&self, marker: Marker) -> Result<(), FileError> {
        if !self.has(marker) {
            return Ok(());
        }
        remove_entry(&self.marker_path(marker))?;
        self.sync()
    }

    /// Removes the lock while it is a file, and so no fence.
    pub(crate) fn remove_lock_file(&self) -> Result<(), FileError> {
        let path = self.path.join(LOCK);
        if path.is_dir() { Ok(()) } else { remove_entry(&path) }
    }

    /// Makes room for a store from elsewhere. Sets any store aside, and removes the files that would be attributed to
    /// the new one.
    pub fn clear_stores(&self) -> Result<(), FileError> {
        self.set_aside_stores(
            &self.stores()?,
            &CopyRecord::new("it was left in an otherwise new data directory", None),
        )?;
        self.remove_derived()?;
        [Marker::Restoring, Marker::Corrupt, Marker::Rebuilding]
            .into_iter()
            .try_for_each(|marker| self.remove(marker))?;
        remove_entry(&self.path.join(PLUGINS))
    }

    /// Removes the files that only describe a store, or have never been one. Proof: no store with a file is left.
    pub(super) fn remove_derived(&self) -> Result<(), FileError> {
        for store in self.stores()? {
            assert!(!self.has_store(&store)?, "{store} in {} was not set aside", self.path.display());
        }
        self.remove_stores()
    }

    /// Like [`Self::discard_restored_files`], and removes the marker too.
    pub(crate) fn discard_unfinished_restore(&self) -> Result<(), FileError> {
        self.discard_restored_files()?;
        self.remove(Marker::Restoring)
    }

    /// Proof: the marker of the restore exists, and nothing is served while it does. Keeps the WAL of another member,
    /// which may have started there meanwhile.
    pub(crate) fn discard_restored_files(&self) -> Result<(), FileError> {
        let Some(marked) = self.read(Marker::Restoring)? else { return Ok(()) };
        if self.wal_dir.exists() {
            // The lock of a member that runs there.
            drop(FileDisk::open(&self.wal_dir).map_err(at(&self.wal_dir))?);
        }
        let is_own_wal = match self.read_wal() {
            Some(log) => log.metadata.data_dir.to_string() == marked,
            // A corrupt WAL can't show that the marker is current.
            None if self.has_wal()? && pinned::name_of(&self.wal_dir).starts_with(pinned::name_of(&self.path)) => {
                self.set_aside_all(&CopyRecord::new("it was marked as an unfinished restore", None))?;
                true
            }
            None => !self.has_wal()?,
        };
        self.remove_stores()?;
        if is_own_wal {
            self.remove_wal()?;
            // This spares a directory that holds foreign files, and one that is pinned, which is still needed.
            fs::remove_dir(&self.wal_dir).ok();
        }
        Ok(())
    }

    /// Proof: these are copies of backups that the target still has, and the caller holds the lock.
    pub(crate) fn discard_download(&self) -> Result<(), FileError> {
        remove_entry(&self.path.join(DOWNLOAD))
    }

    /// Removes the store that a process has copied from a running etcd. Proof: `staged` has its marker, and etcd's
    /// files are in place. After a takeover `snap` is a file, and the marker is stale.
    pub fn discard_follower_store(&self, staged: &Self) -> Result<(), FileError> {
        if !staged.has(Marker::Following) || self.path.join(SNAP).is_file() {
            return Ok(());
        }
        self.remove_stores()?;
        self.sync()
    }

    /// Removes the staging directory of a takeover. Proof: it has a follower's marker or no `member`, or the data is in
    /// the legacy directory. Nothing was served from it then.
    pub fn discard_staging(&self, staged: &Self) -> Result<(), FileError> {
        let staging = pinned::resolve(&staged.data_dir);
        assert!(staging.starts_with(&self.path), "{} is no staging directory", staged.data_dir.display());
        self.discard_follower_store(staged)?;
        remove_entry(&staged.wal_dir)?;
        remove_entry(&staging)
    }

    /// Makes the directory, and returns the proof if it was empty.
    pub(crate) fn make_for_first_start(&self) -> anyhow::Result<Option<FirstStart>> {
        let [has_made_data_dir, has_made_wal_dir] = [&self.data_dir, &self.wal_dir].map(|dir| !dir.exists());
        self.make()?;
        let is_empty = names(&self.path)?.iter().all(|name| name == LOCK) && !self.has_wal()?;
        let id = DirId::of(&self.path).map_err(at(&self.path))?;
        Ok(is_empty.then_some(FirstStart { id, has_made_data_dir, has_made_wal_dir, has_made_data: false }))
    }

    /// Removes all that a failed first start has made. Best effort: the next start copes with leftovers. The caller
    /// holds the lock.
    pub(crate) fn discard_first_start(&self, first: &FirstStart) {
        let is_same_dir = DirId::of(&self.path).is_ok_and(|id| id == first.id);
        let has_data = self.has_stores().unwrap_or(true) || self.has_wal().unwrap_or(true);
        let has_copies = !self.set_aside().is_ok_and(|copies| copies.is_empty());
        if !is_same_dir || has_copies || (has_data && !first.has_made_data) {
            return;
        }
        // A volume may have been mounted since. No election has reached a WAL of this start, so it has no write.
        let is_unused =
            self.read_wal().map_or(!self.has_wal().unwrap_or(true), |log| log.hard_state.term <= RESTORED_TERM);
        if !is_unused {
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

    /// Removes a store that a Raft snapshot has replaced, or one that was never installed. Proof: a snapshot is the
    /// committed state at a later index. If the two were found to contradict each other, the store is set aside
    /// instead.
    pub fn retire_store(&self, name: &str) -> Result<(), FileError> {
        assert!(current::is_store(name), "{name} is no store");
        if self.read(Marker::Diverged)?.is_some_and(|diverged| diverged == name || !current::is_store(&diverged)) {
            let record = CopyRecord::new("the leader's Raft snapshot contradicts it", None);
            self.set_aside_stores(&[name.to_owned()], &record)?;
            self.remove(Marker::Diverged)?;
        }
        remove_entry(&self.path.join(name))?;
        remove_entry(&self.path.join(checkpoint_name(name)))
    }

    /// Retires all stores but the one in use, which has been found to fit the WAL.
    pub(crate) fn retire_other_stores(&self, in_use: &str) -> Result<(), FileError> {
        self.stores()?.iter().filter(|name| *name != in_use).try_for_each(|name| self.retire_store(name))?;
        // A checkpoint that was being written when its store was removed outlives that store.
        for name in names(&self.path)?.iter().filter(|name| *name != Marker::InitialMember.name()) {
            if current::store_of_checkpoint(name).is_some_and(|store| store != in_use) {
                remove_entry(&self.path.join(name))?;
            }
        }
        Ok(())
    }

    /// Removes a WAL without data. Proof: it has no segment, or reads as empty.
    pub(super) fn discard_empty_wal(&self) -> Result<(), FileError> {
        assert!(!self.has_used_wal()?, "the WAL in {} was not set aside", self.wal_dir.display());
        self.remove_wal()
    }

    /// Whether the WAL has entries or a snapshot, or can't be read.
    pub(crate) fn has_used_wal(&self) -> Result<bool, FileError> {
        let is_empty =
            || self.read_wal().is_some_and(|log| log.entries.is_empty() && log.snapshot.index == Index::new(0));
        Ok(self.has_wal()? && !is_empty())
    }

    /// Deletes a copy that was set aside. It is renamed first, so that no crash leaves a part of it as a copy.
    pub(crate) fn discard_copy(&self, copy: &SetAside, _: Covered) -> Result<(), FileError> {
        assert_eq!(copy.path.parent(), Some(self.path()), "a copy lies in its member's directory");
        self.finish_discarding()?;
        fs::rename(&copy.path, self.path.join(DELETED)).map_err(at(&copy.path))?;
        self.sync()?;
        self.finish_discarding()
    }

    /// Proof: only [`Self::discard_copy`] gives a directory this name.
    pub(crate) fn finish_discarding(&self) -> Result<(), FileError> {
        let deleted = Self::within(&self.path.join(DELETED));
        if let Some(wal_dir) = self.linked_wal(&deleted) {
            remove_entry(&wal_dir)?;
        }
        remove_entry(&deleted.data_dir)
    }

    fn remove_stores(&self) -> Result<(), FileError> {
        let is_related = |name: &str| {
            let markers = [
                Marker::FromEtcd,
                Marker::History,
                Marker::Diverged,
                Marker::Forcing,
                Marker::Conflict,
                Marker::Dropped,
                Marker::Standby,
                Marker::FailedOver,
                Marker::RestoredFrom,
            ]
            .map(Marker::name);
            current::is_known(name)
                || [STORE_TEMPORARY, BACKUP].contains(&name)
                || markers.contains(&name)
                || name.starts_with(external_sort::FILE_PREFIX)
        };
        names(&self.path)?
            .iter()
            .filter(|name| is_related(name))
            .try_for_each(|name| remove_entry(&self.path.join(name)))
    }

    fn remove_wal(&self) -> Result<(), FileError> {
        let names = names(&self.wal_dir)?;
        names.iter().filter(|name| is_wal_file(name)).try_for_each(|name| remove_entry(&self.wal_dir.join(name)))?;
        if names.is_empty() { Ok(()) } else { sync_dir(&self.wal_dir) }
    }
}

pub(super) fn is_wal_file(name: &str) -> bool {
    name.ends_with(".wal") || kuorum_wal::is_wal_file(name)
}

/// Empties a directory that may be pinned, and removes it. Best effort.
fn remove_with_content(dir: &Path) {
    for name in names(dir).unwrap_or_default() {
        remove_entry(&dir.join(name)).ok();
    }
    remove_if_empty(dir);
}

/// Only a name can be removed. If another directory has it by now, that one is empty too, or stays.
fn remove_if_empty(dir: &Path) {
    fs::remove_dir(pinned::name_of(dir)).ok();
}

/// Removes a file, a symlink or a whole directory. A missing one is no error.
fn remove_entry(path: &Path) -> Result<(), FileError> {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|entry| entry.is_dir());
    match if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if !is_missing(&error) => Err(at(path)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}
