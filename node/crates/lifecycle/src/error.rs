//! The errors that decide what a start does next.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use kuorum_base::files;
use kuorum_store::storage::StorageError;
use kuorum_wal::LogError;

use crate::fault::Fault;

/// Stored data differs from what was written.
#[derive(Debug)]
pub struct CorruptionError(pub String);

impl fmt::Display for CorruptionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CorruptionError {}

/// The cluster has removed this member. That ends a start, and is no failure of the process.
#[derive(Debug)]
pub struct Removed(pub String);

impl fmt::Display for Removed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Removed {}

/// A failed operation on a file of the data directory.
#[derive(Debug)]
pub struct FileError {
    pub path: PathBuf,
    pub cause: io::Error,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", files::pinned::name_of(&self.path).display(), self.cause)
    }
}

impl std::error::Error for FileError {}

impl From<FileError> for io::Error {
    fn from(error: FileError) -> Self {
        Self::new(error.cause.kind(), error.to_string())
    }
}

/// Makes the argument of `map_err` for an operation on `path`.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> FileError + '_ {
    move |cause| FileError { path: path.to_owned(), cause }
}

/// The fault of the data that an error shows. `None` if the data may be intact, as after an error in the flags.
pub(crate) fn fault_of(error: &anyhow::Error) -> Option<Fault> {
    let is_unreadable = error.chain().any(|cause| {
        cause.downcast_ref().is_some_and(LogError::is_unreadable)
            || cause.downcast_ref().is_some_and(StorageError::is_unreadable)
            || cause.downcast_ref().is_some_and(|file: &FileError| files::is_unreadable(&file.cause))
    });
    let is_corrupt = error.chain().any(|cause| {
        cause.is::<CorruptionError>()
            || cause.downcast_ref().is_some_and(LogError::is_corruption)
            || cause.downcast_ref().is_some_and(StorageError::is_corruption)
    });
    if is_unreadable { Some(Fault::ReadError) } else { is_corrupt.then_some(Fault::Corruption) }
}
