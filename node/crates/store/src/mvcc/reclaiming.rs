//! Measures the garbage of the store, and frees it. The caller decides when.
//!
//! A record or a value is garbage once its version is superseded at or below the floor. The engine knows nothing of
//! that. The [ledger](super::ledger) names most dead values. A scan of `kv` finds all of them, and measures the garbage
//! in the tables too. Each process scans before it frees anything, so no count has to survive a crash.

use std::ops::Bound;

use crate::mvcc::ledger::Supersession;
use crate::mvcc::long_scan;
use crate::mvcc::record;
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::Store;
use crate::mvcc::writer::{STATE_RECORD, StoreState};
use crate::storage::values::{Pointer, ValueFiles};
use crate::storage::{CollectionStats, Garbage, Keyspace, StorageError, Tolerance, UnscannedHistory};

impl Store {
    /// The garbage as far as it is known. This reads nothing from the disk.
    pub fn garbage(&self) -> Garbage {
        self.0.storage.garbage()
    }

    /// Scans the store, after which [`Store::garbage`] has no estimates.
    pub fn measure_garbage(&self) -> Result<(), StorageError> {
        let _alone = self.0.rewriting.lock();
        self.scan_for_garbage().map(drop)
    }

    /// Frees the known garbage in the value files.
    pub fn free_values(&self, tolerance: Tolerance) -> Result<CollectionStats, StorageError> {
        let _alone = self.0.rewriting.lock();
        // Only a scan shows whether a file is missing, and which copies must then be avoided.
        let sealed = if self.0.storage.has_all_values() { self.seal_values()? } else { self.scan_for_garbage()? };
        self.sweep(sealed, tolerance)
    }

    /// Scans the store, and frees its dead values. At most half of any file is garbage then.
    pub fn collect_values(&self) -> Result<CollectionStats, StorageError> {
        let _alone = self.0.rewriting.lock();
        self.collect(Tolerance::HALF)
    }

    /// Rewrites the tables without their obsolete records and LSM tombstones. Reads and writes go on meanwhile.
    ///
    /// # Errors
    /// Like [`Store::defragment`].
    pub fn merge_tables(&self) -> Result<(), StorageError> {
        let _alone = self.0.rewriting.lock();
        self.release_changes()?;
        self.0.storage.rewrite()
    }

    /// Rewrites all tables, and the value files that have garbage. Reads and writes go on meanwhile.
    ///
    /// # Errors
    /// `NoSpace` if garbage stays, because not even the smallest step fitted. All that could be freed is free.
    pub fn defragment(&self) -> Result<(), StorageError> {
        let _alone = self.0.rewriting.lock();
        self.release_changes()?;
        if self.0.storage.can_rewrite_without_census() && self.garbage().unscanned.is_some() {
            return self.0.storage.rewrite();
        }
        self.rewrite(Tolerance::Percent)
    }

    /// Makes the compacted changes obsolete that were kept for the index checkpoint.
    fn release_changes(&self) -> Result<(), StorageError> {
        let floor = Revision(self.0.floor.get());
        if floor.0 <= 0 {
            return Ok(());
        }
        // An older checkpoint is useless without its changes. If no new one fits, the next start scans the store
        // instead.
        if (2..floor.0).contains(&self.checkpointed().next().0) {
            self.checkpoint_index().ok();
        }
        self.raise_floor(floor, floor)
    }

    /// The caller holds the lock `rewriting`, here and below.
    pub(super) fn rewrite(&self, tolerance: Tolerance) -> Result<(), StorageError> {
        let collected = self.collect(tolerance);
        let rewritten = self.0.storage.rewrite();
        match collected {
            // The tables have freed disk space.
            Err(StorageError::NoSpace { .. }) if rewritten.is_ok() => self.collect(tolerance).map(drop),
            collected => collected.and(rewritten),
        }
    }

    fn collect(&self, tolerance: Tolerance) -> Result<CollectionStats, StorageError> {
        let sealed = self.scan_for_garbage()?;
        self.sweep(sealed, tolerance)
    }

    fn sweep(&self, sealed: ValueFiles, tolerance: Tolerance) -> Result<CollectionStats, StorageError> {
        let superseded = self.0.ledger.superseded_bytes(&sealed);
        self.0.storage.collect_values(sealed, &superseded, tolerance)
    }

    /// Returns all value files. No later value goes into them, and the records that point into them are durable.
    fn seal_values(&self) -> Result<ValueFiles, StorageError> {
        let sealed = self.0.storage.seal_values();
        // No record that a scan misses may come back after a crash.
        self.persist()?;
        Ok(sealed)
    }

    /// Marks the live values, fills the ledger, and takes the census of the tables. Returns the files that it covers.
    fn scan_for_garbage(&self) -> Result<ValueFiles, StorageError> {
        let (storage, ledger) = (&self.0.storage, &self.0.ledger);
        // After a failure, the scan is due again.
        storage.set_unscanned_history(None);
        self.measure_kept_deletes()?;
        let sealed = self.seal_values()?;
        let (mut census, state) = storage.begin_census(STATE_RECORD)?;
        let flushed = ChangeId::end_of(StoreState::or_empty(state).revision);

        let mut entries = ledger.begin_scan(sealed.end());
        // The versions of a key come newest first, so the previous record has superseded one with the same prefix.
        let (mut previous_prefix, mut previous_revision) = (Vec::new(), Revision(0));
        let live = self.live_values(&mut |key, record| {
            let Some((prefix, id)) = record::split_kv_key(key) else { return };
            if id <= flushed {
                census.add(Keyspace::Kv, key, record);
            }
            if let Some(pointer) = Pointer::of(record) {
                let record_bytes = u32::try_from(key.len() + record::inline_bytes(record)).unwrap_or(u32::MAX);
                let end = (prefix == previous_prefix).then(|| Supersession::new(id, previous_revision, record_bytes));
                ledger.add_scanned(&mut entries, (id, pointer.span()), end);
            }
            prefix.clone_into(&mut previous_prefix);
            previous_revision = id.main;
        })?;
        // Addresses are used again if the newest value files were lost together with the record of their end. The death
        // of a lost value must not free the value that has its address now, so only scans may find dead values.
        if has_overlap(&live) {
            entries = ledger.begin_scan(sealed.end());
        }

        let changes = [ChangeId { main: Revision(self.0.floor.get()), sub: 0 }, flushed].map(record::rev_key);
        let changes = (Bound::Included(&changes[0][..]), Bound::Included(&changes[1][..]));
        for (keyspace, bounds) in [(Keyspace::Rev, changes), (Keyspace::Sys, (Bound::Unbounded, Bound::Unbounded))] {
            long_scan::visit(storage, keyspace, bounds, &mut |_, key, record| {
                census.add(keyspace, key, record);
                Ok(())
            })?;
        }
        storage.end_census(census);
        storage.mark_values(&sealed, &live);
        ledger.end_scan(entries);
        storage.set_unscanned_history(Some(UnscannedHistory::default()));
        Ok(sealed)
    }

    /// The live pointers by address. They are sorted in memory, since a full disk is when a collection is needed most.
    /// Calls `visit` with each live record of `kv`.
    pub(super) fn live_values(&self, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<Vec<Pointer>, StorageError> {
        let (mut live, mut obsolete) = (Vec::new(), self.0.floor.filters()());
        let all = (Bound::Unbounded, Bound::Unbounded);
        long_scan::visit(&self.0.storage, Keyspace::Kv, all, &mut |_, key, record| {
            if !obsolete.should_drop(key) {
                live.extend(Pointer::of(record));
                visit(key, record);
            }
            Ok(())
        })?;
        live.sort_unstable();
        Ok(live)
    }
}

/// Whether any two of these pointers, which are sorted, share an address.
fn has_overlap(pointers: &[Pointer]) -> bool {
    pointers.windows(2).any(|pair| pair[0].span().end() > pair[1].span().address)
}
