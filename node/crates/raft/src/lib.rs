//! Replication.
//!
//! Owns the Raft driver, the threads that write the WAL and apply committed entries, the connections between members, and the
//! transfer of Raft snapshots. No other crate names raft-rs.
//!
//! Knows nothing of clients, gRPC or plugins. What a command does is decided in `kuorum-state`.

pub mod apply_thread;
pub mod catch_up;
pub mod consensus;
pub mod transport;
