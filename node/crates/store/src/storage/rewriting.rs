//! The rewrite of whole trees, for a defragmentation.
//!
//! A rewrite joins the levels one by one, from level 2 down. Meanwhile the merge thread joins L0 into level 1, so that
//! commits never wait for the rewrite. Afterwards that level moves down to the others. fjall would leave the gap, and
//! then keep obsolete records in the last level for a long time.
//!
//! That takes a second copy of all live records. If the disk has no space for it, the tree is rewritten in steps. fjall
//! can't merge chosen tables, but it can drop all that lie within a range of keys. So a step takes the range of one
//! table, ingests what the tables in that range still contribute, and drops them. The ingestion changes no answer, so a
//! crash may come in between.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_base::files::disk_reserve;

use super::fjall_engine::FjallEngine;
use super::garbage::TableSize;
use super::trees::{LAST_LEVEL, Merge, TableSet};
use super::{Keyspace, RECORD_KEY_BYTES_MAX, ScanOrder, StorageError, filters};

/// A tree or a step is worth scarce space if its garbage exceeds its size divided by this.
const GARBAGE_DIVISOR: u64 = 16;
/// The most that a step writes. An ingestion of 64 MiB would be split, and its first table would lie within the range.
const STEP_BYTES_MAX: u64 = 60 << 20;

/// A put, or a removal.
type Write = Result<(Bytes, Option<Bytes>), StorageError>;

impl FjallEngine {
    /// Rewrites all tables.
    ///
    /// # Errors
    /// `NoSpace` if much garbage stays in a tree. The other trees are still rewritten.
    pub(super) fn rewrite(&self) -> Result<(), StorageError> {
        let mut trees = Keyspace::ALL;
        // Each tree leaves more space for the next.
        trees.sort_by_key(|keyspace| self.live_table_bytes(*keyspace));
        let outcomes = trees.map(|keyspace| self.rewrite_tree(keyspace));
        self.delete_unused()?;
        self.tables.free(&self.trees.all());
        outcomes.into_iter().collect()
    }

    /// Whether a rewrite needs no census: there is no value file to collect, and even a copy of all garbage would fit.
    pub(super) fn can_rewrite_without_census(&self) -> bool {
        let sources = self.sources();
        let needed_bytes = self.table_space(sources.trees.table_bytes) + self.flush_space();
        sources.value_files.is_empty() && needed_bytes + disk_reserve::reserved_bytes() <= self.free_bytes() / 2
    }

    fn rewrite_tree(&self, keyspace: Keyspace) -> Result<(), StorageError> {
        let needed_bytes = || self.table_space(self.live_table_bytes(keyspace));
        // A large copy stays out of the reserve for writes, as long as there is another way.
        let free_bytes = self.free_bytes();
        if needed_bytes() <= free_bytes.saturating_sub(disk_reserve::reserved_bytes()).max(free_bytes / 2) {
            match self.join_all(keyspace, Self::join_beside_merges) {
                Err(StorageError::NoSpace { .. }) => {}
                joined => return joined,
            }
        }
        self.rewrite_in_steps(keyspace)?;
        if self.garbage.bytes(keyspace) <= self.trees.table_bytes(keyspace) / GARBAGE_DIVISOR {
            return Ok(());
        }
        self.await_free_space(needed_bytes())?;
        self.join_all(keyspace, Self::join_from_l0)
    }

    fn join_all(
        &self,
        keyspace: Keyspace,
        join: fn(&Self, Keyspace) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let joined = filters::rewriting(self.trees.tree(keyspace), || join(self, keyspace));
        *self.merges.rewritten.lock() = None;
        joined.map(|()| self.garbage.count_freed(keyspace, self.garbage.bytes(keyspace)))
    }

    fn join_beside_merges(&self, keyspace: Keyspace) -> Result<(), StorageError> {
        let mut rewritten = self.merges.rewritten.lock();
        for upper in [1, 0].into_iter().filter(|level| self.trees.table_count(keyspace, *level) > 0) {
            self.merge(keyspace, Merge::Join(upper, 2))?;
        }
        *rewritten = Some(keyspace);
        drop(rewritten);
        self.join_levels(keyspace, 2)
    }

    /// Writes no copy of L0 first, whose removals would take space. Merges wait meanwhile.
    fn join_from_l0(&self, keyspace: Keyspace) -> Result<(), StorageError> {
        let _no_merge = self.merges.rewritten.lock();
        self.join_levels(keyspace, 0)
    }

    /// Joins the levels from `first` on into the last one.
    fn join_levels(&self, keyspace: Keyspace, first: u8) -> Result<(), StorageError> {
        let has_tables = |level: &u8| self.trees.table_count(keyspace, *level) > 0;
        let mut levels: Vec<u8> = (first..LAST_LEVEL).filter(has_tables).chain([LAST_LEVEL]).collect();
        if levels.len() == 1 && has_tables(&LAST_LEVEL) {
            levels.insert(0, LAST_LEVEL - 1);
        }
        for pair in levels.windows(2) {
            let join = Merge::Join(pair[0], pair[1]);
            self.await_free_space(self.merge_space(keyspace, join))?;
            self.merge(keyspace, join)?;
        }
        Ok(())
    }

    /// Takes a step for each table whose range has enough garbage, as long as one of these steps fits.
    fn rewrite_in_steps(&self, keyspace: Keyspace) -> Result<(), StorageError> {
        let mut left = self.trees.table_ranges(keyspace);
        loop {
            let (tried, mut unfitted) = (left.len(), Vec::new());
            for range in left {
                match self.step(keyspace, &range) {
                    Err(StorageError::NoSpace { .. }) => unfitted.push(range),
                    stepped => stepped?,
                }
            }
            if unfitted.len() == tried {
                return Ok(());
            }
            left = unfitted;
        }
    }

    /// Replaces the tables within a range by one table without their garbage, if that is worth it.
    fn step(&self, keyspace: Keyspace, range: &(Bytes, Bytes)) -> Result<(), StorageError> {
        let Some(live_bytes) = self.step_bytes(keyspace, range)? else { return Ok(()) };
        self.await_free_space(self.table_space(live_bytes))?;
        // No table may come or go between the read and the drop.
        let (_no_merge, _no_flush) = (self.merges.rewritten.lock(), self.flushing.lock());
        self.empty_l0(keyspace)?;
        let (old, before_bytes) = (self.trees.tables_within(keyspace, range), self.trees.table_bytes(keyspace));
        // The new table goes to L0, which must not outgrow the space for its merge.
        let freed_bytes = old.bytes().saturating_sub(live_bytes);
        let l0_bytes = if freed_bytes.max(self.trees.bytes_in_l0(keyspace, &old)) < live_bytes {
            self.trees.level_bytes(keyspace, 0)
        } else {
            0
        };
        self.await_free_space(self.table_space(live_bytes + l0_bytes))?;
        // The next key, as it is now, makes the new table reach beyond the range.
        let next = Bytes::from([&range.1[..], &[0]].concat());
        let state = self.trees.with_state(|state| state);
        let beyond = self.trees.get(keyspace, &next, &state).map(|value| (next, value));
        let writes = self.contribution(keyspace, range, &old).chain([beyond]);
        self.change_tree(keyspace, self.table_space(live_bytes), || self.trees.ingest(keyspace, writes))?;
        let is_complete = self.trees.tables_within(keyspace, range) == old;
        drop((state, old));
        if is_complete {
            self.drop_tables(keyspace, (Bound::Included(&range.0), Bound::Included(&range.1)))?;
        }
        self.publish_trees(|_| ());
        self.garbage.count_freed(keyspace, before_bytes.saturating_sub(self.trees.table_bytes(keyspace)));
        self.empty_l0(keyspace)
    }

    /// The bytes that a step would write. `None` if they are too many, or if it would free too little.
    fn step_bytes(&self, keyspace: Keyspace, range: &(Bytes, Bytes)) -> Result<Option<u64>, StorageError> {
        let (old, mut size) = (self.trees.tables_within(keyspace, range), TableSize::default());
        let bytes_max = STEP_BYTES_MAX.min(old.bytes() - old.bytes() / GARBAGE_DIVISOR);
        for write in self.contribution(keyspace, range, &old) {
            let (key, value) = write?;
            size.add(&key, &value.unwrap_or_default());
            if size.bytes() >= bytes_max {
                return Ok(None);
            }
        }
        Ok((old.bytes() > 0 && range.1.len() < RECORD_KEY_BYTES_MAX).then(|| size.bytes()))
    }

    /// The records that the tree would lack without these tables: the present state of their keys, less obsolete
    /// records. Their removals stay, since a table that reaches beyond the range may have the removed record.
    fn contribution(
        &self,
        keyspace: Keyspace,
        range: &(Bytes, Bytes),
        tables: &TableSet,
    ) -> impl Iterator<Item = Write> {
        let bounds = (Bound::Included(&range.0[..]), Bound::Included(&range.1[..]));
        let state = self.trees.with_state(|state| state);
        let mut filter = self.filters[keyspace as usize].as_ref().map(|make| make());
        let keep_live = move |write: Write| match write {
            Ok((_, None)) => None,
            Ok((key, Some(_))) if filter.as_mut().is_some_and(|filter| filter.should_drop(&key)) => None,
            Ok((key, Some(value))) => Some(Ok((key, value))),
            Err(error) => Some(Err(error)),
        };
        let mut live = self.trees.scan(keyspace, bounds, ScanOrder::Forward, &state).filter_map(keep_live).peekable();
        let mut contribute = move |(key, is_removal): (Bytes, bool)| {
            while live.next_if(|record| matches!(record, Ok((found, _)) if *found < key)).is_some() {}
            match live.next_if(|record| !matches!(record, Ok((found, _)) if *found > key)).transpose()? {
                Some((key, value)) => Ok(Some((key, Some(value)))),
                None => Ok(is_removal.then_some((key, None))),
            }
        };
        tables.keys().filter_map(move |key| key.and_then(&mut contribute).transpose())
    }

    /// Moves L0 into a level below, or joins it into a new one if that fits. The caller holds off flushes and merges.
    pub(super) fn empty_l0(&self, keyspace: Keyspace) -> Result<(), StorageError> {
        let top = self.trees.top_level(keyspace);
        let merge = match self.trees.l0_runs(keyspace) {
            0 => return Ok(()),
            1 if top <= LAST_LEVEL && !self.trees.overlaps_l0(keyspace, top) => Merge::Move(0, top),
            _ if top == 1 => return Ok(()),
            1 => Merge::Move(0, top - 1),
            _ => Merge::Join(0, top - 1),
        };
        match self.check_free_space(self.merge_space(keyspace, merge)).and_then(|()| self.merge(keyspace, merge)) {
            Ok(_) | Err(StorageError::NoSpace { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
