//! Maps every refusal to a gRPC code and a text. No other module knows either.
//!
//! Clients match on the texts, so they are exactly etcd's (`rpctypes`, seen on etcd 3.7.3). The JSON gateway uses the same
//! codes. Kuorum's own refusals say which value is wrong and what is allowed.

use std::borrow::Cow;

use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_state::auth;
use kuorum_state::policy::plugins::Refused;
use kuorum_state::refusal::{DenialCode, NoTurn, Refusal, Unjudged};
use tonic::Code;

/// The text alone, for HTTP endpoints and log lines.
pub fn text(refusal: &Refusal) -> Cow<'static, str> {
    describe(refusal).1
}

pub fn describe(refusal: &Refusal) -> (Code, Cow<'static, str>) {
    if let Some((code, text)) = fixed(refusal) {
        return (code, Cow::Borrowed(text));
    }
    match refusal {
        Refusal::KeyTooLarge => {
            (Code::InvalidArgument, format!("etcdserver: key is longer than {KEY_BYTES_MAX} bytes").into())
        }
        Refusal::UnfitPlugin(sentence) => (Code::InvalidArgument, format!("kuorum: {sentence}").into()),
        Refusal::NotTrusted(sentence) => (Code::PermissionDenied, format!("kuorum: {sentence}").into()),
        Refusal::Invalid(sentence) => (Code::InvalidArgument, format!("etcdserver: {sentence}").into()),
        Refusal::Auth(refused) => {
            let (code, text) = auth_text(*refused);
            (code, Cow::Borrowed(text))
        }
        Refusal::Plugin(refused) => (plugin_code(refused), format!("kuorum: {refused}").into()),
        Refusal::OverLimit(over) => (Code::ResourceExhausted, format!("kuorum: {over}").into()),
        Refusal::Denied(denial) => (denial_code(denial.code), denial.message.clone().into()),
        Refusal::Unjudged(unjudged) => (Code::Unavailable, unjudged_text(unjudged).into()),
        // etcd implements locks and elections through an internal client, which loses the code.
        Refusal::InTurn(refusal) => (Code::Unknown, text(refusal)),
        Refusal::NoTurn(lacks) => (Code::Unknown, no_turn_text(*lacks).into()),
        Refusal::WatchCancelled(reason) => (Code::FailedPrecondition, reason.clone().into()),
        Refusal::Unimplemented(sentence) => (Code::Unimplemented, Cow::Borrowed(sentence)),
        Refusal::UnsendableAnswer { bytes } => (
            Code::ResourceExhausted,
            format!("grpc: trying to send message larger than max ({bytes} vs. {})", i32::MAX).into(),
        ),
        Refusal::Internal(sentence) => (Code::Internal, format!("etcdserver: {sentence}").into()),
        other => unreachable!("{other:?} has a fixed text"),
    }
}

// Refusals that etcd has no text for.
const SHOWN_TOO_LARGE: &str =
    "kuorum: the request is done, but what it asks to read is too large for one answer; read it in parts";
const ANSWER_TOO_LARGE: &str =
    "kuorum: the answer is larger than --max-client-buffer-bytes allows; ask for less at a time";
const NO_REVISIONS: &str =
    "kuorum: the store's revisions are nearly used up; copy the keys into a new cluster with `etcdctl make-mirror`";
const NO_PLACE: &str = "kuorum: too many snapshots or uploads are under way; try again later, or ask another member";
const PLACE_LOST: &str = "kuorum: the client was too slow, and others waited for its slot; try again later";
const LEARNER_NOT_PREPARED: &str =
    "kuorum: the learner has not prepared every enforced plugin; `kuorum plugin inspect` tells why";
const LEARNER_NOT_READY: &str = "etcdserver: can only promote a learner member which is in sync with leader";
const STALE_POLICY: &str = "kuorum: the policies changed during the admission check; send the request again";
const SLOW_POLICY: &str = "kuorum: slow policies were not called; send the request again";
const STALE_READS: &str = "kuorum: keys that policies read changed during the admission check; send it again";

/// Code and text of the refusals that carry no values. `None` for those that do.
#[expect(clippy::too_many_lines, reason = "a table with a line for each refusal")]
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
        Refusal::TooManyRequests => (Code::Unknown, "etcdserver: too many requests"),
        Refusal::NoRoom => (Code::ResourceExhausted, "etcdserver: too many requests"),
        Refusal::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
        // The write is known not to be applied. etcd cannot tell that.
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
        Refusal::ShownTooLarge => (Code::ResourceExhausted, SHOWN_TOO_LARGE),
        Refusal::NoRevisions => (Code::FailedPrecondition, NO_REVISIONS),
        Refusal::NoPlace => (Code::ResourceExhausted, NO_PLACE),
        Refusal::PlaceLost => (Code::ResourceExhausted, PLACE_LOST),
        Refusal::AnswerTooLarge => (Code::ResourceExhausted, ANSWER_TOO_LARGE),
        Refusal::LearnerNotPrepared => (Code::FailedPrecondition, LEARNER_NOT_PREPARED),
        Refusal::StalePolicy => (Code::Unavailable, STALE_POLICY),
        Refusal::SlowPolicy => (Code::Unavailable, SLOW_POLICY),
        Refusal::StaleReads => (Code::Unavailable, STALE_READS),
        Refusal::KeyTooLarge
        | Refusal::Invalid(_)
        | Refusal::OverLimit(_)
        | Refusal::UnfitPlugin(_)
        | Refusal::NotTrusted(_)
        | Refusal::Auth(_)
        | Refusal::Plugin(_)
        | Refusal::Denied(_)
        | Refusal::Unjudged(_)
        | Refusal::WatchCancelled(_)
        | Refusal::NoTurn(_)
        | Refusal::InTurn(_)
        | Refusal::UnsendableAnswer { .. }
        | Refusal::Unimplemented(_)
        | Refusal::Internal(_) => return None,
    })
}

/// etcd's client library has no codes for these errors, so its server sends none.
fn no_turn_text(lacks: NoTurn) -> &'static str {
    match lacks {
        NoTurn::LeaderUnnamed => "\"leader\" field must be provided",
        NoTurn::NotLeader => "election: not leader",
        NoTurn::NoLeader => "election: no leader",
        NoTurn::SessionExpired => "mutex: session is expired",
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

fn unjudged_text(Unjudged { plugin, failure }: &Unjudged) -> String {
    match failure {
        Some(failure) => format!("kuorum: plugin {plugin}, which is enforced, did not answer: {failure}"),
        None => format!("kuorum: plugin {plugin}, which is enforced, is not ready on this member yet"),
    }
}

/// Where etcd has no code for an error, its wire says Unknown.
fn auth_text(refused: auth::Refused) -> (Code, &'static str) {
    use auth::Refused;
    match refused {
        Refused::NoName => (Code::InvalidArgument, "etcdserver: user name is empty"),
        Refused::BadToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        Refused::OldRevision => (Code::InvalidArgument, "etcdserver: revision of auth store is old"),
        Refused::Denied => (Code::PermissionDenied, "etcdserver: permission denied"),
        Refused::NotEnabled => (Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
        Refused::WrongPassword => {
            (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        Refused::PasswordOfNone => {
            (Code::Unknown, "auth: authentication failed, password was given for no password user")
        }
        Refused::PasswordTooLong => (Code::Unknown, "bcrypt: password length exceeds 72 bytes"),
        Refused::BadHash => (Code::Unknown, "auth: authentication failed, password was given for no password user"),
        Refused::CannotSign => (Code::Unknown, "auth: token signing attempted with verify-only key"),
        Refused::NoRootUser => (Code::FailedPrecondition, "etcdserver: root user does not exist"),
        Refused::NoRootRole => (Code::FailedPrecondition, "etcdserver: root user does not have root role"),
        Refused::UserExists => (Code::FailedPrecondition, "etcdserver: user name already exists"),
        Refused::NoUser => (Code::FailedPrecondition, "etcdserver: user name not found"),
        Refused::NoRoleName => (Code::InvalidArgument, "etcdserver: role name is empty"),
        Refused::RoleExists => (Code::FailedPrecondition, "etcdserver: role name already exists"),
        Refused::NoRole => (Code::FailedPrecondition, "etcdserver: role name not found"),
        Refused::RoleNotGranted => (Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
        Refused::NoPermission => (Code::InvalidArgument, "etcdserver: permission not given"),
        Refused::PermissionNotGranted => {
            (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        Refused::BadChange => (Code::InvalidArgument, "etcdserver: invalid auth management"),
        Refused::NameTooLong => (Code::InvalidArgument, "etcdserver: a name has at most 30720 bytes"),
    }
}

fn plugin_code(refused: &Refused) -> Code {
    match refused {
        Refused::BadName(_)
        | Refused::BadHash
        | Refused::BadSignature(_)
        | Refused::ConfigTooLarge
        | Refused::SourceTooLarge
        | Refused::TooManyGrants
        | Refused::GrantTooLarge
        | Refused::OutsideTooLarge
        | Refused::BadComponentSize(_)
        | Refused::BadChunk(_)
        | Refused::FailureTooLarge
        | Refused::UnknownMode(_)
        | Refused::Empty => Code::InvalidArgument,
        Refused::NoPlugin(_) | Refused::NoRevision { .. } | Refused::NoMember => Code::NotFound,
        Refused::TooManyPlugins | Refused::NoRoom => Code::ResourceExhausted,
        Refused::UploadReplaced | Refused::EpochMoved { .. } => Code::Aborted,
        Refused::IsPrevious { .. }
        | Refused::NoPrevious(_)
        | Refused::NoComponent
        | Refused::NotReady { .. }
        | Refused::Unusable(_)
        | Refused::InUse(_) => Code::FailedPrecondition,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_has_a_code_and_a_text() {
        use Refusal::*;
        // The compiler keeps `fixed` complete. The refusals that it leaves out need a text too.
        let plugin = Plugin(Box::new(Refused::NoComponent));
        for refusal in [KeyTooLarge, Invalid("x".into()), plugin, Unimplemented("x"), Internal("x".into())] {
            assert!(fixed(&refusal).is_none());
            assert!(!text(&refusal).is_empty());
        }
    }

    #[test]
    fn what_clients_match_on_is_etcds() {
        let told = |refusal: Refusal| {
            let (code, text) = describe(&refusal);
            (code, text.into_owned())
        };
        // Seen on etcd 3.7.3.
        assert_eq!(told(Refusal::EmptyKey), (Code::InvalidArgument, "etcdserver: key is not provided".into()));
        assert_eq!(
            told(Refusal::BadLeaderTransferee),
            (Code::FailedPrecondition, "etcdserver: bad leader transferee".into())
        );
        assert_eq!(told(Refusal::TooManyRequests), (Code::Unknown, "etcdserver: too many requests".into()));
    }
}
