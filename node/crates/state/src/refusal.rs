//! Why a request is not done: one list for the front door, the log and the apply path.
//!
//! `service/status` alone turns these into gRPC codes and etcd's texts. Refusals of `apply` are deterministic: every member
//! refuses the same entry alike, and the entry counts as applied.

use std::fmt;

use kuorum_store::mvcc::{OverLimit, query};

use crate::policy::plugins;
use crate::{auth, cluster};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    // The request itself.
    EmptyKey,
    KeyTooLarge,
    ValueProvided,
    LeaseProvided,
    KeyNotFound,
    TooManyOperations,
    DuplicateKey,
    InvalidSortOption,
    RequestTooLarge,
    BadMemberUrls,
    /// A learner serves neither writes nor linearizable reads.
    NotForLearner,
    /// grpc.health.v1 was asked for a service whose health nobody keeps.
    UnknownHealthService,
    /// Kuorum's own check of a field; the sentence names the field and what is allowed.
    Invalid(String),
    /// A file that is no plugin, or is to get what it does not ask for; the sentence says what is wrong.
    UnfitPlugin(String),
    /// A plugin that nobody has signed whom this member trusts; the sentence says what is wrong.
    NotTrusted(String),

    // The state it meets.
    Compacted,
    FutureRevision,
    NoSpace,
    /// The disk of the member that was asked is nearly full.
    DiskFull,
    /// The store comes near the last revision there is.
    NoRevisions,
    /// A write would leave more below a prefix than a plugin allows.
    OverLimit(Box<OverLimit>),
    Corrupt,
    LeaseNotFound,
    LeaseExists,
    LeaseTtlTooLarge,
    /// A refusal of what an election or a lock asked of the node for its caller.
    InTurn(Box<Refusal>),
    /// An election or a lock has nothing for the caller.
    NoTurn(NoTurn),
    /// The node ended a watch that a request depends on, for this reason.
    WatchCancelled(String),
    MemberNotFound,
    MemberExists,
    MemberNotLearner,
    PeerUrlExists,
    TooManyLearners,
    LearnerNotReady,
    /// A learner that is to vote has not prepared a plugin that is in force.
    LearnerNotPrepared,
    /// A downgrade names no version.
    WrongDowngradeVersion,
    /// A downgrade skips a version, or leads up.
    InvalidDowngradeTarget,
    /// One downgrade at a time.
    DowngradeInProcess,
    /// An action that no version of the interface has.
    UnknownMethod,
    /// Too few voters have started for the change to leave a quorum.
    NotEnoughStarted,

    /// Too much waits for clients already, and nobody takes it.
    NoRoom,
    /// All places for streams of a costly kind are taken.
    NoPlace,
    /// A stream gave its place to somebody who waited, since it was the slowest.
    PlaceLost,
    /// The answer is too large to wait for its client.
    AnswerTooLarge,
    /// No message can be so long.
    UnsendableAnswer {
        bytes: usize,
    },
    /// A write is done, but what it asks to be shown beside is more than one answer holds.
    ShownTooLarge,

    // The cluster's condition.
    TooManyRequests,
    NoLeader,
    /// Too few voters have been connected for a while.
    Unhealthy,
    /// One change of the members at a time.
    ReconfigurationPending,
    LeaderChanged,
    NotLeader,
    BadLeaderTransferee,
    TransferTimeout,
    Timeout,
    Stopped,
    /// Judged under policies that were not in force any more when it came to that: whoever proposed it judges it again.
    StalePolicy,
    /// Judged by keys that had changed when it came to that: whoever proposed it judges it again.
    StaleReads,
    /// Policies that have to be asked may take long: they are asked elsewhere. Never told.
    SlowPolicy,
    /// A policy said no.
    Denied(Box<Denial>),
    /// A policy that must be asked could not answer.
    Unjudged(Box<Unjudged>),

    /// Users, roles, and what they may do.
    Auth(auth::Refused),
    /// A change of the plugins. Boxed, as its values make it larger than all others.
    Plugin(Box<plugins::Refused>),

    /// Not in this release; the sentence says what is missing.
    Unimplemented(&'static str),
    /// The process can't go on with this request; the sentence says why.
    Internal(String),
}

/// The reason why an election or a lock can't go on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoTurn {
    /// The request does not say as whom the caller leads.
    LeaderUnnamed,
    /// The candidate has given up its place, or its lease has ended.
    NotLeader,
    NoLeader,
    /// The lease of a caller who waited for a lock has ended.
    SessionExpired,
}

/// The code and message of a policy that says no, as the client sees them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    pub plugin: String,
    pub code: DenialCode,
    pub message: String,
    /// Whether it rests on keys that the policy read.
    pub has_read: bool,
}

/// The codes that a policy may say no with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DenialCode {
    PermissionDenied,
    InvalidArgument,
    FailedPrecondition,
    ResourceExhausted,
}

/// Why a policy could not be asked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unjudged {
    pub plugin: String,
    /// `None` while this member is still at preparing it.
    pub failure: Option<String>,
}

impl From<query::BadRevision> for Refusal {
    fn from(bad: query::BadRevision) -> Refusal {
        match bad {
            query::BadRevision::Compacted { .. } => Refusal::Compacted,
            query::BadRevision::Future { .. } => Refusal::FutureRevision,
        }
    }
}

impl From<auth::Refused> for Refusal {
    fn from(refused: auth::Refused) -> Refusal {
        Refusal::Auth(refused)
    }
}

impl From<cluster::Refused> for Refusal {
    fn from(refused: cluster::Refused) -> Refusal {
        match refused {
            cluster::Refused::MemberNotFound => Refusal::MemberNotFound,
            cluster::Refused::MemberExists => Refusal::MemberExists,
            cluster::Refused::MemberNotLearner => Refusal::MemberNotLearner,
            cluster::Refused::PeerUrlExists => Refusal::PeerUrlExists,
            cluster::Refused::TooManyLearners => Refusal::TooManyLearners,
            cluster::Refused::LastVoter => Refusal::NotEnoughStarted,
            cluster::Refused::NoVersion => Refusal::WrongDowngradeVersion,
            cluster::Refused::WrongTarget => Refusal::InvalidDowngradeTarget,
            cluster::Refused::DowngradeInProcess => Refusal::DowngradeInProcess,
        }
    }
}

impl From<plugins::Refused> for Refusal {
    fn from(refused: plugins::Refused) -> Refusal {
        Refusal::Plugin(Box::new(refused))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
