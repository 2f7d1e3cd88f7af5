//! Errors of bbolt files, worded for operators. The caller adds the file's path.

use std::fmt;
use std::io;

#[derive(Debug)]
pub enum BoltReadError {
    /// The read failed.
    Io { offset: u64, source: io::Error },
    /// A running etcd holds the file.
    InUse,
    /// The file is not a bbolt database, or it is truncated.
    File { reason: String },
    /// A page is inconsistent with itself or with another page.
    Page { page: u64, reason: String },
}

impl BoltReadError {
    pub(super) fn file(reason: impl Into<String>) -> Self {
        Self::File { reason: reason.into() }
    }

    pub(super) fn page(page: u64, reason: impl Into<String>) -> Self {
        Self::Page { page, reason: reason.into() }
    }
}

impl fmt::Display for BoltReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { offset, source } => write!(f, "the file can't be read at byte {offset}: {source}"),
            Self::InUse => write!(f, "another process writes to the file: stop that etcd first"),
            Self::File { reason } => write!(f, "the file {reason}"),
            Self::Page { page, reason } => write!(f, "the file is corrupt: page {page} {reason}"),
        }
    }
}

impl std::error::Error for BoltReadError {}

#[derive(Debug)]
pub enum BoltWriteError {
    /// Writing to the output failed.
    Io(io::Error),
    /// The format does not allow a record or bucket, or it differs from the plan.
    Content(String),
}

impl From<io::Error> for BoltWriteError {
    fn from(source: io::Error) -> Self {
        Self::Io(source)
    }
}

impl fmt::Display for BoltWriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(source) => write!(f, "writing a snapshot: {source}"),
            Self::Content(reason) => write!(
                f,
                "writing a snapshot: {reason}. The snapshot was not completed, because of damaged data or a bug in \
                 Kuorum: keep the data directory, use another member or a backup, and report this error"
            ),
        }
    }
}

impl std::error::Error for BoltWriteError {}
