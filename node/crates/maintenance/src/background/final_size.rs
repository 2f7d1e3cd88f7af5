//! Decides whether the size of the store is final, or may still fall without a further request. Nothing here does I/O.

use kuorum_store::mvcc::revision::Revision;

#[derive(Clone, Copy)]
pub(super) struct SizeFacts {
    /// The last compaction that apply has seen.
    pub(super) compacted: Revision,
    /// The last compaction that the disk thread has finished or given up.
    pub(super) handled: Revision,
    /// Whether the garbage is known. It is not during a scan, nor before the first scan of a store, as after a Raft
    /// snapshot.
    pub(super) is_scanned: bool,
    /// Whether the disk thread has failed, and rests until a retry.
    pub(super) is_stalled: bool,
}

impl SizeFacts {
    pub(super) fn is_final(self) -> bool {
        // A stalled thread frees nothing, so a wait would only hide that the store is full.
        self.is_stalled || (self.is_scanned && self.handled >= self.compacted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_provisional_only_while_the_disk_thread_can_lower_it() {
        let counted = SizeFacts { compacted: Revision(9), handled: Revision(9), is_scanned: true, is_stalled: false };
        assert!(counted.is_final());
        assert!(SizeFacts { compacted: Revision(-1), handled: Revision(0), ..counted }.is_final());
        for provisional in [SizeFacts { handled: Revision(8), ..counted }, SizeFacts { is_scanned: false, ..counted }] {
            assert!(!provisional.is_final());
            assert!(SizeFacts { is_stalled: true, ..provisional }.is_final());
        }
    }
}
