//! Failpoints: deliberate bugs that show that the simulation detects each of them.
//!
//! The code at a failpoint calls [`is_enabled`]. One failpoint at a time is enabled, for the simulation's thread only.
//! In a release build [`is_enabled`] is the constant `false`, and the failpoints are compiled out.

/// The bugs that can be injected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failpoint {
    /// A vote is sent before it is fsynced.
    VoteWithoutFsync,
    /// Read index rounds share one context.
    ReusedReadContext,
    /// The applied index is committed before the changes, in a batch of its own.
    AppliedIndexOutsideBatch,
    /// A compaction removes a deleted key's tombstone and leaves the versions before it.
    LostTombstone,
    /// Unsynced watchers get progress notifications.
    ProgressBeforeEvent,
    /// A lease expires after half its TTL.
    EarlyLeaseExpiry,
    /// An expired lease is reported as gone while its keys still exist.
    GoneBeforeItsKeys,
    /// Commands that were sent to one leader are sent to the next as well.
    DoubleApply,
    /// Apply accepts writes that were admitted under an older policy epoch.
    PolicyEpochUnchecked,
    /// A restarted member forgets the prefix limits.
    ForgottenLimits,
    /// Apply accepts writes whose admission check read keys that have changed since.
    ReadSetUnchecked,
    /// Only the leader applies a configuration change.
    SplitConfChange,
    /// A leader acknowledges a proposal once it is in its own log.
    AckBeforeCommit,
    /// A member that has lost its leader starts an election without a pre-vote.
    LonelyElection,
    /// Apply raises the feature level although a member has not confirmed it.
    UnconfirmedLevel,
    /// Data that was set aside is deleted although the cluster lacks some of it.
    UnprovedDeletion,
    /// Members without data found an empty cluster beside its backups.
    BootstrapBesideBackups,
    /// Members are compared only by their hashes at the newest revision, which one that lacks writes never reaches.
    LowerRevisionEscapes,
    /// A member that takes the place of a removed one counts against the learner limit.
    ReplacementOverLearnerLimit,
    /// A member that an operator has removed joins again by itself.
    RemovedMemberReturns,
    /// A member that was dropped while it had no quorum stays in Raft.
    DroppedMemberVotes,
    /// A lone initial member serves on, although a caller lists it.
    SecondClusterServes,
    /// The first backup of a cluster waits for a regular turn, and so does the tail.
    FirstBackupWaits,
    /// A member that lags takes a first backup without the history ID that the cluster has recorded.
    LaggingMemberBeginsBranch,
    /// Increments for new recipients continue the chain of the old ones.
    NewKeyContinuesChain,
    /// Only backups count as signs of life, so a rehearsal passes for the successor of its cluster.
    RehearsalSucceeds,
    /// Tail segments and old backups make way for a backup that nobody has read.
    RemovalWithoutReadBack,
    /// A restore tries one full backup, and no other.
    RestoreByOneChain,
    /// `status` advises a restore of backups that only an inference calls another history's.
    InferenceAdvisesRestore,
    /// A member that is a quorum by itself serves on after a failover.
    LoneVoterServes,
    /// A forced start that was refused is decided anew when a supervisor repeats it.
    RefusalForgotten,
    /// A `--force-new-cluster` that was left in the flags acts again.
    ForceRepeated,
    /// Every recovery raises the revision by the same amount.
    ConstantBump,
    /// A former voter without data joins by itself after a failover.
    FormerVoterReturns,
    /// The retry of a forced start ignores the record, and decides again from the changed data.
    ForceDecidedAgain,
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static ENABLED: std::cell::Cell<Option<Failpoint>> = const { std::cell::Cell::new(None) };
}

#[cfg(any(test, feature = "testing"))]
pub fn is_enabled(failpoint: Failpoint) -> bool {
    ENABLED.get() == Some(failpoint)
}

#[cfg(not(any(test, feature = "testing")))]
pub const fn is_enabled(_: Failpoint) -> bool {
    false
}

/// Enables one failpoint for the calling thread, or none.
#[cfg(any(test, feature = "testing"))]
pub fn set(failpoint: Option<Failpoint>) {
    ENABLED.set(failpoint);
}
