//! The write-ahead log (WAL): the durable Raft log, in etcd's file format.
//!
//! Owns the segments in `<data-dir>/member/wal`, their recovery after a crash, and the list of entries that apply
//! refused ([`RefusedEntries`]). One thread writes through [`Log`]. A [`Reader`] works on any thread. Recovery
//! truncates only records that nobody can have acknowledged, and refuses all other corruption, a lost end included.
//!
//! Knows nothing of Raft beyond the shape of entries, hard states and snapshot marks, and nothing of the store. It
//! reaches its segments only through [`Disk`], which the simulation replaces.

mod disk;
mod error;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod live;
mod log;
mod mem_disk;
mod payload;
mod reader;
mod record;
mod recovery;
mod refused;
mod remains;
mod segment;
mod segment_file;
mod synced_end;
#[cfg(test)]
mod tests;
mod torn_write;

pub use disk::{Disk, DiskFile, FileDisk};
pub use error::LogError;
pub use kuorum_base::position::{Index, Term};
pub use live::{LiveWal, WalItem};
pub use log::{AppendStats, Log, LogOptions, SHRUNK_BYTES_MAX, ZERO_FILL_BYTES};
pub use mem_disk::MemDisk;
pub use payload::{EntryKind, HardState, LogEntry, Metadata, SnapshotMark};
pub use reader::{Position, Reader};
pub use recovery::{Recovered, SkippedItem, TornTail};
pub use refused::{RefusedEntries, RefusedOptions};
pub use remains::{WalCorruption, WalRemains};
pub use segment::{TMP_NAME, is_wal_file};
