//! Decides what a copy brings to the destination, and what it deletes there. Nothing here does I/O.
//!
//! A *branch* is the backups of one Raft log. The source has *advanced* a branch if this run has got a backup from it
//! that is newer than all that the destination had of that branch.
//!
//! Anything is deleted only in a branch that the source has just advanced. That shows that the source is alive, and
//! that it is neither the second place nor the destination under another name. [`retention`] decides what has expired.

mod retention;

use std::collections::{BTreeMap, BTreeSet};

use kuorum_state::policy::backup::ExistingBackup;

use crate::history::listing::{complete_backups, markers};
use crate::history::segments::Segment;
use crate::marker::{Marker, MarkerKind};
use crate::target::{ListedObject, find};

/// The input of a plan. Both listings are sorted by id, and have each id once.
pub(super) struct Situation<'a> {
    pub(super) source: &'a [ListedObject],
    pub(super) destination: &'a [ListedObject],
    /// The ids of the objects that this run has opened in the source, and that the destination did not list at all.
    pub(super) new: &'a BTreeSet<String>,
    /// The retention at the destination. With `None`, no backup expires.
    pub(super) keep_ms: Option<u64>,
    /// The wall clock. It can only delay a deletion.
    pub(super) clock_ms: u64,
}

/// The objects that a run is to copy, to delete and to report.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct CopyPlan {
    /// The backups and markers to copy, each after its base.
    pub(super) copy: Vec<ListedObject>,
    /// The tail segments to copy afterwards.
    pub(super) segments: Vec<ListedObject>,
    /// The source's increments whose base is complete on neither side, and the markers of a lost newest backup.
    pub(super) orphans: Vec<ListedObject>,
    /// The ids of the destination's expired objects, each before its base.
    pub(super) expired: Vec<String>,
    /// The ids of the destination's tail segments that are no longer needed, see [`covered_segments`].
    pub(super) covered: Vec<String>,
    /// The ids of the newest chain of each branch in which backups expire. It must be intact before they are deleted.
    pub(super) staying: Vec<String>,
    /// The number of expired backups that wait for a newer one from the source.
    pub(super) held: usize,
    pub(super) ahead: Vec<DestinationAhead>,
}

/// A branch in which the destination is ahead of the source.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct DestinationAhead {
    /// The destination's newest backup.
    pub(super) newest: ExistingBackup,
    /// The revision of the source's newest backup.
    pub(super) source_revision: i64,
    /// The source's backups from before the destination's oldest one, except its bases. They have probably expired
    /// there, and are not copied.
    pub(super) left_out: BTreeSet<String>,
}

/// Returns the plan for the two listings.
pub(super) fn plan(situation: &Situation<'_>) -> CopyPlan {
    let Situation { source, destination, .. } = *situation;
    let both = merged(source, destination);
    let all = complete_backups(&both, None);
    let at_destination = complete_backups(destination, None);

    let unwanted = retention::unwanted_backups(situation, &all);
    let ahead: Vec<DestinationAhead> =
        by_branch(&all).filter_map(|branch| destination_ahead(situation, &branch)).collect();
    let mut not_copied: BTreeSet<&str> = unwanted.iter().map(String::as_str).collect();
    for branch in &ahead {
        not_copied.extend(branch.left_out.iter().map(String::as_str));
    }

    // The backups that the destination can restore now.
    let mut restorable = Restorable::default();
    for backup in &at_destination {
        restorable.add(backup);
    }
    let from_earlier_runs: Vec<&ExistingBackup> =
        restorable.backups.iter().copied().filter(|backup| !situation.new.contains(&backup.id)).collect();

    // Add the backups that it can restore after the copy.
    let mut backups_to_copy = Vec::new();
    let mut orphans = Vec::new();
    for backup in all.iter().filter(|backup| !not_copied.contains(backup.id.as_str())) {
        let becomes_restorable = restorable.add(backup);
        let Some(original) = find(source, &backup.id) else { continue };
        if has_complete(destination, &backup.id) {
            continue;
        }

        if becomes_restorable {
            backups_to_copy.push(original.clone());
        } else if backup.base.as_deref().is_some_and(|base| !has_complete(&both, base)) {
            orphans.push(original.clone());
        }
    }
    orphans.extend(markers_of_lost_backups(source, &all));

    let mut markers_to_copy = Vec::new();
    for (marker, base) in copied_markers(source) {
        let is_base_wanted = restorable.ids.contains(base) && !not_copied.contains(base);
        if is_base_wanted && !has_complete(destination, marker) {
            markers_to_copy.extend(find(source, marker));
        }
    }

    let advanced = advanced_branches(situation, &all);
    let expiry = retention::expiry(situation, &all, &unwanted, &advanced);
    CopyPlan {
        copy: in_copy_order(backups_to_copy, &markers_to_copy),
        segments: segments_to_copy(situation, &restorable.backups),
        orphans,
        expired: expiry.expired,
        covered: covered_segments(situation, &from_earlier_runs, &advanced),
        staying: expiry.staying,
        held: expiry.held,
        ahead,
    }
}

/// A set of backups that has the whole chain of each.
#[derive(Default)]
struct Restorable<'a> {
    ids: BTreeSet<&'a str>,
    backups: Vec<&'a ExistingBackup>,
}

impl<'a> Restorable<'a> {
    /// Adds a full backup, or an increment whose base is in the set. Returns false if the base is not there, or if the
    /// set has the backup already.
    fn add(&mut self, backup: &'a ExistingBackup) -> bool {
        let has_base = backup.base.as_deref().is_none_or(|base| self.ids.contains(base));
        if !has_base || self.ids.contains(backup.id.as_str()) {
            return false;
        }

        self.ids.insert(&backup.id);
        self.backups.push(backup);
        true
    }
}

/// Returns true if a listing has this object, and the object is complete.
pub(super) fn has_complete(objects: &[ListedObject], id: &str) -> bool {
    find(objects, id).is_some_and(|object| object.is_complete)
}

/// Returns the complete objects of both listings, sorted by id. If both have an id, the destination's entry counts.
pub(super) fn merged(source: &[ListedObject], destination: &[ListedObject]) -> Vec<ListedObject> {
    let complete = source.iter().chain(destination).filter(|object| object.is_complete);
    let by_id: BTreeMap<&str, &ListedObject> = complete.map(|object| (object.meta.id.as_str(), object)).collect();
    by_id.into_values().cloned().collect()
}

/// Groups backups by their branch. No group is empty, and each keeps the order of `backups`.
pub(super) fn by_branch(backups: &[ExistingBackup]) -> impl Iterator<Item = Vec<ExistingBackup>> {
    let mut branches: BTreeMap<u64, Vec<ExistingBackup>> = BTreeMap::new();
    for backup in backups {
        branches.entry(backup.branch).or_default().push(backup.clone());
    }
    branches.into_values()
}

/// Returns true if the source lists a backup of this branch, complete or not.
pub(super) fn is_branch_in_source(source: &[ListedObject], branch: &[ExistingBackup]) -> bool {
    branch.iter().any(|backup| find(source, &backup.id).is_some())
}

/// Returns the markers that are copied and deleted with their backups, each as its id and that of its backup.
fn copied_markers(objects: &[ListedObject]) -> Vec<(&str, &str)> {
    let mut copied: Vec<(&str, &str)> = markers(objects).collect();

    // If a cluster has left a target, the copy of that target is out of date too, and must say so.
    for object in objects {
        let is_move = Marker::of(object).is_some_and(|marker| marker.id.kind == MarkerKind::Moved);
        if is_move && let Some(base) = &object.meta.base {
            copied.push((&object.meta.id, base));
        }
    }
    copied
}

/// Returns the source's verification markers whose backup it has lost, if that backup was newer than all of `all`.
fn markers_of_lost_backups(source: &[ListedObject], all: &[ExistingBackup]) -> Vec<ListedObject> {
    let mut orphans = Vec::new();
    for (marker, base) in markers(source) {
        let was_newest = all.last().is_none_or(|newest| base > newest.id.as_str());
        if was_newest && find(source, base).is_none() {
            orphans.extend(find(source, marker).cloned());
        }
    }
    orphans
}

/// Puts each marker right after its backup. The markers of backups that were copied earlier come first.
fn in_copy_order(backups: Vec<ListedObject>, markers: &[&ListedObject]) -> Vec<ListedObject> {
    let mut ordered = Vec::new();
    let mut markers_by_backup: BTreeMap<&str, Vec<ListedObject>> = BTreeMap::new();
    for &marker in markers {
        match marker.meta.base.as_deref() {
            Some(base) if has_complete(&backups, base) => {
                markers_by_backup.entry(base).or_default().push(marker.clone());
            }
            _ => ordered.push(marker.clone()),
        }
    }

    for backup in backups {
        let own_markers = markers_by_backup.remove(backup.meta.id.as_str()).unwrap_or_default();
        ordered.push(backup);
        ordered.extend(own_markers);
    }
    ordered
}

/// Returns the source's tail segments that the destination does not have, and that reach beyond the backups of their
/// branch. `restorable` has the backups that the destination can restore after the copy.
fn segments_to_copy(situation: &Situation<'_>, restorable: &[&ExistingBackup]) -> Vec<ListedObject> {
    let branch_ends = branch_ends(restorable);

    let mut to_copy = Vec::new();
    for object in situation.source {
        if has_complete(situation.destination, &object.meta.id) {
            continue;
        }
        if let Some(segment) = Segment::of(object)
            && let Some(end) = branch_ends.get(&segment.branch)
            && !segment.is_covered_by(end)
        {
            to_copy.push(object.clone());
        }
    }
    to_copy
}

/// Returns the ids of the destination's tail segments that the source has removed, and that a backup covers.
///
/// Only the restorable backups `from_earlier_runs` count. So a restore that began before such a backup came has had the
/// time between two backups to read the tail segments.
fn covered_segments(
    situation: &Situation<'_>,
    from_earlier_runs: &[&ExistingBackup],
    advanced: &BTreeSet<u64>,
) -> Vec<String> {
    let branch_ends = branch_ends(from_earlier_runs);

    let mut covered = Vec::new();
    for segment in situation.destination.iter().filter_map(Segment::of) {
        let is_covered = branch_ends.get(&segment.branch).is_some_and(|end| segment.is_covered_by(end));
        if is_covered && advanced.contains(&segment.branch) && !has_complete(situation.source, &segment.id) {
            covered.push(segment.id);
        }
    }
    covered
}

/// Maps the id of each branch to its backup that reaches furthest into the Raft log.
fn branch_ends<'a>(backups: &[&'a ExistingBackup]) -> BTreeMap<u64, &'a ExistingBackup> {
    let mut ends: BTreeMap<u64, &ExistingBackup> = BTreeMap::new();
    for &backup in backups {
        let end = ends.entry(backup.branch).or_insert(backup);
        if backup.index >= end.index {
            *end = backup;
        }
    }
    ends
}

/// Returns the ids of the branches for which this run has got a backup from the source that is newer than all that the
/// destination had.
fn advanced_branches(situation: &Situation<'_>, all: &[ExistingBackup]) -> BTreeSet<u64> {
    let mut advanced = BTreeSet::new();
    for branch in by_branch(all) {
        let new_or_copied = branch
            .iter()
            .filter(|backup| situation.new.contains(&backup.id) || find(situation.destination, &backup.id).is_some());
        if let Some(newest) = new_or_copied.max_by_key(|backup| backup.order())
            && situation.new.contains(&newest.id)
        {
            advanced.insert(newest.branch);
        }
    }
    advanced
}

/// Compares the two sides in one branch. Returns `None` unless the destination's newest backup both reaches further
/// and was taken later than the source's.
fn destination_ahead(situation: &Situation<'_>, branch: &[ExistingBackup]) -> Option<DestinationAhead> {
    let in_source = branch.iter().filter(|backup| find(situation.source, &backup.id).is_some());
    let newest_original = in_source.max_by_key(|backup| backup.order())?;
    let at_destination = branch.iter().filter(|backup| has_complete(situation.destination, &backup.id));
    let newest_copy = at_destination.max_by_key(|backup| backup.order())?;

    // The last increment of an expired chain may reach further than the full backup after it. So the time counts too,
    // with which an id begins.
    if newest_copy.order() <= newest_original.order() || newest_copy.id < newest_original.id {
        return None;
    }

    // An incomplete copy counts, so that it is replaced.
    let oldest_copy = branch.iter().find(|backup| find(situation.destination, &backup.id).is_some())?;
    let mut needed_bases = BTreeSet::new();
    let mut left_out = BTreeSet::new();
    for backup in branch.iter().rev() {
        if backup.id >= oldest_copy.id || needed_bases.contains(&backup.id) {
            needed_bases.extend(&backup.base);
        } else {
            left_out.insert(backup.id.clone());
        }
    }
    Some(DestinationAhead { newest: newest_copy.clone(), source_revision: newest_original.revision, left_out })
}

#[cfg(test)]
mod tests;
