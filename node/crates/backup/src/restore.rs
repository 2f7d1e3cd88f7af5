//! Reads the inventory of a target, and opens single backups for a restore.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_base::clock::unix_ms;
use kuorum_base::warn;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::{RestoreError, RestoreSource};
use kuorum_state::policy::backup::{ExistingBackup, chain};

use crate::decision::reading::{FlagStyle, NoRoute, Reading, RestoreRequest, Route};
use crate::directory::DirectoryTarget;
use crate::history::listing::complete_backups;
use crate::inventory::Inventory;
use crate::plugin_target::folders;
use crate::replay::BackupFiles;
use crate::restore_point::RestorePoint;
use crate::successor;
use crate::target::{ListedObject, Target, TargetError};

/// Returns the inventory of a plugin's listing. `cluster` selects one cluster or one branch.
///
/// An incomplete backup counts as unfinished, unless others build on it or the listing marks it as corrupt.
pub fn inventory_of(objects: &[ListedObject], cluster: Option<u64>) -> Inventory {
    let corrupt = objects.iter().filter(|object| folders::is_incomplete(object));
    let corrupt_ids: BTreeSet<&str> = corrupt.map(|object| object.meta.id.as_str()).collect();
    Inventory::new(objects, cluster, &|id| corrupt_ids.contains(id))
}

/// Returns the inventory of a plugin's listing. If a cluster has moved to another target, downloads that target's name.
pub fn inventory_in(target: &mut dyn Target, objects: &[ListedObject], cluster: Option<u64>) -> Inventory {
    let mut inventory = inventory_of(objects, cluster);
    successor::read_places(target, &mut inventory.moves);
    inventory
}

/// Returns the inventory of the backups in a directory. `cluster` selects one cluster or one branch.
///
/// # Errors
/// When the directory can't be listed, or when the backups are in one of its subdirectories.
pub fn inventory(dir: &Path, cluster: Option<u64>) -> Result<Inventory, TargetError> {
    let mut directory = DirectoryTarget::for_reading(dir)?;
    let mut objects = directory.list()?;
    if objects.is_empty()
        && let Some(folder) = crate::blobs::folder(dir)
    {
        return Err(TargetError::Permanent(format!(
            "this directory has no backups, but its subdirectory {} has those of a plugin: give that path instead",
            folder.display()
        )));
    }

    let mut corrupt_ids = BTreeSet::new();
    for object in &objects {
        if !object.is_complete && directory.was_completed(&object.meta.id) {
            corrupt_ids.insert(object.meta.id.clone());
        }
    }
    if !corrupt_ids.is_empty() {
        // A member may have finished one of them since the first listing.
        objects = directory.list()?;
    }

    let mut inventory = Inventory::new(&objects, cluster, &|id| corrupt_ids.contains(id));
    successor::read_places(&mut directory, &mut inventory.moves);
    Ok(inventory)
}

/// Chooses the route for a restore by the listing alone. No object is read, so one on the route may still be corrupt.
pub fn route_in(inventory: &Inventory, request: RestoreRequest) -> Result<Route, NoRoute> {
    Reading { inventory, request, unreadable: &[], unix_ms: unix_ms() }.route()
}

/// Logs a warning if the target also has backups of other clusters than the one that `route` restores. The cluster's
/// own ancestors and descendants on the same machines do not count.
pub fn warn_of_others(inventory: &Inventory, route: &Route, flag_style: FlagStyle) {
    let branches = &inventory.all_branches;
    let Some(chosen) = branches.get(route.chain[0].branch) else { return };

    let mut others = Vec::new();
    for other in inventory.branches.iter().filter(|other| other.id != chosen.id) {
        let is_relative = branches.descends_from(chosen.id, other.id) || branches.descends_from(other.id, chosen.id);
        if !is_relative || !chosen.has_flags_of(other) {
            others.push(branches.label(other.id));
        }
    }

    if !others.is_empty() {
        warn!(
            "there are backups of several clusters; name another one if this is not the one that you mean",
            restored = branches.label(chosen.id),
            others = others.join(", "),
            flag = flag_style.flag("cluster")
        );
    }
}

/// Opens the backups in a directory for a restore to the end of the backup `id`, by its own chain alone.
///
/// # Errors
/// When that backup or one of its bases is unusable.
pub fn open_one(dir: &Path, id: &str, keys: DecryptionKeys) -> Result<RestoreSource, RestoreError> {
    let directory = DirectoryTarget::for_reading(dir).map_err(unreadable)?;
    let backups = with_bases(&directory, id).map_err(unreadable)?;
    let Some(chain) = chain(&backups, id) else {
        return Err(RestoreError::Backups(format!("backup {id}, or one that it builds on, is missing or incomplete")));
    };

    let files = BackupFiles::new(directory, keys);
    let full = files.open_full(&chain[0].id)?;
    files.replay(full, Route::whole(chain), RestorePoint::Newest)
}

/// Returns the backup `id` and its bases, as far as they are complete, sorted by id. Avoids listing the directory,
/// which may hold very many backups.
fn with_bases(directory: &DirectoryTarget, id: &str) -> Result<Vec<ExistingBackup>, TargetError> {
    let mut objects = Vec::new();
    let mut next = Some(id.to_owned());
    while let Some(id) = next {
        let Some(object) = directory.object(&id)? else { break };
        // A base has a lower id. The check ends the loop if corrupt metadata forms a cycle.
        next = object.meta.base.clone().filter(|base| *base < id);
        objects.push(object);
    }
    Ok(complete_backups(&objects, None))
}

/// Turns an error from reading backups into the error of a restore.
pub(crate) fn unreadable(error: impl ToString) -> RestoreError {
    RestoreError::Backups(error.to_string())
}

#[cfg(test)]
pub(crate) mod tests {
    use kuorum_policy::backup_id::{BackupId, BackupKind};
    use kuorum_store::mvcc::revision::Revision;

    use super::*;
    use crate::target::ObjectMeta;

    pub(crate) fn object(id: &str, base: Option<&str>) -> ListedObject {
        let meta = ObjectMeta {
            id: id.to_owned(),
            base: base.map(str::to_owned),
            revision: 0,
            raft_index: 0,
            cluster: 7,
            size_hint_bytes: 0,
            format: String::new(),
        };
        ListedObject { meta, bytes: 1, is_complete: true }
    }

    pub(crate) fn name(minute: u64, revision: i64, kind: BackupKind) -> String {
        BackupId { taken_ms: minute * 60_000, revision: Revision(revision), kind }.to_string()
    }

    #[test]
    fn the_bases_of_a_verified_backup_are_verified_too() {
        let full = [name(10, 100, BackupKind::Full), name(30, 300, BackupKind::Full)];
        let increment = [name(20, 200, BackupKind::Increment), name(31, 310, BackupKind::Increment)];
        let objects = [
            object("notes", None),
            object(&full[0], None),
            object(&increment[0], Some(&full[0])),
            object(&full[1], None),
            object(&increment[1], Some(&increment[0])),
            object(&name(40, 200, BackupKind::Marker), Some(&increment[0])),
        ];
        let backups = complete_backups(&objects, Some(7));
        assert_eq!(backups.iter().map(|backup| backup.is_verified).collect::<Vec<_>>(), [true, true, false, false]);
        assert_eq!(complete_backups(&objects, Some(8)), []);
    }

    #[test]
    fn a_backup_is_found_without_listing_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = DirectoryTarget::new(dir.path());
        let ids =
            [name(10, 100, BackupKind::Full), name(20, 200, BackupKind::Increment), name(30, 300, BackupKind::Full)];
        for (id, base) in [(&ids[0], None), (&ids[1], Some(ids[0].as_str())), (&ids[2], None)] {
            directory.begin(&object(id, base).meta).unwrap().finish([0; 32]).unwrap();
        }
        // Reading this backup returns an error.
        let data = directory.file(&ids[2]).unwrap();
        std::fs::remove_file(&data).unwrap();
        std::os::unix::fs::symlink(&data, &data).unwrap();
        assert!(directory.list().is_err());
        let found = with_bases(&directory, &ids[1]).unwrap();
        assert_eq!(found.iter().map(|backup| &backup.id).collect::<Vec<_>>(), [&ids[0], &ids[1]]);
    }
}
