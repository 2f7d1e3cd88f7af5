//! Builds an index from keys in ascending order. This is several times faster than single inserts, and it leaves
//! every leaf and node full.

use super::inner::{CHILDREN_MAX, InnerNode};
use super::key_order::shortest_separator;
use super::leaf::{Leaf, LeafEntry};
use super::separators::Separators;
use super::{KeyIndex, KeyState};
use crate::mvcc::record;

#[cfg(test)]
impl KeyIndex {
    /// Builds an index of `keys`.
    ///
    /// # Panics
    ///
    /// Panics when a key is not above the one before it.
    pub(crate) fn bulk_build<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = (K, KeyState)>) -> Self {
        let mut builder = KeyIndexBuilder::new();
        for (key, state) in keys {
            builder.push(key.as_ref(), state).expect("the caller gives the keys in ascending order");
        }
        builder.finish()
    }
}

/// Takes keys in ascending order and builds an index from them.
pub struct KeyIndexBuilder {
    leaves: Vec<Leaf>,
    /// The separators between neighbouring leaves.
    separators: Vec<Box<[u8]>>,
    last_key: Vec<u8>,
    len: usize,
}

impl KeyIndexBuilder {
    pub fn new() -> Self {
        Self { leaves: vec![Leaf::default()], separators: Vec::new(), last_key: Vec::new(), len: 0 }
    }

    /// Adds a key. It must be above all keys so far.
    pub(crate) fn push(&mut self, key: &[u8], state: KeyState) -> Result<(), UnsortedKey> {
        if self.len > 0 && key <= self.last_key.as_slice() {
            return Err(UnsortedKey);
        }
        let value = state.pack();
        let entry = LeafEntry { key, value: value.as_slice(), bytes: state.pair_bytes(record::escapes(key)) };
        let leaf = self.leaves.last_mut().expect("there is a leaf from the start");
        if !leaf.insert(leaf.len(), entry) {
            leaf.shrink_to_fit();
            self.separators.push(Box::from(shortest_separator(&self.last_key, key)));
            self.leaves.push(Leaf::single(entry));
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.len += 1;
        Ok(())
    }

    /// Adds a whole leaf. It must have keys, and they must be above all keys so far.
    pub(super) fn push_leaf(&mut self, leaf: Leaf) -> Result<(), UnsortedKey> {
        let first_key = leaf.key(0);
        if self.len == 0 {
            self.leaves.clear();
        } else if first_key <= self.last_key {
            return Err(UnsortedKey);
        } else {
            self.separators.push(Box::from(shortest_separator(&self.last_key, &first_key)));
        }
        self.last_key = leaf.last_key();
        if self.last_key < first_key {
            return Err(UnsortedKey);
        }
        self.len += leaf.len();
        self.leaves.push(leaf);
        Ok(())
    }

    /// Adds the keys of another builder. They must be above all keys so far.
    pub(crate) fn append(&mut self, other: Self) -> Result<(), UnsortedKey> {
        other.leaves.into_iter().filter(|leaf| leaf.len() > 0).try_for_each(|leaf| self.push_leaf(leaf))
    }

    pub fn finish(self) -> KeyIndex {
        let (mut nodes, mut separators) = group(self.leaves, self.separators, InnerNode::of_leaves);
        while nodes.len() > 1 {
            (nodes, separators) = group(nodes, separators, InnerNode::of_nodes);
        }
        let root = nodes.pop().expect("a level has at least one node");
        KeyIndex { root, len: self.len }
    }
}

/// Groups `children` into nodes. Returns the nodes and the separators between them.
fn group<C>(
    children: Vec<C>,
    separators: Vec<Box<[u8]>>,
    node: impl Fn(Separators, Vec<C>) -> InnerNode,
) -> (Vec<InnerNode>, Vec<Box<[u8]>>) {
    let (mut nodes, mut between) = (Vec::new(), Vec::new());
    let (mut children, mut separators) = (children.into_iter(), separators.into_iter());
    loop {
        let node_children: Vec<_> = children.by_ref().take(CHILDREN_MAX).collect();
        let inner_separators = separators.by_ref().take(node_children.len() - 1).collect();
        nodes.push(node(inner_separators, node_children));
        match separators.next() {
            Some(separator) => between.push(separator),
            None => return (nodes, between),
        }
    }
}

/// The error for a key that is not above the one before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UnsortedKey;
