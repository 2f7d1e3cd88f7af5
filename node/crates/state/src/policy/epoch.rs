//! The policy epoch: the number of the set of policies in force, the same on every member at the same entry.
//!
//! Policies judge a request before it is proposed, and the log entry says under which epoch they did. Apply carries the
//! entry out only if that epoch is still in force. Otherwise the proposer has the request judged again. So once a
//! change of the epoch is acknowledged, no write can follow that only the earlier policies would have let through.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Name of the row in the store's `sys` space. The row is missing while the epoch is 0.
pub const ROW: &[u8] = b"policy-epoch";

/// The epoch as of the last applied entry. Cheap to clone. Only apply changes it.
#[derive(Clone, Default)]
pub struct Epoch(Arc<AtomicU64>);

impl Epoch {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Puts another epoch in force. Returns the row that keeps it.
    pub fn set(&self, epoch: u64) -> Vec<u8> {
        self.0.store(epoch, Ordering::Release);
        epoch.to_be_bytes().to_vec()
    }

    /// Reads the epoch from its row. Returns false and changes nothing if the row is damaged.
    pub fn recover(&self, row: Option<&[u8]>) -> bool {
        let epoch = row.map_or(Some(0), |row| row.try_into().ok().map(u64::from_be_bytes));
        epoch.inspect(|epoch| self.0.store(*epoch, Ordering::Release)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_epoch_comes_back_from_its_row() {
        let row = Epoch::default().set(7);
        let again = Epoch::default();
        assert!(again.recover(Some(&row)));
        assert_eq!(again.get(), 7);
        assert!(!again.recover(Some(b"x")));
        assert_eq!(again.get(), 7);
        assert!(again.recover(None));
        assert_eq!(again.get(), 0);
    }
}
