//! Decides which objects have expired at the destination of a copy. Nothing here does I/O.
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
//! Throughout, `all` is the complete backups of both sides, sorted by id. `advanced` is the ids of the branches of
//! which this run has got a newer backup from the source.

use std::collections::BTreeSet;

use kuorum_policy::backup_id::BackupId;
use kuorum_state::policy::backup::{ExistingBackup, chain, deletable, tip};

use super::{Situation, by_branch, copied_markers, has_complete, is_branch_in_source};
use crate::history::listing::complete_backups;
use crate::history::origin::BackupOrigin;
use crate::history::segments::SegmentId;
use crate::target::UNFINISHED_MS_MIN;

/// A pause between two backups counts as at most one part in this many of the retention.
const PAUSE_DIVISOR: u64 = 4;

/// The deletions of a plan. [`CopyPlan`](super::CopyPlan) describes the fields.
#[derive(Default)]
pub(super) struct Expiry {
    pub(super) expired: Vec<String>,
    pub(super) staying: Vec<String>,
    pub(super) held: usize,
}

/// Returns the ids of the backups, on either side, that have expired and that no retained backup needs.
pub(super) fn unwanted_backups(situation: &Situation<'_>, all: &[ExistingBackup]) -> BTreeSet<String> {
    let Some(keep_ms) = situation.keep_ms else { return BTreeSet::new() };

    let mut unwanted = BTreeSet::new();
    for branch in by_branch(all) {
        let old = older_than_retention(&branch, keep_ms, situation.clock_ms);
        unwanted.extend(deletable(&branch, &old));
    }
    unwanted
}

/// Returns the ids of one branch's backups that are older than `keep_ms`, both by the later backups and by the wall
/// clock.
fn older_than_retention(branch: &[ExistingBackup], keep_ms: u64, clock_ms: u64) -> Vec<String> {
    let mut ordered: Vec<&ExistingBackup> = branch.iter().collect();
    ordered.sort_by_key(|backup| backup.order());

    let pause_ms_max = keep_ms.div_ceil(PAUSE_DIVISOR);
    let mut old = Vec::new();
    let mut age_ms = 0_u64;
    for pair in ordered.windows(2).rev() {
        let backup = pair[0];
        let next = pair[1];
        let pause_ms = next.taken_ms.saturating_sub(backup.taken_ms);
        age_ms = age_ms.saturating_add(pause_ms.min(pause_ms_max));

        let is_old_by_clock = backup.taken_ms.saturating_add(keep_ms) < clock_ms;
        if age_ms > keep_ms && is_old_by_clock {
            old.push(backup.id.clone());
        }
    }
    old
}

/// Plans to delete the `unwanted` backups that the destination can spare, whatever the source has. Their markers are
/// deleted before them, and abandoned uploads after them.
pub(super) fn expiry(
    situation: &Situation<'_>,
    all: &[ExistingBackup],
    unwanted: &BTreeSet<String>,
    advanced: &BTreeSet<u64>,
) -> Expiry {
    let requested: Vec<String> = unwanted.iter().cloned().collect();
    // Only the markers at the destination count, so its own listing describes the backups.
    let at_destination = complete_backups(situation.destination, None);

    let mut expiry = Expiry::default();
    let mut expired_backups = Vec::new();
    for branch in by_branch(all).filter(|branch| is_branch_in_source(situation.source, branch)) {
        let is_in_branch = |id: &String| branch.binary_search_by(|backup| backup.id.cmp(id)).is_ok();
        let copies: Vec<ExistingBackup> =
            at_destination.iter().filter(|copy| is_in_branch(&copy.id)).cloned().collect();

        let expired = deletable(&copies, &requested);
        if !advanced.contains(&branch[0].branch) {
            expiry.held += expired.len();
        } else if !expired.is_empty() {
            assert_safe_to_delete(&copies, &expired, unwanted);
            expiry.staying.extend(newest_chains(&copies));
            expired_backups.extend(expired);
        }
    }

    let expired_ids: BTreeSet<&str> = expired_backups.iter().map(String::as_str).collect();
    for (marker, base) in copied_markers(situation.destination) {
        if expired_ids.contains(base) {
            expiry.expired.push(marker.to_owned());
        }
    }
    expiry.expired.extend(expired_backups);
    expiry.expired.extend(abandoned_uploads(situation, all, advanced));
    expiry
}

/// Panics unless each of `expired` is past the retention, and the other `copies` of its branch do not need it.
fn assert_safe_to_delete(copies: &[ExistingBackup], expired: &[String], unwanted: &BTreeSet<String>) {
    let expired: BTreeSet<&String> = expired.iter().collect();
    for id in &expired {
        assert!(unwanted.contains(*id), "backup {id} would be deleted within the retention");
    }

    if let Some(tip) = tip(copies) {
        assert!(!expired.contains(&tip.id), "backup {} would be deleted, but it ends the newest chain", tip.id);
    }

    for copy in copies.iter().filter(|copy| !expired.contains(&copy.id)) {
        // A faulty target may list a base that is not older than its increment. No chain has such a link.
        if let Some(base) = &copy.base
            && *base < copy.id
        {
            assert!(!expired.contains(base), "backup {base} would be deleted, but {} stays and needs it", copy.id);
        }
    }
}

/// Returns the ids in the chain of a branch's newest full backup, and in the chain that a restore would take.
fn newest_chains(branch: &[ExistingBackup]) -> BTreeSet<String> {
    // The two differ if the last increment of the chain before reaches further than the newest full backup.
    let furthest = branch.iter().max_by_key(|backup| backup.order());

    let mut ids = BTreeSet::new();
    for end in [tip(branch), furthest].into_iter().flatten() {
        for backup in chain(branch, &end.id).unwrap_or_default() {
            ids.insert(backup.id.clone());
        }
    }
    ids
}

/// Returns the ids of the destination's old incomplete objects that no backup needs, and that no run would complete.
fn abandoned_uploads(situation: &Situation<'_>, all: &[ExistingBackup], advanced: &BTreeSet<u64>) -> Vec<String> {
    let Some(keep_ms) = situation.keep_ms else { return Vec::new() };
    let Some(newest) = all.last() else { return Vec::new() };
    let now_ms = newest.taken_ms.min(situation.clock_ms);
    let old_before_ms = now_ms.saturating_sub(keep_ms.max(UNFINISHED_MS_MIN));

    // An incomplete object may not name its branch. Then it could belong to any that has not ended well before it.
    let of_other_branches = all.iter().filter(|backup| !advanced.contains(&backup.branch));
    let others_end_ms =
        of_other_branches.map(|backup| backup.taken_ms.saturating_add(UNFINISHED_MS_MIN)).max().unwrap_or(0);

    let bases: BTreeSet<&str> = all.iter().filter_map(|backup| backup.base.as_deref()).collect();
    let mut abandoned = Vec::new();
    for object in situation.destination.iter().filter(|object| !object.is_complete) {
        let id = object.meta.id.as_str();
        let Some(taken_ms) = time_in_id(id) else { continue };

        let is_in_advanced_branch = match BackupOrigin::of(&object.meta) {
            Some(origin) => advanced.contains(&origin.branch),
            None => taken_ms > others_end_ms,
        };
        let is_needed = bases.contains(id) || has_complete(situation.source, id);
        if taken_ms < old_before_ms && is_in_advanced_branch && !is_needed {
            abandoned.push(id.to_owned());
        }
    }
    abandoned
}

/// Returns the time in the id of a backup, a verification marker or a tail segment. Returns `None` for any other id.
fn time_in_id(id: &str) -> Option<u64> {
    match BackupId::parse(id) {
        Some(backup) => Some(backup.taken_ms),
        None => SegmentId::parse(id).map(|segment| segment.taken_ms),
    }
}
