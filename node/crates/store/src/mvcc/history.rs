//! Reads the changes in a span of revisions, for watchers that catch up.

use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::ReadError;
use crate::mvcc::query::{Change, ChangeKind, PreviousVersion};
use crate::mvcc::record::{self, BAD_CHANGE, ChangeRecord, PutMetadata};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::{Store, load_version, version_at};
use crate::storage::{Keyspace, StorageError, StorageView};

/// The limits of one history read. It returns whole revisions, and at least one.
#[derive(Clone, Copy, Debug)]
pub struct HistoryLimit {
    /// Revisions with a matching change.
    pub revisions_max: usize,
    /// Bytes of matching keys and values, and of the previous versions that are wanted.
    pub bytes_max: usize,
    /// Changes scanned, matching or not.
    pub records_max: usize,
}

/// Changes in order, and the revision at which to continue.
#[derive(Debug)]
pub struct ChangePage {
    pub changes: Vec<Change>,
    pub next: Revision,
}

/// The part of a key's changes that a reader wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    Nothing,
    Change,
    /// The reader is going to ask for [`HistoryView::previous`].
    WithPrevious,
}

/// The history from one revision on. Later compactions do not change it.
pub struct HistoryView {
    view: Arc<StorageView>,
    from: Revision,
    /// The revisions that are complete in the view.
    revisions: RangeInclusive<Revision>,
}

impl Store {
    /// Opens the history from a revision on. It may be compacted, see [`Store::retain_history`].
    ///
    /// # Errors
    /// `Compacted` when it is no longer there.
    pub fn history_from(&self, from: Revision) -> Result<HistoryView, ReadError> {
        // Watchers come here for each `prev_kv` that the cache lacks.
        self.0.values.note_read();
        // A compaction keeps the changes of its own revision, but not the versions that they replaced.
        let found = self.view_at(Revision(from.0 - 1)).or_else(|| self.view_at(from));
        found.map(|(view, revisions)| HistoryView { view, from, revisions }).ok_or_else(|| self.compacted_error())
    }

    /// The changes that a new watcher would get, of the keys that `keep` accepts.
    #[cfg(any(test, feature = "testing"))]
    pub fn history(
        &self,
        from: Revision,
        through: Revision,
        limit: HistoryLimit,
        keep: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<ChangePage, ReadError> {
        if from < self.compacted() {
            return Err(self.compacted_error());
        }
        let mut wanted = |key: &[u8]| if keep(key) { Wanted::Change } else { Wanted::Nothing };
        Ok(self.history_from(from)?.changes(through, limit, &mut wanted)?)
    }
}

impl HistoryView {
    /// The wanted changes, up to `through` or to the view's last revision.
    pub fn changes(
        &self,
        through: Revision,
        limit: HistoryLimit,
        wanted: &mut dyn FnMut(&[u8]) -> Wanted,
    ) -> Result<ChangePage, StorageError> {
        read(&self.view, self.from, through.min(*self.revisions.end()), limit, wanted)
    }

    /// The version of a key before a revision. `id` names it, if that is known. `None` if the view lacks it, or there
    /// was none.
    pub fn previous(
        &self,
        key: &[u8],
        before: Revision,
        id: Option<ChangeId>,
    ) -> Result<Option<KeyValue>, StorageError> {
        let at = Revision(before.0 - 1);
        if self.revisions.contains(&at) {
            version_at(&self.view, key, at, id.filter(|id| id.main <= at))
        } else {
            Ok(None)
        }
    }
}

fn read(
    view: &StorageView,
    from: Revision,
    through: Revision,
    limit: HistoryLimit,
    wanted: &mut dyn FnMut(&[u8]) -> Wanted,
) -> Result<ChangePage, StorageError> {
    let lowest = record::rev_key(ChangeId { main: from, sub: 0 });
    let highest = record::rev_key(ChangeId::end_of(through));
    let mut changes: Vec<Change> = Vec::new();
    let (mut revisions, mut bytes, mut records) = (0, 0, 0);
    let mut last = from;
    for found in view.scan(Keyspace::Rev, (Bound::Included(&lowest), Bound::Included(&highest))) {
        let (record_key, value) = found?;
        let (id, stored) = record::parse_rev_key(&record_key).zip(ChangeRecord::decode(&value)).ok_or(BAD_CHANGE)?;
        if id.main != last && records >= limit.records_max {
            return Ok(ChangePage { changes, next: id.main });
        }
        last = id.main;
        records += 1;
        let previous_bytes = match wanted(&stored.key) {
            Wanted::Nothing => continue,
            Wanted::Change => 0,
            Wanted::WithPrevious => stored.superseded_bytes as usize,
        };
        if changes.last().is_none_or(|last| last.id.main != id.main) {
            if revisions == limit.revisions_max || (revisions > 0 && bytes >= limit.bytes_max) {
                return Ok(ChangePage { changes, next: id.main });
            }
            revisions += 1;
        }
        let change = load(view, id, stored)?.ok_or(StorageError::CorruptRecord { what: "a change has no version" })?;
        bytes += change.kv.key.len() + change.kv.value.len() + previous_bytes;
        changes.push(change);
    }
    Ok(ChangePage { changes, next: from.max(through.next()) })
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
        let storage = Storage::open_small(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) =
            crate::mvcc::open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap();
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
