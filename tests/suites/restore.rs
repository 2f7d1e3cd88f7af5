//! Restores from snapshots and backups, and the state of the restored cluster.

pub(crate) mod after_restore;
mod backup_selection;
mod completeness;
mod interruptions;
mod lineage;
mod plugins_and_quota;
pub(crate) mod snapshots;
