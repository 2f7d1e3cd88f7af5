//! Decides what a copy brings to the destination, and what it deletes there. Nothing here does I/O.
//!
//! A copy keeps no state between runs, so it has no clock that it could trust. A backup's age is therefore read from
//! the later backups of its branch: it is the sum of the pauses between them.
//!
//! ```text
//!   --keep 8h     taken at   01:00   02:00   03:00   a year later
//!                 age        4 h     3 h     2 h     0
//! ```
//!
//! So a wrong clock costs a part of the retention at most, and a branch without new backups does not age. Ages are
//! taken from both listings together. They only rise, so a backup that was deleted is not copied again.
//!
//! Anything is deleted only in a branch that the source has just advanced. That shows that the source is alive, and
//! that it is neither the second place nor the destination under another name.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_policy::backup_id::BackupId;
use kuorum_state::policy::backup::{ExistingBackup, chain, deletable, tip};

use crate::history::origin::BackupOrigin;
use crate::marker::{Marker, MarkerKind};
use crate::restore::{complete_backups, markers};
use crate::tail::segments::{Segment, SegmentId};
use crate::target::{ListedObject, UNFINISHED_MS_MIN, find};

/// A pause between two backups counts as at most one part in this many of the retention.
const PAUSE_DIVISOR: u64 = 4;

/// Both listings are sorted by id, and have each id once.
pub(super) struct Situation<'a> {
    pub(super) source: &'a [ListedObject],
    pub(super) destination: &'a [ListedObject],
    /// The objects that the source has handed out in this run, and of which the destination had no trace.
    pub(super) new: &'a BTreeSet<String>,
    pub(super) keep_ms: Option<u64>,
    /// The wall clock. It can only put off a deletion.
    pub(super) clock_ms: u64,
}

#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct CopyPlan {
    /// The backups and markers to copy, each after its base.
    pub(super) copy: Vec<ListedObject>,
    /// The pieces to copy afterwards.
    pub(super) segments: Vec<ListedObject>,
    /// The source's increments whose base is complete on neither side, and the markers of a lost newest backup.
    pub(super) orphans: Vec<ListedObject>,
    /// The destination's expired objects, each before its base.
    pub(super) expired: Vec<String>,
    /// The destination's pieces that the source has removed, and that a backup of an earlier run covers. A restore that
    /// began before that backup came has had the time between two backups to read them.
    pub(super) covered: Vec<String>,
    /// The newest chain of each branch in which backups expire. It must be sound before they are deleted.
    pub(super) staying: Vec<String>,
    /// The number of expired backups that wait for a newer one from the source.
    pub(super) held: usize,
    pub(super) leads: Vec<Lead>,
}

/// A branch in which the destination is ahead of the source.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Lead {
    /// The destination's newest backup.
    pub(super) newest: ExistingBackup,
    pub(super) source_revision: i64,
    /// The source's backups from before the destination's oldest one, except its bases. They have probably expired
    /// there.
    pub(super) left_out: BTreeSet<String>,
}

pub(super) fn plan(situation: &Situation<'_>) -> CopyPlan {
    let Situation { source, destination, .. } = *situation;
    let both = merged(source, destination);
    let (all, present) = (complete_backups(&both, None), complete_backups(destination, None));
    let unwanted = situation.keep_ms.map_or_else(BTreeSet::new, |keep_ms| unwanted(&all, keep_ms, situation.clock_ms));
    let leads: Vec<Lead> = by_branch(&all).filter_map(|branch| lead(situation, &branch)).collect();
    let is_wanted = |id: &str| !unwanted.contains(id) && leads.iter().all(|lead| !lead.left_out.contains(id));
    let mut plan = CopyPlan::default();
    // The backups that the destination can restore, now and after the copy.
    let mut reached: BTreeSet<&str> = BTreeSet::new();
    let restorable: Vec<&ExistingBackup> = present.iter().filter(|backup| extends(&mut reached, backup)).collect();
    let mut expected = restorable.clone();
    for backup in all.iter().filter(|backup| is_wanted(&backup.id)) {
        let is_new = !reached.contains(backup.id.as_str()) && extends(&mut reached, backup);
        expected.extend(is_new.then_some(backup));
        let Some(object) = find(source, &backup.id).filter(|_| !has(destination, &backup.id)) else { continue };
        if is_new {
            plan.copy.push(object.clone());
        } else if backup.base.as_deref().is_some_and(|base| !has(&both, base)) {
            plan.orphans.push(object.clone());
        }
    }
    for (marker, base) in markers(source) {
        if all.last().is_none_or(|newest| *base > *newest.id) && find(source, base).is_none() {
            plan.orphans.extend(find(source, marker).cloned());
        }
    }
    let is_due = |(marker, base): &(&str, &str)| reached.contains(base) && is_wanted(base) && !has(destination, marker);
    let mut due: Vec<(&str, &str)> = copied_markers(source).filter(is_due).collect();
    plan.copy = with_markers(std::mem::take(&mut plan.copy), &mut due, source);
    let settled = Vec::from_iter(restorable.iter().copied().filter(|backup| !situation.new.contains(&backup.id)));
    let (ends, expected_ends) = (ends(&settled), ends(&expected));
    let is_needed =
        |segment: Segment| expected_ends.get(&segment.branch).is_some_and(|end| !segment.is_covered_by(end));
    let missing = source.iter().filter(|object| !has(destination, &object.meta.id));
    plan.segments = missing.filter(|object| Segment::of(object).is_some_and(is_needed)).cloned().collect();
    let advanced: BTreeSet<u64> =
        by_branch(&all).filter(|branch| is_advanced(situation, branch)).map(|branch| branch[0].branch).collect();
    let is_covered = |segment: &Segment| ends.get(&segment.branch).is_some_and(|end| segment.is_covered_by(end));
    let segments = destination.iter().filter_map(Segment::of).filter(|segment| advanced.contains(&segment.branch));
    plan.covered =
        segments.filter(|segment| is_covered(segment) && !has(source, &segment.id)).map(|segment| segment.id).collect();
    expire(&mut plan, situation, &all, &unwanted, &advanced);
    plan.expired.extend(abandoned(situation, &all, &advanced));
    CopyPlan { leads, ..plan }
}

/// The markers that go with their backups, each as its id and that of its base. The copy of a replaced target is as old
/// as that target.
fn copied_markers(objects: &[ListedObject]) -> impl Iterator<Item = (&str, &str)> {
    let is_move = |object: &&ListedObject| Marker::of(object).is_some_and(|marker| marker.id.kind == MarkerKind::Moved);
    let moves = objects.iter().filter(is_move);
    markers(objects).chain(moves.filter_map(|object| Some((object.meta.id.as_str(), object.meta.base.as_deref()?))))
}

/// Whether a listing has this object, and it is complete.
pub(super) fn has(objects: &[ListedObject], id: &str) -> bool {
    find(objects, id).is_some_and(|object| object.is_complete)
}

/// The complete objects of both listings, sorted by id.
pub(super) fn merged(source: &[ListedObject], destination: &[ListedObject]) -> Vec<ListedObject> {
    let complete = source.iter().chain(destination).filter(|object| object.is_complete);
    let by_id: BTreeMap<&str, &ListedObject> = complete.map(|object| (object.meta.id.as_str(), object)).collect();
    by_id.into_values().cloned().collect()
}

/// Adds a backup to `reached` if it is a full one, or its base is there.
fn extends<'a>(reached: &mut BTreeSet<&'a str>, backup: &'a ExistingBackup) -> bool {
    backup.base.as_deref().is_none_or(|base| reached.contains(base)) && reached.insert(&backup.id)
}

/// Puts each marker right behind its backup. Those of backups that are there already come first.
fn with_markers(backups: Vec<ListedObject>, due: &mut Vec<(&str, &str)>, source: &[ListedObject]) -> Vec<ListedObject> {
    let object = |(marker, _): (&str, &str)| find(source, marker).cloned();
    let mut ordered: Vec<ListedObject> =
        due.extract_if(.., |(_, base)| !has(&backups, base)).filter_map(object).collect();
    for backup in backups {
        let own: Vec<ListedObject> =
            due.extract_if(.., |(_, base)| *base == backup.meta.id).filter_map(object).collect();
        ordered.push(backup);
        ordered.extend(own);
    }
    ordered
}

/// The backup of each branch that reaches furthest into the Raft log.
fn ends<'a>(backups: &[&'a ExistingBackup]) -> BTreeMap<u64, &'a ExistingBackup> {
    let mut sorted = backups.to_vec();
    sorted.sort_by_key(|backup| backup.index);
    sorted.into_iter().map(|backup| (backup.branch, backup)).collect()
}

pub(super) fn by_branch(backups: &[ExistingBackup]) -> impl Iterator<Item = Vec<ExistingBackup>> {
    let mut branches: BTreeMap<u64, Vec<ExistingBackup>> = BTreeMap::new();
    backups.iter().for_each(|backup| branches.entry(backup.branch).or_default().push(backup.clone()));
    branches.into_values()
}

/// The backups that have expired, and that no retained one needs.
fn unwanted(all: &[ExistingBackup], keep_ms: u64, clock_ms: u64) -> BTreeSet<String> {
    by_branch(all).flat_map(|branch| deletable(&branch, &old(&branch, keep_ms, clock_ms))).collect()
}

/// The backups of one branch that are older than `keep_ms`, both by the later backups and by the wall clock.
fn old(branch: &[ExistingBackup], keep_ms: u64, clock_ms: u64) -> Vec<String> {
    let mut ordered: Vec<&ExistingBackup> = branch.iter().collect();
    ordered.sort_by_key(|backup| backup.order());
    let (mut old, mut age_ms) = (Vec::new(), 0_u64);
    for pair in ordered.windows(2).rev() {
        let pause_ms = pair[1].taken_ms.saturating_sub(pair[0].taken_ms);
        age_ms = age_ms.saturating_add(pause_ms.min(keep_ms.div_ceil(PAUSE_DIVISOR)));
        if age_ms > keep_ms && pair[0].taken_ms.saturating_add(keep_ms) < clock_ms {
            old.push(pair[0].id.clone());
        }
    }
    old
}

/// Whether the source has a backup of this branch, or the remains of one.
pub(super) fn is_of_source(source: &[ListedObject], branch: &[ExistingBackup]) -> bool {
    branch.iter().any(|backup| find(source, &backup.id).is_some())
}

/// Whether the source has handed out a backup that is newer than all that the destination had of this branch.
fn is_advanced(situation: &Situation<'_>, branch: &[ExistingBackup]) -> bool {
    let is_new = |backup: &ExistingBackup| situation.new.contains(&backup.id);
    let known = branch.iter().filter(|backup| is_new(backup) || find(situation.destination, &backup.id).is_some());
    known.max_by_key(|backup| backup.order()).is_some_and(is_new)
}

/// `None` unless the destination has a backup of this branch that is later and newer than all of the source's.
fn lead(situation: &Situation<'_>, branch: &[ExistingBackup]) -> Option<Lead> {
    let in_source = branch.iter().filter(|backup| find(situation.source, &backup.id).is_some());
    let present = branch.iter().filter(|backup| has(situation.destination, &backup.id));
    let last = in_source.max_by_key(|backup| backup.order())?;
    let newest = present.max_by_key(|backup| backup.order())?;
    // The last increment of an expired chain may reach further than the full backup after it.
    if newest.order() <= last.order() || newest.id < last.id {
        return None;
    }
    // A damaged copy counts, so that it is replaced.
    let oldest = branch.iter().find(|backup| find(situation.destination, &backup.id).is_some())?;
    let (mut needed, mut left_out) = (BTreeSet::new(), BTreeSet::new());
    for backup in branch.iter().rev() {
        if backup.id >= oldest.id || needed.contains(&backup.id) {
            needed.extend(&backup.base);
        } else {
            left_out.insert(backup.id.clone());
        }
    }
    Some(Lead { newest: newest.clone(), source_revision: last.revision, left_out })
}

/// Plans to delete the unwanted backups that the destination can spare by itself, whatever the source has. Markers go
/// first.
fn expire(
    plan: &mut CopyPlan,
    situation: &Situation<'_>,
    all: &[ExistingBackup],
    unwanted: &BTreeSet<String>,
    advanced: &BTreeSet<u64>,
) {
    let (requested, mut backups) = (Vec::from_iter(unwanted.iter().cloned()), Vec::new());
    let present = complete_backups(situation.destination, None);
    for branch in by_branch(all).filter(|branch| is_of_source(situation.source, branch)) {
        // Only the markers at the destination count, so its own listing describes the backups.
        let is_own = |backup: &&ExistingBackup| branch.binary_search_by(|own| own.id.cmp(&backup.id)).is_ok();
        let own: Vec<ExistingBackup> = present.iter().filter(is_own).cloned().collect();
        let expired = deletable(&own, &requested);
        if !advanced.contains(&branch[0].branch) {
            plan.held += expired.len();
        } else if !expired.is_empty() {
            // The last increment of the chain before may reach further than the newest full backup. A restore then
            // takes it.
            let ends = tip(&own).into_iter().chain(own.iter().max_by_key(|backup| backup.order()));
            let staying = ends.filter_map(|end| chain(&own, &end.id)).flatten();
            plan.staying.extend(staying.map(|backup| backup.id.clone()).collect::<BTreeSet<_>>());
            backups.extend(expired);
        }
    }
    let going: BTreeSet<&str> = backups.iter().map(String::as_str).collect();
    let of_those = copied_markers(situation.destination).filter(|(_, base)| going.contains(base));
    plan.expired.extend(of_those.map(|(marker, _)| marker.to_owned()));
    plan.expired.extend(backups);
}

/// The remains of old uploads, which no rerun would complete.
fn abandoned(situation: &Situation<'_>, all: &[ExistingBackup], advanced: &BTreeSet<u64>) -> Vec<String> {
    let Some((keep_ms, newest)) = situation.keep_ms.zip(all.last()) else { return Vec::new() };
    let old_ms = newest.taken_ms.min(situation.clock_ms).saturating_sub(keep_ms.max(UNFINISHED_MS_MIN));
    let bases: BTreeSet<&str> = all.iter().filter_map(|backup| backup.base.as_deref()).collect();
    // Remains may not name their branch. Then they could belong to any that has not ended well before them.
    let others = all.iter().filter(|backup| !advanced.contains(&backup.branch));
    let doubtful_ms = others.map(|backup| backup.taken_ms.saturating_add(UNFINISHED_MS_MIN)).max().unwrap_or(0);
    let is_due = |object: &&ListedObject| {
        let id = &object.meta.id;
        let taken_ms = BackupId::parse(id).map(|name| name.taken_ms).or_else(|| Some(SegmentId::parse(id)?.taken_ms));
        let Some(taken_ms) = taken_ms.filter(|taken_ms| *taken_ms < old_ms) else { return false };
        BackupOrigin::of(&object.meta).map_or(taken_ms > doubtful_ms, |origin| advanced.contains(&origin.branch))
    };
    let remains = situation.destination.iter().filter(|object| !object.is_complete).filter(is_due);
    let ids = remains.map(|object| object.meta.id.as_str());
    ids.filter(|id| !bases.contains(id) && !has(situation.source, id)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
