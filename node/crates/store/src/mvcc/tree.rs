//! The keys as a tree whose levels end at `/`.
//!
//! A level is read from the key index alone. Each child costs a few walks from the root, however many keys it has. The
//! index is locked for one child at a time, so children may be counted at different revisions.

use std::ops::ControlFlow;

use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::key_range::{KeyRange, prefix_end};
use crate::mvcc::key_ranges::KeyRanges;
use crate::mvcc::store::Store;
use crate::mvcc::usage::Usage;

/// Children that a search for the largest visits one by one. It then covers the rest in as many jumps. Each takes up to
/// 30 ms.
const VISITS_MAX: u64 = 2_048;

/// The keys below a prefix, as far as they are in a set of ranges.
#[derive(Clone, Copy)]
pub struct Subtree<'a> {
    pub prefix: &'a [u8],
    pub visible: &'a KeyRanges,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeChild {
    /// A whole key, or a whole prefix.
    pub name: Vec<u8>,
    pub usage: Usage,
    /// `None` for a prefix.
    pub state: Option<KeyState>,
}

/// The length of the prefix of `key` that is one level below its first `parent_bytes`. `None` if the key itself is on
/// that level. A leading slash ends no level, or the top level of most stores would have one child.
pub fn level_end(key: &[u8], parent_bytes: usize) -> Option<usize> {
    let from = parent_bytes.max(1);
    Some(from + key.get(from..)?.iter().position(|byte| *byte == b'/')? + 1)
}

impl TreeChild {
    /// The first key after the child.
    pub fn end(&self) -> Vec<u8> {
        if self.state.is_some() { [&self.name[..], &[0]].concat() } else { prefix_end(&self.name) }
    }
}

impl Store {
    pub fn subtree_usage(&self, tree: Subtree<'_>) -> Usage {
        let end = prefix_end(tree.prefix);
        let ranges = tree.visible.within(KeyRange::from_wire(tree.prefix, &end));
        ranges.map(|range| self.0.published.read().index.usage(range)).sum()
    }

    /// The first child that has a key at or after `from`.
    pub fn child_from(&self, tree: Subtree<'_>, from: &[u8]) -> Option<TreeChild> {
        let end = prefix_end(tree.prefix);
        let mut ranges = tree.visible.within(KeyRange::from_wire(from.max(tree.prefix), &end));
        let (mut name, state) = ranges.find_map(|range| first_key(&self.0.published.read().index, range))?;
        let Some(length) = level_end(&name, tree.prefix.len()) else {
            let usage = Usage { keys: 1, bytes: state.pair_bytes(super::record::escapes(&name)) };
            return Some(TreeChild { name, usage, state: Some(state) });
        };
        name.truncate(length);
        Some(TreeChild { usage: self.subtree_usage(Subtree { prefix: &name, ..tree }), name, state: None })
    }

    /// The largest children, in descending order of bytes. Also returns the size of the largest child that may be
    /// missing.
    ///
    /// A level may have millions of children. A child with more than `step` bytes can't lie between two keys that are
    /// `step` bytes apart, so jumps of that size find it.
    pub fn largest_children(&self, tree: Subtree<'_>, limit: usize) -> (Vec<TreeChild>, u64) {
        let (mut largest, mut from, mut step) = (Vec::new(), Vec::new(), 0);
        let mut left_bytes = self.subtree_usage(tree).bytes;
        // The factor leaves room for hidden keys, and for keys that are written meanwhile.
        for visits in 0..4 * VISITS_MAX {
            let Some(child) = self.child_from(tree, &from) else { return (largest, step) };
            if visits == VISITS_MAX {
                step = left_bytes / VISITS_MAX + 1;
            }
            left_bytes = left_bytes.saturating_sub(child.usage.bytes);
            from = child.end();
            let ahead = (step > 0).then(|| self.0.published.read().index.key_beyond(&child.name, step));
            largest.insert(largest.partition_point(|other: &TreeChild| other.usage.bytes >= child.usage.bytes), child);
            largest.truncate(limit);
            match ahead {
                Some(Some(key)) => from = from.max(key),
                Some(None) => return (largest, step),
                None => {}
            }
        }
        (largest, step.max(left_bytes))
    }
}

fn first_key(index: &KeyIndex, range: KeyRange<'_>) -> Option<(Vec<u8>, KeyState)> {
    let mut first = None;
    index.visit(range, |key, state| {
        first = Some((key.to_vec(), *state));
        ControlFlow::Break(())
    });
    first
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::prelude::*;

    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::store::tests::filled;

    fn store_of(pairs: &BTreeMap<Vec<u8>, usize>) -> (tempfile::TempDir, Store) {
        let (dir, store, mut writer) = filled(0);
        let mut txn = writer.txn();
        for (key, value_bytes) in pairs {
            txn.put(key.clone().into(), vec![7; *value_bytes].into(), 0);
        }
        txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        (dir, store)
    }

    #[test]
    fn a_level_has_the_visible_keys_and_counts_no_others() {
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        let mut text = |length| -> Vec<u8> {
            (0..random.random_range(1..=length)).map(|_| *b"\0/0a\xff".choose(&mut random).unwrap()).collect()
        };
        let pairs: BTreeMap<_, _> = (0..2_000).map(|number| (text(6), number % 50)).collect();
        let (_dir, store) = store_of(&pairs);
        for round in 0..300 {
            let mut visible = if round % 4 == 0 { KeyRanges::all() } else { KeyRanges::default() };
            (0..3).for_each(|_| visible.insert(KeyRange::from_wire(&text(3), &text(3))));
            let prefix = &text(3)[1..];
            let mut expected = BTreeMap::<_, Usage>::new();
            for (key, bytes) in pairs.iter().filter(|(key, _)| key.starts_with(prefix) && visible.contains(key)) {
                let slash = (prefix.len().max(1)..key.len()).find(|at| key[*at] == b'/');
                let name = (key[..slash.map_or(key.len(), |at| at + 1)].to_vec(), slash.is_some());
                *expected.entry(name).or_default() += Usage { keys: 1, bytes: (key.len() + bytes) as u64 };
            }
            let tree = Subtree { prefix, visible: &visible };
            let children =
                std::iter::successors(store.child_from(tree, b""), |last| store.child_from(tree, &last.end()));
            let found: Vec<_> = children.map(|child| ((child.name, child.state.is_none()), child.usage)).collect();
            assert_eq!(store.subtree_usage(tree), expected.values().copied().sum());
            assert_eq!(found, Vec::from_iter(expected), "{prefix:?} in {visible:?}");
        }
    }

    #[test]
    fn the_largest_children_are_found_among_many() {
        let mut pairs: BTreeMap<_, _> = (0..50_000).map(|number| (format!("/{number:05}").into_bytes(), 10)).collect();
        pairs.extend((0..100).map(|number| (format!("/31234x/{number}").into_bytes(), 10)));
        pairs.extend([(b"/49999".to_vec(), 1_000), (b"/20000".to_vec(), 500)]);
        let (_dir, store) = store_of(&pairs);
        let (largest, step) = store.largest_children(Subtree { prefix: b"", visible: &KeyRanges::all() }, 3);
        let names: Vec<_> = largest.iter().map(|child| &child.name[..]).collect();
        assert_eq!(names, [&b"/31234x/"[..], b"/49999", b"/20000"]);
        assert!((1..500).contains(&step), "{step}");
        assert_eq!(store.largest_children(Subtree { prefix: b"/31234x/", visible: &KeyRanges::all() }, 3).1, 0);
    }
}
