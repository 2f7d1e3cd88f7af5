//! Finds the backups in a target.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_config::RestoreMoment;
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::{RestoreError, RestoreSource};
use kuorum_state::policy::backup::{ExistingBackup, chain, chain_from, newest_full};
use kuorum_store::mvcc::revision::Revision;

use crate::decision::reading::{RestorePoint, Route};
use crate::directory::DirectoryTarget;
use crate::history::origin;
use crate::inventory::Inventory;
use crate::marker::{MarkerKind, Markers};
use crate::plugin_target::folders;
use crate::replay::BackupFiles;
use crate::successor;
use crate::target::{ListedObject, ObjectMeta, Target, TargetError};

impl From<RestoreMoment> for RestorePoint {
    fn from(point: RestoreMoment) -> Self {
        match point {
            RestoreMoment::Newest => Self::Newest,
            RestoreMoment::Revision(revision) => Self::Revision(Revision(revision)),
            RestoreMoment::Time(at_ms) => Self::Time(at_ms),
        }
    }
}

/// The last full backup of one branch, and the increments that follow it. Empty without a full backup.
pub(crate) fn newest_chain(backups: &[ExistingBackup]) -> Vec<&ExistingBackup> {
    newest_full(backups).map(|full| chain_from(backups, full)).unwrap_or_default()
}

/// The complete backups in a target's listing, sorted by id. `cluster` selects one cluster or one branch.
pub(crate) fn complete_backups(objects: &[ListedObject], cluster: Option<u64>) -> Vec<ExistingBackup> {
    let markers = Markers::of(objects);
    let backup = |object: &ListedObject| {
        let meta = &object.meta;
        let name = BackupId::parse(&meta.id)?;
        let is_backup = match name.kind {
            BackupKind::Full => meta.base.is_none(),
            BackupKind::Increment => meta.base.is_some(),
            BackupKind::Marker => false,
        };
        is_backup.then(|| ExistingBackup {
            id: meta.id.clone(),
            base: meta.base.clone(),
            revision: name.revision.0,
            index: meta.raft_index,
            branch: 0,
            taken_ms: name.taken_ms,
            bytes: object.bytes,
            is_verified: markers.has(&meta.id, MarkerKind::Verified),
        })
    };
    let mut complete: Vec<&ListedObject> = objects.iter().filter(|object| object.is_complete).collect();
    complete.sort_by_key(|object| &object.meta.id);
    let (mut all, metas): (Vec<ExistingBackup>, Vec<&ObjectMeta>) =
        complete.into_iter().filter_map(|object| Some((backup(object)?, &object.meta))).unzip();
    origin::assign(&mut all, &metas);
    let is_named = |(backup, meta): &(ExistingBackup, &ObjectMeta)| {
        cluster.is_none_or(|id| id == meta.cluster || id == backup.branch)
    };
    let mut complete_backups: Vec<ExistingBackup> =
        all.into_iter().zip(metas).filter(is_named).map(|(backup, _)| backup).collect();
    // Verifying a backup restores its whole chain, so its bases count as verified.
    let mut verified: BTreeSet<String> = BTreeSet::new();
    for backup in complete_backups.iter().rev().filter(|backup| backup.is_verified) {
        if !verified.contains(&backup.id) {
            let chain = chain(&complete_backups, &backup.id).unwrap_or_default();
            verified.extend(chain.into_iter().map(|backup| backup.id.clone()));
        }
    }
    complete_backups.iter_mut().for_each(|backup| backup.is_verified = verified.contains(&backup.id));
    revoke_verification(&mut complete_backups, |id| markers.has(id, MarkerKind::Corrupt));
    complete_backups
}

/// Takes `is_verified` from the corrupt backups, and from all that build on them. `backups` is sorted by id.
pub(crate) fn revoke_verification(backups: &mut [ExistingBackup], is_corrupt: impl Fn(&str) -> bool) {
    let mut revoked = BTreeSet::new();
    for backup in backups {
        if is_corrupt(&backup.id) || backup.base.as_ref().is_some_and(|base| revoked.contains(base)) {
            backup.is_verified = false;
            revoked.insert(backup.id.clone());
        }
    }
}

/// The verification markers, each as its own id and the id of the verified backup.
pub(crate) fn markers(objects: &[ListedObject]) -> impl Iterator<Item = (&str, &str)> {
    let complete = objects.iter().filter(|object| object.is_complete);
    complete.filter_map(|object| {
        let is_marker = BackupId::parse(&object.meta.id)?.kind == BackupKind::Marker;
        Some((object.meta.id.as_str(), object.meta.base.as_deref()?)).filter(|_| is_marker)
    })
}

pub(crate) fn total_bytes<'a>(backups: impl IntoIterator<Item = &'a ExistingBackup>) -> u64 {
    backups.into_iter().map(|backup| backup.bytes).fold(0, u64::saturating_add)
}

/// The inventory of a plugin's listing. An incomplete backup counts as unfinished, unless others build on it.
pub fn inventory_of(objects: &[ListedObject], cluster: Option<u64>) -> Inventory {
    let corrupt = objects.iter().filter(|object| folders::is_corrupt(object));
    let corrupt: BTreeSet<&str> = corrupt.map(|object| object.meta.id.as_str()).collect();
    Inventory::new(objects, cluster, &|id| corrupt.contains(id))
}

/// Like [`inventory_of`], and reads from the target where its clusters have moved to.
pub fn inventory_in(target: &mut dyn Target, objects: &[ListedObject], cluster: Option<u64>) -> Inventory {
    let mut inventory = inventory_of(objects, cluster);
    successor::read_places(target, &mut inventory.moves);
    inventory
}

/// The backups in a directory. `cluster` leaves out those of other clusters.
pub fn inventory(dir: &Path, cluster: Option<u64>) -> Result<Inventory, TargetError> {
    let mut directory = DirectoryTarget::for_reading(dir)?;
    let mut objects = directory.list()?;
    if objects.is_empty()
        && let Some(folder) = crate::blobs::folder(dir)
    {
        let text = format!("a plugin keeps its backups in a folder, such as {}: name that one", folder.display());
        return Err(TargetError::Permanent(text));
    }
    let ids = objects.iter().filter(|object| !object.is_complete).map(|object| object.meta.id.clone());
    let corrupt: BTreeSet<String> = ids.filter(|id| directory.was_completed(id)).collect();
    if !corrupt.is_empty() {
        // A member may have finished one of them since the first listing.
        objects = directory.list()?;
    }
    let mut inventory = Inventory::new(&objects, cluster, &|id| corrupt.contains(id));
    successor::read_places(&mut directory, &mut inventory.moves);
    Ok(inventory)
}

/// Opens the backups in a directory for a restore to the end of one backup, by its own chain alone.
///
/// # Errors
/// When that backup or one of its bases is unusable.
pub fn open_one(dir: &Path, id: &str, keys: DecryptionKeys) -> Result<RestoreSource, RestoreError> {
    let directory = DirectoryTarget::for_reading(dir).map_err(unreadable)?;
    let complete_backups = with_bases(&directory, id).map_err(unreadable)?;
    let chain = chain(&complete_backups, id);
    let chain = chain.ok_or_else(|| RestoreError::Backups(format!("a part of backup {id} is missing")))?;
    let files = BackupFiles::new(directory, keys);
    files.open_full(&chain[0].id).and_then(|full| files.replay(full, Route::whole(chain), RestorePoint::Newest))
}

/// A backup and all its bases. Avoids listing the directory, which may hold very many backups.
fn with_bases(directory: &DirectoryTarget, id: &str) -> Result<Vec<ExistingBackup>, TargetError> {
    let mut objects = Vec::new();
    let mut next = Some(id.to_owned());
    while let Some(id) = next {
        let Some(object) = directory.object(&id)? else { break };
        next = object.meta.base.clone().filter(|base| *base < id);
        objects.push(object);
    }
    Ok(complete_backups(&objects, None))
}

pub(crate) fn unreadable(error: impl ToString) -> RestoreError {
    RestoreError::Backups(error.to_string())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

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
