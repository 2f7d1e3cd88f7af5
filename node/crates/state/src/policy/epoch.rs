//! The policy epoch: a version number of the enforced plugins, the same on every member at the same entry.
//!
//! Plugins check a write before it is proposed, and its entry records the epoch of that check. Apply accepts the entry
//! only if that epoch is still current. Otherwise the proposer repeats the check. So once an epoch change is
//! acknowledged, no write can follow that only the earlier plugins would have allowed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The key of the record in the store's `sys` keyspace. The record is missing while the epoch is 0.
pub const RECORD_KEY: &[u8] = b"policy-epoch";

/// The epoch as of the last applied entry. Cheap to clone. Only apply changes it.
#[derive(Clone, Default)]
pub struct PolicyEpoch(Arc<AtomicU64>);

impl PolicyEpoch {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Sets the epoch. Returns its record.
    pub fn set(&self, epoch: u64) -> Vec<u8> {
        self.0.store(epoch, Ordering::Release);
        epoch.to_be_bytes().to_vec()
    }

    /// Loads the epoch from its record. Returns false and changes nothing if the record is corrupt.
    pub(crate) fn recover(&self, record: Option<&[u8]>) -> bool {
        let epoch = record.map_or(Some(0), |record| record.try_into().ok().map(u64::from_be_bytes));
        epoch.inspect(|epoch| self.0.store(*epoch, Ordering::Release)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_epoch_round_trips_through_its_record() {
        let record = PolicyEpoch::default().set(7);
        let again = PolicyEpoch::default();
        assert!(again.recover(Some(&record)));
        assert_eq!(again.get(), 7);
        assert!(!again.recover(Some(b"x")));
        assert_eq!(again.get(), 7);
        assert!(again.recover(None));
        assert_eq!(again.get(), 0);
    }
}
