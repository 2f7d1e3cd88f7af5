//! Finds the complete backups in a target's listing.

use std::collections::BTreeSet;

use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::{ExistingBackup, chain, chain_from, newest_full};

use super::origin;
use crate::marker::{MarkerKind, Markers};
use crate::target::{ListedObject, ObjectMeta};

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
