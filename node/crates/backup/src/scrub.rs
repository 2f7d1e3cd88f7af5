//! Reads all backups of a target for `kuorum backup verify`, beyond those that a restore needs.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_snapshot::RestoreError;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

use crate::content_check::{Corruption, find_corruption};
use crate::decision::reading::Unreadable;
use crate::directory::DirectoryTarget;
use crate::fetch::{self, CopyForm};
use crate::gap::describe_end;
use crate::history::listing::{complete_backups, newest_chain};
use crate::history::segments::SegmentId;
use crate::inventory::Inventory;
use crate::marker::Markers;
use crate::replay::BackupFiles;
use crate::restore::{inventory, inventory_of, unreadable};
use crate::target::{ListedObject, Target, find};

/// Reads all backups and tail segments in a directory, and verifies their checksums. Returns the inventory, and a fault
/// for each object that is missing or can't be verified.
///
/// # Errors
/// When the directory can't be read.
pub fn check(dir: &Path, keys: DecryptionKeys) -> Result<(Inventory, Vec<Fault>), RestoreError> {
    let inventory = inventory(dir, None).map_err(unreadable)?;
    let files = BackupFiles::new(DirectoryTarget::for_reading(dir).map_err(unreadable)?, keys);
    let mut directory = DirectoryTarget::for_reading(dir).map_err(unreadable)?;
    let objects = directory.list().map_err(unreadable)?;
    let hashes = Hashes::of(&objects);

    let mut faults = listed_faults(&inventory);
    for object in whole_backups(&inventory).chain(needed_segments(&inventory)) {
        faults.extend(check_file(&files, &mut directory, &hashes, object));
    }
    Ok((inventory, faults))
}

/// Reads the file of one backup or tail segment, and returns its fault. `None` if the file is intact, or was deleted
/// meanwhile.
fn check_file(
    files: &BackupFiles,
    directory: &mut DirectoryTarget,
    hashes: &Hashes<'_>,
    backup: &ExistingBackup,
) -> Option<Fault> {
    let checked = match backup.base {
        None => files.open_full(&backup.id).map(drop),
        Some(_) => files.check_increment(&backup.id).map_err(RestoreError::Open),
    };
    let Err(error) = checked else { return None };
    if !files.was_completed(&backup.id) {
        // A running member deletes old backups and tail segments.
        return None;
    }

    let kind = error.fault_kind();
    if kind == FaultKind::KeyMissing
        && let Some(corruption) = hashes.check(directory, backup)
    {
        return Some(corruption);
    }

    let reason = if let RestoreError::Open(cause) = error { cause.to_string() } else { error.to_string() };
    Some(in_object(Fault { kind, text: reason }, backup))
}

/// Puts the name of a backup or a tail segment in front of its fault.
fn in_object(fault: Fault, object: &ExistingBackup) -> Fault {
    if SegmentId::parse(&object.id).is_none() {
        return fault.in_backup(&object.id);
    }

    // `backup list` shows no ids of tail segments. An id serves only to find a faulty object in the target.
    let name = match fault.kind {
        FaultKind::KeyMissing => format!("the tail segment up to {}", describe_end(object)),
        FaultKind::Corrupt | FaultKind::CouldNotCheck => format!("tail segment {}", object.id),
    };
    Fault { kind: fault.kind, text: format!("{name}: {}", fault.text) }
}

/// Downloads the backups and tail segments of a plugin's target, and verifies their checksums. Skips those that a
/// restore has already `read`, and stores nothing. Returns a fault for each object that is missing or can't be
/// verified.
pub fn check_unread(
    target: &mut dyn Target,
    read: &[ExistingBackup],
    keys: &DecryptionKeys,
) -> Result<Vec<Fault>, Fault> {
    let objects = sorted_listing(target)?;
    let inventory = inventory_of(&objects, None);
    let read_ids: BTreeSet<&String> = read.iter().map(|backup| &backup.id).collect();
    let all = whole_backups(&inventory).chain(needed_segments(&inventory));
    let unread: Vec<ExistingBackup> = all.filter(|backup| !read_ids.contains(&backup.id)).cloned().collect();

    let mut failed = fetch::copy_readable(target, &objects, &unread, Path::new(""), CopyForm::Discarded(keys))?;
    if !failed.is_empty() {
        // A running member deletes old backups and tail segments.
        let remaining = sorted_listing(target)?;
        failed.retain(|failed| find(&remaining, &failed.backup.id).is_some());
    }

    let mut faults = listed_faults(&inventory);
    let hashes = Hashes::of(&objects);
    for Unreadable { backup, reason } in failed {
        if reason.kind == FaultKind::KeyMissing
            && let Some(corruption) = hashes.check(target, &backup)
        {
            faults.push(corruption);
        } else {
            faults.push(in_object(reason, &backup));
        }
    }
    Ok(faults)
}

/// Checks the SHA-256 of the newest chain and of the tail, which needs no key. Returns a fault for each corrupt object.
pub fn check_hashes(target: &mut dyn Target, cluster: Option<u64>) -> Result<Vec<Fault>, Fault> {
    let objects = sorted_listing(target)?;
    let backups = complete_backups(&objects, cluster);
    let inventory = inventory_of(&objects, cluster);
    let hashes = Hashes::of(&objects);
    let newest = newest_chain(&backups).into_iter().chain(tail_segments(&inventory));
    Ok(newest.filter_map(|backup| hashes.check(target, backup)).collect())
}

fn sorted_listing(target: &mut dyn Target) -> Result<Vec<ListedObject>, Fault> {
    let mut objects = target.list().map_err(Fault::could_not_check)?;
    objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
    Ok(objects)
}

/// The recorded hashes of a listing. They show whether an age header is corrupt, or is only meant for another key.
pub(crate) struct Hashes<'a> {
    objects: &'a [ListedObject],
    markers: Markers,
}

impl<'a> Hashes<'a> {
    pub(crate) fn of(objects: &'a [ListedObject]) -> Self {
        Self { objects, markers: Markers::of(objects) }
    }

    /// Reads an object, and returns a fault if it is proven corrupt. `None` if it is intact, or can't be checked.
    fn check(&self, target: &mut dyn Target, object: &ExistingBackup) -> Option<Fault> {
        let corruption = self.corruption(target, &object.id)?;
        Some(in_object(Fault::corrupt(corruption), object))
    }

    /// Reads an object, and returns how it is corrupt. `None` if it is intact, or can't be checked.
    pub(crate) fn corruption(&self, target: &mut dyn Target, id: &str) -> Option<Corruption> {
        let recorded = target.recorded_hash(id);
        let sha256 = recorded.as_deref().or(self.markers.sha256(id));
        let object = find(self.objects, id)?;
        find_corruption(target, object, sha256).ok().flatten()
    }
}

/// Returns the faults that the listing alone shows: incomplete backups, and missing tail segments.
fn listed_faults(inventory: &Inventory) -> Vec<Fault> {
    let mut faults = Vec::new();
    for item in &inventory.items {
        if let Some(fault) = &item.fault {
            faults.push(Fault::corrupt(format!("backup {fault}")));
        }
    }
    for tail in &inventory.tails {
        if tail.hole.is_some() {
            faults.push(Fault::corrupt(format!("the tail segment after {} is lost", describe_end(tail.end()))));
        }
    }
    faults
}

/// Returns the backups in which the listing shows no fault.
fn whole_backups(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    inventory.items.iter().filter(|item| item.fault.is_none()).map(|item| &item.backup)
}

/// Returns the tail segments that a restore may need, each once: those after the newest backups, and those that cover a
/// break between two chains.
fn needed_segments(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    let in_breaks = inventory.breaks.iter().flat_map(|chain_break| &chain_break.segments);
    let mut seen = BTreeSet::new();
    in_breaks.chain(tail_segments(inventory)).filter(move |segment| seen.insert(segment.id.clone()))
}

/// Returns the tail segments after the newest backup of each branch.
fn tail_segments(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    inventory.tails.iter().flat_map(|tail| &tail.segments)
}
