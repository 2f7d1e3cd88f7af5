//! Errors of the log, in words that help an operator.

use std::fmt;
use std::io;

use kuorum_base::files;

/// The reason why the log refused a call or failed.
#[derive(Debug)]
pub enum LogError {
    /// The disk refused an operation. After a failed write the caller may use the log again (see `Log::append`).
    /// After a failed sync it may not.
    Io { op: &'static str, file: String, offset: u64, source: io::Error },
    /// A record is damaged, and later records are intact. A torn write does not look like that.
    Corrupt { file: String, offset: u64, damage: &'static str, evidence: String },
    /// An intact record that does not fit in its place.
    Inconsistent { file: String, offset: u64, reason: String },
    /// The segments have a hole in their sequence, or start behind the snapshot mark.
    Gap { reason: String },
    /// The directory has no segment.
    Missing,
    /// `create` found segments in the directory.
    Exists { file: String },
    /// `release_to` unlinked the segment before the read.
    Released { segment: u64 },
    /// An earlier sync failed. Nobody knows what is on disk until the log is opened again.
    Stopped,
}

impl LogError {
    pub(super) fn io(op: &'static str, file: &str, offset: u64, source: io::Error) -> Self {
        Self::Io { op, file: file.to_owned(), offset, source }
    }

    /// Whether the log has lost something, so that trying again does not help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Inconsistent { .. } | Self::Gap { .. })
    }

    /// Whether the disk can't read what was written. It may pass.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Io { op: "read", source, .. } if files::is_unreadable(source))
    }

    /// True when the disk or the quota is full. The caller may then free space and try again.
    pub fn is_no_space(&self) -> bool {
        match self {
            Self::Io { source, op, .. } => {
                *op != "sync" && matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            Self::Corrupt { .. }
            | Self::Inconsistent { .. }
            | Self::Gap { .. }
            | Self::Missing
            | Self::Exists { .. }
            | Self::Released { .. }
            | Self::Stopped => false,
        }
    }
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { op, file, offset, source } => write!(f, "log: {op} of {file} at offset {offset}: {source}"),
            Self::Corrupt { file, offset, damage, evidence } => write!(
                f,
                "log segment {file} is damaged at offset {offset} ({damage}) and {evidence}, so this is no torn write and records that were \
                 acknowledged are lost here"
            ),
            Self::Inconsistent { file, offset, reason } => write!(f, "log segment {file} at offset {offset}: {reason}"),
            Self::Gap { reason } => {
                write!(f, "log: {reason}; put the missing segment back if you have it")
            }
            Self::Missing => write!(f, "log: the directory holds no segment"),
            Self::Exists { file } => write!(f, "log: cannot create a log where {file} exists"),
            Self::Released { segment } => write!(f, "log segment {segment} was released"),
            Self::Stopped => {
                write!(f, "log: an earlier sync failed; what is on disk is unknown until the member restarts")
            }
        }
    }
}

impl std::error::Error for LogError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { source, .. } => Some(source),
            Self::Corrupt { .. }
            | Self::Inconsistent { .. }
            | Self::Gap { .. }
            | Self::Missing
            | Self::Exists { .. }
            | Self::Released { .. }
            | Self::Stopped => None,
        }
    }
}
