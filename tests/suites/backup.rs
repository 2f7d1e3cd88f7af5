//! Backups: their schedule, retention and verification, and the targets that store them.

pub(crate) mod automatic;
mod azure;
mod cloud_identities;
mod copy_command;
mod failing_targets;
pub(crate) mod histories;
mod history_id;
mod mass_deletion;
mod object_lock;
mod replaced_target;
pub(crate) mod restore_points;
pub(crate) mod retention;
pub(crate) mod s3_client;
mod schedule_plugins;
mod tail;
mod tail_in_s3;
mod target_grants;
mod target_plugins;
mod target_urls;
mod verification;
