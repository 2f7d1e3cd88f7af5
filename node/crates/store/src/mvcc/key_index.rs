//! The ordered index of the live keys. It holds the metadata of each key's current version, all in memory.
//!
//! The index answers existence, versions and counts without a read from storage, and tells a range which keys it has.
//! The store owns the index and changes it with each applied request. Nothing else writes it. It holds no values, no
//! deleted keys and no older versions. It needs no limit of its own, because the quota bounds the keys.
//!
//! ```text
//!              KeyIndex
//!                 |
//!         inner: separators, children with the number of keys below each
//!        /        |        \
//!     leaf      leaf      leaf: a packed page of about 4 KiB, keys without their common prefix
//! ```
//!
//! The tree is a B+tree of packed leaves (`leaf`) under inner nodes (`inner`). An inner node knows the number of keys
//! below each child and their bytes, so a count or a sum takes two walks from the root. Keys may have any length, and
//! one that does not fit a page gets a page of its own. `bulk` builds an index from sorted keys. `checkpoint` writes it
//! to a file and reads it back.

mod bulk;
mod checkpoint;
mod field_bounds;
mod inner;
mod key_order;
mod leaf;
mod separators;
mod state;
#[cfg(test)]
mod tests;
mod varint;

use std::ops::ControlFlow;

pub use self::bulk::KeyIndexBuilder;
pub use self::checkpoint::{CheckpointHeader, CheckpointWriter};
pub use self::field_bounds::FieldBounds;
use self::inner::InnerNode;
use self::leaf::LeafEntry;
use self::separators::Separators;
pub use self::state::KeyState;
use super::key_range::KeyRange;
use super::record;
use super::usage::Usage;

pub struct KeyIndex {
    root: InnerNode,
    len: usize,
}

impl KeyIndex {
    #[cfg(test)]
    pub(crate) fn new() -> Self {
        Self { root: InnerNode::empty(), len: 0 }
    }

    pub fn get(&self, key: &[u8]) -> Option<KeyState> {
        self.root.get(key)
    }

    /// Sets the state of `key`. Returns its old state.
    pub fn insert(&mut self, key: &[u8], state: KeyState) -> Option<KeyState> {
        let bytes = state.pair_bytes(record::escapes(key));
        let previous = self.root.insert(LeafEntry { key, value: state.pack().as_slice(), bytes });
        if previous.is_none() {
            self.len += 1;
        }
        if self.root.is_overfull() {
            let mut left = std::mem::replace(&mut self.root, InnerNode::empty());
            let (separator, right) = left.split(key);
            self.root = InnerNode::of_nodes(Separators::from_iter([separator]), [left, right]);
        }
        previous.map(|previous| previous.state)
    }

    /// Removes `key`. Returns its state.
    pub fn remove(&mut self, key: &[u8]) -> Option<KeyState> {
        let previous = self.root.remove(key)?;
        self.len -= 1;
        self.shrink_root();
        Some(previous.state)
    }

    /// Removes levels that are no longer needed.
    fn shrink_root(&mut self) {
        if self.len == 0 {
            self.root = InnerNode::empty();
        }
        while let Some(node) = self.root.take_only_node() {
            self.root = node;
        }
    }

    /// Removes the keys in `range`. Returns their number. Leaves that lie wholly inside the range cost next to nothing.
    pub(crate) fn remove_range(&mut self, range: KeyRange<'_>) -> usize {
        let removed = match range {
            KeyRange::One(key) => return usize::from(self.remove(key).is_some()),
            KeyRange::Span(start, end) if end <= start => Usage::default(),
            KeyRange::Span(start, end) => self.root.remove_range(Some(start), Some(end)),
            KeyRange::From(start) => self.root.remove_range(Some(start), None),
        };
        let removed = usize::try_from(removed.keys).expect("no more keys are removed than exist");
        self.len -= removed;
        self.shrink_root();
        removed
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The number of keys in `range`. Takes time logarithmic in the number of all keys.
    pub fn count(&self, range: KeyRange<'_>) -> usize {
        match range {
            KeyRange::One(key) => usize::from(self.get(key).is_some()),
            KeyRange::Span(start, end) => self.root.rank(end).saturating_sub(self.root.rank(start)),
            KeyRange::From(start) => self.len - self.root.rank(start),
        }
    }

    /// The space that the keys in `range` take. Takes time logarithmic in the number of all keys.
    pub(crate) fn usage(&self, range: KeyRange<'_>) -> Usage {
        let bytes = match range {
            KeyRange::One(key) => self.get(key).map_or(0, |state| state.pair_bytes(record::escapes(key))),
            KeyRange::Span(start, end) => self.root.bytes_before(end).saturating_sub(self.root.bytes_before(start)),
            KeyRange::From(start) => self.root.bytes() - self.root.bytes_before(start),
        };
        Usage { keys: self.count(range) as u64, bytes }
    }

    /// The key that lies `bytes` after `from`, if all keys and values were laid out in order. `None` beyond the last.
    pub(crate) fn key_beyond(&self, from: &[u8], bytes: u64) -> Option<Vec<u8>> {
        self.root.key_at_byte(self.root.bytes_before(from) + bytes)
    }

    /// The minimum and maximum of each field over the keys in `range`. `None` when there are no keys. A repeated call
    /// takes time logarithmic in the number of keys, plus a scan of the leaves that have changed.
    pub(crate) fn field_bounds(&self, range: KeyRange<'_>) -> Option<FieldBounds> {
        match range {
            KeyRange::One(key) => self.get(key).map(FieldBounds::from),
            KeyRange::Span(start, end) if end <= start => None,
            KeyRange::Span(start, end) => self.root.field_bounds(Some(start), Some(end)),
            KeyRange::From(start) => self.root.field_bounds(Some(start), None),
        }
    }

    /// Calls `f` with each key in `range`, in ascending order, until `f` breaks.
    pub(crate) fn visit(&self, range: KeyRange<'_>, mut f: impl FnMut(&[u8], &KeyState) -> ControlFlow<()>) {
        // A break only ends the scan, so the result has no meaning here.
        let _flow = match range {
            KeyRange::One(key) => self.get(key).map_or(ControlFlow::Continue(()), |state| f(key, &state)),
            KeyRange::Span(start, end) if end <= start => return,
            KeyRange::Span(start, end) => self.root.visit(Some(start), Some(end), &mut Vec::new(), &mut f),
            KeyRange::From(start) => self.root.visit(Some(start), None, &mut Vec::new(), &mut f),
        };
    }

    /// Calls `f` with each key that has a lease, and with that lease. Leaves without such keys cost next to nothing.
    pub(crate) fn visit_leased(&self, f: &mut dyn FnMut(i64, &[u8])) {
        let mut key = Vec::new();
        let mut visit_key = |key: &[u8], state: &KeyState| {
            if state.lease != 0 {
                f(state.lease, key);
            }
            ControlFlow::Continue(())
        };
        let _never_breaks = self.root.visit_leaves(&[], &mut |leaf| match leaf.may_have_leases() {
            true => leaf.visit(0..leaf.len(), &mut key, &mut visit_key),
            false => ControlFlow::Continue(()),
        });
    }

    /// The memory of the index, without allocator overhead. Visits every leaf, so it is not for requests.
    #[cfg(test)]
    pub(crate) fn resident_bytes(&self) -> usize {
        size_of::<Self>() + self.root.resident_bytes()
    }
}
