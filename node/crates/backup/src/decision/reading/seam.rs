//! Checks that an object which overlaps a route's full backup comes from the same Raft log.
//!
//! A copy of a data directory writes to the original's branch until one of them notices. The listing shows a difference
//! only where one object ends and the next begins.

use crate::block::{Block, checksum};
use crate::inventory::{Link, Start};

/// The place where a route's full backup ends, and the objects after it take over.
#[derive(Clone, Copy, Debug)]
pub struct Seam {
    /// The Raft index of the full backup's last entry.
    index: u64,
    /// The checksum of the last change in the full backup.
    expected: u32,
    /// The checksum of the last change up to `index`, according to the objects that follow.
    seen: Option<u32>,
}

impl Seam {
    /// Returns the seam of a route. Returns `None` if there is nothing to compare.
    pub(super) fn of(route: &[&Link]) -> Option<Self> {
        let [full, next, ..] = route else { return None };
        let Start::After(start) = next.start else { return None };
        Some(Self { index: full.backup.index, expected: full.checksum?, seen: start.checksum })
    }

    /// Checks the next block of the replay. Returns false if the block contradicts the full backup.
    pub fn accepts(&mut self, block: &Block) -> bool {
        let overlaps_full_backup = block.after.get() < self.index;
        if !overlaps_full_backup {
            return true;
        }

        if let Some(last_shared) = block.entries.iter().rfind(|(index, _)| index.get() <= self.index) {
            self.seen = Some(checksum(last_shared));
        }

        // A later block may still have the change that ends the full backup.
        if block.through.get() < self.index {
            return true;
        }
        self.seen.is_none_or(|seen| seen == self.expected)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_store::mvcc::revision::Revision;
    use kuorum_wal::Index;

    use super::*;

    #[test]
    fn a_segment_of_a_copy_does_not_continue_the_full_backup_that_it_overlaps() {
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
