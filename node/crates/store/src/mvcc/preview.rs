//! Reads what a store says of itself before it is opened, and changes nothing.
//!
//! Opening deletes the tables that no manifest lists, and the values that only they point to. After a crash those are
//! leftovers. But if the manifests are of another store, they are the data. Only the WAL shows which.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;

use super::LastApplied;
use super::writer::{STATE_RECORD, StoreState};
use crate::storage::{StorageError, remains};

pub struct StorePreview {
    pub applied: LastApplied,
    /// The records of `sys` that were asked for.
    records: BTreeMap<Bytes, Bytes>,
}

impl StorePreview {
    /// `None` if opening the store would delete no table. `names` are the records of `sys` to read.
    ///
    /// # Errors
    /// If a manifest or a table of `sys` is corrupt, or can't be read.
    pub fn before_deletion(store: &Path, names: &[&[u8]]) -> Result<Option<Self>, StorageError> {
        let Some(sys) = remains::read_sys_if_tables_are_unlisted(store)? else { return Ok(None) };
        if let Some(corruption) = sys.corruption.first() {
            return Err(StorageError::CorruptFile {
                path: corruption.path.clone(),
                offset: corruption.offset,
                what: corruption.what,
            });
        }
        let mut preview = Self { applied: LastApplied::default(), records: BTreeMap::new() };
        for found in sys.records() {
            let (name, record) = found?;
            if name == STATE_RECORD {
                preview.applied = StoreState::decode(&record).map_or(preview.applied, |state| state.applied);
            } else if names.contains(&&name[..]) {
                preview.records.insert(name, record);
            }
        }
        Ok(Some(preview))
    }

    pub fn sys_get(&self, name: &[u8]) -> Option<&[u8]> {
        self.records.get(name).map(|record| &record[..])
    }
}
