//! The replicated catalog of the backups that should exist, with the ID of the history that they belong to. Members
//! change it by compare-and-swap, and apply only stores it.
//!
//! No snapshot or backup has it, since a restored cluster begins a history of its own.

use std::sync::Arc;

use kuorum_proto::kuorum::v1::{BackupCatalog, BackupCatalogCommand};
use parking_lot::Mutex;
use prost::Message as _;

/// The key of the record in the store's `sys` keyspace.
pub const RECORD_KEY: &[u8] = b"backup-catalog";
/// The targets that are remembered. Each member may have its own, and an operator may go back to an earlier one.
const TARGETS_MAX: usize = 16;

/// A catalog. Its clones share it.
// A lock, because the backup thread reads while apply writes.
#[derive(Clone, Default)]
pub struct Catalog(Arc<Mutex<Arc<BackupCatalog>>>);

impl Catalog {
    pub fn get(&self) -> Arc<BackupCatalog> {
        Arc::clone(&self.0.lock())
    }

    /// Applies a command, and returns the new record. `None` if the catalog has another version.
    pub fn change(&self, command: BackupCatalogCommand) -> Option<Vec<u8>> {
        let mut shared = self.0.lock();
        let BackupCatalogCommand { expected_version, target, history } = command;
        if shared.version != expected_version || (target.is_none() && history.is_none()) {
            return None;
        }

        let catalog = Arc::make_mut(&mut shared);
        catalog.version += 1;
        if let Some(target) = target {
            catalog.targets.retain(|other| other.id != target.id);
            catalog.targets.push(target);
            catalog.targets.drain(..catalog.targets.len().saturating_sub(TARGETS_MAX));
        }
        if history.is_some() {
            catalog.history = history;
        }
        Some(catalog.encode_to_vec())
    }

    /// Loads the catalog from its record. Returns false and changes nothing if the record is corrupt.
    pub fn recover(&self, record: &[u8]) -> bool {
        BackupCatalog::decode(record).map(|catalog| *self.0.lock() = Arc::new(catalog)).is_ok()
    }
}
