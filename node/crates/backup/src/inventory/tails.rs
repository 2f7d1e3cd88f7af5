//! The tails that a restore can use: one for each branch, after its most advanced backup.

use std::collections::BTreeMap;

use kuorum_state::policy::backup::ExistingBackup;

use crate::history::origin::BackupOrigin;
use crate::history::segments::{LogPoint, SegmentId, Segments};
use crate::target::ListedObject;

#[derive(Clone, Debug)]
pub struct RestorableTail {
    /// The backup that it continues.
    pub base: ExistingBackup,
    /// The pieces up to the first lost one, each as an increment of the one before.
    pub segments: Vec<ExistingBackup>,
    /// The revision that the tail had reached, if a piece is lost.
    pub hole: Option<i64>,
}

impl RestorableTail {
    /// The last restore point.
    pub fn end(&self) -> &ExistingBackup {
        self.segments.last().unwrap_or(&self.base)
    }
}

/// `restorable` is sorted by id. `was_completed` tells a corrupt piece from an unfinished one.
pub(crate) fn tails(
    objects: &[ListedObject],
    restorable: &[ExistingBackup],
    was_completed: &dyn Fn(&str) -> bool,
) -> Vec<RestorableTail> {
    let mut bases: BTreeMap<u64, &ExistingBackup> = BTreeMap::new();
    for backup in restorable {
        let base = bases.entry(backup.branch).or_insert(backup);
        *base = std::cmp::max_by_key(*base, backup, |backup| backup.order());
    }
    let all = Segments::of(objects);
    let corrupt = Vec::from_iter(objects.iter().filter(|object| !object.is_complete && was_completed(&object.meta.id)));
    let tail_after = |base: &ExistingBackup| {
        let start = LogPoint::at_end_of(objects.iter().find(|object| object.meta.id == base.id)?);
        let (found, mut segments) = (all.after(base.branch, start), Vec::<ExistingBackup>::new());
        for segment in found.segments {
            segments.push(segment.as_increment_of(&segments.last().unwrap_or(base).id));
        }
        let end = segments.last().unwrap_or(base);
        let corrupt = corrupt.iter().filter_map(|object| revision_after(object, end, restorable));
        let hole = corrupt.chain(found.stranded.map(|segment| segment.revision)).max();
        (hole.is_some() || !segments.is_empty()).then(|| RestorableTail { base: base.clone(), segments, hole })
    };
    bases.into_values().filter_map(tail_after).collect()
}

/// The revision of a corrupt piece, if it would have continued after `end`.
fn revision_after(segment: &ListedObject, end: &ExistingBackup, restorable: &[ExistingBackup]) -> Option<i64> {
    let name = SegmentId::parse(&segment.meta.id)?;
    // Without its metadata, it belongs to the branch that was backed up last before it.
    let before = || restorable.iter().rfind(|backup| backup.taken_ms <= name.taken_ms).map(|backup| backup.branch);
    let branch = BackupOrigin::of(&segment.meta).map(|origin| origin.branch).or_else(before)?;
    (branch == end.branch && name.revision.0 > end.revision).then_some(name.revision.0)
}
