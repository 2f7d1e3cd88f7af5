//! What a member does besides serving requests.
//!
//! Owns the background jobs (compaction, lease expiry, checkpoints, corruption checks), snapshots in etcd's format, backups, and the
//! set of loaded plugins. It also simulates the jobs that plugins decide.
//!
//! Changes replicated state only through proposals. Knows nothing of connections or of the gRPC services.

pub mod background;
pub mod backup;
mod compression;
pub mod encryption;
pub mod loaded_plugins;
pub mod simulation;
pub mod snapshot;
