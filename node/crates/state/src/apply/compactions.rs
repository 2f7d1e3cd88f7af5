//! Compactions on their way from apply, which agrees on them, to the thread that carries them out on disk.

use crossbeam_channel::{Receiver, Sender, TrySendError};
use kuorum_store::mvcc::revision::Revision;

/// Compactions that may wait for the disk thread. More than those whose hashes are kept (HashKV), which are ten.
const COMPACTIONS_MAX: usize = 16;

/// The disk thread carries them out one by one: each has a hash of its own, over what was changed since the one before. Cheap to
/// clone.
#[derive(Clone)]
pub struct Compactions {
    to_do: Sender<Revision>,
    due: Receiver<Revision>,
}

impl Compactions {
    /// `newest` is the one before this start. Where a crash interrupted its being carried out, it goes on.
    pub fn new(newest: Revision) -> Compactions {
        let (to_do, due) = crossbeam_channel::bounded(COMPACTIONS_MAX);
        let compactions = Compactions { to_do, due };
        compactions.push(newest);
        compactions
    }

    /// Never waits, since writes would wait with it. Where there is no room the oldest is left out: those that follow remove
    /// the same rows, and its hash would be given up before they are done.
    pub fn push(&self, mut to: Revision) {
        while let Err(TrySendError::Full(refused)) = self.to_do.try_send(to) {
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
    fn compactions_that_nobody_carries_out_hold_nobody_up() {
        let compactions = Compactions::new(Revision(-1));
        (0..1_000).for_each(|revision| compactions.push(Revision(revision)));
        let due: Vec<i64> = compactions.due().try_iter().map(|revision| revision.0).collect();
        assert_eq!(due, (1_000 - 16..1_000).collect::<Vec<_>>());
    }
}
