//! Repairs the records of members, users, leases and plugins that a corrupt table has left incomplete.

use std::collections::BTreeSet;

use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth::{self, AuthState, Author};
use kuorum_state::cluster::{self, Members};
use kuorum_state::lease::{LeaseId, Leases, StoredLease, TTL_SECONDS_MAX};
use kuorum_state::policy::plugins::SavedPolicy;
use kuorum_store::mvcc::{LastApplied, StoreWriter};
use kuorum_store::storage::StorageError;

/// The settings that are known to be lost. More may be lost unnoticed.
#[derive(Default)]
pub struct LostSettings {
    /// Plugins whose components are lost. They are removed.
    pub plugins: Vec<String>,
    /// Lost leases that keys are attached to. They are granted again with the longest TTL.
    pub leases: BTreeSet<LeaseId>,
}

/// Adds the records that a store needs in order to load, and commits.
///
/// `lost` is `Some` if settings may be lost. Authentication without root is then turned off, and broken plugins are
/// removed and noted in `lost`.
pub(super) fn make_loadable(
    writer: &mut StoreWriter,
    applied: LastApplied,
    lost: Option<&mut LostSettings>,
) -> Result<(), StorageError> {
    let export = writer.store().export()?;
    if export.sys_get(cluster::MEMBERS_KEY)?.is_none() {
        // An empty list is enough, since a restore replaces the members.
        for (name, record) in Members::new(Vec::new()).to_records() {
            writer.sys_put(name, record);
        }
    }

    if let Some(lost) = lost {
        let users = AuthState::from_records(export.sys_scan(auth::RECORD_PREFIX)?);
        let has_lost_root = users.is_some_and(|users| users.check_root(&Author::cluster()).is_err());
        if has_lost_root {
            // Without root, nobody could ever repair the users. This turns authentication off, and keeps them.
            for (name, record) in AuthState::default().to_records() {
                writer.sys_put(&name, record);
            }
        }

        let (policy_changes, broken_plugins) = SavedPolicy::without_broken(&export)?;
        lost.plugins = broken_plugins;
        for (name, record) in policy_changes {
            match record {
                Some(record) => writer.sys_put(&name, record),
                None => writer.sys_remove(&name),
            }
        }
    }

    writer.commit(applied).map(drop)
}

/// Grants the longest TTL to each lease that a key is attached to but that is missing from `leases`. Returns their ids.
pub(super) fn add_missing_leases(writer: &mut StoreWriter, leases: &Leases) -> BTreeSet<LeaseId> {
    let mut missing = BTreeSet::new();
    writer.store().leased_keys(&mut |lease, _| {
        let id = LeaseId(lease);
        if !leases.exists(id) {
            missing.insert(id);
        }
    });

    for id in &missing {
        let record = StoredLease { id: *id, ttl_seconds: TTL_SECONDS_MAX, remaining_ttl_seconds: 0 }.to_record();
        writer.sys_put(&record.name, record.value.expect("a granted lease has a record"));
    }
    missing
}

/// Clears the CORRUPT alarm, which would stop the restored cluster. NOSPACE alarms stay.
pub(super) fn clear_corrupt_alarm(writer: &mut StoreWriter) -> Result<(), StorageError> {
    let record = writer.store().sys_get(alarm::RECORD_KEY)?.unwrap_or_default();
    let raised = Alarms::default();
    raised.recover(&record);

    let kept = Alarms::default();
    for alarm in raised.list(AlarmType::Nospace.into()) {
        kept.activate(alarm.member_id, alarm.alarm);
    }
    writer.sys_put(alarm::RECORD_KEY, kept.to_record());
    Ok(())
}
