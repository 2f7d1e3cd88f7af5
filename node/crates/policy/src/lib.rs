//! Policy at work on a member.
//!
//! Owns the set of loaded plugins, their calls for admission, the jobs that they decide, and the simulator of those
//! jobs.
//!
//! Changes replicated state only through proposals. Knows nothing of connections, or of the format and storage of
//! backups.

pub mod backup_id;
pub mod jobs;
pub mod loaded_plugins;
pub mod plugin_simulator;
