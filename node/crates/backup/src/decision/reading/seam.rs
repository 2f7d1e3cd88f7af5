//! Checks that an object which overlaps a route's full backup comes from the same Raft log.
//!
//! A copy of a data directory writes to the original's branch until one of them notices. The listing shows a difference
//! only where one object ends and the next begins.

use crate::block::{Block, checksum};
use crate::inventory::{Link, Start};

#[derive(Clone, Copy, Debug)]
pub struct Seam {
    /// The full backup's last entry, and the checksum of its last change.
    index: u64,
    expected: u32,
    /// The checksum of the last change up to there, by the objects that follow.
    seen: Option<u32>,
}

impl Seam {
    /// `None` if there is nothing to compare.
    pub(super) fn of(route: &[&Link]) -> Option<Self> {
        let [full, Link { start: Start::After(start), .. }, ..] = route else { return None };
        Some(Self { index: full.backup.index, expected: full.checksum?, seen: start.checksum })
    }

    /// Takes the next block. Returns false if it contradicts the full backup.
    pub fn accepts(&mut self, block: &Block) -> bool {
        if block.after.get() >= self.index {
            return true;
        }
        let last = block.entries.iter().rfind(|(index, _)| index.get() <= self.index);
        self.seen = last.map(checksum).or(self.seen);
        block.through.get() < self.index || self.seen.is_none_or(|seen| seen == self.expected)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_store::mvcc::revision::Revision;
    use kuorum_wal::Index;

    use super::*;

    #[test]
    fn a_piece_of_a_copy_does_not_continue_the_full_backup_that_it_overlaps() {
        let entry = |index, data| (Index::new(index), Bytes::from_static(data));
        let accepts = |entries| {
            let block =
                Block { after: Index::new(2), through: Index::new(6), revision: Revision(1), at_ms: 0, entries };
            Seam { index: 4, expected: checksum(&entry(3, b"own")), seen: Some(7) }.accepts(&block)
        };
        assert!(accepts(vec![entry(3, b"own"), entry(5, b"later")]));
        assert!(!accepts(vec![entry(3, b"other"), entry(5, b"later")]));
        assert!(!accepts(vec![entry(5, b"later")]));
    }
}
