//! The minimum and maximum of each field over many keys, for a transaction's compares on a range.
//!
//! Leaves and inner nodes compute them on the first call, and cache them until one of their keys changes. So a compare
//! on a million keys costs a walk along the edges of the range. Requests without such compares pay nothing.

use super::KeyState;
use crate::mvcc::revision::{ChangeId, Revision};

/// The minimum and maximum of each field. The values may come from different keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FieldBounds {
    pub min: KeyState,
    pub max: KeyState,
}

impl FieldBounds {
    pub(crate) fn merge(self, others: Self) -> Self {
        Self {
            min: combine_fields(&self.min, &others.min, i64::min, u32::min),
            max: combine_fields(&self.max, &others.max, i64::max, u32::max),
        }
    }
}

impl From<KeyState> for FieldBounds {
    fn from(state: KeyState) -> Self {
        Self { min: state, max: state }
    }
}

fn combine_fields(a: &KeyState, b: &KeyState, number: fn(i64, i64) -> i64, size: fn(u32, u32) -> u32) -> KeyState {
    let revision = |a: Revision, b: Revision| Revision(number(a.0, b.0));
    let main = revision(a.modified.main, b.modified.main);
    KeyState {
        modified: ChangeId { main, sub: size(a.modified.sub, b.modified.sub) },
        created: revision(a.created, b.created),
        version: number(a.version, b.version),
        lease: number(a.lease, b.lease),
        record_bytes: size(a.record_bytes, b.record_bytes),
    }
}
