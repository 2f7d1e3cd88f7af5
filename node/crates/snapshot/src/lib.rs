//! Saves the store as a snapshot in etcd's format, and restores a store from one. etcd's own tools accept these
//! snapshots.
//!
//! ```text
//! Kuorum's store        keys in order, each with its newest version first    (mvcc)
//!   v  save        ^  restore
//! external sort         the same records in the other order                  (external_sort)
//!   v              ^
//! etcd's ten buckets    revisions in order, leases, alarms, members ...      (etcd)
//!   v              ^
//! a bbolt file          pages, followed by a SHA-256                         (bolt)
//! ```
//!
//! Raft entries can be replayed on the new store, see [`Replay`]. Plugins and the quota are in a bucket of Kuorum's,
//! see `policy`. A snapshot file may be encrypted, see [`encryption`].
//!
//! This crate knows nothing of backup targets, schedules or connections.

mod bolt;
mod buckets;
pub mod bump;
pub mod compression;
mod dating;
pub mod encryption;
mod error;
mod etcd;
mod etcd_dir;
pub mod fault;
mod history;
mod live;
pub mod parent;
mod policy;
mod replay;
mod restore;
mod save;
pub mod sha256;
mod size;
mod status;
#[cfg(test)]
mod tests;
mod v2;

use std::path::Path;

pub use bolt::HashingWriter;
#[cfg(any(test, feature = "fuzz"))]
pub use bolt::fuzz;
pub use dating::DatedRevisions;
pub use error::RestoreError;
pub use etcd_dir::{DATABASE_FILE, EtcdDataDir, is_unsupported};
use kuorum_base::files;
pub use live::{LiveDatabase, LiveState};
pub use policy::{PolicyReport, PolicyState, RevisionReport};
pub use replay::{HistoryReader, Replay};
pub use restore::{RestoreSource, RestoreSummary, RestoreTarget, SourceBackups, SourceEnd};
pub use save::{PreparedSnapshot, SnapshotError};
pub use size::etcd_bytes;
pub use status::SnapshotStatus;

/// Fingerprints an etcd database by its last transaction id and a checksum. Every start of etcd raises the id, but
/// databases restored from snapshots may share one. The checksum is omitted if a page can't be read.
pub fn fingerprint(path: &Path) -> Result<String, RestoreError> {
    let reader = open_database(path)?;
    let transaction = reader.transaction();
    match checksum(&reader) {
        Ok(sum) => Ok(format!("{transaction} {sum:08x}")),
        Err(_) => Ok(transaction.to_string()),
    }
}

/// Returns the size of an etcd database, as etcd reports it. The file may be longer.
pub fn database_bytes(path: &Path) -> Result<u64, RestoreError> {
    Ok(open_database(path)?.database_bytes())
}

/// Opens an unencrypted bbolt file, and locks it against a start of etcd.
fn open_database(path: &Path) -> Result<bolt::BoltReader, RestoreError> {
    let file = files::named::open(path).map_err(RestoreError::Open)?;
    Ok(bolt::BoltReader::open(file)?)
}

/// Computes a CRC-32C over the records. Only the newest change of the MVCC history counts, since reading all of it may
/// take minutes.
fn checksum(reader: &bolt::BoltReader) -> Result<u32, bolt::BoltReadError> {
    let root = reader.root()?;
    let mut sum = 0;
    for name in root.buckets() {
        let name = name?;
        let Some(bucket) = root.bucket(&name)? else { continue };

        if name == etcd::KEY.as_bytes() {
            if let Some(newest) = bucket.last()? {
                sum = newest.append_to_crc(sum);
            }
            continue;
        }
        for record in bucket.records() {
            sum = record?.append_to_crc(sum);
        }
    }
    Ok(sum)
}
