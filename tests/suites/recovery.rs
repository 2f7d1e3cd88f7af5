//! Disaster recovery: lost quorums, forced members, failover to a standby, and salvage of a corrupt data directory.

mod divergence;
mod force_new_cluster;
pub(crate) mod only_copy;
mod procedures;
mod salvage;
mod standby;
