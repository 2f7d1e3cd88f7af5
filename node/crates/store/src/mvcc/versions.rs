//! Reads the versions of one key, the newest first.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_proto::mvccpb::event::EventType;
use kuorum_proto::mvccpb::{Event, KeyValue};

use crate::mvcc::ReadError;
use crate::mvcc::query::BadRevision;
use crate::mvcc::record::{self, BAD_KV_KEY};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::{READ_ATTEMPTS_MAX, Store, visit_version};
use crate::storage::{Keyspace, StorageError};

/// A page ends with the revision that brings it to this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub struct KeyVersions {
    pub events: Vec<Event>,
    /// The revision at which the next page begins.
    pub next: Option<Revision>,
    pub compacted: Revision,
}

impl Store {
    /// Up to `limit` puts and deletes of a key, from the revision `through` back to the version that was current at the
    /// compacted revision. `None` stands for the current revision.
    pub fn versions(&self, key: &[u8], through: Option<Revision>, limit: usize) -> Result<KeyVersions, ReadError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let (compacted, current) = (self.compacted(), self.revision());
            let through = through.unwrap_or(current);
            if through > current {
                return Err(ReadError::Refused(BadRevision::Future { current }));
            }
            if through < compacted {
                return Err(self.compacted_error());
            }
            let versions = self.read_versions(key, compacted, through, limit);
            if self.compacted() == compacted {
                return Ok(versions?);
            }
        }
        Err(self.compacted_error())
    }

    fn read_versions(
        &self,
        key: &[u8],
        compacted: Revision,
        through: Revision,
        limit: usize,
    ) -> Result<KeyVersions, StorageError> {
        let view = self.0.storage.view();
        let from = record::kv_key(key, ChangeId::end_of(through));
        let to = record::after_versions(record::kv_prefix(key));
        let (mut events, mut bytes, mut last) = (Vec::new(), 0, None);
        for found in view.scan(Keyspace::Kv, (Bound::Included(&from), Bound::Excluded(&to))) {
            let (record_key, value) = found?;
            let (_, id) = record::split_kv_key(&record_key).ok_or(BAD_KV_KEY)?;
            let (is_delete, is_last) = (record::is_tombstone(&value), id.main <= compacted);
            // Records beyond the compacted revision stay on disk for a while. They must not show, or members would
            // differ.
            if is_last && is_delete {
                break;
            }
            if (events.len() >= limit || bytes >= PAGE_BYTES_MAX) && last != Some(id.main) {
                return Ok(KeyVersions { events, next: Some(id.main.max(compacted)), compacted });
            }
            let (kind, kv) = if is_delete {
                let key = Bytes::copy_from_slice(key);
                (EventType::Delete, KeyValue { key, mod_revision: id.main.0, ..KeyValue::default() })
            } else {
                (EventType::Put, visit_version(&view, key, id, value, true, |found| found.to_owned())?)
            };
            (bytes, last) = (bytes + kv.key.len() + kv.value.len(), Some(id.main));
            events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv: None });
            if is_last {
                break;
            }
        }
        Ok(KeyVersions { events, next: None, compacted })
    }
}
