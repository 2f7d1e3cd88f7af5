//! The queue of applied compactions that wait for physical compaction.

use crossbeam_channel::{Receiver, Sender, TrySendError};
use kuorum_store::mvcc::revision::Revision;

/// Queue capacity. It exceeds the ten compactions whose hashes are kept for HashKV.
const COMPACTIONS_MAX: usize = 16;

/// Compactions run one by one, because each has its own hash of the changes since the previous one. Cheap to clone.
#[derive(Clone)]
pub struct CompactionQueue {
    sender: Sender<Revision>,
    due: Receiver<Revision>,
}

impl CompactionQueue {
    /// `newest` is the last compaction before this start. If a crash interrupted it, it resumes.
    pub fn new(newest: Revision) -> Self {
        let (sender, due) = crossbeam_channel::bounded(COMPACTIONS_MAX);
        let compactions = Self { sender, due };
        compactions.push(newest);
        compactions
    }

    /// Never blocks, because writes would block too. A full queue drops its oldest compaction: later ones remove the
    /// same records, and its hash would be evicted before they finish.
    pub fn push(&self, mut to: Revision) {
        while let Err(TrySendError::Full(refused)) = self.sender.try_send(to) {
            self.due.try_recv().ok();
            to = refused;
        }
    }

    pub fn due(&self) -> &Receiver<Revision> {
        &self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_the_oldest_compaction() {
        let compactions = CompactionQueue::new(Revision(-1));
        (0..1_000).for_each(|revision| compactions.push(Revision(revision)));
        let due: Vec<i64> = compactions.due().try_iter().map(|revision| revision.0).collect();
        assert_eq!(due, (1_000 - 16..1_000).collect::<Vec<_>>());
    }
}
