//! Crashes. Acknowledged writes must survive, corruption must be detected, and a hanging restart must be reported as such.
//!
//! `backup` has automatic backups, `tail` their pieces, and `restore_points` what they must never lose.
//! `routes` restores them after corruption, a new key and a rehearsal.
//! `kill` kills members under load. `corruption` has torn and corrupt WALs. `restart` compares a member before and after,
//! and `snapshot` restores from a snapshot. `quota` fills a store and frees space again. `ring` moves a random history
//! between etcd and Kuorum. `interrupted` kills snapshots, restores, imports and rebuilds.
//! `releases` opens the data that earlier releases wrote. `large_values` has kills and corruption of value files.
//! `corrupt_files` deletes, cuts and flips each file of a member, and unpacks archives over it.

pub(crate) mod backup;
mod corrupt_files;
mod corruption;
mod histories;
mod history_id;
mod interrupted;
mod keys_from;
mod keys_namespace;
mod kill;
mod large_values;
mod lineage;
mod quota;
mod releases;
mod restart;
mod restore_points;
mod ring;
mod routes;
pub(crate) mod snapshot;
mod tail;

use kuorum_tests::block_on;
