//! Bounds on the work of one turn of the watch thread.

/// How much of each kind of work one turn does. Changes wait for the end of the turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchLimits {
    /// Requests that are handled.
    pub(super) requests_per_turn: usize,
    /// Watchers of closed streams that are forgotten.
    pub(super) forgotten_per_turn: usize,
    /// Progress notifications that are sent.
    pub(super) notifications_per_turn: usize,
    /// Stalled streams whose events are reclaimed.
    pub(super) reclaimed_per_turn: usize,
    /// Unsynced watchers that advance.
    pub(super) watchers_per_turn: usize,
    /// Revisions that one read of the history covers (etcd: watchBatchMaxRevs).
    pub(super) revisions_per_turn: usize,
}

impl WatchLimits {
    /// The requests of one turn take a millisecond or two. So do its forgotten watchers.
    pub const SHIPPED: Self = Self {
        requests_per_turn: 1_024,
        forgotten_per_turn: 4_096,
        notifications_per_turn: 4_096,
        reclaimed_per_turn: 64,
        watchers_per_turn: 4_096,
        revisions_per_turn: 1_000,
    };

    /// For tests, which reach them with a few watchers.
    pub const SMALL: Self = Self {
        requests_per_turn: 2,
        forgotten_per_turn: 2,
        notifications_per_turn: 2,
        reclaimed_per_turn: 2,
        watchers_per_turn: 4,
        revisions_per_turn: 16,
    };
}
