//! Copies of the store.
//!
//! Owns snapshots in etcd's format, scheduled backups, their encryption, and the replay that restores them.
//!
//! Changes replicated state only through proposals. Knows nothing of connections or of the gRPC services.

pub mod backup;
pub mod bump;
mod compression;
pub mod encryption;
pub mod fault;
pub mod parent;
pub mod sha256;
pub mod snapshot;
