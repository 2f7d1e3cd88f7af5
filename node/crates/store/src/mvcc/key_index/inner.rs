//! An inner node. It holds children in key order, the separators between them, and the number of keys in each child and
//! the bytes that they take.
//!
//! Every path from the root to a leaf has the same length. The lowest inner nodes hold the headers of their leaves
//! directly, which saves a pointer on each look-up. Two rules keep the tree dense without a fill factor of its own:
//! - If a new key belongs at the edge of a full leaf, it goes to the neighbour. If the neighbour is full too, the key
//!   starts a new leaf there. So ascending keys leave full leaves behind.
//! - After a removal, neighbours that fit one leaf (or node) together are merged, and empty ones go.
//!
//! Invariant: only the single leaf of an empty tree is empty, and no branch ever is.

use std::iter::Sum;
use std::ops::{AddAssign, ControlFlow};
use std::sync::OnceLock;

use self::NodeChildren::{Branches, Leaves};
use super::field_bounds::FieldBounds;
use super::key_order::shortest_separator;
use super::leaf::{Leaf, LeafEntry};
use super::separators::Separators;
use super::state::{KeyState, SizedState};
use crate::mvcc::usage::Usage;

/// The most children of a node. Two levels of inner nodes then hold 16,000 leaves, which is about 2 million keys. The
/// counts and leaf headers of one node stay within 4 KiB.
pub(super) const CHILDREN_MAX: usize = 128;

/// Two neighbours with at most this many children together are merged.
pub(super) const CHILDREN_MERGE_MAX: usize = CHILDREN_MAX / 4 * 3;

pub(super) struct InnerNode {
    separators: Separators,
    children: NodeChildren,
}

enum NodeChildren {
    Leaves(Vec<Leaf>),
    Branches(Vec<Branch>),
}

struct Branch {
    /// The number of keys below `node`.
    count: usize,
    /// The bytes of these keys and their values in the store.
    bytes: u64,
    node: Box<InnerNode>,
    /// The field bounds of the keys below `node`. Computed on the first call.
    field_bounds: OnceLock<Option<FieldBounds>>,
}

impl Branch {
    fn new(node: InnerNode) -> Self {
        Self { count: node.count(), bytes: node.bytes(), node: Box::new(node), field_bounds: OnceLock::new() }
    }

    /// Borrows the node for a change, and invalidates its cached field bounds.
    fn node_mut(&mut self) -> &mut InnerNode {
        self.field_bounds.take();
        &mut self.node
    }
}

impl InnerNode {
    pub(super) fn empty() -> Self {
        Self::of_leaves(Separators::default(), vec![Leaf::default()])
    }

    pub(super) fn of_leaves(separators: Separators, leaves: Vec<Leaf>) -> Self {
        assert!(separators.len() + 1 == leaves.len(), "{} separators", separators.len());
        Self { separators, children: Leaves(leaves) }
    }

    pub(super) fn of_nodes(separators: Separators, nodes: impl IntoIterator<Item = Self>) -> Self {
        let branches: Vec<_> = nodes.into_iter().map(Branch::new).collect();
        assert!(separators.len() + 1 == branches.len(), "{} separators", separators.len());
        Self { separators, children: Branches(branches) }
    }

    /// The number of keys below this node.
    pub(super) fn count(&self) -> usize {
        match &self.children {
            Leaves(leaves) => leaves.iter().map(Leaf::len).sum(),
            Branches(branches) => branches.iter().map(|branch| branch.count).sum(),
        }
    }

    /// The bytes of the keys below this node and their values.
    pub(super) fn bytes(&self) -> u64 {
        match &self.children {
            Leaves(leaves) => leaves.iter().map(Leaf::bytes).sum(),
            Branches(branches) => branches.iter().map(|branch| branch.bytes).sum(),
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<KeyState> {
        let mut node = self;
        loop {
            let at = node.separators.route(key);
            match &node.children {
                Leaves(leaves) => return leaves[at].search(key).ok().map(|slot| leaves[at].state(slot)),
                Branches(branches) => node = &branches[at].node,
            }
        }
    }

    /// The number of keys that come before `key`.
    pub(super) fn rank(&self, key: &[u8]) -> usize {
        self.sum_before(key, Leaf::len, |branch| branch.count, |_, slot| slot)
    }

    /// The bytes of the keys that come before `key`, and of their values.
    pub(super) fn bytes_before(&self, key: &[u8]) -> u64 {
        self.sum_before(key, Leaf::bytes, |branch| branch.bytes, |leaf, slot| leaf.bytes_of(0..slot))
    }

    /// The key that covers the byte at this offset: the inverse of [`InnerNode::bytes_before`].
    pub(super) fn key_at_byte(&self, mut offset: u64) -> Option<Vec<u8>> {
        let mut covers = |bytes: u64| offset.checked_sub(bytes).map(|rest| offset = rest).is_none();
        let mut node = self;
        loop {
            match &node.children {
                Branches(branches) => node = &branches.iter().find(|branch| covers(branch.bytes))?.node,
                Leaves(leaves) => {
                    let leaf = leaves.iter().find(|leaf| covers(leaf.bytes()))?;
                    return (0..leaf.len()).find(|at| covers(leaf.bytes_of(*at..at + 1))).map(|at| leaf.key(at));
                }
            }
        }
    }

    /// Sums a quantity over the keys before `key`: over whole leaves and branches, and over the first keys of `key`'s
    /// leaf.
    #[inline]
    fn sum_before<T: Sum + AddAssign + Default>(
        &self,
        key: &[u8],
        leaf: impl Fn(&Leaf) -> T,
        branch: impl Fn(&Branch) -> T,
        part: impl Fn(&Leaf, usize) -> T,
    ) -> T {
        let (mut node, mut before) = (self, T::default());
        loop {
            let at = node.separators.route(key);
            match &node.children {
                Leaves(leaves) => {
                    before += leaves[..at].iter().map(leaf).sum::<T>();
                    before += part(&leaves[at], leaves[at].rank(key));
                    return before;
                }
                Branches(branches) => {
                    before += branches[..at].iter().map(&branch).sum::<T>();
                    node = &branches[at].node;
                }
            }
        }
    }

    /// The field bounds of the keys from `start` up to but not including `end`.
    pub(super) fn field_bounds(&self, start: Option<&[u8]>, end: Option<&[u8]>) -> Option<FieldBounds> {
        let first = start.map_or(0, |start| self.separators.route(start));
        let last = end.map_or(self.len() - 1, |end| self.separators.route(end));
        let bounds = (first..=last).filter_map(|at| {
            // Only the children at the edges of the range have keys outside it.
            let start = start.filter(|_| at == first);
            let end = end.filter(|_| at == last);
            match &self.children {
                Leaves(leaves) => leaves[at].field_bounds(start, end),
                Branches(branches) if start.is_some() || end.is_some() => branches[at].node.field_bounds(start, end),
                Branches(branches) => {
                    let Branch { node, field_bounds, .. } = &branches[at];
                    *field_bounds.get_or_init(|| node.field_bounds(None, None))
                }
            }
        });
        bounds.reduce(FieldBounds::merge)
    }

    /// Calls `f` with the keys from `start` up to but not including `end`, in order. `key` is the buffer for each key.
    pub(super) fn visit(
        &self,
        start: Option<&[u8]>,
        end: Option<&[u8]>,
        key: &mut Vec<u8>,
        f: &mut impl FnMut(&[u8], &KeyState) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let first = start.map_or(0, |start| self.separators.route(start));
        let last = end.map_or(self.len() - 1, |end| self.separators.route(end));
        for at in first..=last {
            // Only the children at the edges of the range have keys outside it.
            let start = start.filter(|_| at == first);
            let end = end.filter(|_| at == last);
            match &self.children {
                Leaves(leaves) => leaves[at].visit(leaves[at].slots(start, end), key, f)?,
                Branches(branches) => branches[at].node.visit(start, end, key, f)?,
            }
        }
        ControlFlow::Continue(())
    }

    /// Calls `f` with the leaf that `start` belongs to, and with all leaves after it.
    pub(super) fn visit_leaves(&self, start: &[u8], f: &mut impl FnMut(&Leaf) -> ControlFlow<()>) -> ControlFlow<()> {
        let first = self.separators.route(start);
        match &self.children {
            Leaves(leaves) => leaves[first..].iter().try_for_each(f),
            Branches(branches) => branches[first..].iter().try_for_each(|branch| branch.node.visit_leaves(start, f)),
        }
    }

    /// Sets the state of a key. Returns its old state. The caller must split the node if it is overfull afterwards.
    pub(super) fn insert(&mut self, entry: LeafEntry<'_>) -> Option<SizedState> {
        let at = self.separators.route(entry.key);
        let branches = match &mut self.children {
            Leaves(leaves) => return LeafParent { separators: &mut self.separators, leaves }.insert(entry),
            Branches(branches) => branches,
        };
        let branch = &mut branches[at];
        let previous = branch.node_mut().insert(entry);
        branch.bytes += entry.bytes;
        match &previous {
            Some(previous) => branch.bytes -= previous.bytes,
            None => branch.count += 1,
        }
        if branch.node.is_overfull() {
            let (separator, right) = branch.node_mut().split(entry.key);
            let right = Branch::new(right);
            branch.count -= right.count;
            branch.bytes -= right.bytes;
            branches.insert(at + 1, right);
            self.separators.insert(at, &separator);
        }
        previous
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.len() > CHILDREN_MAX
    }

    /// Keeps the first children. Returns the others and the separator before them. `key` is the last inserted key.
    pub(super) fn split(&mut self, key: &[u8]) -> (Box<[u8]>, Self) {
        let last = self.len() - 1;
        // Ascending keys leave full nodes behind, just as they leave full leaves.
        let at = if self.separators.route(key) == last { last.min(CHILDREN_MAX) } else { self.len() / 2 };
        let (separator, separators) = self.separators.split(at - 1);
        let children = match &mut self.children {
            Leaves(leaves) => Leaves(leaves.split_off(at)),
            Branches(branches) => Branches(branches.split_off(at)),
        };
        (separator, Self { separators, children })
    }

    /// Removes `key`. Returns its state. The node may have no child afterwards.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<SizedState> {
        let at = self.separators.route(key);
        let branches = match &mut self.children {
            Leaves(leaves) => return LeafParent { separators: &mut self.separators, leaves }.remove(at, key),
            Branches(branches) => branches,
        };
        let branch = &mut branches[at];
        let previous = branch.node_mut().remove(key)?;
        branch.count -= 1;
        branch.bytes -= previous.bytes;
        if branch.count == 0 {
            self.remove_child(at);
        } else if branch.node.len() < CHILDREN_MERGE_MAX {
            self.merge_branch(at);
        }
        Some(previous)
    }

    /// Removes the keys from `start` up to but not including `end`. Returns their usage. The node may have no child
    /// afterwards.
    pub(super) fn remove_range(&mut self, start: Option<&[u8]>, end: Option<&[u8]>) -> Usage {
        let first = start.map_or(0, |start| self.separators.route(start));
        let last = end.map_or(self.len() - 1, |end| self.separators.route(end));
        let mut removed = Usage::default();
        for at in (first..=last).rev() {
            // Children between the edges of the range are removed whole.
            let start = start.filter(|_| at == first);
            let end = end.filter(|_| at == last);
            let left = match &mut self.children {
                Leaves(leaves) => {
                    let leaf = &mut leaves[at];
                    let slots = leaf.slots(start, end);
                    let (keys, left) = (slots.len() as u64, leaf.len() - slots.len());
                    let bytes =
                        if left > 0 { slots.rev().map(|slot| leaf.remove(slot).bytes).sum() } else { leaf.bytes() };
                    removed += Usage { keys, bytes };
                    left
                }
                Branches(branches) => {
                    let branch = &mut branches[at];
                    let dropped = match (start, end) {
                        (None, None) => Usage { keys: branch.count as u64, bytes: branch.bytes },
                        (start, end) => branch.node_mut().remove_range(start, end),
                    };
                    removed += dropped;
                    branch.count -= usize::try_from(dropped.keys).expect("no more keys are removed than exist");
                    branch.bytes -= dropped.bytes;
                    branch.count
                }
            };
            if left == 0 {
                self.remove_child(at);
            }
        }
        if removed.keys > 0 && self.len() > 0 {
            self.merge_child(first.min(self.len() - 1));
        }
        removed
    }

    /// Removes a child without keys. Keeps it if it is the only leaf.
    fn remove_child(&mut self, at: usize) {
        match &mut self.children {
            Leaves(leaves) if leaves.len() == 1 => leaves[at] = Leaf::default(),
            Leaves(leaves) => drop(leaves.remove(at)),
            Branches(branches) => drop(branches.remove(at)),
        }
        self.separators.remove_for_child(at);
    }

    /// Merges the child at `at` with a neighbour if they fit together.
    fn merge_child(&mut self, at: usize) {
        match &mut self.children {
            Leaves(leaves) => LeafParent { separators: &mut self.separators, leaves }.merge(at),
            Branches(_) => self.merge_branch(at),
        }
    }

    /// Takes out the only child if it is a node. It can then replace this node.
    pub(super) fn take_only_node(&mut self) -> Option<Self> {
        match &mut self.children {
            Branches(branches) if branches.len() == 1 => branches.pop().map(|branch| *branch.node),
            Branches(_) | Leaves(_) => None,
        }
    }

    /// The heap memory below this node.
    #[cfg(test)]
    pub(super) fn resident_bytes(&self) -> usize {
        let children = match &self.children {
            Leaves(leaves) => {
                let pages: usize = leaves.iter().map(Leaf::resident_bytes).sum();
                leaves.capacity() * size_of::<Leaf>() + pages
            }
            Branches(branches) => {
                let nodes: usize = branches.iter().map(|branch| branch.node.resident_bytes()).sum();
                branches.capacity() * size_of::<Branch>() + branches.len() * size_of::<Self>() + nodes
            }
        };
        self.separators.resident_bytes() + children
    }

    fn len(&self) -> usize {
        match &self.children {
            Leaves(leaves) => leaves.len(),
            Branches(branches) => branches.len(),
        }
    }

    /// Merges the branch at `at` with a neighbour if they fit one node.
    fn merge_branch(&mut self, at: usize) {
        let Branches(branches) = &mut self.children else {
            unreachable!("a node with leaves has no branch to merge");
        };
        let fits = |left: &usize| {
            let pair = branches.get(*left..*left + 2);
            pair.is_some_and(|pair| pair[0].node.len() + pair[1].node.len() <= CHILDREN_MERGE_MAX)
        };
        let Some(left) = at.checked_sub(1).into_iter().chain([at]).find(fits) else { return };
        let right = branches.remove(left + 1);
        branches[left].count += right.count;
        branches[left].bytes += right.bytes;
        branches[left].node_mut().append(self.separators.get(left), *right.node);
        self.separators.remove(left);
    }

    /// Appends `separator` and the children of `right`, which must have the same height.
    fn append(&mut self, separator: &[u8], right: Self) {
        self.separators.append(separator, &right.separators);
        match (&mut self.children, right.children) {
            (Leaves(left), Leaves(right)) => left.extend(right),
            (Branches(left), Branches(right)) => left.extend(right),
            (Leaves(_), Branches(_)) | (Branches(_), Leaves(_)) => unreachable!("neighbours have the same height"),
        }
    }
}

/// The parts of a node whose children are leaves.
struct LeafParent<'a> {
    separators: &'a mut Separators,
    leaves: &'a mut Vec<Leaf>,
}

impl LeafParent<'_> {
    fn insert(&mut self, entry: LeafEntry<'_>) -> Option<SizedState> {
        // Each round either ends here or splits a leaf of two keys or more, so the key fits in the end.
        loop {
            let at = self.separators.route(entry.key);
            let leaf = &mut self.leaves[at];
            match leaf.search(entry.key) {
                Ok(slot) => {
                    if let Some(previous) = leaf.replace(slot, entry) {
                        return Some(previous);
                    }
                    let middle = leaf.middle();
                    self.split(at, middle);
                }
                Err(slot) => {
                    if leaf.insert(slot, entry) || self.insert_at_edge(at, slot, entry) {
                        return None;
                    }
                    let slot = self.leaves[at].split_slot(slot);
                    self.split(at, slot);
                }
            }
        }
    }

    /// Inserts a key next to the full leaf `at`. Works only if the key belongs before or after all its keys.
    fn insert_at_edge(&mut self, at: usize, slot: usize, entry: LeafEntry<'_>) -> bool {
        let key = entry.key;
        if slot == self.leaves[at].len() {
            let last = self.leaves[at].last_key();
            let separator = shortest_separator(&last, key);
            if self.leaves.get_mut(at + 1).is_some_and(|right| right.insert(0, entry)) {
                self.separators.replace(at, separator);
            } else {
                self.leaves.insert(at + 1, Leaf::single(entry));
                self.separators.insert(at, separator);
            }
            return true;
        }
        if slot > 0 {
            return false;
        }
        let first = self.leaves[at].key(0);
        let separator = shortest_separator(key, &first);
        let left = at.checked_sub(1).map(|left| &mut self.leaves[left]);
        if left.is_some_and(|left| left.insert(left.len(), entry)) {
            self.separators.replace(at - 1, separator);
        } else {
            self.leaves.insert(at, Leaf::single(entry));
            self.separators.insert(at, separator);
        }
        true
    }

    /// Splits the leaf `at` before its key at `slot`.
    fn split(&mut self, at: usize, slot: usize) {
        let right = self.leaves[at].split(slot);
        let left_last = self.leaves[at].last_key();
        self.separators.insert(at, shortest_separator(&left_last, &right.key(0)));
        self.leaves.insert(at + 1, right);
    }

    fn remove(&mut self, at: usize, key: &[u8]) -> Option<SizedState> {
        let leaf = &mut self.leaves[at];
        let slot = leaf.search(key).ok()?;
        let previous = leaf.remove(slot);
        if leaf.len() > 0 {
            self.merge(at);
        } else if self.leaves.len() > 1 {
            self.leaves.remove(at);
            self.separators.remove_for_child(at);
        }
        Some(previous)
    }

    /// Merges the leaf at `at` with a neighbour if they fit one leaf.
    fn merge(&mut self, at: usize) {
        for left in at.checked_sub(1).into_iter().chain([at]) {
            let Some([a, b]) = self.leaves.get(left..left + 2) else { continue };
            if let Some(merged) = Leaf::merge(a, b) {
                self.leaves[left] = merged;
                self.leaves.remove(left + 1);
                self.separators.remove(left);
                return;
            }
        }
    }
}

#[cfg(test)]
impl InnerNode {
    /// Checks the node and all below it. Returns its height, its first key and its last key.
    pub(super) fn check(&self) -> (usize, Vec<u8>, Vec<u8>) {
        assert!(self.len() <= CHILDREN_MAX);
        assert_eq!(self.separators.len() + 1, self.len());
        self.separators.check();
        let children: Vec<_> = match &self.children {
            Leaves(leaves) => leaves
                .iter()
                .map(|leaf| {
                    let (first, last) = leaf.check();
                    (0, first, last)
                })
                .collect(),
            Branches(branches) => {
                assert!(branches.iter().all(|branch| branch.count == branch.node.count()));
                assert!(branches.iter().all(|branch| branch.bytes == branch.node.bytes()));
                branches.iter().map(|branch| branch.node.check()).collect()
            }
        };
        for (at, pair) in children.windows(2).enumerate() {
            let separator = self.separators.get(at);
            assert!(pair[0].2.as_slice() < separator, "separator {at} is at or below its left");
            assert!(separator <= pair[1].1.as_slice(), "separator {at} is above its right");
            assert_eq!(pair[0].0, pair[1].0, "the children differ in height");
        }
        let (height, first, _) = children[0].clone();
        let last = children.last().expect("a node has a child").2.clone();
        (height + 1, first, last)
    }
}
