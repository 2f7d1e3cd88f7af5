//! The handle to the current store. A Raft snapshot from another member replaces the store.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::mvcc::Store;
use crate::storage::ValueSource;

/// The shared handle. A read gets the store once and uses it to its end. Cheap to clone.
// A lock, since every I/O worker reads and the apply thread replaces. It is held to copy a pointer.
#[derive(Clone)]
pub struct CurrentStore(Arc<RwLock<Store>>);

impl CurrentStore {
    pub fn new(store: Store) -> Self {
        Self(Arc::new(RwLock::new(store)))
    }

    pub fn get(&self) -> Store {
        self.0.read().clone()
    }

    /// Calls [`Store::set_value_source`] on this store, and on those that replace it.
    pub fn set_value_source(&self, source: ValueSource) {
        self.0.read().set_value_source(source);
    }

    /// Replaces the store and returns the old one.
    pub fn replace(&self, store: Store) -> Store {
        let mut current = self.0.write();
        store.0.storage.corruption().set_source(current.0.storage.corruption().source());
        std::mem::replace(&mut current, store)
    }
}
