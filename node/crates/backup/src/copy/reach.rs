//! Works out how far a restore gets in the source's branches, and what stops it. Nothing here does I/O.

use std::collections::BTreeSet;

use kuorum_state::policy::backup::ExistingBackup;

use super::NewestCopy;
use super::plan::{by_branch, has, is_of_source, merged};
use crate::inventory::{Inventory, InventoryItem};
use crate::restore::complete_backups;
use crate::tail::RestorableTail;
use crate::tail::segments::SegmentId;
use crate::target::ListedObject;

pub(super) struct Reach<'a> {
    source: &'a [ListedObject],
    destination: &'a [ListedObject],
    /// The backups on both sides that belong to a branch of the source.
    own: BTreeSet<String>,
}

/// A piece of a tail that neither side has.
pub(super) struct Hole {
    /// The last restore point before it.
    pub(super) end: ExistingBackup,
    /// The revision that the tail had reached.
    pub(super) revision: i64,
    /// False if only the destination still has pieces behind it.
    pub(super) is_in_source: bool,
}

/// A backup that the destination has lost, and that the source can't replace.
pub(super) struct Loss {
    pub(super) id: String,
    /// Its id, and whether it is missing or damaged.
    pub(super) text: String,
    /// The number of backups that build on it.
    pub(super) dependents: usize,
    /// Whether those belong to a branch of the source.
    pub(super) is_own: bool,
}

impl<'a> Reach<'a> {
    pub(super) fn new(source: &'a [ListedObject], destination: &'a [ListedObject]) -> Self {
        let all = complete_backups(&merged(source, destination), None);
        let own = by_branch(&all).filter(|branch| is_of_source(source, branch)).flatten().map(|backup| backup.id);
        Self { source, destination, own: own.collect() }
    }

    /// The last point that a restore of the destination reaches. Of several branches, the one that was backed up last
    /// counts.
    pub(super) fn newest(&self, destination: &Inventory) -> Option<NewestCopy> {
        let own = destination.items.iter().filter(|item| item.fault.is_none() && self.own.contains(&item.backup.id));
        let restorable: Vec<ExistingBackup> = own.map(|item| item.backup.clone()).collect();
        let ends = by_branch(&restorable).filter_map(|branch| {
            let last = branch.iter().max_by_key(|backup| backup.order())?;
            let tail = destination.tails.iter().find(|tail| tail.base.id == last.id);
            let end = tail.map_or(last, RestorableTail::end);
            Some(NewestCopy { revision: end.revision, taken_ms: end.taken_ms })
        });
        ends.max_by_key(|end| end.taken_ms)
    }

    /// `is_corrupt` tells a corrupt piece in the source from an unfinished one.
    pub(super) fn holes(&self, is_corrupt: &dyn Fn(&str) -> bool) -> Vec<Hole> {
        let mut both = merged(self.source, self.destination);
        let is_lost = |object: &&ListedObject| !object.is_complete && !has(self.destination, &object.meta.id);
        both.extend(self.source.iter().filter(is_lost).cloned());
        let hole = |tail: &RestorableTail| {
            let revision = tail.hole.filter(|_| self.own.contains(&tail.base.id))?;
            let mut segments = self.source.iter().filter_map(|object| SegmentId::parse(&object.meta.id));
            let is_in_source = segments.any(|segment| segment.revision.0 == revision);
            Some(Hole { end: tail.end().clone(), revision, is_in_source })
        };
        Inventory::new(&both, None, is_corrupt).tails.iter().filter_map(hole).collect()
    }

    pub(super) fn losses(&self, destination: &Inventory) -> Vec<Loss> {
        let loss = |lost: &InventoryItem| {
            let (id, fault) = (&lost.backup.id, lost.fault.as_ref()?);
            let broken = destination.items.iter().filter(|item| item.branch.is_some() && item.fault == lost.fault);
            let is_own = broken.clone().any(|item| self.own.contains(&item.backup.id));
            Some(Loss { id: id.clone(), text: fault.to_string(), dependents: broken.count(), is_own })
        };
        let lost = destination.items.iter().filter(|item| item.branch.is_none());
        lost.filter(|item| !has(self.source, &item.backup.id)).filter_map(loss).collect()
    }
}
