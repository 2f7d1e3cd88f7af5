//! Merges of tables (leveled LSM compaction).
//!
//! No merge begins unless it fits on the disk, and one that fails leaves the tree as it was. If the usual merge of L0
//! does not fit or meets a corrupt table, L0 alone is joined into a new level. That level is joined with the next one
//! when there is space again. A busy store also gets such a level to save writes, see [`super::tiers`].

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, select};
use kuorum_base::clock::throttle;
use kuorum_base::files::disk_reserve;
use kuorum_base::{error, warn};
use parking_lot::{Mutex, MutexGuard};

use super::engine_thread::{IDLE_INTERVAL, POLL_INTERVAL};
use super::fjall_engine::FjallEngine;
use super::tiers::{self, L0Merge, TopLevels};
use super::trees::{LAST_LEVEL, Merge};
use super::{KeyBounds, Keyspace, StorageError};

/// The thread's nice value. On two busy cores, p99 of puts from 100 clients is 4.5 ms with this value and 5.6 ms
/// with 0.
const NICENESS: i32 = 5;
/// The L0 tables at which they are merged. More of them cost writes less, and reads more. So an idle store keeps fewer.
const L0_TABLES_BUSY: u8 = 12;
const L0_TABLES_IDLE: u8 = 4;
/// A store is idle after this many polls without a flush, which take 30 s.
const IDLE_POLLS: u32 = 600;
/// A failed merge is left out for this many polls: 5 s if it met a full disk, and else 5 minutes.
const FULL_DISK_POLLS: u32 = 100;
const FAILURE_POLLS: u32 = 6_000;
/// After this many polls without a change of the store's files, the thread waits for one. Each such wait counts as
/// [`POLLS_PER_WAIT`] polls.
const QUIET_POLLS: u32 = 40;
const POLLS_PER_WAIT: u32 = 20;

pub(super) struct MergeState {
    /// The tree whose lower levels are being rewritten.
    // A lock, since a rewrite must wait for the running merge. It is held for a whole merge.
    pub(super) rewritten: Mutex<Option<Keyspace>>,
    polls_since_flush: AtomicU32,
    /// Whether the L0 of each tree has been due since no merge could take it.
    is_blocked: [AtomicBool; 3],
    /// Tells the thread that the store's files have changed.
    changes: (Sender<()>, Receiver<()>),
}

/// The state of the merge thread for one tree.
#[derive(Default)]
struct TreeMerges {
    /// Whether the last merge has left the tree as it was. Otherwise another one may be due below L0.
    is_settled: bool,
    /// Merges that have failed, each with the polls until it is tried again.
    failed: Vec<(Merge, u32)>,
    /// The last failure that was logged.
    logged: String,
}

impl MergeState {
    pub(super) fn new() -> Self {
        Self {
            rewritten: Mutex::default(),
            polls_since_flush: AtomicU32::new(0),
            is_blocked: Default::default(),
            changes: bounded(1),
        }
    }

    pub(super) fn count_flush(&self) {
        self.polls_since_flush.store(0, Ordering::Relaxed);
        self.wake();
    }

    pub(super) fn wake(&self) {
        // A full channel says so already.
        self.changes.0.try_send(()).ok();
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked.iter().any(|is_blocked| is_blocked.load(Ordering::Relaxed))
    }

    fn l0_tables_due(&self) -> u8 {
        if self.polls_since_flush.load(Ordering::Relaxed) < IDLE_POLLS { L0_TABLES_BUSY } else { L0_TABLES_IDLE }
    }
}

impl FjallEngine {
    pub(super) fn run_merges(&self, stopped: &Receiver<()>) {
        throttle::lower_priority(NICENESS);
        let mut trees: [TreeMerges; 3] = Default::default();
        let mut quiet_polls = 0;
        loop {
            let (pause, polls) = match trees.iter().all(|tree| tree.is_settled) {
                false => (Duration::ZERO, 1),
                true if quiet_polls < QUIET_POLLS => (POLL_INTERVAL, 1),
                true => (IDLE_INTERVAL, POLLS_PER_WAIT),
            };
            select! {
                recv(stopped) -> _ => return,
                recv(self.merges.changes.1) -> _ => quiet_polls = 0,
                default(pause) => quiet_polls = QUIET_POLLS.min(quiet_polls + 1),
            }
            if self.check().is_err() {
                return;
            }
            let polls_since_flush = &self.merges.polls_since_flush;
            if polls_since_flush.load(Ordering::Relaxed) < IDLE_POLLS {
                polls_since_flush.fetch_add(polls, Ordering::Relaxed);
            }
            for (keyspace, tree) in Keyspace::ALL.into_iter().zip(&mut trees) {
                let rewritten = self.merges.rewritten.lock();
                tree.failed.retain_mut(|(_, left)| std::mem::replace(left, left.saturating_sub(polls)) > 0);
                let merge = self.next_merge(keyspace, *rewritten == Some(keyspace), tree);
                tree.is_settled = !merge.is_some_and(|merge| self.try_merge(keyspace, merge, tree));
                MutexGuard::unlock_fair(rewritten);
            }
            self.delete_unused().ok();
        }
    }

    /// The first due merge that fits. It leaves the reserve for writes alone if any does.
    fn next_merge(&self, keyspace: Keyspace, is_rewritten: bool, tree: &TreeMerges) -> Option<Merge> {
        let l0_tables = self.merges.l0_tables_due();
        let is_l0_due = self.trees.table_count(keyspace, 0) >= usize::from(l0_tables);
        let is_blocked = &self.merges.is_blocked[keyspace as usize];
        is_blocked.fetch_and(is_l0_due, Ordering::Relaxed);
        let (mut due, top) = (Vec::new(), self.trees.top_level(keyspace));
        let count = |level| self.trees.table_count(keyspace, level);
        if is_rewritten {
            due.extend(is_l0_due.then_some(Merge::Join(0, 1)));
        } else if let Some(above_gap) = (1..LAST_LEVEL).find(|level| count(*level) > 0 && count(level + 1) == 0) {
            due.push(Merge::Move(above_gap, above_gap + 1));
        } else {
            // Only the keys of `kv` come in random order.
            let is_busy = keyspace == Keyspace::Kv && l0_tables == L0_TABLES_BUSY;
            let (leveled, into_new_level) = (Merge::Leveled { l0_tables }, Merge::Join(0, (top - 1).max(1)));
            if is_l0_due && is_busy && self.needs_tier(keyspace, leveled) {
                due.push(into_new_level);
            }
            if is_l0_due {
                due.extend([leveled, into_new_level]);
            } else if !tree.is_settled {
                due.push(leveled);
            } else if self.needs_join(keyspace, is_busy) {
                due.push(Merge::Join(top, top + 1));
            }
        }
        due.retain(|merge| tree.failed.iter().all(|(failed, _)| failed != merge));
        if due.is_empty() && !is_l0_due {
            return None;
        }
        let free_bytes = self.free_bytes();
        let due: Vec<_> = due.into_iter().map(|merge| (merge, self.merge_space(keyspace, merge))).collect();
        let first_within =
            |bytes: u64| due.iter().find(|(_, needed_bytes)| *needed_bytes <= bytes).map(|(merge, _)| *merge);
        let spare = first_within(free_bytes.saturating_sub(disk_reserve::reserved_bytes()));
        let merge =
            spare.or_else(|| [free_bytes / 2, free_bytes].into_iter().filter(|_| is_l0_due).find_map(first_within));
        if merge.is_none()
            && is_l0_due
            && !is_blocked.swap(true, Ordering::Relaxed)
            && let Some(needed_bytes) = due.iter().map(|(_, needed_bytes)| *needed_bytes).min()
        {
            let error = StorageError::NoSpace { needed_bytes, free_bytes };
            warn!("the store can't merge its tables, so reads may slow down", error = error.to_string());
        }
        merge
    }

    fn needs_tier(&self, keyspace: Keyspace, leveled: Merge) -> bool {
        let top = self.trees.top_level(keyspace);
        let l0_bytes = self.trees.level_bytes(keyspace, 0);
        let merge = L0Merge {
            l0_bytes,
            level_bytes: self.trees.level_bytes(keyspace, top),
            rewritten_bytes: self.trees.merged_bytes(keyspace, leveled).saturating_sub(l0_bytes),
        };
        top > 1 && tiers::needs_tier(merge, &self.limits)
    }

    fn needs_join(&self, keyspace: Keyspace, is_busy: bool) -> bool {
        let top = self.trees.top_level(keyspace);
        let [upper_bytes, lower_bytes] = [top, top + 1].map(|level| self.trees.level_bytes(keyspace, level));
        top < LAST_LEVEL && tiers::needs_join(TopLevels { upper_bytes, lower_bytes, is_busy }, &self.limits)
    }

    /// Returns whether the tree has changed. A failure is logged, and corruption starts a scrub.
    fn try_merge(&self, keyspace: Keyspace, merge: Merge, tree: &mut TreeMerges) -> bool {
        self.merge(keyspace, merge).unwrap_or_else(|error| {
            let is_disk_full = matches!(error, StorageError::NoSpace { .. });
            tree.failed.push((merge, if is_disk_full { FULL_DISK_POLLS } else { FAILURE_POLLS }));
            let text = if is_disk_full { "the disk is full".to_owned() } else { error.to_string() };
            if std::mem::replace(&mut tree.logged, text.clone()) != text {
                error!("a merge of tables has failed, and is retried later", error = text);
                self.trees.saw_corruption.fetch_or(error.is_corruption() || error.is_unreadable(), Ordering::Relaxed);
            }
            false
        })
    }

    /// The disk space that a merge needs. It writes no more than it reads, and no more than the tree has of live
    /// records.
    pub(super) fn merge_space(&self, keyspace: Keyspace, merge: Merge) -> u64 {
        self.table_space(self.trees.merged_bytes(keyspace, merge).min(self.live_table_bytes(keyspace)))
    }

    /// Runs one merge. Returns whether the tree has changed meanwhile.
    pub(super) fn merge(&self, keyspace: Keyspace, merge: Merge) -> Result<bool, StorageError> {
        self.tables.poll(self.trees.all(), false);
        let merged =
            self.change_tree(keyspace, self.merge_space(keyspace, merge), || self.trees.merge(keyspace, merge));
        self.publish_trees(|_| ());
        let Some(freed_bytes) = merged? else { return Ok(false) };
        self.garbage.count_freed(keyspace, freed_bytes);
        self.expect_free_space();
        Ok(true)
    }

    /// Drops the tables that lie wholly between these bounds.
    pub(super) fn drop_tables(&self, keyspace: Keyspace, bounds: KeyBounds<'_>) -> Result<(), StorageError> {
        self.tables.poll(self.trees.all(), false);
        self.change_tree(keyspace, self.table_space(0), || self.trees.drop_tables(keyspace, bounds))?;
        self.publish_trees(|_| ());
        self.expect_free_space();
        Ok(())
    }

    /// Deletes tables and value files that no view reads any more.
    pub(super) fn delete_unused(&self) -> Result<(), StorageError> {
        // Writes are refused before the disk is full, and obsolete tables must not be the cause.
        let is_low_on_space = disk_reserve::available_bytes(&self.path) < disk_reserve::reserved_bytes();
        self.tables.poll(self.trees.all(), is_low_on_space);
        self.values.delete_retired();
        self.trees.forget_unused().map_err(|error| self.fail(error))
    }
}
