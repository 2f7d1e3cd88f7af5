//! Reads which keys were written, the newest change first. It reads no value files.

use std::ops::Bound;

use crate::mvcc::record::{self, BAD_CHANGE, BAD_VERSION, ChangeRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::Store;
use crate::storage::{Keyspace, StorageError};

/// One call reads this much, which takes a few milliseconds.
const STEP_RECORDS_MAX: usize = 4_096;
const STEP_BYTES_MAX: usize = 512 << 10;

/// The effect of one or more writes on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyChange {
    Created,
    Changed,
    Deleted,
}

/// Where a call of [`Store::visit_changes_back`] has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeLogPosition {
    /// The change at which to continue. It may be in the middle of a revision. `None` at the end.
    pub next: Option<ChangeId>,
    /// The call has visited no change at or below this revision.
    pub compacted: Revision,
}

impl Store {
    /// Visits a bounded number of changes, from `from` back to the revision after `after` or after the compacted one.
    /// `from` must not be above the current revision.
    pub fn visit_changes_back(
        &self,
        from: ChangeId,
        after: Revision,
        visit: &mut dyn FnMut(Revision, &[u8], KeyChange),
    ) -> Result<ChangeLogPosition, StorageError> {
        // In this order, the view has every change above the compacted revision.
        let view = self.0.storage.view();
        let compacted = self.compacted();
        let after = after.max(compacted).max(Revision(0));
        if from.main <= after {
            return Ok(ChangeLogPosition { next: None, compacted });
        }
        let (lowest, highest) = (record::rev_key(ChangeId::end_of(after)), record::rev_key(from));
        let changes = view.scan_back(Keyspace::Rev, (Bound::Excluded(&lowest), Bound::Included(&highest)));
        let mut bytes = 0;
        for (records, found) in changes.enumerate() {
            let (record_key, value) = found?;
            let (id, change) =
                record::parse_rev_key(&record_key).zip(ChangeRecord::decode(&value)).ok_or(BAD_CHANGE)?;
            if records == STEP_RECORDS_MAX || bytes >= STEP_BYTES_MAX {
                return Ok(ChangeLogPosition { next: Some(id), compacted });
            }
            bytes += value.len();
            // The field `put` would show it too, but the records of a restored snapshot lack it.
            let kind = match (change.tombstone, change.superseded_bytes) {
                (true, _) => KeyChange::Deleted,
                (false, 0) => KeyChange::Created,
                (false, _) => KeyChange::Changed,
            };
            visit(id.main, &change.key, kind);
        }
        Ok(ChangeLogPosition { next: None, compacted })
    }

    /// Whether a key had a lease before a revision changed it. False if that version is compacted.
    pub fn had_lease(&self, key: &[u8], changed: Revision) -> Result<bool, StorageError> {
        let from = record::kv_key(key, ChangeId::end_of(Revision(changed.0 - 1)));
        let to = record::after_versions(record::kv_prefix(key));
        let view = self.0.storage.view();
        let version = view.scan(Keyspace::Kv, (Bound::Included(&from), Bound::Excluded(&to))).next().transpose()?;
        match version {
            Some((_, version)) if !record::is_tombstone(&version) => {
                Ok(record::stored_version(&version).ok_or(BAD_VERSION)?.0.lease != 0)
            }
            Some(_) | None => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::store::tests::filled;

    #[test]
    fn a_large_revision_is_read_in_steps_and_a_compaction_ends_the_scan() {
        let keys = STEP_RECORDS_MAX + 10;
        let (_dir, store, mut writer) = filled(keys);
        let mut txn = writer.txn();
        txn.delete_range(b"\0", b"\0");
        txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        let step = |from| {
            let mut counts = [0; 3];
            let end = store.visit_changes_back(from, Revision(0), &mut |_, _, kind| counts[kind as usize] += 1);
            (counts, end.unwrap().next)
        };
        let deleted_at = store.revision();
        let (counts, second) = step(ChangeId::end_of(deleted_at));
        assert_eq!((counts, second), ([0, 0, STEP_RECORDS_MAX], Some(ChangeId { main: deleted_at, sub: 9 })));
        let (counts, third) = step(second.unwrap());
        assert_eq!(counts, [0, STEP_RECORDS_MAX - 10, 10]);
        assert_eq!(step(third.unwrap()).0, [STEP_RECORDS_MAX - 20, 20, 0]);

        let compacted = Revision(deleted_at.0 - 6);
        writer.compact(compacted).unwrap();
        writer.commit(LastApplied::default()).unwrap();
        store.compact_physically(compacted, &mut || {}).unwrap();
        assert_eq!(step(second.unwrap()), ([0, 5, 10], None));
        assert_eq!(step(third.unwrap()), ([0, 0, 0], None));
    }
}
