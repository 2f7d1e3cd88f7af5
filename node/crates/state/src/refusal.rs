//! Every reason to refuse a request, shared by the API layer, Raft and apply.
//!
//! The API layer's `service::errors` alone turns these into gRPC codes and etcd's texts. Refusals of `apply` are
//! deterministic: every member refuses the same entry alike, and the entry counts as applied.

use std::fmt;

use kuorum_store::mvcc::{OverLimit, PinLoss, query};

use crate::limit::Limit;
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
    /// grpc.health.v1 was asked about an unknown service.
    UnknownHealthService,
    /// Kuorum's own check of a field; the sentence names the field and what is allowed.
    Invalid(String),
    /// The file is not a plugin, or is granted a capability that it does not import. The text gives details.
    InvalidPlugin(String),
    /// The plugin is not signed by a key that this member trusts. The text gives details.
    NotTrusted(String),

    // The replicated state.
    Compacted,
    FutureRevision,
    NoSpace,
    /// The disk of the member that got the request is nearly full.
    DiskFull,
    /// The tombstones of a delete do not fit on the disk of the member that got the request.
    DeleteTooLarge {
        keys: u64,
        keys_max: u64,
    },
    /// Revisions are nearly exhausted.
    NoRevisions,
    /// A write would exceed a prefix limit that a quota plugin set.
    OverLimit(Box<OverLimit>),
    Corrupt,
    LeaseNotFound,
    LeaseExists,
    LeaseTtlTooLarge,
    /// An internal request of the election or lock service was refused.
    ConcurrencyRequest(Box<Self>),
    /// An election or lock request failed.
    Concurrency(ConcurrencyError),
    /// The node ended a watch that a request depends on, for this reason.
    WatchCancelled(String),
    MemberNotFound,
    MemberExists,
    MemberNotLearner,
    /// The learner to be promoted is a standby.
    MemberIsStandby,
    PeerUrlExists,
    TooManyLearners,
    LearnerNotReady,
    /// The learner to be promoted has not prepared an enforced plugin.
    LearnerNotPrepared,
    /// The downgrade target is missing or malformed.
    WrongDowngradeVersion,
    /// The downgrade target is not the previous minor version.
    InvalidDowngradeTarget,
    /// One downgrade at a time.
    DowngradeInProcess,
    /// The feature level is too low for the request, or can't be raised.
    Level(Box<cluster::LevelError>),
    /// An action that no version of the API has.
    UnknownMethod,
    /// Too few voters have started for the change to leave a quorum.
    NotEnoughStarted,

    /// The login of a watch stream no longer holds, for this reason. A new stream with a new login may succeed.
    StreamLoginEnded(auth::AuthError),

    /// The memory budget for unread responses is exhausted.
    BudgetExhausted,
    /// All permits for an expensive kind of stream are taken.
    NoStreamSlot,
    /// The stream was the slowest, and lost its permit to a waiting one.
    StreamSlotLost,
    /// The store has given up the revision that a slow client was reading.
    PinLost(PinLoss),
    /// The response is too large to buffer for its client.
    ResponseTooLarge,
    /// The response exceeds the maximum message size.
    UnsendableResponse {
        bytes: usize,
    },
    /// The write was applied, but the data that it returns exceeds the size limit of a response.
    WriteResponseTooLarge,

    // The cluster's condition.
    TooManyRequests(Limit),
    NoLeader,
    /// Too few voters have been connected for a while.
    Unhealthy,
    /// One membership change at a time.
    ReconfigurationPending,
    LeaderChanged,
    NotLeader,
    BadLeaderTransferee,
    TransferTimeout,
    Timeout,
    Stopped,
    /// The policy epoch changed between the admission check and apply. The proposer repeats the check.
    StalePolicy,
    /// A key in the read set changed between the admission check and apply, or a deleted range outgrew its bound. The
    /// proposer repeats the check.
    StaleReads,
    /// A plugin call may be slow, so the check moves to a thread pool. Clients never see this.
    SlowPolicy,
    /// A plugin denied the request.
    Denied(Box<Denial>),
    /// An enforced plugin returned no verdict.
    NoVerdict(Box<NoVerdict>),

    /// Authentication or RBAC refused the request.
    Auth(auth::AuthError),
    /// The user lacks a role that one of Kuorum's own calls needs. The text says how to grant it.
    MissingRole(String),
    /// A plugin change was refused. Boxed, because it is larger than all other variants.
    Plugin(Box<plugins::PluginChangeError>),

    /// Not in this release; the sentence says what is missing.
    Unimplemented(&'static str),
    /// The process can't go on with this request; the sentence says why.
    Internal(String),
}

impl Refusal {
    /// The refusal of a write that needs data which no member can read.
    pub fn unreadable(cause: &str) -> Self {
        Self::Internal(format!("the write is refused, since it needs corrupt data: {cause}"))
    }
}

/// The reason why an election or a lock can't go on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConcurrencyError {
    /// The request has no leader key.
    MissingLeaderKey,
    /// The candidate has resigned, or its lease has expired.
    NotLeader,
    NoLeader,
    /// The lease of a lock waiter has expired.
    SessionExpired,
}

/// The code and message of a plugin's denial, as the client sees them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    pub plugin: String,
    pub code: DenialCode,
    pub message: String,
    /// Whether the denial depends on keys that the plugin read or counted.
    pub has_read: bool,
}

/// The status codes that a plugin may deny with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DenialCode {
    PermissionDenied,
    InvalidArgument,
    FailedPrecondition,
    ResourceExhausted,
}

/// Why a plugin returned no verdict.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NoVerdict {
    pub plugin: String,
    /// The failure as the client sees it. `None` while this member is still preparing the plugin.
    pub failure: Option<String>,
    /// The failure's own text, which may quote data that the client must not read.
    pub details: Option<String>,
}

impl NoVerdict {
    /// Lets the client see the details. Only for root.
    pub fn reveal(&mut self) {
        self.failure.clone_from(&self.details);
    }
}

impl From<query::BadRevision> for Refusal {
    fn from(bad: query::BadRevision) -> Self {
        match bad {
            query::BadRevision::Compacted { .. } => Self::Compacted,
            query::BadRevision::Future { .. } => Self::FutureRevision,
        }
    }
}

impl From<auth::AuthError> for Refusal {
    fn from(refused: auth::AuthError) -> Self {
        Self::Auth(refused)
    }
}

impl From<cluster::MembershipError> for Refusal {
    fn from(refused: cluster::MembershipError) -> Self {
        match refused {
            cluster::MembershipError::MemberNotFound => Self::MemberNotFound,
            cluster::MembershipError::MemberExists => Self::MemberExists,
            cluster::MembershipError::MemberNotLearner => Self::MemberNotLearner,
            cluster::MembershipError::MemberIsStandby => Self::MemberIsStandby,
            cluster::MembershipError::PeerUrlExists => Self::PeerUrlExists,
            cluster::MembershipError::TooManyLearners => Self::TooManyLearners,
            cluster::MembershipError::LastVoter => Self::NotEnoughStarted,
            cluster::MembershipError::NoVersion => Self::WrongDowngradeVersion,
            cluster::MembershipError::WrongTarget => Self::InvalidDowngradeTarget,
            cluster::MembershipError::DowngradeInProcess => Self::DowngradeInProcess,
        }
    }
}

impl From<cluster::LevelError> for Refusal {
    fn from(refused: cluster::LevelError) -> Self {
        Self::Level(Box::new(refused))
    }
}

impl From<plugins::PluginChangeError> for Refusal {
    fn from(refused: plugins::PluginChangeError) -> Self {
        Self::Plugin(Box::new(refused))
    }
}

impl Refusal {
    /// The limit of the member that has caused this refusal, if one has.
    pub fn limit(&self) -> Option<Limit> {
        match self {
            Self::TooManyRequests(limit) => Some(*limit),
            Self::RequestTooLarge => Some(Limit::RequestSize),
            Self::KeyTooLarge => Some(Limit::KeySize),
            Self::TooManyOperations => Some(Limit::TxnOperations),
            Self::ResponseTooLarge | Self::UnsendableResponse { .. } | Self::WriteResponseTooLarge => {
                Some(Limit::ResponseSize)
            }
            Self::BudgetExhausted => Some(Limit::ResponseBuffer),
            Self::NoStreamSlot | Self::StreamSlotLost => Some(Limit::Transfers),
            Self::ConcurrencyRequest(refusal) => refusal.limit(),
            _ => None,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
