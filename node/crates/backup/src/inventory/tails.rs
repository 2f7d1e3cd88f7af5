//! The tails that a restore can use: one for each branch, after its most advanced backup.

use std::collections::BTreeMap;

use kuorum_state::policy::backup::ExistingBackup;

use crate::history::origin::BackupOrigin;
use crate::history::segments::{LogPoint, SegmentId, Segments};
use crate::target::ListedObject;

/// The tail segments that a restore can replay after a backup.
#[derive(Clone, Debug)]
pub struct RestorableTail {
    /// The backup that the tail continues.
    pub base: ExistingBackup,
    /// The tail segments up to the first lost one, each as an increment of the one before.
    pub segments: Vec<ExistingBackup>,
    /// The revision that the tail had reached, if a tail segment is lost.
    pub hole: Option<i64>,
}

impl RestorableTail {
    /// Returns the last restore point: the last tail segment, or the backup if there is none.
    pub fn end(&self) -> &ExistingBackup {
        self.segments.last().unwrap_or(&self.base)
    }
}

/// Returns the tail of each branch that has a tail segment after its most advanced backup, or has lost one.
///
/// `restorable` is sorted by id. `was_completed` returns true for the id of an incomplete object that was once
/// complete, and false for an unfinished upload.
pub(crate) fn tails(
    objects: &[ListedObject],
    restorable: &[ExistingBackup],
    was_completed: &dyn Fn(&str) -> bool,
) -> Vec<RestorableTail> {
    let all_segments = Segments::of(objects);
    let lost: Vec<&ListedObject> =
        objects.iter().filter(|object| !object.is_complete && was_completed(&object.meta.id)).collect();

    let mut tails = Vec::new();
    for base in most_advanced_by_branch(restorable).into_values() {
        let Some(base_object) = objects.iter().find(|object| object.meta.id == base.id) else { continue };
        let found = all_segments.after(base.branch, LogPoint::at_end_of(base_object));

        let mut tail = RestorableTail { base: base.clone(), segments: Vec::new(), hole: None };
        for segment in found.segments {
            let increment = segment.as_increment_of(&tail.end().id);
            tail.segments.push(increment);
        }

        // An incomplete segment shows a hole, and so does a complete one that nothing leads to.
        let lost_revision = lost.iter().filter_map(|object| revision_beyond(object, tail.end(), restorable)).max();
        let stranded_revision = found.stranded.map(|segment| segment.revision);
        tail.hole = lost_revision.max(stranded_revision);

        if tail.hole.is_some() || !tail.segments.is_empty() {
            tails.push(tail);
        }
    }
    tails
}

/// Maps the id of each branch to its backup that reaches furthest.
fn most_advanced_by_branch(backups: &[ExistingBackup]) -> BTreeMap<u64, &ExistingBackup> {
    let mut by_branch: BTreeMap<u64, &ExistingBackup> = BTreeMap::new();
    for backup in backups {
        let most_advanced = by_branch.entry(backup.branch).or_insert(backup);
        if backup.order() >= most_advanced.order() {
            *most_advanced = backup;
        }
    }
    by_branch
}

/// Returns the revision of an incomplete tail segment that would have continued the branch of `end` beyond it. Returns
/// `None` for any other object.
fn revision_beyond(object: &ListedObject, end: &ExistingBackup, restorable: &[ExistingBackup]) -> Option<i64> {
    let segment = SegmentId::parse(&object.meta.id)?;
    let branch = match BackupOrigin::of(&object.meta) {
        Some(origin) => origin.branch,
        // Without its metadata, the segment belongs to the branch that was backed up last before it.
        None => restorable.iter().rfind(|backup| backup.taken_ms <= segment.taken_ms)?.branch,
    };

    let revision = segment.revision.0;
    if branch == end.branch && revision > end.revision { Some(revision) } else { None }
}
