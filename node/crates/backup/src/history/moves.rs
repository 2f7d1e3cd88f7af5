//! The branches whose newer backups are in another target.
//!
//! A marker says how far the other target reaches. It counts while its own target reaches less far.

use std::fmt;

use kuorum_base::clock::date;

use super::Branches;
use crate::marker::{MarkerId, MarkerKind, SuccessorEnd};
use crate::target::ListedObject;

/// A notice in a target that a cluster's newer backups are in another target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    pub(crate) marker: MarkerId,
    pub(crate) end: SuccessorEnd,
    cluster: u64,
    /// `None` until the marker is downloaded, and if that fails.
    pub(crate) place: Option<String>,
}

/// Finds out whether this target is outdated: returns a move for each line of backups (branch) that has continued to a
/// higher Raft index in another target. A marker counts even if its content is corrupt, since its listed metadata has
/// the branch and the index.
pub(crate) fn moves(objects: &[ListedObject], branches: &Branches) -> Vec<Move> {
    let mut moves: Vec<Move> = objects.iter().filter_map(Move::of).collect();
    moves.retain(|moved| moved.end.is_ahead_of(branches));

    // Keep the marker of each branch that reaches furthest.
    moves.sort_by_key(|moved| (moved.end.branch, moved.end.index, moved.marker.at_ms));
    moves.reverse();
    moves.dedup_by_key(|moved| moved.end.branch);
    moves
}

impl SuccessorEnd {
    /// Returns true if the new target has later entries of the same Raft log than the target with `branches`.
    pub(crate) fn is_ahead_of(self, branches: &Branches) -> bool {
        branches.get(self.branch).is_some_and(|own| own.newest.index < self.index)
    }
}

impl Move {
    /// Reads a move from a listed object. Returns `None` if the object is not the marker of a move.
    fn of(object: &ListedObject) -> Option<Self> {
        let marker = MarkerId::parse(&object.meta.id).filter(|id| id.kind == MarkerKind::Moved)?;
        let end = SuccessorEnd::in_format(&object.meta.format)?;
        Some(Self { marker, end, cluster: object.meta.cluster, place: None })
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {:x} left this target by {}, ", self.cluster, date::text(self.marker.at_ms))?;
        match &self.place {
            Some(place) => write!(f, "and its newer backups went to {place}"),
            None => {
                write!(f, "and its newer backups went to another target (its name in {} can't be read)", self.marker)
            }
        }
    }
}
