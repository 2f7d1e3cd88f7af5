//! Works out how far a restore gets in the source's branches, and what stops it. Nothing here does I/O.

use std::collections::BTreeSet;

use kuorum_state::policy::backup::ExistingBackup;

use super::NewestCopy;
use super::plan::{by_branch, has_complete, is_branch_in_source, merged};
use crate::history::listing::complete_backups;
use crate::history::segments::SegmentId;
use crate::inventory::Inventory;
use crate::target::ListedObject;

/// The listings of both sides, for questions about a restore of the destination.
pub(super) struct Reach<'a> {
    source: &'a [ListedObject],
    destination: &'a [ListedObject],
    /// The ids of the backups, on either side, that belong to a branch of the source.
    of_source_branches: BTreeSet<String>,
}

/// A place in a tail where neither side has the next tail segment.
pub(super) struct Hole {
    /// The last restore point before the hole.
    pub(super) end: ExistingBackup,
    /// The revision that the tail had reached.
    pub(super) revision: i64,
    /// False if only the destination still has tail segments after the hole.
    pub(super) is_in_source: bool,
}

/// A backup that the destination has lost, and that the source can't replace.
pub(super) struct Loss {
    pub(super) id: String,
    /// Its id, and whether it is missing or corrupt.
    pub(super) text: String,
    /// The number of backups that build on it.
    pub(super) dependents: usize,
    /// True if one of those backups belongs to a branch of the source.
    pub(super) affects_source_branch: bool,
}

impl<'a> Reach<'a> {
    /// Finds the branches of the source in two listings, which are sorted by id.
    pub(super) fn new(source: &'a [ListedObject], destination: &'a [ListedObject]) -> Self {
        let all = complete_backups(&merged(source, destination), None);

        let mut of_source_branches = BTreeSet::new();
        for branch in by_branch(&all) {
            if is_branch_in_source(source, &branch) {
                of_source_branches.extend(branch.into_iter().map(|backup| backup.id));
            }
        }
        Self { source, destination, of_source_branches }
    }

    /// Returns the last point that a restore of the destination reaches in the source's branches, or `None` if it can
    /// restore none of them. Of several branches, the one that was backed up last counts.
    pub(super) fn newest(&self, destination: &Inventory) -> Option<NewestCopy> {
        let mut restorable = Vec::new();
        for item in &destination.items {
            if item.fault.is_none() && self.of_source_branches.contains(&item.backup.id) {
                restorable.push(item.backup.clone());
            }
        }

        let mut branch_ends = Vec::new();
        for branch in by_branch(&restorable) {
            let Some(last) = branch.iter().max_by_key(|backup| backup.order()) else { continue };
            let end = match destination.tails.iter().find(|tail| tail.base.id == last.id) {
                Some(tail) => tail.end(),
                None => last,
            };
            branch_ends.push(NewestCopy { revision: end.revision, taken_ms: end.taken_ms });
        }
        branch_ends.into_iter().max_by_key(|end| end.taken_ms)
    }

    /// Returns the holes in the tails of the source's branches. `was_completed` returns true for the id of an unusable
    /// tail segment in the source that was once complete, and false for an unfinished upload.
    pub(super) fn holes(&self, was_completed: &dyn Fn(&str) -> bool) -> Vec<Hole> {
        let mut both = merged(self.source, self.destination);
        // An unusable tail segment still shows how far the tail had reached.
        for object in self.source {
            if !object.is_complete && !has_complete(self.destination, &object.meta.id) {
                both.push(object.clone());
            }
        }

        let mut holes = Vec::new();
        for tail in Inventory::new(&both, None, was_completed).tails {
            if let Some(revision) = tail.hole
                && self.of_source_branches.contains(&tail.base.id)
            {
                let mut source_segments = self.source.iter().filter_map(|object| SegmentId::parse(&object.meta.id));
                let is_in_source = source_segments.any(|segment| segment.revision.0 == revision);
                holes.push(Hole { end: tail.end().clone(), revision, is_in_source });
            }
        }
        holes
    }

    /// Returns the backups that the destination has lost, and of which the source has no complete original.
    pub(super) fn losses(&self, destination: &Inventory) -> Vec<Loss> {
        let mut losses = Vec::new();
        // Only a lost backup has no branch.
        for lost in destination.items.iter().filter(|item| item.branch.is_none()) {
            let Some(fault) = &lost.fault else { continue };
            if has_complete(self.source, &lost.backup.id) {
                continue;
            }

            // A backup inherits the fault of its base.
            let dependents: Vec<_> =
                destination.items.iter().filter(|item| item.branch.is_some() && item.fault == lost.fault).collect();
            losses.push(Loss {
                id: lost.backup.id.clone(),
                text: fault.to_string(),
                dependents: dependents.len(),
                affects_source_branch: dependents.iter().any(|item| self.of_source_branches.contains(&item.backup.id)),
            });
        }
        losses
    }
}
