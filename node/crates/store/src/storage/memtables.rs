//! Keeps the engine's memtables until nobody else does, and frees them where nobody waits.
//!
//! The engine (lsm-tree 3.1) lets go of a flushed memtable under the lock that every write passes through, and freeing
//! a hundred thousand rows takes some 20 ms. With a reference held here, what the engine lets go of lives on until
//! [`Memtables::free`] is called from a thread of upkeep.

use std::sync::Arc;

use lsm_tree::{AbstractTree as _, AnyTree, Memtable};
use parking_lot::Mutex;

/// The memtables of one or more trees.
// A lock, since the committing threads note memtables and the clock thread frees them; held for pointers only.
#[derive(Default)]
pub(super) struct Memtables(Mutex<Held>);

#[derive(Default)]
struct Held {
    /// The one in use of each tree, by the tree's number.
    active: Vec<Arc<Memtable>>,
    /// Those before, each with its tree's number, until the engine has let go of them. It holds four a tree and then makes
    /// writers wait.
    retired: Vec<(usize, Arc<Memtable>)>,
}

impl Memtables {
    /// Notes which memtables are in use. Always called with the same trees.
    pub(super) fn note<'a>(&self, trees: impl Iterator<Item = &'a AnyTree>) {
        let held = &mut *self.0.lock();
        for (number, tree) in trees.enumerate() {
            let active = tree.active_memtable();
            match held.active.get_mut(number) {
                Some(known) if Arc::ptr_eq(known, &active) => {}
                Some(known) => held.retired.push((number, std::mem::replace(known, active))),
                None => held.active.push(active),
            }
        }
    }

    /// All closed memtables of a tree, the oldest first. `None` unless it is sure that these are all. The caller holds the tree's lock
    /// for flushes, so none can go meanwhile.
    pub(super) fn closed(&self, number: usize, tree: &AnyTree) -> Option<Vec<Arc<Memtable>>> {
        let (active, count) = (tree.active_memtable().id(), tree.sealed_memtable_count());
        if tree.active_memtable().id() != active {
            return None;
        }
        // The engine numbers them in order, and flushes the oldest first. Those that it has closed at the start were never noted.
        let held = self.0.lock();
        let retired = held.retired.iter().filter(|(of, _)| *of == number).map(|(_, memtable)| memtable);
        let known = retired.chain(held.active.get(number));
        (active.checked_sub(count as u64)?..active)
            .map(|id| known.clone().find(|one| one.id() == id).cloned())
            .collect()
    }

    /// Bytes of rows that are in no table yet. The engine's own count has a memtable for a moment after its table is there.
    pub(super) fn unflushed_bytes<'a>(&self, trees: impl Iterator<Item = &'a AnyTree> + Clone) -> u64 {
        self.note(trees.clone());
        let held = &*self.0.lock();
        let unflushed = trees.enumerate().map(|(number, tree)| {
            let retired = held.retired.iter().rev().filter(|(of, _)| *of == number).take(tree.sealed_memtable_count());
            retired.map(|(_, memtable)| memtable.size()).sum::<u64>() + tree.active_memtable().size()
        });
        unflushed.sum()
    }

    /// Frees what only this holds. Takes as long as freeing takes.
    pub(super) fn free(&self) -> usize {
        let free: Vec<_> =
            self.0.lock().retired.extract_if(.., |(_, memtable)| Arc::strong_count(memtable) == 1).collect();
        free.len()
    }
}
