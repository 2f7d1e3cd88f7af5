//! Errors of bbolt files, worded for operators. The caller adds the file's path.

use std::fmt;
use std::io;

/// The reason why a file can't be read.
#[derive(Debug)]
pub enum ReadError {
    /// The read failed.
    Io { offset: u64, source: io::Error },
    /// A running etcd holds the file.
    InUse,
    /// The file is not a bbolt database, or it is truncated.
    File { wrong: String },
    /// A page is inconsistent with itself or with another page.
    Page { page: u64, wrong: String },
}

impl ReadError {
    pub(super) fn file(wrong: impl Into<String>) -> ReadError {
        ReadError::File { wrong: wrong.into() }
    }

    pub(super) fn page(page: u64, wrong: impl Into<String>) -> ReadError {
        ReadError::Page { page, wrong: wrong.into() }
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Io { offset, source } => write!(f, "reading at byte {offset}: {source}"),
            ReadError::InUse => write!(f, "another process writes to the file: stop that etcd first"),
            ReadError::File { wrong } => write!(f, "the file {wrong}"),
            ReadError::Page { page, wrong } => write!(f, "page {page} {wrong}"),
        }
    }
}

impl std::error::Error for ReadError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            ReadError::Io { source, .. } => Some(source),
            ReadError::InUse | ReadError::File { .. } | ReadError::Page { .. } => None,
        }
    }
}

/// The reason why writing a file stopped.
#[derive(Debug)]
pub enum WriteError {
    /// Writing to the output failed.
    Io(io::Error),
    /// The format does not allow a record or bucket, or it differs from the plan.
    Content(String),
}

impl From<io::Error> for WriteError {
    fn from(source: io::Error) -> WriteError {
        WriteError::Io(source)
    }
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteError::Io(source) => write!(f, "writing a snapshot: {source}"),
            WriteError::Content(wrong) => write!(f, "writing a snapshot: {wrong}"),
        }
    }
}

impl std::error::Error for WriteError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            WriteError::Io(source) => Some(source),
            WriteError::Content(_) => None,
        }
    }
}
