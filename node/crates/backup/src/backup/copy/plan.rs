//! Decides what a copy brings to the destination, and what it deletes there. Nothing here does I/O.
//!
//! A copy keeps no state between runs, so it has no clock that it could trust. A backup's age is therefore read from the later
//! backups of its history: it is the sum of the pauses between them.
//!
//! ```text
//!   --keep 8h     taken at   01:00   02:00   03:00   a year later
//!                 age        4 h     3 h     2 h     0
//! ```
//!
//! So a wrong clock costs a part of the retention at most, and a history without new backups does not age. Ages are taken from
//! both listings together. They only rise, so a backup that was deleted is not copied again.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_policy::backup_id::BackupId;
use kuorum_state::policy::backup::{ExistingBackup, deletable};

use crate::backup::restore::{complete_backups, markers};
use crate::backup::tail::pieces::{Piece, PieceId};
use crate::backup::target::{ListedObject, find};

/// A pause between two backups counts as at most one part in this many of the retention.
const PAUSE_DIVISOR: u64 = 4;
/// The minimum age at which the remains of an upload are removed.
const UNFINISHED_MS_MIN: u64 = 86_400_000;

/// Both listings are sorted by id, and have each id once.
pub(super) struct Situation<'a> {
    pub(super) source: &'a [ListedObject],
    pub(super) destination: &'a [ListedObject],
    pub(super) keep_ms: Option<u64>,
    /// The wall clock. It can only put off a deletion.
    pub(super) clock_ms: u64,
}

#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct CopyPlan {
    /// The backups and markers to copy, each after its base.
    pub(super) copy: Vec<ListedObject>,
    /// The pieces to copy afterwards.
    pub(super) pieces: Vec<ListedObject>,
    /// The source's increments whose base is complete on neither side.
    pub(super) orphans: Vec<ListedObject>,
    /// The destination's expired objects, each before its base.
    pub(super) expired: Vec<String>,
    /// The destination's pieces that a backup there covers.
    pub(super) covered: Vec<String>,
}

pub(super) fn plan(situation: &Situation<'_>) -> CopyPlan {
    let Situation { source, destination, .. } = *situation;
    let both = merged(source, destination);
    let (all, present) = (complete_backups(&both, None), complete_backups(destination, None));
    let unwanted = situation.keep_ms.map_or_else(BTreeSet::new, |keep_ms| unwanted(&all, keep_ms, situation.clock_ms));
    let mut plan = CopyPlan::default();
    // The backups that the destination can restore, now and after the copy.
    let mut reached: BTreeSet<&str> = BTreeSet::new();
    let restorable: Vec<&ExistingBackup> = present.iter().filter(|backup| extends(&mut reached, backup)).collect();
    let mut expected = restorable.clone();
    for backup in all.iter().filter(|backup| !unwanted.contains(&backup.id)) {
        let is_new = !reached.contains(backup.id.as_str()) && extends(&mut reached, backup);
        expected.extend(is_new.then_some(backup));
        let Some(object) = find(source, &backup.id).filter(|_| !has(destination, &backup.id)) else { continue };
        if is_new {
            plan.copy.push(object.clone());
        } else if backup.base.as_deref().is_some_and(|base| !has(&both, base)) {
            plan.orphans.push(object.clone());
        }
    }
    let is_due = |(marker, base): &(&str, &str)| {
        reached.contains(base) && !unwanted.contains(*base) && !has(destination, marker)
    };
    let mut due: Vec<(&str, &str)> = markers(source).filter(is_due).collect();
    plan.copy = with_markers(std::mem::take(&mut plan.copy), &mut due, source);
    let (ends, expected_ends) = (ends(&restorable), ends(&expected));
    let is_needed = |piece: Piece| expected_ends.get(&piece.history).is_some_and(|end| !piece.is_covered_by(end));
    let missing = source.iter().filter(|object| !has(destination, &object.meta.id));
    plan.pieces = missing.filter(|object| Piece::of(object).is_some_and(is_needed)).cloned().collect();
    let is_covered = |piece: &Piece| ends.get(&piece.history).is_some_and(|end| piece.is_covered_by(end));
    plan.covered = destination.iter().filter_map(Piece::of).filter(is_covered).map(|piece| piece.id).collect();
    plan.expired = expired(destination, &present, &unwanted);
    plan.expired.extend(abandoned(situation, &all));
    plan
}

/// Whether a listing has this object, and it is complete.
pub(super) fn has(objects: &[ListedObject], id: &str) -> bool {
    find(objects, id).is_some_and(|object| object.is_complete)
}

/// The complete objects of both listings, sorted by id.
fn merged(source: &[ListedObject], destination: &[ListedObject]) -> Vec<ListedObject> {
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

/// The backup of each history that reaches furthest into the Raft log.
fn ends<'a>(backups: &[&'a ExistingBackup]) -> BTreeMap<u64, &'a ExistingBackup> {
    let mut sorted = backups.to_vec();
    sorted.sort_by_key(|backup| backup.index);
    sorted.into_iter().map(|backup| (backup.history, backup)).collect()
}

fn by_history(backups: &[ExistingBackup]) -> impl Iterator<Item = Vec<ExistingBackup>> {
    let mut histories: BTreeMap<u64, Vec<ExistingBackup>> = BTreeMap::new();
    backups.iter().for_each(|backup| histories.entry(backup.history).or_default().push(backup.clone()));
    histories.into_values()
}

/// The backups that have expired, and that no retained one needs.
fn unwanted(all: &[ExistingBackup], keep_ms: u64, clock_ms: u64) -> BTreeSet<String> {
    by_history(all).flat_map(|history| deletable(&history, &old(&history, keep_ms, clock_ms))).collect()
}

/// The backups of one history that are older than `keep_ms`, both by the later backups and by the wall clock.
fn old(history: &[ExistingBackup], keep_ms: u64, clock_ms: u64) -> Vec<String> {
    let mut ordered: Vec<&ExistingBackup> = history.iter().collect();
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

/// The unwanted backups that the destination can spare by itself, whatever the source has. Their markers come first.
fn expired(destination: &[ListedObject], present: &[ExistingBackup], unwanted: &BTreeSet<String>) -> Vec<String> {
    let requested: Vec<String> = unwanted.iter().cloned().collect();
    let backups: Vec<String> = by_history(present).flat_map(|history| deletable(&history, &requested)).collect();
    let going: BTreeSet<&str> = backups.iter().map(String::as_str).collect();
    let of_those = markers(destination).filter(|(_, base)| going.contains(base));
    let markers: Vec<String> = of_those.map(|(marker, _)| marker.to_owned()).collect();
    [markers, backups].concat()
}

/// The remains of old uploads, which no rerun would complete.
fn abandoned(situation: &Situation<'_>, all: &[ExistingBackup]) -> Vec<String> {
    let Some((keep_ms, newest)) = situation.keep_ms.zip(all.last()) else { return Vec::new() };
    let old_ms = newest.taken_ms.min(situation.clock_ms).saturating_sub(keep_ms.max(UNFINISHED_MS_MIN));
    let bases: BTreeSet<&str> = all.iter().filter_map(|backup| backup.base.as_deref()).collect();
    let is_old = |id: &str| {
        let taken_ms = BackupId::parse(id).map(|name| name.taken_ms).or_else(|| Some(PieceId::parse(id)?.taken_ms));
        taken_ms.is_some_and(|taken_ms| taken_ms < old_ms)
    };
    let ids = situation.destination.iter().filter(|object| !object.is_complete).map(|object| object.meta.id.as_str());
    ids.filter(|id| is_old(id) && !bases.contains(id) && !has(situation.source, id)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
