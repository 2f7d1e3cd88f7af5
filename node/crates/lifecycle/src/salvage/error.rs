//! The reasons why a salvage saves nothing. Corrupt files are not among them.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use kuorum_base::files;
use kuorum_store::storage::StorageError;
use kuorum_wal::LogError;

#[derive(Debug)]
pub enum SalvageError {
    /// The data directory has neither a store nor a WAL.
    NoData(PathBuf),
    /// The data directory has etcd's database, and no store of Kuorum.
    EtcdData(PathBuf),
    /// A running member holds the lock of the data directory.
    InUse(PathBuf),
    /// The WAL's directory is not there.
    NoWal(PathBuf),
    /// A set-aside copy has its WAL here, and the flags name another.
    HasOwnWal(PathBuf),
    NoSpace {
        dir: PathBuf,
        needed_bytes: u64,
        free_bytes: u64,
    },
    Io {
        path: PathBuf,
        source: io::Error,
    },
    Store(StorageError),
    Wal(LogError),
}

impl SalvageError {
    /// Returns a function that wraps an I/O error with the path at which it occurred.
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    /// Returns true if the salvage failed because the disk is full.
    pub fn is_no_space(&self) -> bool {
        match self {
            Self::NoSpace { .. } | Self::Store(StorageError::NoSpace { .. }) => true,
            Self::Io { source, .. } | Self::Store(StorageError::Io { source, .. }) => files::is_no_space(source),
            Self::NoData(_)
            | Self::EtcdData(_)
            | Self::InUse(_)
            | Self::NoWal(_)
            | Self::HasOwnWal(_)
            | Self::Store(_)
            | Self::Wal(_) => false,
        }
    }

    /// Returns true if a later salvage of the same files may succeed.
    pub fn is_transient(&self) -> bool {
        !matches!(
            self,
            Self::NoData(_)
                | Self::EtcdData(_)
                | Self::Store(StorageError::CorruptRecord { .. } | StorageError::TooNew { .. })
        )
    }
}

impl From<StorageError> for SalvageError {
    fn from(error: StorageError) -> Self {
        Self::Store(error)
    }
}

impl From<LogError> for SalvageError {
    fn from(error: LogError) -> Self {
        Self::Wal(error)
    }
}

impl fmt::Display for SalvageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoData(dir) => {
                write!(
                    f,
                    "{} has no Kuorum store and no WAL: set --data-dir to the member's data directory",
                    dir.display()
                )
            }
            Self::EtcdData(dir) => {
                write!(
                    f,
                    "{} has etcd's data and no Kuorum store: use `kuorum snapshot restore` on its member/snap/db",
                    dir.display()
                )
            }
            Self::InUse(dir) => write!(f, "{}: a member runs on this data directory: stop it first", dir.display()),
            Self::NoWal(dir) => write!(
                f,
                "{}: the WAL is not here, so the newest writes would be missing. Set --wal-dir to the member's WAL \
                 directory, or to an empty directory if the WAL is lost",
                dir.display()
            ),
            Self::HasOwnWal(dir) => write!(
                f,
                "the set-aside data has its own WAL in {}, and --wal-dir names a different one: leave out --wal-dir",
                dir.display()
            ),
            Self::NoSpace { dir, needed_bytes, free_bytes } => write!(
                f,
                "{}: the salvage needs {} MiB of disk space, and {} MiB are free: name another --work-dir",
                dir.display(),
                needed_bytes.div_ceil(1 << 20),
                free_bytes >> 20
            ),
            Self::Io { path, source } => write!(f, "{}: {source}", path.display()),
            Self::Store(error) => error.fmt(f),
            Self::Wal(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for SalvageError {}
