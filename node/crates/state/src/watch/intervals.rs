//! An interval tree over watched ranges. Finds the ranges that contain a key.
//!
//! The ranges form a binary search tree, ordered by start. Each node knows the greatest end in its subtree, so a lookup
//! walks only subtrees that can contain the key. The tree is a treap: each node has a pseudo-random priority that no
//! descendant exceeds. That keeps the depth near log n for any order of inserts and removals. The tree is never
//! rebuilt.

use std::hash::{DefaultHasher, Hasher as _};

use bytes::Bytes;

/// The end of a range. Exclusive, or unbounded. The derived order makes `Unbounded` the greatest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum IntervalEnd {
    Before(Bytes),
    Unbounded,
}

impl IntervalEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_ref(),
            Self::Unbounded => true,
        }
    }
}

type Tree<T> = Option<Box<TreapNode<T>>>;

/// A range with its value, and the subtrees below it.
#[derive(Debug)]
struct TreapNode<T> {
    start: Bytes,
    end: IntervalEnd,
    value: T,
    priority: u64,
    /// The greatest end in this subtree.
    max_end: IntervalEnd,
    left: Tree<T>,
    right: Tree<T>,
}

impl<T: Copy + Ord> TreapNode<T> {
    fn is_before(&self, start: &[u8], value: T) -> bool {
        (self.start.as_ref(), self.value) < (start, value)
    }

    fn update_max_end(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten().map(|node| &node.max_end);
        self.max_end = below.fold(&self.end, Ord::max).clone();
    }
}

/// Ranges, each with a value of its own.
#[derive(Default, Debug)]
pub(super) struct IntervalTree<T> {
    root: Tree<T>,
    inserted: u64,
}

impl<T: Copy + Ord> IntervalTree<T> {
    pub(super) fn insert(&mut self, start: Bytes, end: IntervalEnd, value: T) {
        self.inserted += 1;
        // The priority is the same in every run, and no client can choose it.
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.inserted);
        let node =
            TreapNode { start, max_end: end.clone(), end, value, priority: hasher.finish(), left: None, right: None };
        self.root = Some(insert(self.root.take(), Box::new(node)));
    }

    /// Removes the range with this start and this value.
    pub(super) fn remove(&mut self, start: &[u8], value: T) {
        self.root = remove(self.root.take(), start, value);
    }

    /// Calls `found` with the value of every range that holds the key.
    pub(super) fn find_containing(&self, key: &[u8], found: &mut impl FnMut(T)) {
        find_containing(&self.root, key, found);
    }
}

fn find_containing<T: Copy>(tree: &Tree<T>, key: &[u8], found: &mut impl FnMut(T)) {
    let Some(node) = tree.as_ref().filter(|node| node.max_end.is_after(key)) else { return };
    find_containing(&node.left, key, found);
    if node.start.as_ref() <= key {
        if node.end.is_after(key) {
            found(node.value);
        }
        find_containing(&node.right, key, found);
    }
}

fn insert<T: Copy + Ord>(tree: Tree<T>, mut new: Box<TreapNode<T>>) -> Box<TreapNode<T>> {
    let Some(mut node) = tree else { return new };
    if new.priority > node.priority {
        (new.left, new.right) = split(Some(node), &new.start, new.value);
        new.update_max_end();
        return new;
    }
    let side = if node.is_before(&new.start, new.value) { &mut node.right } else { &mut node.left };
    *side = Some(insert(side.take(), new));
    node.update_max_end();
    node
}

fn remove<T: Copy + Ord>(tree: Tree<T>, start: &[u8], value: T) -> Tree<T> {
    let mut node = tree?;
    if node.value == value && node.start == start {
        return join(node.left.take(), node.right.take());
    }
    let side = if node.is_before(start, value) { &mut node.right } else { &mut node.left };
    *side = remove(side.take(), start, value);
    node.update_max_end();
    Some(node)
}

/// Splits the tree into the ranges before this position and those after it.
fn split<T: Copy + Ord>(tree: Tree<T>, start: &[u8], value: T) -> (Tree<T>, Tree<T>) {
    let Some(mut node) = tree else { return (None, None) };
    if node.is_before(start, value) {
        let (before, after) = split(node.right.take(), start, value);
        node.right = before;
        node.update_max_end();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), start, value);
        node.left = after;
        node.update_max_end();
        (before, Some(node))
    }
}

/// Joins two trees. All ranges of the first must stand before those of the second.
fn join<T: Copy + Ord>(first: Tree<T>, second: Tree<T>) -> Tree<T> {
    let (mut first, mut second) = match (first, second) {
        (Some(first), Some(second)) => (first, second),
        (tree, None) | (None, tree) => return tree,
    };
    if first.priority > second.priority {
        first.right = join(first.right.take(), Some(second));
        first.update_max_end();
        Some(first)
    } else {
        second.left = join(Some(first), second.left.take());
        second.update_max_end();
        Some(second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn finds_what_a_search_of_everything_finds(
            ranges in prop::collection::vec((0u8..40, 0u8..40, any::<bool>()), 0..120),
            removed in prop::collection::vec(any::<prop::sample::Index>(), 0..100),
            key in 0u8..41,
        ) {
            let mut intervals = IntervalTree::default();
            let mut model = Vec::new();
            for (number, (start, length, unbounded)) in ranges.iter().enumerate() {
                let end = if *unbounded { IntervalEnd::Unbounded } else {
                    IntervalEnd::Before(vec![start.saturating_add(*length)].into())
                };
                intervals.insert(vec![*start].into(), end.clone(), number);
                model.push((number, *start, end));
            }
            for index in removed {
                if !model.is_empty() {
                    let (number, start, _) = model.swap_remove(index.index(model.len()));
                    intervals.remove(&[start], number);
                }
            }
            let mut found = Vec::new();
            intervals.find_containing(&[key], &mut |number| found.push(number));
            found.sort_unstable();
            let mut expected: Vec<usize> = model
                .iter()
                .filter(|(_, start, end)| *start <= key && end.is_after(&[key]))
                .map(|(number, ..)| *number)
                .collect();
            expected.sort_unstable();
            prop_assert_eq!(found, expected);
        }
    }

    fn depth<T>(tree: &Tree<T>) -> usize {
        tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    #[test]
    fn ranges_that_come_in_order_and_leave_in_order_make_no_deep_tree() {
        let mut intervals = IntervalTree::default();
        let start = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        (0..10_000).for_each(|number| intervals.insert(start(number), IntervalEnd::Unbounded, number));
        assert!(depth(&intervals.root) < 50);
        (0..9_900).for_each(|number| intervals.remove(&start(number), number));
        assert!(depth(&intervals.root) < 25);
    }
}
