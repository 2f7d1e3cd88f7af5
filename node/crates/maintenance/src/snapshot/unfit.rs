//! The errors of a restore, worded for operators. The caller adds the file's path.

use std::fmt;
use std::io;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::bolt::ReadError;

/// How many bytes of a key an error shows.
const KEY_BYTES_SHOWN: usize = 100;

#[derive(Debug)]
pub enum Unfit {
    Open(io::Error),
    File(ReadError),
    /// The WAL next to a database is unusable.
    Log(String),
    /// The WAL of a database is somewhere else, or this process may not read it.
    NoLog(String),
    /// An entry that the database lacks is a transaction that this release refuses.
    Unlike {
        index: Index,
    },
    /// The backups in a directory do not reach the restore point.
    Backups(String),
    /// An incremental backup is unusable.
    Increment {
        id: String,
        wrong: String,
    },
    NoHash,
    /// The file is a bbolt database, but not etcd's.
    Foreign,
    Newer {
        version: String,
    },
    /// A user or a role has no name, or one that is too long.
    Users,
    /// A record is not valid for its bucket.
    Row {
        bucket: &'static str,
        key: Bytes,
    },
    /// A key exceeds Kuorum's limit. etcd accepts longer keys.
    LongKey {
        key: Bytes,
    },
    BumpTooLarge,
    /// The revisions of the file are so high that too few are left.
    UsedUp {
        revision: Revision,
    },
    /// The new store and the file have different content.
    Differs,
    /// An I/O error on the new store's disk.
    Disk(io::Error),
    Storage(StorageError),
}

impl Unfit {
    /// Whether the source is corrupt. With any other error, another attempt may succeed.
    pub fn is_damage(&self) -> bool {
        match self {
            Unfit::File(error) => matches!(error, ReadError::File { .. } | ReadError::Page { .. }),
            Unfit::Log(_) | Unfit::Foreign | Unfit::Users | Unfit::Row { .. } => true,
            Unfit::Open(_)
            | Unfit::NoLog(_)
            | Unfit::Unlike { .. }
            | Unfit::Backups(_)
            | Unfit::Increment { .. }
            | Unfit::NoHash
            | Unfit::LongKey { .. }
            | Unfit::Newer { .. }
            | Unfit::BumpTooLarge
            | Unfit::UsedUp { .. }
            | Unfit::Differs
            | Unfit::Disk(_)
            | Unfit::Storage(_) => false,
        }
    }
}

impl From<ReadError> for Unfit {
    fn from(error: ReadError) -> Unfit {
        Unfit::File(error)
    }
}

impl From<StorageError> for Unfit {
    fn from(error: StorageError) -> Unfit {
        Unfit::Storage(error)
    }
}

impl From<io::Error> for Unfit {
    fn from(error: io::Error) -> Unfit {
        Unfit::Disk(error)
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfit::Open(error) => write!(f, "can't be opened ({error})"),
            Unfit::File(error) => error.fmt(f),
            Unfit::Log(wrong) => write!(f, "the WAL does not continue from the database: {wrong}"),
            Unfit::NoLog(wrong) => write!(f, "the database's WAL is missing: {wrong}"),
            Unfit::Unlike { index } => write!(
                f,
                "entry {index} of the WAL is a transaction that deletes a key and writes it, which Kuorum can't apply: start \
                 etcd once more and stop it, so that the database has the entry"
            ),
            Unfit::Backups(wrong) => f.write_str(wrong),
            Unfit::Increment { id, wrong } => write!(f, "increment {id}: {wrong}"),
            Unfit::NoHash => write!(
                f,
                "the file has no hash at its end: it was cut short, or copied from a data directory; --skip-hash-check takes it \
                 all the same"
            ),
            Unfit::Foreign => write!(f, "a bbolt database, but not etcd's: take a file that snapshot save has written"),
            Unfit::Newer { version } => {
                write!(f, "its storage version is {version}, which this release does not know: use a newer one")
            }
            Unfit::Users => write!(
                f,
                "a user or a role in it has a name that is no text of 1 to {} bytes: delete it there, and save again",
                kuorum_state::auth::NAME_BYTES_MAX
            ),
            Unfit::Row { bucket, key } => {
                let key = &key[..key.len().min(KEY_BYTES_SHOWN)];
                write!(f, "record {} of bucket {bucket} can't be read: take another snapshot", key.escape_ascii())
            }
            Unfit::LongKey { key } => write!(
                f,
                "a key in it has {} bytes, and Kuorum takes at most {KEY_BYTES_MAX}: delete it there, compact, and save \
                 again; it begins with {}",
                key.len(),
                key[..KEY_BYTES_SHOWN].escape_ascii()
            ),
            Unfit::BumpTooLarge => {
                write!(f, "--bump-revision is too large: too few revisions would be left for writes")
            }
            Unfit::UsedUp { revision } => write!(
                f,
                "its revision is {revision}, which leaves too few for writes; an earlier --bump-revision was too large: take \
                 a snapshot from before that, or copy the keys into a new cluster with `etcdctl make-mirror`"
            ),
            Unfit::Differs => write!(f, "the restored store differs from it; check the disk, and try again"),
            Unfit::Disk(error) => write!(f, "the restored store can't be written to the disk ({error})"),
            Unfit::Storage(error) => {
                write!(f, "no store can be made of it: {error}; check the new store's disk")
            }
        }
    }
}

impl std::error::Error for Unfit {}
