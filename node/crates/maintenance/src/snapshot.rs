//! Saves the store as a snapshot in etcd's format, and restores a store from one. etcd's own tools accept these snapshots.
//!
//! ```text
//! Kuorum's store        keys in order, each with its newest version first    (mvcc)
//!   v  Outgoing    ^  Incoming
//! external sort         the same records in the other order                  (sorted)
//!   v              ^
//! etcd's ten buckets    revisions in order, leases, alarms, members ...      (etcd)
//!   v              ^
//! a bbolt file          pages, followed by a SHA-256                         (bolt)
//! ```
//!
//! Raft entries can be replayed on the new store, see [`Replay`]. A snapshot omits plugins, because etcd has no bucket for them.

mod bolt;
mod contents;
mod etcd;
mod incoming;
mod outgoing;
mod replay;
mod stopped;
#[cfg(test)]
mod tests;
mod unfit;
mod v2;

pub use bolt::Hashed;
#[cfg(any(test, feature = "fuzz"))]
pub use bolt::fuzz;
pub use contents::Contents;
pub use incoming::{Incoming, Owner, Restored};
pub use outgoing::{Failure, Outgoing};
pub use replay::Replay;
pub use stopped::{DATABASE, Stopped};
pub use unfit::Unfit;

use std::path::Path;

use kuorum_base::files;

/// Fingerprints an etcd database by its last transaction id and a checksum. Every start of etcd raises the id, but databases
/// restored from snapshots may share one. The checksum is omitted if a page can't be read.
pub fn state(path: &Path) -> Result<String, Unfit> {
    let reader = bolt::Reader::open(files::named::open(path).map_err(Unfit::Open)?)?;
    let sum = sum(&reader).map_or_else(|_| String::new(), |sum| format!(" {sum:08x}"));
    Ok(format!("{}{sum}", reader.transaction()))
}

/// A CRC-32C over the records. Only the newest change of the MVCC history counts, since reading all of it may take minutes.
fn sum(reader: &bolt::Reader) -> Result<u32, bolt::ReadError> {
    let (root, mut sum) = (reader.root()?, 0);
    let mut add = |row: &bolt::Row| sum = crc32c::crc32c_append(crc32c::crc32c_append(sum, &row.key), &row.value);
    for name in root.buckets() {
        let name = name?;
        let Some(bucket) = root.bucket(&name)? else { continue };
        if name == etcd::KEY.as_bytes() {
            bucket.last()?.iter().for_each(&mut add);
            continue;
        }
        for row in bucket.rows() {
            add(&row?);
        }
    }
    Ok(sum)
}
