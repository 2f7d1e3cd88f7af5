//! The minimum and maximum of each field over many keys, for a transaction's compares on a range.
//!
//! Leaves and inner nodes compute them on the first call, and cache them until one of their keys changes. So a compare on a
//! million keys costs a walk along the edges of the range. Requests without such compares pay nothing.

use super::KeyState;
use crate::mvcc::revision::{ChangeId, Revision};

/// The minimum and maximum of each field. The values may come from different keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extremes {
    pub least: KeyState,
    pub greatest: KeyState,
}

impl Extremes {
    /// Merges two sets of bounds.
    pub fn and(self, others: Extremes) -> Extremes {
        Extremes {
            least: each(&self.least, &others.least, i64::min, u32::min),
            greatest: each(&self.greatest, &others.greatest, i64::max, u32::max),
        }
    }

    pub(super) fn of_all(parts: impl Iterator<Item = Extremes>) -> Option<Extremes> {
        parts.reduce(Extremes::and)
    }
}

impl From<KeyState> for Extremes {
    fn from(state: KeyState) -> Extremes {
        Extremes { least: state, greatest: state }
    }
}

fn each(a: &KeyState, b: &KeyState, number: fn(i64, i64) -> i64, size: fn(u32, u32) -> u32) -> KeyState {
    let revision = |a: Revision, b: Revision| Revision(number(a.0, b.0));
    KeyState {
        modified: ChangeId {
            main: revision(a.modified.main, b.modified.main),
            sub: size(a.modified.sub, b.modified.sub),
        },
        created: revision(a.created, b.created),
        version: number(a.version, b.version),
        lease: number(a.lease, b.lease),
        row_bytes: size(a.row_bytes, b.row_bytes),
    }
}
