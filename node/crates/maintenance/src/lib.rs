//! The maintenance of a member's store.
//!
//! Owns the background jobs that no plugin decides: physical compaction, lease expiry, checkpoints, disk space and
//! corruption checks.
//!
//! Changes replicated state only through proposals. Knows nothing of backups, connections or the gRPC services.

pub mod background;
