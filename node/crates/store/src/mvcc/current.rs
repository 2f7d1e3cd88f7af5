//! The handle to the current store. A Raft snapshot from another member replaces the store.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::mvcc::Store;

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

    /// Replaces the store and returns the old one.
    pub fn replace(&self, store: Store) -> Store {
        std::mem::replace(&mut self.0.write(), store)
    }
}
