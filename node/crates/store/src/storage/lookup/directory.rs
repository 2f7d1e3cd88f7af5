//! Finds the block for a key, among blocks that are sorted by their last keys.
//!
//! In a large store the search waits mostly for cache misses. So it leaves out the prefix that all keys share, and
//! compares the next eight bytes as an integer, the head. Only keys with equal heads are compared in full.

pub(super) struct BlockDirectory<Block> {
    /// The length of the prefix that is left out.
    shared_bytes: usize,
    heads: Box<[u64]>,
    blocks: Box<[Block]>,
    /// The last keys without the prefix, end to end.
    suffixes: Box<[u8]>,
    suffix_ends: Box<[u32]>,
}

impl<Block> BlockDirectory<Block> {
    /// Takes blocks with their last keys, in order. Those keys, and all that are searched later, must agree in their
    /// first `shared_bytes`.
    pub(super) fn new<'a>(shared_bytes: usize, listed: impl Iterator<Item = (&'a [u8], Block)>) -> Self {
        let (mut heads, mut blocks, mut suffixes, mut suffix_ends) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (last_key, block) in listed {
            let suffix = &last_key[shared_bytes..];
            heads.push(head(suffix));
            blocks.push(block);
            suffixes.extend_from_slice(suffix);
            suffix_ends.push(u32::try_from(suffixes.len()).expect("an index block is smaller than 4 GiB"));
        }
        Self {
            shared_bytes,
            heads: heads.into(),
            blocks: blocks.into(),
            suffixes: suffixes.into(),
            suffix_ends: suffix_ends.into(),
        }
    }

    /// The position of the first block whose last key is at or above this one.
    pub(super) fn position(&self, key: &[u8]) -> Option<usize> {
        let suffix = &key[self.shared_bytes..];
        let wanted = head(suffix);
        let mut low = self.heads.partition_point(|head| *head < wanted);
        if self.heads.get(low) == Some(&wanted) {
            let mut high = low + self.heads[low..].partition_point(|head| *head == wanted);
            while low < high {
                let middle = low.midpoint(high);
                if self.suffix(middle) < suffix { low = middle + 1 } else { high = middle }
            }
        }
        (low < self.blocks.len()).then_some(low)
    }

    pub(super) fn block(&self, position: usize) -> &Block {
        &self.blocks[position]
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<&Block> {
        self.position(key).map(|position| self.block(position))
    }

    /// The length of a prefix that all keys share for which [`BlockDirectory::position`] returns this position.
    pub(super) fn shared_bytes_at(&self, position: usize) -> usize {
        let Some(before) = position.checked_sub(1) else { return self.shared_bytes };
        self.shared_bytes + common_prefix_bytes(self.suffix(before), self.suffix(position))
    }

    /// The memory that it has allocated.
    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.heads) + size_of_val(&*self.blocks) + self.suffixes.len() + size_of_val(&*self.suffix_ends)
    }

    fn suffix(&self, position: usize) -> &[u8] {
        let start = position.checked_sub(1).map_or(0, |before| self.suffix_ends[before]);
        &self.suffixes[start as usize..self.suffix_ends[position] as usize]
    }
}

pub(super) fn common_prefix_bytes(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// A smaller head means a smaller key. Equal heads decide nothing.
fn head(suffix: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| suffix.get(at).copied().unwrap_or(0));
    u64::from_be_bytes(suffix.first_chunk().copied().unwrap_or_else(padded))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Keys with many equal heads, of which some differ only by trailing zeros.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let rest = prop::collection::vec(prop_oneof![6 => Just(0_u8), 1 => Just(1)], 0..14);
        rest.prop_map(|rest| [b"/a/", &rest[..]].concat())
    }

    proptest! {
        #[test]
        fn the_search_equals_a_linear_one(mut last_keys in prop::collection::vec(key(), 0..30), wanted in key()) {
            last_keys.sort();
            let directory = BlockDirectory::new(2, last_keys.iter().map(|key| (&key[..], ())));
            let position = directory.position(&wanted);
            prop_assert_eq!(position, last_keys.iter().position(|last| *last >= wanted));
            if let Some(position) = position {
                prop_assert!(directory.shared_bytes_at(position) <= common_prefix_bytes(&wanted, &last_keys[position]));
            }
        }
    }
}
