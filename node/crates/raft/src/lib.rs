//! Replication with Raft.
//!
//! Owns the Raft driver (elections, proposals, ReadIndex, ConfChanges, leadership transfer), the threads that write the
//! WAL and apply committed entries, the peer transport, and the transfer of Raft snapshots. No other crate names
//! raft-rs.
//!
//! Knows nothing of clients, gRPC or plugins. `kuorum-state` decides what a command does, and `kuorum-wal` how it is
//! stored.

pub mod apply_thread;
pub mod consensus;
pub mod snapshot_transfer;
pub mod transport;
