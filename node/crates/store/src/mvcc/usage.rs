//! The space that keys take, as clients count it.

use std::collections::BTreeSet;
use std::iter::Sum;
use std::ops::{Add, AddAssign, SubAssign};

use crate::mvcc::key_range::KeyRange;
use crate::mvcc::key_ranges::KeyRanges;

/// A number of keys, and the bytes of these keys and their current values together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub keys: u64,
    pub bytes: u64,
}

impl Usage {
    /// The usage of the keys that are in any of these ranges. `usage_in` gets parts that do not overlap. Single keys
    /// stay single.
    pub(super) fn of_union(ranges: &[KeyRange<'_>], usage_in: impl Fn(KeyRange<'_>) -> Self) -> Self {
        let (mut spans, mut keys) = (KeyRanges::default(), BTreeSet::new());
        for range in ranges {
            match *range {
                KeyRange::One(key) => keys.extend([key]),
                KeyRange::Span(..) | KeyRange::From(_) => spans.insert(*range),
            }
        }
        let keys = keys.into_iter().filter(|key| !spans.contains(key));
        keys.map(|key| usage_in(KeyRange::One(key))).chain(spans.iter().map(&usage_in)).sum()
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Self) {
        *self = Self { keys: self.keys - other.keys, bytes: self.bytes - other.bytes };
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Self::add)
    }
}
