//! The point in time that a restore is asked for.

use kuorum_config::RestoreMoment;
use kuorum_store::mvcc::revision::Revision;

/// The point in a store's history to restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestorePoint {
    /// The end of the newest backup.
    Newest,
    /// The state right after this revision.
    Revision(Revision),
    /// The state at this Unix time, in milliseconds.
    Time(u64),
    /// A range of revisions, for a reader of the history. The reader gets the earliest part of the range that one route
    /// has, which may begin later and end earlier. The request must name a branch.
    Span { after: Revision, through: Revision },
}

impl RestorePoint {
    /// Returns the revision at which a replay stops, or `None` if the point is not given as a revision.
    pub(crate) fn last_revision(self) -> Option<Revision> {
        match self {
            Self::Revision(last) | Self::Span { through: last, .. } => Some(last),
            Self::Newest | Self::Time(_) => None,
        }
    }
}

impl From<RestoreMoment> for RestorePoint {
    fn from(point: RestoreMoment) -> Self {
        match point {
            RestoreMoment::Newest => Self::Newest,
            RestoreMoment::Revision(revision) => Self::Revision(Revision(revision)),
            RestoreMoment::Time(at_ms) => Self::Time(at_ms),
        }
    }
}
