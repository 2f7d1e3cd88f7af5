//! Errors of the WAL, with messages for operators.

use std::fmt;
use std::io;

use kuorum_base::files;

/// Why the WAL refused a call or failed.
#[derive(Debug)]
pub enum LogError {
    /// An I/O operation failed. The WAL stays usable after a failed write (see `Log::append`), but not after a failed
    /// sync.
    Io { op: &'static str, file: String, offset: u64, source: io::Error },
    /// A record is corrupt, and later records are intact. A torn write does not look like that.
    Corrupt { file: String, offset: u64, damage: &'static str, evidence: String },
    /// An intact record contradicts the records before it.
    Inconsistent { file: String, offset: u64, reason: String },
    /// The segments have a gap in their sequence, or start after the snapshot mark.
    Gap { reason: String },
    /// The directory has no segment.
    Missing,
    /// `create` found segments in the directory.
    Exists { file: String },
    /// `release_to` unlinked the segment before the read.
    Released { segment: u64 },
    /// An earlier sync failed. The state on disk is unknown until the WAL is reopened.
    Stopped,
}

impl LogError {
    pub(super) fn io(op: &'static str, file: &str, offset: u64, source: io::Error) -> Self {
        Self::Io { op, file: file.to_owned(), offset, source }
    }

    /// Whether the WAL is corrupt, so that a retry does not help.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Inconsistent { .. } | Self::Gap { .. })
    }

    /// The former name of [`Self::is_corruption`].
    pub fn is_damage(&self) -> bool {
        self.is_corruption()
    }

    /// Whether the disk failed to read. The error may be transient.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Io { op: "read", source, .. } if files::is_unreadable(source))
    }

    /// True when the disk or the quota is full. The caller may then free space and try again.
    pub fn is_no_space(&self) -> bool {
        let Self::Io { source, op, .. } = self else { return false };
        *op != "sync" && files::is_no_space(source)
    }
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { op, file, offset, source } => write!(f, "WAL: {op} of {file} at offset {offset}: {source}"),
            Self::Corrupt { file, offset, damage, evidence } => write!(
                f,
                "WAL segment {file} is corrupt at offset {offset} ({damage}) and {evidence}, so this is not a torn \
                 write, and acknowledged records are lost here"
            ),
            Self::Inconsistent { file, offset, reason } => write!(f, "WAL segment {file} at offset {offset}: {reason}"),
            Self::Gap { reason } => write!(f, "WAL: {reason}; put the missing segment back if you have it"),
            Self::Missing => write!(f, "WAL: the directory holds no segment"),
            Self::Exists { file } => write!(f, "WAL: cannot create a WAL where {file} exists"),
            Self::Released { segment } => write!(f, "WAL segment {segment} was released"),
            Self::Stopped => {
                write!(f, "WAL: an earlier sync failed; the state on disk is unknown until the member restarts")
            }
        }
    }
}

impl std::error::Error for LogError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { source, .. } => Some(source),
            _ => None,
        }
    }
}
