//! The id of a backup. It says when the backup was taken, at which revision, and whether it is a full one.
//!
//! The target interface has no field for the time, so the id carries it.

use std::fmt;

use kuorum_base::clock::date;
use kuorum_store::mvcc::revision::Revision;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupKind {
    /// A snapshot in etcd's format.
    Full,
    /// The changes since another backup.
    Increment,
    /// Not a backup, but a marker that its base was restored and verified.
    Marker,
}

/// An id such as `20261219T182000123Z-r4711-full`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupId {
    /// The time at which the backup ends.
    pub taken_ms: u64,
    pub revision: Revision,
    pub kind: BackupKind,
}

impl BackupKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Increment => "increment",
            Self::Marker => "proof",
        }
    }
}

impl BackupId {
    /// Parses an id. `None` if it is no backup id.
    pub fn parse(id: &str) -> Option<Self> {
        let [taken, revision, kind] = <[&str; 3]>::try_from(id.split('-').collect::<Vec<_>>()).ok()?;
        let kind = [BackupKind::Full, BackupKind::Increment, BackupKind::Marker]
            .into_iter()
            .find(|known| known.as_str() == kind)?;
        let revision = Revision(revision.strip_prefix('r')?.parse().ok().filter(|revision| *revision > 0)?);
        Some(Self { taken_ms: date::parse_compact(taken)?, revision, kind })
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-r{}-{}", date::compact(self.taken_ms), self.revision.0, self.kind.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip() {
        let name = BackupId { taken_ms: 1_797_704_400_123, revision: Revision(4711), kind: BackupKind::Increment };
        let id = "20261219T182000123Z-r4711-increment";
        assert_eq!((name.to_string().as_str(), BackupId::parse(id)), (id, Some(name)));
        for foreign in ["", "notes.txt", "20261219T182000123Z-r4711", "20261219T182000123Z-r0-full", "x-r1-full"] {
            assert_eq!(BackupId::parse(foreign), None, "{foreign}");
        }
    }
}
