//! Merges of tables (leveled LSM compaction), and the rewrite of a whole tree for a defragmentation.
//!
//! A rewrite joins the levels one by one, from level 2 down. Meanwhile the merge thread joins L0 into level 1, so that commits
//! never wait for the rewrite. Afterwards that level moves down to the others. fjall would leave the gap, and then keep obsolete
//! records in the last level for a long time.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::clock::throttle;
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;
use parking_lot::{Mutex, MutexGuard};

use super::engine_thread::POLL_INTERVAL;
use super::fjall_engine::FjallEngine;
use super::trees::{LAST_LEVEL, Merge};
use super::{Keyspace, StorageError, filters};

/// The thread's nice value. On two busy cores, p99 of puts from 100 clients is 4.5 ms with this value and 5.6 ms with 0.
const NICENESS: i32 = 5;
/// The L0 tables at which they are merged. More of them cost writes less, and reads more. So an idle store keeps fewer.
const L0_TABLES_BUSY: u8 = 12;
const L0_TABLES_IDLE: u8 = 4;
/// A store is idle after this many polls without a flush, which take 30 s.
const IDLE_POLLS: u32 = 600;
/// No merge begins with less free disk space, even before the member knows its reserve.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// The free space for concurrent writes is the rewritten size divided by this.
const NEW_RECORDS_DIVISOR: u64 = 8;

#[derive(Default)]
pub(super) struct MergeState {
    /// The tree whose lower levels are being rewritten.
    // A lock, since a rewrite must wait for the running merge. It is held for a whole merge.
    rewritten: Mutex<Option<Keyspace>>,
    polls_since_flush: AtomicU32,
    /// Whether the last due merge of each tree found no disk space.
    lacked_space: [AtomicBool; 3],
}

impl MergeState {
    pub(super) fn count_flush(&self) {
        self.polls_since_flush.store(0, Ordering::Relaxed);
    }

    fn l0_tables_due(&self) -> u8 {
        if self.polls_since_flush.load(Ordering::Relaxed) < IDLE_POLLS { L0_TABLES_BUSY } else { L0_TABLES_IDLE }
    }
}

impl FjallEngine {
    pub(super) fn run_merges(&self, stopped: &Receiver<()>) {
        throttle::lower_priority(NICENESS);
        // Whether the last merge has changed a tree. Another one may then be due below L0.
        let mut has_changed = [true; 3];
        let pause = |has_changed: [bool; 3]| if has_changed.contains(&true) { Duration::ZERO } else { POLL_INTERVAL };
        while stopped.recv_timeout(pause(has_changed)) == Err(RecvTimeoutError::Timeout) && self.check().is_ok() {
            self.merges.polls_since_flush.fetch_add(1, Ordering::Relaxed);
            for (keyspace, has_changed) in Keyspace::ALL.into_iter().zip(&mut has_changed) {
                let rewritten = self.merges.rewritten.lock();
                let merge = self.next_merge(keyspace, *rewritten == Some(keyspace), *has_changed);
                // A failure is logged, and stops the store.
                *has_changed = merge.is_some_and(|merge| self.merge(keyspace, merge).unwrap_or(false));
                MutexGuard::unlock_fair(rewritten);
            }
            self.delete_unused().ok();
        }
    }

    fn next_merge(&self, keyspace: Keyspace, is_rewritten: bool, has_changed: bool) -> Option<Merge> {
        let (l0_tables, count) = (self.merges.l0_tables_due(), |level| self.trees.table_count(keyspace, level));
        let is_l0_due = count(0) >= usize::from(l0_tables);
        let above_gap = || (1..LAST_LEVEL).find(|level| count(*level) > 0 && count(level + 1) == 0);
        let merge = match is_rewritten {
            true => is_l0_due.then_some(Merge::Join(0, 1)),
            false => above_gap()
                .map(|level| Merge::Move(level, level + 1))
                .or((is_l0_due || has_changed).then_some(Merge::Leveled { l0_tables })),
        };
        if merge.is_none() || self.has_merge_space(keyspace) {
            return merge;
        }
        // Each flush adds a run to L0, however small it is. Commits must not stop at their number while these tables fit.
        let joined_bytes = self.trees.level_bytes(keyspace, 0) + self.trees.level_bytes(keyspace, 1);
        (is_l0_due && disk_reserve::free_bytes(&self.path) > 2 * joined_bytes).then_some(Merge::Join(0, 1))
    }

    /// False on a disk that another process has filled. Client writes are refused well before that.
    fn has_merge_space(&self, keyspace: Keyspace) -> bool {
        let needed_bytes = FREE_BYTES_MIN.max(disk_reserve::reserved_bytes() / 2).min(self.trees.table_bytes(keyspace));
        let free_bytes = disk_reserve::free_bytes(&self.path);
        let has_space = free_bytes > needed_bytes;
        if !self.merges.lacked_space[keyspace as usize].swap(!has_space, Ordering::Relaxed) && !has_space {
            let error = StorageError::NoSpace { needed_bytes, free_bytes };
            warn!("the store can't merge all its tables, so writes may slow down or stop", error = error.to_string());
        }
        has_space
    }

    /// A failed merge stops the store, as it does in fjall. Only a restart removes the files that it leaves.
    fn merge(&self, keyspace: Keyspace, merge: Merge) -> Result<bool, StorageError> {
        self.check()?;
        self.tables.poll(self.trees.all(), false);
        let has_changed = self.trees.merge(keyspace, merge).map_err(|error| self.fail(error))?;
        self.publish_trees(|_| ());
        Ok(has_changed)
    }

    /// Deletes tables and value files that no view reads any more.
    pub(super) fn delete_unused(&self) -> Result<(), StorageError> {
        // Writes are refused before the disk is full, and obsolete tables must not be the cause.
        let is_low_on_space = disk_reserve::available_bytes(&self.path) < disk_reserve::reserved_bytes();
        self.tables.poll(self.trees.all(), is_low_on_space);
        self.values.delete_retired();
        self.trees.forget_unused().map_err(|error| self.fail(error))
    }

    /// Rewrites all tables. The new ones are written next to the old ones, and `kv` leaves at most `live_bytes`.
    pub(super) fn rewrite(&self, live_bytes: u64) -> Result<(), StorageError> {
        let [kv, rev, sys] = Keyspace::ALL.map(|keyspace| self.trees.table_bytes(keyspace));
        let needed_bytes = live_bytes.min(kv) + rev + sys;
        // Leaves the reserve for writes free, unless the disk is already below it.
        let is_above_reserve = self.check_free_space(disk_reserve::reserved_bytes()).is_ok();
        let reserve_bytes = if is_above_reserve { disk_reserve::reserved_bytes() } else { 0 };
        self.check_free_space(needed_bytes + needed_bytes / NEW_RECORDS_DIVISOR + reserve_bytes)?;
        for keyspace in Keyspace::ALL {
            let rewritten = filters::rewriting(self.trees.tree(keyspace), || self.rewrite_tree(keyspace));
            *self.merges.rewritten.lock() = None;
            rewritten?;
        }
        self.delete_unused()?;
        self.tables.free(&self.trees.all());
        Ok(())
    }

    fn rewrite_tree(&self, keyspace: Keyspace) -> Result<(), StorageError> {
        let has_tables = |level: &u8| self.trees.table_count(keyspace, *level) > 0;
        let mut rewritten = self.merges.rewritten.lock();
        for upper in [1, 0].into_iter().filter(has_tables) {
            self.merge(keyspace, Merge::Join(upper, 2))?;
        }
        *rewritten = Some(keyspace);
        drop(rewritten);
        let levels: Vec<u8> = (2..LAST_LEVEL).filter(has_tables).chain([LAST_LEVEL]).collect();
        match levels[..] {
            [_] if has_tables(&LAST_LEVEL) => self.merge(keyspace, Merge::Join(LAST_LEVEL - 1, LAST_LEVEL)).map(drop),
            _ => levels.windows(2).try_for_each(|pair| self.merge(keyspace, Merge::Join(pair[0], pair[1])).map(drop)),
        }
    }
}
