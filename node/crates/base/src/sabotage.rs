//! Faults put into the node on purpose, to see that the simulation finds each of them.
//!
//! A place that can go wrong asks [`is_on`]. One fault at a time is switched on, for the thread that simulates; in a build
//! that ships the answer is the constant `false`, and nothing of this is left.

/// The parts that can be broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sabotage {
    /// A vote leaves before it is on the disk.
    VoteWithoutFsync,
    /// Rounds of reads share one context.
    ReusedReadContext,
    /// The applied index is committed before the changes, in a batch of its own.
    AppliedIndexOutsideBatch,
    /// A compaction takes a deleted key's tombstone and leaves the versions before it.
    LostTombstone,
    /// Watchers that are behind are told of progress.
    ProgressBeforeEvent,
    /// A lease runs out after half its time.
    EarlyLeaseExpiry,
    /// A lease that ran out is told to be gone while its keys are still there.
    GoneBeforeItsKeys,
    /// Commands that were sent to one leader are sent to the next as well.
    DoubleApply,
    /// Apply carries out what was judged under policies that are in force no more.
    PolicyEpochUnchecked,
    /// A member that starts forgets the limits on prefixes.
    ForgottenLimits,
    /// Apply carries out what was judged by keys that have changed since.
    ReadSetUnchecked,
    /// The leader alone puts a change of the members in force.
    SplitConfChange,
    /// A leader answers a proposal once it is in its own log.
    AckBeforeCommit,
    /// A member that believes the leader gone stands for election without asking the others first.
    LonelyElection,
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static ON: std::cell::Cell<Option<Sabotage>> = const { std::cell::Cell::new(None) };
}

#[cfg(any(test, feature = "testing"))]
pub fn is_on(fault: Sabotage) -> bool {
    ON.get() == Some(fault)
}

#[cfg(not(any(test, feature = "testing")))]
pub const fn is_on(_: Sabotage) -> bool {
    false
}

/// Breaks this thread's node, or mends it.
#[cfg(any(test, feature = "testing"))]
pub fn switch(fault: Option<Sabotage>) {
    ON.set(fault);
}
