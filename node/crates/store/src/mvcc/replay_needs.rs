//! Keeps a replay of the WAL from depending on the only copy of a value, on a member without peers.
//!
//! A value that was written since the last flush began needs nothing, because a replay writes it again before it reads
//! it. An older one gets a [spare copy](crate::storage::values::SpareValues), which costs one sync.

use bytes::Bytes;
use kuorum_base::position::Index;

use crate::mvcc::store::Store;
use crate::mvcc::write_txn::WriteTxn;
use crate::mvcc::writer::{STATE_RECORD, StoreState};
use crate::storage::values::{SPARE_BYTES_MAX, SpareValue};
use crate::storage::{MEDIUM_BYTES, StorageError};

/// The values in value files on which the outcome of a batch depends.
#[derive(Default, Debug)]
pub struct ReplayNeeds {
    values: Vec<SpareValue>,
    /// Their size. Beyond [`SPARE_BYTES_MAX`] no more are kept.
    bytes: usize,
}

impl ReplayNeeds {
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Notes that a request depends on the current value of a key.
    pub fn add(&mut self, txn: &WriteTxn<'_>, key: &[u8], value: &[u8]) {
        if value.len() < MEDIUM_BYTES || !txn.may_be_in_value_file(key) {
            return;
        }
        let id = txn.state(key).expect("the key has a value").modified;
        self.bytes += value.len();
        if self.bytes <= SPARE_BYTES_MAX {
            self.values.push(SpareValue { revision: id.main.0, sub: id.sub, value: Bytes::copy_from_slice(value) });
        }
    }
}

impl Store {
    /// Makes sure that a replay of the committed batch that ends at `index` finds these values, whatever becomes of
    /// the value files.
    ///
    /// # Errors
    /// Those of [`Store::persist`]. The store is flushed if the spare copies can't be written.
    pub fn protect_replay(&self, mut needs: ReplayNeeds, index: Index) -> Result<(), StorageError> {
        if needs.bytes > SPARE_BYTES_MAX {
            return self.persist();
        }
        // A crash takes the store back to this revision or an earlier one, unless it keeps the batch too.
        let flushing = StoreState::or_empty(self.0.storage.get_before_active_buffer(STATE_RECORD)?).revision;
        needs.values.retain(|spare| spare.revision <= flushing.0);
        if needs.values.is_empty() {
            return Ok(());
        }

        self.release_spares()?;
        let added = self.0.storage.corruption().spares().map(|spares| spares.add(&needs.values, index));
        if matches!(added, Some(Ok(true))) { Ok(()) } else { self.persist() }
    }

    /// Removes the spare copies once a flush has made them needless.
    pub(super) fn release_spares(&self) -> Result<(), StorageError> {
        if let Some(spares) = self.0.storage.corruption().spares() {
            // After a failure, the file only takes space until the next call.
            spares.release(self.durable_index()?).ok();
        }
        Ok(())
    }
}
