//! Finds the complete backups in a target's listing.

use std::collections::BTreeSet;

use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::{ExistingBackup, chain_from, mark_verified, newest_full};

use super::origin;
use crate::marker::{MarkerKind, Markers};
use crate::target::{ListedObject, ObjectMeta};

/// Returns the last full backup of one branch, and the increments that follow it. Empty without a full backup.
pub(crate) fn newest_chain(backups: &[ExistingBackup]) -> Vec<&ExistingBackup> {
    match newest_full(backups) {
        Some(full) => chain_from(backups, full),
        None => Vec::new(),
    }
}

/// Returns the complete backups in a target's listing, sorted by id. `cluster` selects one cluster or one branch.
pub(crate) fn complete_backups(objects: &[ListedObject], cluster: Option<u64>) -> Vec<ExistingBackup> {
    let markers = Markers::of(objects);
    let mut complete: Vec<&ListedObject> = objects.iter().filter(|object| object.is_complete).collect();
    complete.sort_by_key(|object| &object.meta.id);

    // The branch of a backup may follow from its neighbours, so all get theirs before any is left out.
    let mut all = Vec::new();
    let mut metas: Vec<&ObjectMeta> = Vec::new();
    for object in complete {
        if let Some(backup) = as_backup(object) {
            all.push(backup);
            metas.push(&object.meta);
        }
    }
    origin::assign(&mut all, &metas);

    let mut selected = Vec::new();
    for (backup, meta) in all.into_iter().zip(metas) {
        if cluster.is_none_or(|id| id == meta.cluster || id == backup.branch) {
            selected.push(backup);
        }
    }

    // The newest backup comes first, so that each chain is walked once.
    for position in (0..selected.len()).rev() {
        let ExistingBackup { id, is_verified, .. } = &selected[position];
        if !is_verified && markers.has(id, MarkerKind::Verified) {
            let id = id.clone();
            mark_verified(&mut selected, &id);
        }
    }
    revoke_verification(&mut selected, |id| markers.has(id, MarkerKind::Corrupt));
    selected
}

/// Describes an object as a backup, whose branch and verification are not set yet. Returns `None` if the object is not a backup.
fn as_backup(object: &ListedObject) -> Option<ExistingBackup> {
    let meta = &object.meta;
    let id = BackupId::parse(&meta.id)?;
    let is_backup = match id.kind {
        BackupKind::Full => meta.base.is_none(),
        BackupKind::Increment => meta.base.is_some(),
        BackupKind::Marker => false,
    };
    if !is_backup {
        return None;
    }

    Some(ExistingBackup {
        id: meta.id.clone(),
        base: meta.base.clone(),
        revision: id.revision.0,
        index: meta.raft_index,
        branch: 0,
        taken_ms: id.taken_ms,
        bytes: object.bytes,
        is_verified: false,
    })
}

/// Clears `is_verified` in the corrupt backups, and in all that build on them. `backups` is sorted by id.
pub(crate) fn revoke_verification(backups: &mut [ExistingBackup], is_corrupt: impl Fn(&str) -> bool) {
    let mut revoked = BTreeSet::new();
    for backup in backups {
        let has_revoked_base = backup.base.as_ref().is_some_and(|base| revoked.contains(base));
        if is_corrupt(&backup.id) || has_revoked_base {
            backup.is_verified = false;
            revoked.insert(backup.id.clone());
        }
    }
}

/// Returns the complete verification markers in a listing, each as its own id and the id of the verified backup.
pub(crate) fn markers(objects: &[ListedObject]) -> impl Iterator<Item = (&str, &str)> {
    let complete = objects.iter().filter(|object| object.is_complete);
    complete.filter_map(|object| {
        if BackupId::parse(&object.meta.id)?.kind != BackupKind::Marker {
            return None;
        }
        Some((object.meta.id.as_str(), object.meta.base.as_deref()?))
    })
}

/// Returns the sum of the sizes of these backups.
pub(crate) fn total_bytes<'a>(backups: impl IntoIterator<Item = &'a ExistingBackup>) -> u64 {
    backups.into_iter().map(|backup| backup.bytes).fold(0, u64::saturating_add)
}
