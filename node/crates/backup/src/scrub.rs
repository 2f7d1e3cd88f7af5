//! Reads all backups of a target for `kuorum backup verify`, beyond those that a restore needs.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_snapshot::RestoreError;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

use crate::content_check::find_corruption;
use crate::decision::reading::Unreadable;
use crate::directory::DirectoryTarget;
use crate::fetch::{self, CopyForm};
use crate::inventory::Inventory;
use crate::marker::Markers;
use crate::replay::BackupFiles;
use crate::restore::{complete_backups, inventory, inventory_of, newest_chain, unreadable};
use crate::target::{ListedObject, Target, find};

/// Reads all backups in a directory and verifies their checksums. Returns them, and a fault for each corrupt or missing
/// one.
///
/// # Errors
/// When the directory can't be read.
pub fn check(dir: &Path, keys: DecryptionKeys) -> Result<(Inventory, Vec<Fault>), RestoreError> {
    let inventory = inventory(dir, None).map_err(unreadable)?;
    let files = BackupFiles::new(DirectoryTarget::for_reading(dir).map_err(unreadable)?, keys);
    let mut directory = DirectoryTarget::for_reading(dir).map_err(unreadable)?;
    let objects = directory.list().map_err(unreadable)?;
    let hashes = Hashes::of(&objects);
    let mut fault_of = |noun: &str, backup: &ExistingBackup| {
        let checked = match backup.base {
            None => files.open_full(&backup.id).map(drop),
            Some(_) => files.check_increment(&backup.id).map_err(RestoreError::Open),
        };
        // A running member removes old backups and pieces.
        let error = checked.err().filter(|_| files.was_completed(&backup.id))?;
        let kind = error.fault_kind();
        if kind == FaultKind::KeyMissing
            && let Some(fault) = hashes.check(&mut directory, &backup.id)
        {
            return Some(fault);
        }
        let reason = if let RestoreError::Open(cause) = error { cause.to_string() } else { error.to_string() };
        Some(Fault { kind, text: format!("{noun} {}: {reason}", backup.id) })
    };
    let mut faults = listed_faults(&inventory);
    faults.extend(whole_backups(&inventory).filter_map(|backup| fault_of("backup", backup)));
    faults.extend(segments(&inventory).filter_map(|segment| fault_of("piece", segment)));
    Ok((inventory, faults))
}

/// Like [`check`], for a plugin's target. Leaves out the objects that a restore has `read`, and stores nothing.
pub fn check_unread(
    target: &mut dyn Target,
    read: &[ExistingBackup],
    keys: &DecryptionKeys,
) -> Result<Vec<Fault>, Fault> {
    let objects = sorted_listing(target)?;
    let inventory = inventory_of(&objects, None);
    let read = BTreeSet::from_iter(read.iter().map(|backup| &backup.id));
    let all = whole_backups(&inventory).chain(segments(&inventory));
    let unread = Vec::from_iter(all.filter(|backup| !read.contains(&backup.id)).cloned());
    let mut failed = fetch::copy_readable(target, &objects, &unread, Path::new(""), CopyForm::Discarded(keys))?;

    if !failed.is_empty() {
        // A running member removes old backups and pieces.
        let left = sorted_listing(target)?;
        failed.retain(|failed| find(&left, &failed.backup.id).is_some());
    }
    let mut faults = listed_faults(&inventory);
    let hashes = Hashes::of(&objects);
    for Unreadable { backup, reason } in failed {
        let corruption = if reason.kind == FaultKind::KeyMissing { hashes.check(target, &backup.id) } else { None };
        faults.push(corruption.unwrap_or_else(|| reason.in_backup(&backup.id)));
    }
    Ok(faults)
}

/// Looks for corruption in the newest chain and its tail, without a key.
pub fn check_hashes(target: &mut dyn Target, cluster: Option<u64>) -> Result<Vec<Fault>, Fault> {
    let objects = sorted_listing(target)?;
    let backups = complete_backups(&objects, cluster);
    let inventory = inventory_of(&objects, cluster);
    let hashes = Hashes::of(&objects);
    let newest = newest_chain(&backups).into_iter().chain(segments(&inventory));
    Ok(newest.filter_map(|backup| hashes.check(target, &backup.id)).collect())
}

fn sorted_listing(target: &mut dyn Target) -> Result<Vec<ListedObject>, Fault> {
    let mut objects = target.list().map_err(Fault::could_not_check)?;
    objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
    Ok(objects)
}

/// The recorded hashes of a listing. They tell a corrupt age header from one for another key.
struct Hashes<'a> {
    objects: &'a [ListedObject],
    markers: Markers,
}

impl<'a> Hashes<'a> {
    fn of(objects: &'a [ListedObject]) -> Self {
        Self { objects, markers: Markers::of(objects) }
    }

    /// Returns a fault only if the object is proven corrupt.
    fn check(&self, target: &mut dyn Target, id: &str) -> Option<Fault> {
        let recorded = target.recorded_hash(id);
        let sha256 = recorded.as_deref().or(self.markers.sha256(id));
        let reason = find_corruption(target, find(self.objects, id)?, sha256).ok()??;
        Some(Fault::corrupt(reason).in_backup(id))
    }
}

/// The losses that a listing shows.
fn listed_faults(inventory: &Inventory) -> Vec<Fault> {
    let lost = inventory.items.iter().filter_map(|item| item.fault.as_ref());
    let mut faults = Vec::from_iter(lost.map(|fault| Fault::corrupt(format!("backup {fault}"))));
    for tail in inventory.tails.iter().filter(|tail| tail.hole.is_some()) {
        faults.push(Fault::corrupt(format!("the piece after {} is lost", tail.end().id)));
    }
    faults
}

fn whole_backups(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    inventory.items.iter().filter(|item| item.fault.is_none()).map(|item| &item.backup)
}

fn segments(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    inventory.tails.iter().flat_map(|tail| &tail.segments)
}
