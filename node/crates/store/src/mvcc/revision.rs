//! Revisions, the store's logical clock.

use std::fmt;

use crate::storage::CorruptValue;
use crate::storage::values::VersionName;

/// A main revision. It grows by exactly one with every applied request that wrote.
///
/// An empty store is at revision 1, and the first write makes revision 2, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Revision(pub i64);

impl Revision {
    /// The revision of an empty store.
    pub const INITIAL: Self = Self(1);
    /// The highest revision that a restored store may begin at. A million writes a second then last for 200,000 years.
    pub const RESTORED_MAX: Self = Self(i64::MAX / 4);
    /// Clients' writes are refused from this revision on. Leases still expire, and each needs a revision.
    pub const LAST_FOR_WRITES: Self = Self(i64::MAX - (1 << 32));

    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One change. It has the main revision of its request, and its index among the changes of that request, from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct ChangeId {
    pub main: Revision,
    pub sub: u32,
}

impl ChangeId {
    /// An id at or after every change of this revision.
    pub fn end_of(main: Revision) -> Self {
        Self { main, sub: u32::MAX }
    }

    /// The version of `key` that this change wrote.
    pub(crate) fn of(self, key: &[u8]) -> VersionName<'_> {
        VersionName { key, revision: self.main.0, sub: self.sub }
    }

    pub(crate) fn of_corrupt(corrupt: &CorruptValue) -> Self {
        Self { main: Revision(corrupt.revision), sub: corrupt.sub }
    }
}
