//! Holds a reference to each memtable, so that it is freed off the write path.
//!
//! lsm-tree 3.1 drops a flushed memtable under the lock that every write takes, and freeing a hundred thousand records takes some
//! 20 ms. With the reference held here, the memtable lives until a background job calls [`Memtables::free`].

use std::sync::Arc;

use lsm_tree::{AbstractTree as _, AnyTree, Memtable};
use parking_lot::Mutex;

/// The memtables of one or more trees.
// A lock, since committing threads add memtables and a background job frees them. It is held for pointers only.
#[derive(Default)]
pub(super) struct Memtables(Mutex<TrackedMemtables>);

#[derive(Default)]
struct TrackedMemtables {
    /// The active memtable of each tree, by tree index.
    active: Vec<Arc<Memtable>>,
    /// Sealed memtables with their tree index, until fjall has dropped them. fjall stalls writers at four for one tree.
    retired: Vec<(usize, Arc<Memtable>)>,
}

impl Memtables {
    /// Tracks the active memtables. Every call must pass the same trees.
    pub(super) fn track<'a>(&self, trees: impl Iterator<Item = &'a AnyTree>) {
        let tracked = &mut *self.0.lock();
        for (number, tree) in trees.enumerate() {
            let active = tree.active_memtable();
            match tracked.active.get_mut(number) {
                Some(known) if Arc::ptr_eq(known, &active) => {}
                Some(known) => tracked.retired.push((number, std::mem::replace(known, active))),
                None => tracked.active.push(active),
            }
        }
    }

    /// All sealed memtables of a tree, oldest first. `None` if some may be untracked. The caller holds the tree's flush lock,
    /// so none is flushed meanwhile.
    pub(super) fn sealed(&self, number: usize, tree: &AnyTree) -> Option<Vec<Arc<Memtable>>> {
        let (active, count) = (tree.active_memtable().id(), tree.sealed_memtable_count());
        if tree.active_memtable().id() != active {
            return None;
        }
        // fjall numbers them in order, and flushes the oldest first. Those that it sealed during recovery are not tracked.
        let tracked = self.0.lock();
        let retired = tracked.retired.iter().filter(|(owner, _)| *owner == number).map(|(_, memtable)| memtable);
        let known = retired.chain(tracked.active.get(number));
        (active.checked_sub(count as u64)?..active)
            .map(|id| known.clone().find(|one| one.id() == id).cloned())
            .collect()
    }

    /// Bytes of records that are in no table yet. fjall's own count includes a memtable for a moment after its flush.
    pub(super) fn unflushed_bytes<'a>(&self, trees: impl Iterator<Item = &'a AnyTree> + Clone) -> u64 {
        self.track(trees.clone());
        let tracked = &*self.0.lock();
        let unflushed = trees.enumerate().map(|(number, tree)| {
            let retired =
                tracked.retired.iter().rev().filter(|(owner, _)| *owner == number).take(tree.sealed_memtable_count());
            retired.map(|(_, memtable)| memtable.size()).sum::<u64>() + tree.active_memtable().size()
        });
        unflushed.sum()
    }

    /// Frees the memtables that fjall has dropped, on the calling thread. Returns their number.
    pub(super) fn free(&self) -> usize {
        let free: Vec<_> =
            self.0.lock().retired.extract_if(.., |(_, memtable)| Arc::strong_count(memtable) == 1).collect();
        free.len()
    }
}
