//! The errors of a restore, worded for operators. The caller adds the file's path.

use std::fmt;
use std::io;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::bolt::BoltReadError;
use crate::fault::{Fault, FaultKind};

/// How many bytes of a key an error shows.
const KEY_BYTES_SHOWN: usize = 100;

#[derive(Debug)]
pub enum RestoreError {
    /// The source can't be opened or decrypted.
    Open(io::Error),
    /// The source can't be read as a bbolt database.
    File(BoltReadError),
    /// The WAL next to a database is unusable.
    Wal(String),
    /// The WAL of a database is somewhere else, or this process may not read it.
    NoWal(String),
    /// An entry that is only in the WAL is a transaction that this release refuses.
    UnsupportedTxn { index: Index },
    /// The backups in a directory do not reach the restore point.
    Backups(String),
    /// An incremental backup is unusable.
    Increment { id: String, fault: Fault },
    /// A running etcd has changed its database faster than it could be read.
    Outpaced(&'static str),
    /// No SHA-256 ends the file.
    NoHash,
    /// The file is a bbolt database, but not etcd's.
    NotEtcd,
    /// The storage version is above [`super::etcd::VERSION_MAX`].
    NewerVersion { version: String },
    /// A user or a role has no name, or one that is too long.
    InvalidUsers,
    /// A record is not valid for its bucket.
    InvalidRecord { bucket: &'static str, key: Bytes },
    /// The plugins and the quota are corrupt, or of a newer build. The rest may be intact.
    Policy(String),
    /// A key exceeds Kuorum's limit. etcd accepts longer keys.
    LongKey { key: Bytes },
    /// The bumped revision would be above [`Revision::RESTORED_MAX`].
    BumpTooLarge,
    /// The revisions of the file are so high that too few are left.
    RevisionsExhausted { revision: Revision },
    /// The new store and the file have different content.
    Mismatch,
    /// An I/O error on the new store's disk.
    Disk(io::Error),
    /// The new store failed.
    Storage(StorageError),
}

impl RestoreError {
    pub(crate) fn invalid_record(bucket: &'static str, key: &[u8]) -> Self {
        Self::InvalidRecord { bucket, key: Bytes::copy_from_slice(key) }
    }

    /// Returns what this error shows about the backups that were restored.
    pub fn fault_kind(&self) -> FaultKind {
        match self {
            Self::Open(error) | Self::File(BoltReadError::Io { source: error, .. }) => FaultKind::of_read(error),
            Self::Increment { fault, .. } => fault.kind,
            Self::NoHash => FaultKind::Corrupt,
            other if other.is_corruption() => FaultKind::Corrupt,
            _ => FaultKind::CouldNotCheck,
        }
    }

    /// Returns true if the source is corrupt. With any other error, another attempt may succeed.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::File(error) => matches!(error, BoltReadError::File { .. } | BoltReadError::Page { .. }),
            Self::Wal(_) | Self::NotEtcd | Self::InvalidUsers | Self::InvalidRecord { .. } => true,
            Self::Open(_)
            | Self::NoWal(_)
            | Self::UnsupportedTxn { .. }
            | Self::Backups(_)
            | Self::Increment { .. }
            | Self::Outpaced(_)
            | Self::NoHash
            | Self::Policy(_)
            | Self::LongKey { .. }
            | Self::NewerVersion { .. }
            | Self::BumpTooLarge
            | Self::RevisionsExhausted { .. }
            | Self::Mismatch
            | Self::Disk(_)
            | Self::Storage(_) => false,
        }
    }
}

impl From<BoltReadError> for RestoreError {
    fn from(error: BoltReadError) -> Self {
        Self::File(error)
    }
}

impl From<StorageError> for RestoreError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl From<io::Error> for RestoreError {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open(error) if error.kind() == io::ErrorKind::NotFound => {
                write!(f, "can't be opened: {error}; check the path, and that its volume is mounted")
            }
            Self::Open(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                write!(f, "can't be opened: {error}; give the user that runs Kuorum read access")
            }
            Self::Open(error) => write!(f, "can't be opened ({error})"),
            Self::File(error) => error.fmt(f),
            Self::Wal(reason) => write!(f, "the WAL does not continue from the database: {reason}"),
            Self::NoWal(reason) => write!(f, "the database's WAL is missing: {reason}"),
            Self::UnsupportedTxn { index } => write!(
                f,
                "entry {index} of etcd's WAL is a transaction that deletes and writes the same key, which Kuorum can't \
                 apply: start etcd once more and stop it, so that etcd applies the entry"
            ),
            Self::Backups(reason) => f.write_str(reason),
            Self::Increment { id, fault } => write!(f, "increment {id}: {fault}"),
            Self::Outpaced(reason) => f.write_str(reason),
            Self::NoHash => write!(
                f,
                "the file has no hash at its end, so it is truncated or was copied from a data directory; for such a \
                 copy, add --skip-hash-check"
            ),
            Self::NotEtcd => {
                write!(f, "the file is a bbolt database, but not etcd's: use a file from `kuorum snapshot save`")
            }
            Self::NewerVersion { version } => {
                write!(f, "the etcd storage version is {version}, which this release does not know: use a newer Kuorum")
            }
            Self::InvalidUsers => write!(
                f,
                "the name of a user or a role is not valid text of 1 to {} bytes: delete that user or role in the \
                 source cluster, and save a new snapshot",
                kuorum_state::auth::NAME_BYTES_MAX
            ),
            Self::InvalidRecord { bucket, key } => {
                let key = &key[..key.len().min(KEY_BYTES_SHOWN)];
                write!(f, "record {} of bucket {bucket} can't be read: use another snapshot", key.escape_ascii())
            }
            Self::Policy(reason) => {
                write!(f, "{reason}, or restore the data alone with --restore-without-policy")
            }
            Self::LongKey { key } => write!(
                f,
                "a key has {} bytes, and Kuorum allows at most {KEY_BYTES_MAX}: delete the key in etcd, compact, and \
                 save a new snapshot; the key begins with {}",
                key.len(),
                key[..KEY_BYTES_SHOWN].escape_ascii()
            ),
            Self::BumpTooLarge => {
                write!(
                    f,
                    "--bump-revision is too large: too few revisions would be left for writes. Give a smaller value"
                )
            }
            Self::RevisionsExhausted { revision } => write!(
                f,
                "the data is at revision {revision}, which leaves too few revisions for writes; an earlier \
                 --bump-revision was too large: use a snapshot from before that bump, or copy the keys into a new \
                 cluster with `etcdctl make-mirror`"
            ),
            Self::Mismatch => write!(f, "the restored store differs from its source; check the disk, and try again"),
            Self::Disk(error) if error.kind() == io::ErrorKind::StorageFull => {
                write!(f, "the restored store can't be written to the disk ({error}): use a disk with more free space")
            }
            Self::Disk(error) => write!(f, "the restored store can't be written to the disk ({error})"),
            Self::Storage(error @ StorageError::TooNew { .. }) => error.fmt(f),
            Self::Storage(error) => {
                write!(f, "the restored store can't be built: {error}; check the disk of the data directory")
            }
        }
    }
}

impl std::error::Error for RestoreError {}
