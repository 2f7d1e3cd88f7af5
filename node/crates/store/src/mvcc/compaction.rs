//! Physical compaction: removes compacted history from disk.
//!
//! [`super::StoreWriter::compact`] only moves the compacted revision, below which nobody can read. This pass:
//! 1. hashes the history that it is about to remove, if the caller asks for that;
//! 2. removes deleted keys record by record, oldest first, so that an older version can never reappear;
//! 3. lets the engine drop superseded versions whenever it rewrites tables;
//! 4. drops the changes below the compacted revision;
//! 5. tells the value files which of their values are dead.
//!
//! A tombstone ends a generation of its key. It is removed together with the versions since the key was created. The
//! pass visits every tombstone, so it never looks for a record below a later one. That needs each tombstone to stay
//! until the pass removes it. So the engine may drop nothing up to the revision until the pass is finished and durable.
//!
//! A tombstone exactly at the compacted revision stays until the next compaction, since a watch may start there
//! (etcd#19179). The pass is idempotent. After a crash it runs again from the start.

use std::ops::Bound;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};

use crate::mvcc::ledger::DeadValues;
use crate::mvcc::record::{self, BAD_CHANGE, BAD_VERSION, ChangeRecord};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::{KvHash, Store};
use crate::mvcc::{hash, long_scan, startup};
use crate::storage::{Keyspace, ObsoleteRecords, StorageError, StorageView, WriteBatch};

/// The `sys` record with the last physical compaction's revision, and the total bytes freed.
pub(super) const COMPACTION_RECORD: &[u8] = b"compaction-done";
/// The `sys` record with the first revision from which `rev` has all changes.
pub(super) const RETAINED_RECORD: &[u8] = b"changes-kept";

#[derive(Clone, Copy, Debug, Default)]
pub struct CompactionStats {
    /// Versions that became obsolete, including tombstones.
    pub records_removed: u64,
    pub bytes_freed: u64,
    /// Version records that the pass read.
    pub records_read: u64,
}

/// Whether a compaction records a hash for the comparison of members. That takes a scan of the whole store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CompactionHash {
    Record,
    Skip,
}

/// The content of the record [`COMPACTION_RECORD`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CompactionState {
    pub(super) revision: Revision,
    pub(super) freed_bytes: u64,
}

impl CompactionState {
    pub(super) fn encode(self) -> Vec<u8> {
        [self.revision.0.to_be_bytes(), self.freed_bytes.to_be_bytes()].concat()
    }

    /// Decodes the record, which is absent before the first compaction.
    pub(super) fn from_record(record: Option<Bytes>) -> Result<Self, StorageError> {
        let Some(record) = record else { return Ok(Self { revision: Revision(-1), freed_bytes: 0 }) };
        Self::decode(&record).ok_or(StorageError::CorruptRecord { what: "the compaction record" })
    }

    fn decode(record: &[u8]) -> Option<Self> {
        let (revision, freed) = record.split_first_chunk::<8>()?;
        let freed_bytes = u64::from_be_bytes(freed.try_into().ok()?);
        Some(Self { revision: Revision(i64::from_be_bytes(*revision)), freed_bytes })
    }
}

impl Store {
    /// Compacts up to `to`, which must not be above the compacted revision. Blocks, so only the disk thread calls it.
    /// Calls `pause` between batches of records.
    pub fn compact_physically(&self, to: Revision, pause: &mut dyn FnMut()) -> Result<CompactionStats, StorageError> {
        self.compact_physically_with(to, CompactionHash::Record, pause)
    }

    /// Like [`Store::compact_physically`]. Without the hash, it reads only the changes that it covers.
    pub fn compact_physically_with(
        &self,
        to: Revision,
        hash: CompactionHash,
        pause: &mut dyn FnMut(),
    ) -> Result<CompactionStats, StorageError> {
        let _alone = self.0.rewriting.lock();
        let compacted = self.compacted();
        assert!(to <= compacted, "history is readable down to {compacted}, not to be removed up to {to}");
        let before = CompactionState::from_record(self.sys_get(COMPACTION_RECORD)?)?;
        if to <= before.revision {
            // The disk may have been full after the pass.
            if self.0.floor.get() < before.revision.0 {
                // A scan since then has not seen the garbage of that pass.
                self.0.storage.set_unscanned_history(None);
                self.raise_floor(before.revision, self.checkpointed().next())?;
            }
            return Ok(CompactionStats::default());
        }
        // The compacted revision must be durable before any record below it is removed.
        self.persist()?;
        // They may be copies of values that this compaction removes.
        self.release_spares()?;
        let hashed = (hash == CompactionHash::Record)
            .then(|| hash::hash(&self.0, before.revision, to, hash::HashPurpose::Compaction));
        let hash = match hashed.transpose() {
            // The disk has no space for sorting. Compaction frees space, so it goes on without a hash.
            Err(StorageError::Io { .. }) => None,
            hashed => hashed?,
        };
        self.hold_pinned_below(to);
        let is_resumed = self.0.compaction_begun.fetch_max(to.0, Ordering::AcqRel) > before.revision.0;
        let batch = self.0.storage.batch();
        let mut pass = CompactionPass {
            store: self,
            batch,
            records: 0,
            batch_bytes: 0,
            stats: CompactionStats::default(),
            obsolete: ObsoleteRecords::default(),
            pause,
        };
        pass.run(before.revision, to)?;
        let (stats, dead) = pass.finish(before, to)?;
        // A pass that resumes after a crash or a full disk has hashed a partly removed history. etcd keeps no hash then
        // either.
        if let Some(hash) = hash.filter(|_| !is_resumed) {
            let compact_revision = before.revision.0;
            self.store_compaction_hash(KvHash { hash, compact_revision, hash_revision: to.0, revision: to });
        }
        // After a failure, only a scan finds the dead values again.
        self.raise_floor(to, self.checkpointed().next()).inspect_err(|_| self.0.storage.set_unscanned_history(None))?;
        // Only now can no crash make these values readable again.
        self.0.storage.mark_dead(&dead.values);
        Ok(stats)
    }

    /// The revision of the last finished physical compaction, or 0.
    pub fn physically_compacted(&self) -> Revision {
        Revision(self.0.floor.get())
    }

    /// Lets the engine drop what a finished pass has made obsolete, except for the changes from `kept` on.
    pub(super) fn raise_floor(&self, to: Revision, kept: Revision) -> Result<(), StorageError> {
        assert!(to <= self.compacted(), "the floor is raised to {to}, above the compacted revision");
        let retained = startup::read_retained(&self.0.storage.view())?;
        let below = ChangeId { main: to.min(kept).max(retained), sub: 0 };
        let mut batch = self.0.storage.batch();
        batch.put(Keyspace::Sys, RETAINED_RECORD, below.main.0.to_be_bytes());
        self.0.storage.check_commit_space(0)?;
        batch.commit()?;
        // Drops by the filter and of whole tables are durable at once, so this record and the pass must be durable
        // first.
        self.persist()?;
        self.0.floor.raise(to.0);
        self.0.storage.drop_changes(&record::rev_key(below))?;
        self.measure_kept_deletes()
    }
}

struct CompactionPass<'a> {
    store: &'a Store,
    batch: WriteBatch,
    /// Records in the batch.
    records: usize,
    batch_bytes: u64,
    stats: CompactionStats,
    obsolete: ObsoleteRecords,
    pause: &'a mut dyn FnMut(),
}

impl CompactionPass<'_> {
    fn run(&mut self, from: Revision, to: Revision) -> Result<(), StorageError> {
        // Starts at the previous compacted revision, whose tombstones were kept.
        let lowest = record::rev_key(ChangeId { main: from.max(Revision(0)), sub: 0 });
        let highest = record::rev_key(ChangeId::end_of(to));
        let bounds = (Bound::Included(&lowest[..]), Bound::Included(&highest[..]));
        // The pass never needs a record that it has removed, because older generations of a key come first.
        long_scan::visit(&self.store.0.storage, Keyspace::Rev, bounds, &mut |view, record_key, value| {
            let (id, change) = record::parse_rev_key(record_key).zip(ChangeRecord::decode(value)).ok_or(BAD_CHANGE)?;
            if id.main > from {
                self.obsolete.changes += 1;
                self.obsolete.change_bytes += (record_key.len() + value.len()) as u64;
            }
            if change.superseded_bytes > 0 && id.main > from {
                self.count_obsolete(&change.key, change.superseded_bytes);
            }
            if change.tombstone && id.main < to {
                self.count_obsolete(&change.key, change.record_bytes);
                self.remove_generation(view, &change.key, id)?;
            }
            Ok(())
        })
    }

    fn count_obsolete(&mut self, key: &[u8], record_bytes: u32) {
        self.stats.records_removed += 1;
        self.stats.bytes_freed += u64::from(record_bytes);
        if record_bytes as usize > key.len() + self.store.0.storage.value_threshold_bytes() {
            self.obsolete.large_version_bytes += u64::from(record_bytes);
        } else {
            self.obsolete.small_version_bytes += u64::from(record_bytes);
        }
    }

    /// Removes a tombstone and the versions of its generation, oldest first.
    fn remove_generation(&mut self, view: &StorageView, key: &[u8], tombstone: ChangeId) -> Result<(), StorageError> {
        let newest = record::kv_key(key, tombstone);
        self.stats.records_read += 1;
        if view.get(Keyspace::Kv, &newest)?.is_none() {
            // The tombstone is removed last, so an interrupted pass has finished this generation.
            return Ok(());
        }
        let keeps_versions = is_enabled(Failpoint::LostTombstone);
        if let Some(created) = self.generation_start(view, key, &newest)?.filter(|_| !keeps_versions) {
            let oldest = record::kv_key(key, created);
            for found in view.scan_back(Keyspace::Kv, (Bound::Excluded(&newest), Bound::Included(&oldest))) {
                let (record_key, _) = found?;
                self.stats.records_read += 1;
                self.remove(record_key)?;
            }
        }
        self.remove(newest.into())
    }

    /// The first change of the generation that this tombstone ends. `None` when all its versions are gone.
    ///
    /// The engine keeps every version newer than the last compaction, and the newest one at or below it. So all
    /// versions can be gone only for a tombstone that this last compaction kept, and then everything older is gone too.
    fn generation_start(
        &mut self,
        view: &StorageView,
        key: &[u8],
        tombstone: &[u8],
    ) -> Result<Option<ChangeId>, StorageError> {
        let oldest = record::kv_key(key, ChangeId::default());
        let Some(found) = view.scan(Keyspace::Kv, (Bound::Excluded(tombstone), Bound::Included(&oldest))).next() else {
            return Ok(None);
        };
        self.stats.records_read += 1;
        let (_, version) = found?;
        if record::is_tombstone(&version) {
            return Ok(None);
        }
        let (metadata, _) = record::stored_version(&version).ok_or(BAD_VERSION)?;
        Ok(Some(ChangeId { main: metadata.created, sub: 0 }))
    }

    fn remove(&mut self, record_key: Bytes) -> Result<(), StorageError> {
        self.batch_bytes += record_key.len() as u64;
        self.batch.remove(Keyspace::Kv, record_key);
        self.records += 1;
        if self.records >= self.store.0.options.compaction_records_max {
            self.flush()?;
            (self.pause)();
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        // A buffer that can't be flushed would block the commits of deletes.
        self.store.0.storage.check_commit_space(std::mem::take(&mut self.batch_bytes))?;
        self.records = 0;
        std::mem::replace(&mut self.batch, self.store.0.storage.batch()).commit()
    }

    fn finish(mut self, before: CompactionState, to: Revision) -> Result<(CompactionStats, DeadValues), StorageError> {
        let freed_bytes = before.freed_bytes + self.stats.bytes_freed;
        self.batch.put(Keyspace::Sys, COMPACTION_RECORD, CompactionState { revision: to, freed_bytes }.encode());
        self.flush()?;
        let dead = self.store.0.ledger.take_obsolete(to);
        self.obsolete.pointers = dead.values.len() as u64;
        self.obsolete.subtract_versions(dead.record_bytes);
        self.store.0.storage.estimate_garbage(self.obsolete, self.store.in_use_bytes());
        self.store.0.freed_bytes.store(freed_bytes, Ordering::Release);
        Ok((self.stats, dead))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::mvcc::query::RangeQuery;
    use crate::mvcc::{HistoryLimit, LastApplied, MvccOptions, StoreWriter};
    use crate::storage::Storage;

    const CYCLES: i64 = 10_000;

    /// Repeatedly creates one key, sometimes overwrites it, and deletes it.
    fn cycle(writer: &mut StoreWriter) {
        for number in 0..CYCLES {
            for version in 0..=(number % 2) {
                let mut txn = writer.txn();
                txn.put(Bytes::from_static(b"k"), version.to_string().into(), 0);
                txn.finish();
            }
            let mut txn = writer.txn();
            txn.delete_range(b"k", b"");
            txn.finish();
        }
        writer.commit(LastApplied::default()).unwrap();
    }

    #[test]
    #[ignore = "slow"]
    fn each_record_is_read_about_once_however_often_a_key_was_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open_small(&dir.path().join("store"), floor.filters()).unwrap();
        // One batch, so that a pass that reads removed records again would still find and count them.
        let options = MvccOptions::small(dir.path().join("index"), usize::MAX);
        let (store, mut writer, _) = crate::mvcc::open(storage, floor, options).unwrap();
        cycle(&mut writer);
        let end = writer.revision();
        let to = Revision(end.0 - 12);
        writer.compact(to).unwrap();
        writer.commit(LastApplied::default()).unwrap();

        let answers = || {
            let limit = HistoryLimit { revisions_max: 100, bytes_max: 1 << 20, records_max: 100 };
            let history = store.history(to.next(), end, limit, &mut |_| true).unwrap();
            let changes: Vec<_> =
                history.changes.into_iter().map(|change| (change.id, change.kind, change.kv)).collect();
            let reads = (to.0..=end.0).map(|revision| {
                store.range(&RangeQuery { key: "k".into(), revision, ..RangeQuery::default() }).unwrap().kvs
            });
            (store.hash(end.0).unwrap().hash, changes, reads.collect::<Vec<_>>())
        };
        let before = answers();
        let records = u64::try_from(5 * CYCLES / 2).unwrap();
        let done = store.compact_physically(to, &mut || {}).unwrap();
        assert!((records - 20..=records).contains(&done.records_removed), "{done:?}");
        assert!(done.records_read <= 2 * records, "{done:?}");
        assert_eq!(answers(), before);
        store.defragment().unwrap();
        assert_eq!(answers(), before);
    }
}
