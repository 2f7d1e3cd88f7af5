//! Maps every refusal to a gRPC code and a text. No other module knows either.
//!
//! Clients match on the texts, so they are exactly etcd's (`rpctypes`, seen on etcd 3.7.3). The JSON gateway uses the
//! same codes. Kuorum's own refusals say which value is wrong and what is allowed.

use std::borrow::Cow;

use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_state::auth::AuthError;
use kuorum_state::policy::plugins::PluginChangeError;
use kuorum_state::refusal::{ConcurrencyError, DenialCode, NoVerdict, Refusal};
use tonic::Code;

/// The text alone, for HTTP endpoints and log lines.
pub(crate) fn text(refusal: &Refusal) -> Cow<'static, str> {
    describe(refusal).1
}

pub(crate) fn describe(refusal: &Refusal) -> (Code, Cow<'static, str>) {
    if let Some((code, text)) = fixed(refusal) {
        return (code, Cow::Borrowed(text));
    }
    match refusal {
        Refusal::KeyTooLarge => {
            (Code::InvalidArgument, format!("etcdserver: key is longer than {KEY_BYTES_MAX} bytes").into())
        }
        Refusal::InvalidPlugin(message) => (Code::InvalidArgument, format!("kuorum: {message}").into()),
        Refusal::NotTrusted(message) => (Code::PermissionDenied, format!("kuorum: {message}").into()),
        Refusal::MissingRole(message) => {
            let (code, denied) = auth_text(AuthError::Denied);
            (code, format!("{denied}: {message}").into())
        }
        Refusal::Invalid(message) => (Code::InvalidArgument, format!("etcdserver: {message}").into()),
        Refusal::Auth(refused) => {
            let (code, text) = auth_text(*refused);
            (code, Cow::Borrowed(text))
        }
        Refusal::StreamLoginEnded(reason) => {
            (Code::Unavailable, format!("{}; log in again, and open a new watch stream", auth_text(*reason).1).into())
        }
        Refusal::Plugin(refused) => (plugin_code(refused), format!("kuorum: {refused}").into()),
        Refusal::Level(refused) => (Code::FailedPrecondition, format!("kuorum: {refused}").into()),
        Refusal::OverLimit(over) => (Code::ResourceExhausted, format!("kuorum: {over}").into()),
        Refusal::PinLost(loss) => (Code::ResourceExhausted, format!("kuorum: {loss}").into()),
        Refusal::DeleteTooLarge { keys, keys_max } => (
            Code::ResourceExhausted,
            format!(
                "kuorum: this member's disk has no space for the tombstones of {keys} keys; delete at most {keys_max} \
                 of them, then compact and defragment, and repeat that"
            )
            .into(),
        ),
        Refusal::Denied(denial) => (denial_code(denial.code), denial.message.clone().into()),
        Refusal::NoVerdict(no_verdict) => (Code::Unavailable, no_verdict_text(no_verdict).into()),
        // etcd implements locks and elections through an internal client, which loses the code.
        Refusal::ConcurrencyRequest(refusal) => (Code::Unknown, text(refusal)),
        Refusal::Concurrency(reason) => (Code::Unknown, concurrency_text(*reason).into()),
        Refusal::WatchCancelled(reason) => (Code::FailedPrecondition, reason.clone().into()),
        Refusal::Unimplemented(message) => (Code::Unimplemented, Cow::Borrowed(message)),
        Refusal::UnsendableResponse { bytes } => (
            Code::ResourceExhausted,
            format!("grpc: trying to send message larger than max ({bytes} vs. {})", i32::MAX).into(),
        ),
        Refusal::Internal(message) => (Code::Internal, format!("etcdserver: {message}").into()),
        other => unreachable!("{other:?} has a fixed text"),
    }
}

// Refusals that etcd has no text for.
const WRITE_RESPONSE_TOO_LARGE: &str =
    "kuorum: the request was applied, but the data that it reads is too large for one answer; read it in parts";
const RESPONSE_TOO_LARGE: &str =
    "kuorum: the answer is larger than --max-client-buffer-bytes allows; ask for less at a time";
const NO_REVISIONS: &str =
    "kuorum: the store's revisions are nearly used up; copy the keys into a new cluster with `etcdctl make-mirror`";
const NO_SLOT: &str = "kuorum: too many snapshots or uploads are under way; try again later, or ask another member";
const SLOT_LOST: &str = "kuorum: the client was too slow, and others waited for its slot; try again later";
const LEARNER_NOT_PREPARED: &str =
    "kuorum: the learner has not prepared every enforced plugin; `kuorum plugin inspect` shows why";
const MEMBER_IS_STANDBY: &str = "kuorum: the member is a standby; to make it a voter, restart it without --standby";
const LEARNER_NOT_READY: &str = "etcdserver: can only promote a learner member which is in sync with leader";
const STALE_POLICY: &str = "kuorum: the policies changed during the admission check; send the request again";
const SLOW_POLICY: &str = "kuorum: slow policies were not called; send the request again";
const STALE_READS: &str = "kuorum: keys that policies read changed during the admission check; send it again";

/// Code and text of the refusals that carry no values. `None` for those that do.
fn fixed(refusal: &Refusal) -> Option<(Code, &'static str)> {
    Some(match refusal {
        Refusal::EmptyKey => (Code::InvalidArgument, "etcdserver: key is not provided"),
        Refusal::ValueProvided => (Code::InvalidArgument, "etcdserver: value is provided"),
        Refusal::LeaseProvided => (Code::InvalidArgument, "etcdserver: lease is provided"),
        Refusal::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        Refusal::TooManyOperations => (Code::InvalidArgument, "etcdserver: too many operations in txn request"),
        Refusal::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        Refusal::InvalidSortOption => (Code::InvalidArgument, "etcdserver: invalid sort option"),
        Refusal::RequestTooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
        Refusal::Compacted => (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        Refusal::FutureRevision => (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
        Refusal::NoSpace | Refusal::DiskFull => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Refusal::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Refusal::LeaseNotFound => (Code::NotFound, "etcdserver: requested lease not found"),
        Refusal::LeaseExists => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Refusal::LeaseTtlTooLarge => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        Refusal::MemberNotFound => (Code::NotFound, "etcdserver: member not found"),
        Refusal::MemberExists => (Code::FailedPrecondition, "etcdserver: member ID already exist"),
        Refusal::MemberNotLearner => (Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
        Refusal::PeerUrlExists => (Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
        Refusal::TooManyLearners => (Code::FailedPrecondition, "etcdserver: too many learner members in cluster"),
        Refusal::LearnerNotReady => (Code::FailedPrecondition, LEARNER_NOT_READY),
        Refusal::NotEnoughStarted => {
            // As with too many requests, etcd's table says FailedPrecondition and its wire Unknown.
            (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        Refusal::WrongDowngradeVersion => (Code::InvalidArgument, "etcdserver: wrong downgrade target version format"),
        Refusal::InvalidDowngradeTarget => (Code::InvalidArgument, "etcdserver: invalid downgrade target version"),
        Refusal::DowngradeInProcess => {
            (Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
        }
        Refusal::UnknownMethod => (Code::Unknown, "etcdserver: unknown method"),
        Refusal::BadMemberUrls => (Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
        Refusal::NotForLearner => (Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
        Refusal::Unhealthy => (Code::Unavailable, "etcdserver: unhealthy cluster"),
        // etcd has no text for this: its client waits until the request times out.
        Refusal::ReconfigurationPending => {
            (Code::Unavailable, "etcdserver: another membership change is under way; try again when it is done")
        }
        // etcd's table says ResourceExhausted, but what goes over its wire is Unknown, and clients know it by its text.
        Refusal::TooManyRequests(_) => (Code::Unknown, "etcdserver: too many requests"),
        Refusal::BudgetExhausted => (Code::ResourceExhausted, "etcdserver: too many requests"),
        Refusal::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
        // The write is known not to be applied. etcd cannot know that.
        Refusal::LeaderChanged => {
            (Code::Unavailable, "etcdserver: request timed out, possibly due to previous leader failure")
        }
        Refusal::NotLeader => (Code::FailedPrecondition, "etcdserver: not leader"),
        Refusal::BadLeaderTransferee => (Code::FailedPrecondition, "etcdserver: bad leader transferee"),
        Refusal::Timeout => (Code::Unavailable, "etcdserver: request timed out"),
        // Unknown on etcd's wire too. Its client would try again at once after Unavailable, and writes wait meanwhile.
        Refusal::TransferTimeout => (Code::Unknown, "etcdserver: request timed out, leader transfer took too long"),
        Refusal::Stopped => (Code::Unavailable, "etcdserver: server stopped"),
        Refusal::UnknownHealthService => (Code::NotFound, "unknown service"),
        Refusal::WriteResponseTooLarge => (Code::ResourceExhausted, WRITE_RESPONSE_TOO_LARGE),
        Refusal::NoRevisions => (Code::FailedPrecondition, NO_REVISIONS),
        Refusal::NoStreamSlot => (Code::ResourceExhausted, NO_SLOT),
        Refusal::StreamSlotLost => (Code::ResourceExhausted, SLOT_LOST),
        Refusal::ResponseTooLarge => (Code::ResourceExhausted, RESPONSE_TOO_LARGE),
        Refusal::MemberIsStandby => (Code::FailedPrecondition, MEMBER_IS_STANDBY),
        Refusal::LearnerNotPrepared => (Code::FailedPrecondition, LEARNER_NOT_PREPARED),
        Refusal::StalePolicy => (Code::Unavailable, STALE_POLICY),
        Refusal::SlowPolicy => (Code::Unavailable, SLOW_POLICY),
        Refusal::StaleReads => (Code::Unavailable, STALE_READS),
        Refusal::KeyTooLarge
        | Refusal::Invalid(_)
        | Refusal::OverLimit(_)
        | Refusal::PinLost(_)
        | Refusal::DeleteTooLarge { .. }
        | Refusal::Level(_)
        | Refusal::InvalidPlugin(_)
        | Refusal::NotTrusted(_)
        | Refusal::MissingRole(_)
        | Refusal::Auth(_)
        | Refusal::StreamLoginEnded(_)
        | Refusal::Plugin(_)
        | Refusal::Denied(_)
        | Refusal::NoVerdict(_)
        | Refusal::WatchCancelled(_)
        | Refusal::Concurrency(_)
        | Refusal::ConcurrencyRequest(_)
        | Refusal::UnsendableResponse { .. }
        | Refusal::Unimplemented(_)
        | Refusal::Internal(_) => return None,
    })
}

/// etcd's client library has no codes for these errors, so its server sends none.
fn concurrency_text(reason: ConcurrencyError) -> &'static str {
    match reason {
        ConcurrencyError::MissingLeaderKey => "\"leader\" field must be provided",
        ConcurrencyError::NotLeader => "election: not leader",
        ConcurrencyError::NoLeader => "election: no leader",
        ConcurrencyError::SessionExpired => "mutex: session is expired",
    }
}

fn denial_code(code: DenialCode) -> Code {
    match code {
        DenialCode::PermissionDenied => Code::PermissionDenied,
        DenialCode::InvalidArgument => Code::InvalidArgument,
        DenialCode::FailedPrecondition => Code::FailedPrecondition,
        DenialCode::ResourceExhausted => Code::ResourceExhausted,
    }
}

fn no_verdict_text(NoVerdict { plugin, failure, .. }: &NoVerdict) -> String {
    match failure {
        Some(failure) => format!("kuorum: plugin {plugin}, which is enforced, did not answer: {failure}"),
        None => format!("kuorum: plugin {plugin}, which is enforced, is not ready on this member yet"),
    }
}

/// Where etcd has no code for an error, its wire says Unknown.
fn auth_text(refused: AuthError) -> (Code, &'static str) {
    match refused {
        AuthError::NoName => (Code::InvalidArgument, "etcdserver: user name is empty"),
        AuthError::BadToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        AuthError::OldRevision => (Code::InvalidArgument, "etcdserver: revision of auth store is old"),
        AuthError::Denied => (Code::PermissionDenied, "etcdserver: permission denied"),
        AuthError::NotEnabled => (Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
        AuthError::WrongPassword => {
            (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        AuthError::PasswordOfNone | AuthError::BadHash => {
            (Code::Unknown, "auth: authentication failed, password was given for no password user")
        }
        AuthError::PasswordTooLong => (Code::Unknown, "bcrypt: password length exceeds 72 bytes"),
        AuthError::CannotSign => (Code::Unknown, "auth: token signing attempted with verify-only key"),
        AuthError::NoRootUser => (Code::FailedPrecondition, "etcdserver: root user does not exist"),
        AuthError::NoRootRole => (Code::FailedPrecondition, "etcdserver: root user does not have root role"),
        AuthError::UserExists => (Code::FailedPrecondition, "etcdserver: user name already exists"),
        AuthError::NoUser => (Code::FailedPrecondition, "etcdserver: user name not found"),
        AuthError::NoRoleName => (Code::InvalidArgument, "etcdserver: role name is empty"),
        AuthError::RoleExists => (Code::FailedPrecondition, "etcdserver: role name already exists"),
        AuthError::NoRole => (Code::FailedPrecondition, "etcdserver: role name not found"),
        AuthError::RoleNotGranted => (Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
        AuthError::NoPermission => (Code::InvalidArgument, "etcdserver: permission not given"),
        AuthError::PermissionNotGranted => {
            (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        AuthError::BadChange => (Code::InvalidArgument, "etcdserver: invalid auth management"),
        AuthError::NameTooLong => (Code::InvalidArgument, "etcdserver: a name has at most 30720 bytes"),
    }
}

fn plugin_code(refused: &PluginChangeError) -> Code {
    match refused {
        PluginChangeError::BadName(_)
        | PluginChangeError::BadHash
        | PluginChangeError::BadSignature(_)
        | PluginChangeError::ConfigTooLarge
        | PluginChangeError::SourceTooLarge
        | PluginChangeError::TooManyGrants
        | PluginChangeError::GrantTooLarge
        | PluginChangeError::OutsideTooLarge
        | PluginChangeError::BadComponentSize(_)
        | PluginChangeError::BadChunk(_)
        | PluginChangeError::FailureTooLarge
        | PluginChangeError::UnknownMode(_)
        | PluginChangeError::Empty => Code::InvalidArgument,
        PluginChangeError::NoPlugin(_) | PluginChangeError::NoRevision { .. } | PluginChangeError::NoMember => {
            Code::NotFound
        }
        PluginChangeError::TooManyPlugins | PluginChangeError::ComponentsTooLarge => Code::ResourceExhausted,
        PluginChangeError::UploadReplaced | PluginChangeError::EpochMoved { .. } => Code::Aborted,
        PluginChangeError::IsPrevious { .. }
        | PluginChangeError::NoPrevious(_)
        | PluginChangeError::NoComponent
        | PluginChangeError::NotReady { .. }
        | PluginChangeError::Unusable(_)
        | PluginChangeError::StaleState
        | PluginChangeError::InUse(_) => Code::FailedPrecondition,
    }
}

#[cfg(test)]
mod tests {
    use kuorum_state::limit::Limit;

    use super::*;

    #[test]
    fn every_refusal_has_a_code_and_a_text() {
        use Refusal::*;
        // The compiler keeps `fixed` complete. The refusals that it leaves out need a text too.
        let plugin = Plugin(Box::new(PluginChangeError::NoComponent));
        for refusal in [KeyTooLarge, Invalid("x".into()), plugin, Unimplemented("x"), Internal("x".into())] {
            assert!(fixed(&refusal).is_none());
            assert!(!text(&refusal).is_empty());
        }
    }

    #[test]
    fn what_clients_match_on_is_etcds() {
        let described = |refusal: Refusal| {
            let (code, text) = describe(&refusal);
            (code, text.into_owned())
        };
        // Seen on etcd 3.7.3.
        assert_eq!(described(Refusal::EmptyKey), (Code::InvalidArgument, "etcdserver: key is not provided".into()));
        assert_eq!(
            described(Refusal::BadLeaderTransferee),
            (Code::FailedPrecondition, "etcdserver: bad leader transferee".into())
        );
        assert_eq!(
            described(Refusal::TooManyRequests(Limit::Calls)),
            (Code::Unknown, "etcdserver: too many requests".into())
        );
    }
}
