//! Errors of the store, with messages for operators.

use std::io::ErrorKind::{InvalidData, NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use kuorum_base::files::{self, disk_reserve, pinned};

use super::CorruptValue;

/// How often a read is tried before an I/O error counts as corruption. A disk has retried by itself before it reports
/// one.
const READ_ATTEMPTS_MAX: usize = 3;

/// Why a part of a store's file can't be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileFault {
    /// The disk failed a read, which may succeed later.
    ReadError,
    /// The data is wrong or missing. The text describes it for the operator.
    BadData(&'static str),
}

impl fmt::Display for FileFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReadError => f.write_str("the disk can't read it (Input/output error)"),
            Self::BadData(description) => f.write_str(description),
        }
    }
}

/// A failure of the store. It is fatal for a write. A read may be retried.
#[derive(Debug)]
pub enum StorageError {
    /// fjall can't open the store.
    Open { path: PathBuf, source: Box<fjall::Error> },
    /// A file operation outside fjall failed.
    Io { path: PathBuf, source: io::Error },
    /// A call to fjall failed while the store was open.
    Engine { what: &'static str, source: Box<fjall::Error> },
    /// A foreign entry in the store's directory, which fjall would panic on or treat as its own.
    ForeignFile { path: PathBuf },
    /// The disk has too little free space for a flush, a compaction, a defragmentation or a checkpoint.
    NoSpace { needed_bytes: u64, free_bytes: u64 },
    /// A file of the store is corrupt.
    CorruptFile { path: PathBuf, offset: u64, what: FileFault },
    /// No value file in this directory has the value of a version.
    MissingValue { path: PathBuf, address: u64 },
    /// A value is corrupt, missing or unreadable, and no other member has given a good copy.
    CorruptValue(Box<CorruptValue>),
    /// A record is malformed, missing or out of order.
    CorruptRecord { what: &'static str },
    /// The data is intact, and only a newer build can use it. `what` says what was found, and where.
    TooNew { what: String },
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |path| pinned::name_of(path).display().to_string();
        match self {
            Self::Open { path, source } => match (source.as_ref(), io_cause(source)) {
                (fjall::Error::Locked, _) => write!(f, "{}: the store is open in another process", name(path)),
                (_, Some(error)) => write!(f, "{}: the store can't be opened ({error})", name(path)),
                (error, None) => write!(f, "{}: the store is corrupt ({error:?})", name(path)),
            },
            Self::Io { path, source } => write!(f, "{}: {source}", name(path)),
            Self::ForeignFile { path } => write!(f, "{}: not a part of the store; move it elsewhere", name(path)),
            Self::Engine { what, source } => match io_cause(source) {
                Some(error) => write!(f, "{what}: {error}"),
                None => write!(f, "{what}: {source:?}"),
            },
            Self::NoSpace { needed_bytes, free_bytes } => write!(
                f,
                "the operation needs up to {} MiB on the store's disk, and {} MiB are free; free some disk space first",
                needed_bytes.div_ceil(1 << 20),
                free_bytes >> 20
            ),
            Self::CorruptFile { path, offset, what } => {
                write!(f, "{}: the store is corrupt at offset {offset}: {what}", name(path))
            }
            Self::MissingValue { path, address } => {
                write!(f, "{}: the store is corrupt: no file has the value at address {address}", name(path))
            }
            Self::CorruptValue(corrupt) => corrupt.fmt(f),
            Self::CorruptRecord { what } => write!(f, "the store is corrupt: {what}"),
            Self::TooNew { what } => write!(f, "{what}, which this build of Kuorum does not know: run a newer build"),
        }
    }
}

impl std::error::Error for StorageError {}

impl StorageError {
    /// Whether the disk failed to read. The error may be transient.
    pub fn is_unreadable(&self) -> bool {
        match self {
            Self::CorruptValue(corrupt) => corrupt.is_unreadable,
            Self::Io { source, .. } => files::is_unreadable(source),
            Self::Open { source, .. } | Self::Engine { source, .. } => {
                io_cause(source).is_some_and(files::is_unreadable)
            }
            Self::CorruptFile { what, .. } => *what == FileFault::ReadError,
            _ => false,
        }
    }

    /// Turns a write that met a full disk into `NoSpace`. The caller has undone it.
    pub(super) fn or_no_space(self, dir: &Path, needed_bytes: u64) -> Self {
        let cause = match &self {
            Self::Io { source, .. } => Some(source),
            Self::Engine { source, .. } => io_cause(source),
            _ => None,
        };
        match cause.map(io::Error::kind) {
            Some(StorageFull | QuotaExceeded) => {
                Self::NoSpace { needed_bytes, free_bytes: disk_reserve::free_bytes(dir) }
            }
            _ => self,
        }
    }

    /// Whether the store is corrupt, so that a retry does not help.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Open { source, .. } | Self::Engine { source, .. } => match source.as_ref() {
                fjall::Error::Locked | fjall::Error::Poisoned | fjall::Error::KeyspaceDeleted => false,
                error => io_cause(error).is_none_or(|error| matches!(error.kind(), UnexpectedEof | InvalidData)),
            },
            Self::CorruptFile { .. }
            | Self::CorruptRecord { .. }
            | Self::MissingValue { .. }
            | Self::CorruptValue(_) => true,
            Self::Io { .. } | Self::ForeignFile { .. } | Self::NoSpace { .. } | Self::TooNew { .. } => false,
        }
    }
}

fn io_cause(error: &fjall::Error) -> Option<&io::Error> {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(lsm_tree::Error::Io(error)) => Some(error),
        _ => None,
    }
}

pub(super) fn engine_error(what: &'static str) -> impl FnOnce(fjall::Error) -> StorageError {
    move |source| StorageError::Engine { what, source: Box::new(source) }
}

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    move |source| StorageError::Io { path: path.to_owned(), source }
}

/// Repeats a read of a file while the disk fails it. A lasting failure is a bad sector, or rot that the file system has
/// found.
pub(super) fn retry_read<T>(
    path: &Path,
    offset: u64,
    mut read: impl FnMut() -> io::Result<T>,
) -> Result<T, StorageError> {
    for _ in 0..READ_ATTEMPTS_MAX {
        match read() {
            Err(error) if files::is_unreadable(&error) => {}
            Err(error) if error.kind() == NotFound => return Err(corrupt_file(path, offset, "the file is missing")),
            Err(error) if error.kind() == UnexpectedEof => {
                return Err(corrupt_file(path, offset, "the file is too short"));
            }
            read => return read.map_err(io_error(path)),
        }
    }
    Err(StorageError::CorruptFile { path: path.to_owned(), offset, what: FileFault::ReadError })
}

pub(super) fn corrupt_file(path: &Path, offset: u64, what: &'static str) -> StorageError {
    StorageError::CorruptFile { path: path.to_owned(), offset, what: FileFault::BadData(what) }
}
