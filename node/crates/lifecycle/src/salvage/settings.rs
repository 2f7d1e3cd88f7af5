//! Mends the records of members, users, leases and plugins that a corrupt table has left incomplete.

use std::collections::BTreeSet;

use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth::{self, AuthState, Author};
use kuorum_state::cluster::{self, Members};
use kuorum_state::lease::{LeaseId, Leases, StoredLease, TTL_SECONDS_MAX};
use kuorum_state::policy::plugins::SavedPolicy;
use kuorum_store::mvcc::{LastApplied, StoreWriter};
use kuorum_store::storage::StorageError;

/// The losses that can be named. There may be more.
#[derive(Default)]
pub struct LostSettings {
    /// Plugins whose components are lost. They are removed.
    pub plugins: Vec<String>,
    /// Leases that keys name. They now have the longest TTL.
    pub leases: BTreeSet<LeaseId>,
}

/// Gives a store the records without which it does not load. With `lost`, also removes what would make it unusable.
pub(super) fn make_loadable(
    writer: &mut StoreWriter,
    applied: LastApplied,
    lost: Option<&mut LostSettings>,
) -> Result<(), StorageError> {
    let export = writer.store().export()?;
    if export.sys_get(cluster::MEMBERS_KEY)?.is_none() {
        // A restore replaces the members.
        Members::new(Vec::new()).to_records().into_iter().for_each(|(name, record)| writer.sys_put(name, record));
    }
    if let Some(lost) = lost {
        let users = AuthState::from_records(export.sys_scan(auth::RECORD_PREFIX)?);
        if users.is_some_and(|users| users.check_root(&Author::cluster()).is_err()) {
            // Without root, nobody could ever mend the users. This turns authentication off, and keeps them.
            AuthState::default().to_records().into_iter().for_each(|(name, record)| writer.sys_put(&name, record));
        }
        let (records, plugins) = SavedPolicy::without_broken(&export)?;
        lost.plugins = plugins;
        for (name, record) in records {
            match record {
                Some(record) => writer.sys_put(&name, record),
                None => writer.sys_remove(&name),
            }
        }
    }
    writer.commit(applied).map(drop)
}

/// Writes a record for each lease that keys name and `leases` lacks. Returns those leases.
pub(super) fn add_named_leases(writer: &mut StoreWriter, leases: &Leases) -> BTreeSet<LeaseId> {
    let mut named = BTreeSet::new();
    writer.store().leased_keys(&mut |lease, _| named.extend(Some(LeaseId(lease)).filter(|id| !leases.exists(*id))));
    for id in &named {
        let record = StoredLease { id: *id, ttl_seconds: TTL_SECONDS_MAX, remaining_ttl_seconds: 0 }.to_record();
        writer.sys_put(&record.name, record.value.expect("a granted lease has a record"));
    }
    named
}

/// Clears the alarm CORRUPT, which would stop the restored cluster.
pub(super) fn clear_corrupt_alarm(writer: &mut StoreWriter) -> Result<(), StorageError> {
    let (raised, kept) = (Alarms::default(), Alarms::default());
    raised.recover(&writer.store().sys_get(alarm::RECORD_KEY)?.unwrap_or_default());
    for alarm in raised.list(AlarmType::Nospace.into()) {
        kept.activate(alarm.member_id, alarm.alarm);
    }
    writer.sys_put(alarm::RECORD_KEY, kept.to_record());
    Ok(())
}
