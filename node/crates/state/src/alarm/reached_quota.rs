//! The NOSPACE alarms that members have raised at their quota, and the rule by which a higher quota ends one.
//!
//! Such an alarm has its member's id, as in etcd. An operator's may have that id too, so this record distinguishes
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;

/// The key of the record in the store's `sys` keyspace. It is missing below feature level 9.
pub(crate) const RECORD_KEY: &[u8] = b"reached-quotas";

/// The quota in bytes, by the member id of the alarm. Cheap to clone. Only apply changes it.
// A lock, because an I/O worker reads while apply writes. It is held for a copy.
#[derive(Clone, Default)]
pub struct ReachedQuotas(Arc<RwLock<BTreeMap<u64, u64>>>);

impl ReachedQuotas {
    pub fn list(&self) -> BTreeMap<u64, u64> {
        self.0.read().clone()
    }

    /// Records or forgets the quota of an alarm. Returns the new record, if it has changed.
    pub(crate) fn set(&self, member_id: u64, quota_bytes: Option<u64>) -> Option<Vec<u8>> {
        let mut quotas = self.0.write();
        let before = match quota_bytes {
            Some(bytes) => quotas.insert(member_id, bytes),
            None => quotas.remove(&member_id),
        };
        (before != quota_bytes).then(|| serde_json::to_vec(&*quotas).expect("numbers are always JSON"))
    }

    /// Loads the record. Returns false and changes nothing if it is corrupt.
    pub(crate) fn recover(&self, record: Option<&[u8]>) -> bool {
        let Ok(quotas) = serde_json::from_slice(record.unwrap_or(b"{}")) else { return false };
        *self.0.write() = quotas;
        true
    }
}

/// A member's view of an alarm that a quota has raised.
#[derive(Clone, Copy, Debug)]
pub struct QuotaAlarmView {
    pub reached_bytes: u64,
    /// Whether the alarm names another member of the cluster, whose flags this one does not know.
    pub is_of_peer: bool,
    /// The quota that is set for all members.
    pub set_bytes: Option<u64>,
    /// This member's quota. `None` when it is off.
    pub own_bytes: Option<u64>,
    pub db_bytes: u64,
}

impl QuotaAlarmView {
    /// Whether the quota is higher now, and the store fits. Freed space alone ends no alarm, as in etcd.
    pub fn has_ended(self) -> bool {
        let suffices = |quota_bytes: u64| quota_bytes > self.reached_bytes && quota_bytes > self.db_bytes;
        if self.is_of_peer { self.set_bytes.is_some_and(suffices) } else { self.own_bytes.is_none_or(suffices) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_quota_of_the_alarms_member_ends_it() {
        let same =
            QuotaAlarmView { reached_bytes: 10, is_of_peer: false, set_bytes: None, own_bytes: Some(10), db_bytes: 5 };
        let higher = QuotaAlarmView { own_bytes: Some(20), ..same };
        for (view, has_ended) in [
            (same, false),
            (higher, true),
            (QuotaAlarmView { own_bytes: None, ..same }, true),
            (QuotaAlarmView { db_bytes: 20, ..higher }, false),
            (QuotaAlarmView { is_of_peer: true, ..higher }, false),
            (QuotaAlarmView { is_of_peer: true, set_bytes: Some(20), ..higher }, true),
        ] {
            assert_eq!(view.has_ended(), has_ended, "{view:?}");
        }
    }
}
