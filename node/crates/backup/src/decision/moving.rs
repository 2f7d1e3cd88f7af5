//! Decides when a replaced target gets a marker that names its successor.
//!
//! The marker states one fact: another target has this branch up to this Raft index. It is written once that is true,
//! and counts while its own target reaches less far. So a cluster that returns need not delete it, no clock matters,
//! and it says nothing about the other clusters in the target.

use kuorum_state::policy::backup::ExistingBackup;

use crate::history::Branches;
use crate::history::listing::complete_backups;
use crate::history::moves::moves;
use crate::marker::SuccessorEnd;
use crate::target::{ListedObject, find};

/// The facts about a target that a member has left.
pub(crate) struct Departure<'a> {
    /// The listing of the former target, sorted by id.
    pub(crate) objects: &'a [ListedObject],
    /// The most advanced backup or tail segment in the present target.
    pub(crate) newest: &'a ExistingBackup,
    /// True if `newest` was surely written after the change of targets. An earlier object may be in both as a copy.
    pub(crate) is_after_change: bool,
}

/// The next step for the marker in a former target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Marking {
    /// The marker is due. It belongs to the backup `base`, and is deleted with it.
    Write { base: String },
    /// The present target is not ahead yet.
    Wait,
    /// The former target has a marker, or has no backup of this branch, or is the present target under another name.
    Needless,
}

impl Departure<'_> {
    /// Decides whether the former target gets a marker now that points to the present target.
    pub(crate) fn decide(&self) -> Marking {
        let branch = self.newest.branch;
        let Some(last_backup) = complete_backups(self.objects, Some(branch)).pop() else {
            return Marking::Needless;
        };

        let branches = Branches::of(self.objects, Some(branch));
        let known_moves = moves(self.objects, &branches);
        let is_marked = known_moves.iter().any(|moved| self.has_complete(&moved.marker.to_string()));
        if is_marked {
            return Marking::Needless;
        }

        if SuccessorEnd::at(self.newest).is_ahead_of(&branches) {
            return Marking::Write { base: last_backup.id };
        }

        let is_present_target = self.is_after_change && self.has_complete(&self.newest.id);
        if is_present_target { Marking::Needless } else { Marking::Wait }
    }

    /// Returns true if the former target has a complete object with this id.
    fn has_complete(&self, id: &str) -> bool {
        find(self.objects, id).is_some_and(|object| object.is_complete)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;
    use kuorum_store::mvcc::revision::Revision;

    use super::*;
    use crate::marker::{MarkerId, MarkerKind};
    use crate::restore::tests::{name, object};
    use crate::{FlagStyle, RestorePoint, RestoreRequest, highest_revision, inventory_of, route_in};

    /// The index is its revision and its minute too.
    fn full(branch: u64, index: u64) -> ListedObject {
        let mut full = object(&name(index, index.cast_signed(), BackupKind::Full), None);
        full.meta.raft_index = index;
        full.meta.format = format!("etcd-snapshot+h{branch:x}");
        full
    }

    fn marker(branch: u64, index: u64) -> ListedObject {
        let id = MarkerId { at_ms: index * 60_000, revision: Revision(index.cast_signed()), kind: MarkerKind::Moved };
        let mut marker = object(&id.to_string(), Some(&full(branch, 10).meta.id));
        marker.meta.format = format!("json{}", SuccessorEnd { branch, index });
        marker
    }

    #[test]
    fn a_target_is_marked_once_and_only_if_another_is_ahead() {
        let newest = &complete_backups(&[full(1, 20)], None)[0];
        let check = |objects: &[ListedObject]| Departure { objects, newest, is_after_change: true }.decide();
        let write = |index| Marking::Write { base: full(1, index).meta.id };
        assert_eq!(check(&[full(1, 10)]), write(10));
        assert_eq!(check(&[full(1, 10), full(2, 30), marker(2, 40)]), write(10));
        assert_eq!(check(&[full(1, 10), marker(1, 12), full(1, 15)]), write(15));
        assert_eq!(check(&[full(1, 10), ListedObject { is_complete: false, ..marker(1, 12) }]), write(10));
        assert_eq!(check(&[full(1, 10), marker(1, 12)]), Marking::Needless);
        assert_eq!(check(&[full(2, 10)]), Marking::Needless);
        assert_eq!(check(&[full(1, 30)]), Marking::Wait);
        assert_eq!(check(&[full(1, 20)]), Marking::Needless);
        assert_eq!(Departure { objects: &[full(1, 20)], newest, is_after_change: false }.decide(), Marking::Wait);
    }

    #[test]
    fn a_marker_stops_only_a_restore_of_what_its_target_lacks() {
        let refusal = |objects: &[ListedObject], point, cluster| {
            let request = RestoreRequest { point, cluster: Some(cluster), flag_style: FlagStyle::Restore };
            route_in(&inventory_of(objects, request.cluster), request).err().map(|refusal| refusal.text)
        };
        let objects = [full(1, 10), full(2, 11), marker(1, 20)];
        assert!(refusal(&objects, RestorePoint::Newest, 1).unwrap().ends_with("add --restore-revision 10"));
        for later in [RestorePoint::Revision(Revision(15)), RestorePoint::Time(900_000)] {
            assert!(refusal(&objects, later, 1).unwrap().contains("left this target"));
        }
        assert_eq!(refusal(&objects, RestorePoint::Revision(Revision(10)), 1), None);
        assert_eq!(refusal(&objects, RestorePoint::Time(600_000), 1), None);
        assert_eq!(refusal(&objects, RestorePoint::Newest, 2), None);
        assert_eq!(refusal(&[full(1, 10), marker(1, 20), full(1, 21)], RestorePoint::Newest, 1), None);
        assert_eq!(highest_revision(&objects), 20);
    }
}
