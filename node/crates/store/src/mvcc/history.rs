//! Reads the changes in a span of revisions, for watchers that catch up.

use std::ops::Bound;

use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::ReadError;
use crate::mvcc::query::{BadRevision, Change, ChangeKind, PreviousVersion};
use crate::mvcc::record::{self, BAD_CHANGE, ChangeRecord, PutMetadata};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::{Store, load_version};
use crate::storage::{Keyspace, StorageError, StorageView};

/// The limits of one history read. It returns whole revisions, and at least one.
#[derive(Clone, Copy, Debug)]
pub struct HistoryLimit {
    /// Revisions with a matching change.
    pub revisions_max: usize,
    /// Bytes of matching keys and values.
    pub bytes_max: usize,
    /// Changes scanned, matching or not.
    pub records_max: usize,
}

/// Changes in order, and the revision at which to continue.
#[derive(Debug)]
pub struct History {
    pub changes: Vec<Change>,
    pub next: Revision,
}

impl Store {
    /// The changes with `from <= revision <= through` whose keys `keep` accepts. Stops at the current revision.
    ///
    /// # Errors
    /// `Compacted` when `from` is below the compacted revision, before the read or by its end.
    pub fn history(
        &self,
        from: Revision,
        through: Revision,
        limit: HistoryLimit,
        keep: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<History, ReadError> {
        // The view may hold records of a batch that is not published yet.
        let through = through.min(self.revision());
        let history = read(&self.0.storage.view(), from, through, limit, keep);
        let compacted = self.compacted();
        if from < compacted {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted }));
        }
        Ok(history?)
    }
}

fn read(
    view: &StorageView,
    from: Revision,
    through: Revision,
    limit: HistoryLimit,
    keep: &mut dyn FnMut(&[u8]) -> bool,
) -> Result<History, StorageError> {
    let lowest = record::rev_key(ChangeId { main: from, sub: 0 });
    let highest = record::rev_key(ChangeId::end_of(through));
    let mut changes: Vec<Change> = Vec::new();
    let (mut revisions, mut bytes, mut records) = (0, 0, 0);
    let mut last = from;
    for found in view.scan(Keyspace::Rev, (Bound::Included(&lowest), Bound::Included(&highest))) {
        let (record_key, value) = found?;
        let (id, stored) = record::parse_rev_key(&record_key).zip(ChangeRecord::decode(&value)).ok_or(BAD_CHANGE)?;
        if id.main != last && records >= limit.records_max {
            return Ok(History { changes, next: id.main });
        }
        last = id.main;
        records += 1;
        if !keep(&stored.key) {
            continue;
        }
        if changes.last().is_none_or(|last| last.id.main != id.main) {
            if revisions == limit.revisions_max || (revisions > 0 && bytes >= limit.bytes_max) {
                return Ok(History { changes, next: id.main });
            }
            revisions += 1;
        }
        // A missing record was compacted during the read. The whole read is then refused.
        let Some(change) = load(view, id, stored)? else { continue };
        bytes += change.kv.key.len() + change.kv.value.len();
        changes.push(change);
    }
    Ok(History { changes, next: from.max(through.next()) })
}

fn load(view: &StorageView, id: ChangeId, stored: ChangeRecord) -> Result<Option<Change>, StorageError> {
    let ChangeRecord { key, tombstone, superseded_bytes, .. } = stored;
    let previous = match superseded_bytes {
        0 => PreviousVersion::Absent,
        record_bytes => PreviousVersion::Unread { record_bytes, id: None },
    };
    if tombstone {
        let kv = KeyValue { key, mod_revision: id.main.0, ..KeyValue::default() };
        return Ok(Some(Change { id, kind: ChangeKind::Delete, kv, previous }));
    }
    let Some(record) = view.get(Keyspace::Kv, &record::kv_key(&key, id))? else { return Ok(None) };
    let (PutMetadata { created, version, lease }, value) = load_version(view, id.of(&key), record)?;
    let kv = KeyValue { key, create_revision: created.0, mod_revision: id.main.0, version, value, lease };
    Ok(Some(Change { id, kind: ChangeKind::Put, kv, previous }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::mvcc::{LastApplied, MvccOptions};
    use crate::storage::Storage;

    #[test]
    fn a_read_is_bounded_by_scanned_changes_and_ends_at_the_current_revision() {
        let dir = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) =
            crate::mvcc::open(storage, floor, MvccOptions::new(dir.path().join("index"), 100)).unwrap();
        for _ in 0..50 {
            let mut txn = writer.txn();
            txn.put("a".into(), Bytes::new(), 0);
            txn.put("b".into(), Bytes::new(), 0);
            txn.finish();
        }
        writer.commit(LastApplied::default()).unwrap();
        let limit = HistoryLimit { revisions_max: 1_000, bytes_max: 1 << 20, records_max: 15 };
        let next = |from| store.history(Revision(from), Revision(99), limit, &mut |_| false).unwrap().next.0;
        assert_eq!([2, 10, 50, 60].map(next), [10, 18, 52, 60]);
    }
}
