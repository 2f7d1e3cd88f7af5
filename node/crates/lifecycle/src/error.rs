//! The errors that decide what a start does next.

use std::error::Error;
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

impl Error for CorruptionError {}

/// The cluster has removed this member. That ends a start, and is not a failure of the process.
#[derive(Debug)]
pub struct Removed(pub String);

impl fmt::Display for Removed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Removed {}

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

impl Error for FileError {}

impl From<FileError> for io::Error {
    fn from(error: FileError) -> Self {
        Self::new(error.cause.kind(), error.to_string())
    }
}

/// Returns a function for `map_err` that adds `path` to an I/O error.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> FileError + '_ {
    move |cause| FileError { path: path.to_owned(), cause }
}

/// Returns the text of a failed start for callers that have not logged in. An error about stored data may quote keys.
pub fn public_text(error: &anyhow::Error) -> String {
    match fault_of(error) {
        Some(_) => "its data or its backups are corrupt or unreadable; its log has the details".to_owned(),
        None => files::pinned::with_names(&format!("{error:#}")).into_owned(),
    }
}

/// Returns the fault of the stored data that an error or one of its causes shows. Returns `None` if the error says
/// nothing about the data, as with an error in the flags.
pub(crate) fn fault_of(error: &anyhow::Error) -> Option<Fault> {
    // A read error comes first, since the data behind it may be intact.
    if error.chain().any(is_read_error) {
        return Some(Fault::ReadError);
    }
    if error.chain().any(is_corruption) {
        return Some(Fault::Corruption);
    }
    None
}

/// Returns whether this error says that the disk failed to read the WAL, the store or another file.
fn is_read_error(cause: &(dyn Error + 'static)) -> bool {
    cause.downcast_ref().is_some_and(LogError::is_unreadable)
        || cause.downcast_ref().is_some_and(StorageError::is_unreadable)
        || cause.downcast_ref().is_some_and(|file: &FileError| files::is_unreadable(&file.cause))
}

/// Returns whether this error says that stored data differs from what was written.
fn is_corruption(cause: &(dyn Error + 'static)) -> bool {
    cause.is::<CorruptionError>()
        || cause.downcast_ref().is_some_and(LogError::is_corruption)
        || cause.downcast_ref().is_some_and(StorageError::is_corruption)
}
