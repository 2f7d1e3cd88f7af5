//! Classifies the error texts of other programs, so that all other code decides by an enum.
//!
//! The other programs are etcd, other Kuorum members, the TOML parser, the storage engine, the runtime inside a plugin,
//! and the OS. A text is classified here only if no code or field has the same information. Kuorum members send etcd's
//! errors with etcd's texts. Each enum covers one source of texts, and its variant `Other` stands for all others.

use std::io;

use rustix::io::Errno;

// Members of older releases send and match the following texts too, so the texts must not change.

/// Part of a member's refusal of a plugin without a signature.
pub const NOT_SIGNED: &str = "the plugin is not signed";
/// Part of a member's refusal of a Raft snapshot that does not fit on its disk.
pub const NO_SPACE_FOR_SNAPSHOT: &str = "no room for the leader's store";
/// The start of a member's refusal of a peer from another cluster. It is etcd's error, which start scripts look for.
pub const CLUSTER_MISMATCH: &str = "cluster ID mismatch";
/// The end of the trouble in a member's backup report while the schedule plugin fails.
pub const NO_PLAN: &str = "returned no backup plan, so old backups are not deleted";

/// The start of the error of Go's `flag` package for an unknown flag. The server prints it as etcd does.
pub const UNDEFINED_FLAG: &str = "flag provided but not defined: -";

const ETCD_PREFIX: &str = "etcdserver: ";
const KUORUM_PREFIX: &str = "kuorum: ";
const TIMED_OUT: &str = "etcdserver: request timed out";

/// Returns a gRPC message without the prefix that marks Kuorum's own errors.
pub fn without_kuorum_prefix(message: &str) -> &str {
    message.strip_prefix(KUORUM_PREFIX).unwrap_or(message)
}

/// The author of a gRPC message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageAuthor {
    /// The member itself, which puts a prefix before its messages.
    Member,
    /// Any other author, such as a policy.
    Other,
}

impl MessageAuthor {
    pub fn classify(message: &str) -> Self {
        if message.starts_with(KUORUM_PREFIX) || message.starts_with(ETCD_PREFIX) { Self::Member } else { Self::Other }
    }
}

/// The meaning of the gRPC message of a failed call, where the gRPC code is ambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// Users or roles have changed since the token was issued.
    OldAuthRevision,
    TooManyRequests,
    TimedOut,
    Compacted,
    /// The storage quota is full (NOSPACE).
    QuotaFull,
    Other,
}

impl CallFailure {
    pub fn classify(message: &str) -> Self {
        match message {
            "etcdserver: mvcc: database space exceeded" => Self::QuotaFull,
            _ if message.ends_with("revision of auth store is old") => Self::OldAuthRevision,
            _ if message.starts_with("etcdserver: too many requests") => Self::TooManyRequests,
            _ if message.starts_with(TIMED_OUT) => Self::TimedOut,
            _ if message.ends_with("has been compacted") => Self::Compacted,
            _ => Self::Other,
        }
    }
}

/// The meaning of the gRPC message of a call that failed with the code `Unimplemented`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnimplementedCause {
    /// The server does not know the method, or its whole service.
    UnknownMethod,
    Other,
}

impl UnimplementedCause {
    pub fn classify(message: &str) -> Self {
        let is_unknown = message.starts_with("unknown method ") || message.starts_with("unknown service ");
        if is_unknown { Self::UnknownMethod } else { Self::Other }
    }
}

/// An error of etcd whose gRPC message names no next step. Only the whole message matches, with or without its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TerseError {
    EmptyUserName,
    UserNotFound,
    PermissionDenied,
    NotForLearner,
    NoLeader,
    TimedOut,
    Other,
}

impl TerseError {
    pub fn classify(message: &str) -> Self {
        match message.trim_start_matches(ETCD_PREFIX) {
            "user name is empty" => Self::EmptyUserName,
            "user name not found" => Self::UserNotFound,
            "permission denied" => Self::PermissionDenied,
            "rpc not supported for learner" => Self::NotForLearner,
            "no leader" => Self::NoLeader,
            "request timed out" => Self::TimedOut,
            _ => Self::Other,
        }
    }
}

/// The cause of a failed login, from a text that quotes the gRPC message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginFailure {
    TimedOut,
    Other,
}

impl LoginFailure {
    pub fn classify(text: &str) -> Self {
        if text.contains(TIMED_OUT) { Self::TimedOut } else { Self::Other }
    }
}

/// The cause of a refused membership change, from a text that quotes the gRPC message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipRefusal {
    /// The voters have not been connected for long enough.
    UnhealthyCluster,
    TooManyLearners,
    LearnerNotInSync,
    Other,
}

impl MembershipRefusal {
    pub fn classify(text: &str) -> Self {
        match text {
            _ if text.ends_with("unhealthy cluster") => Self::UnhealthyCluster,
            _ if text.contains("too many learner") => Self::TooManyLearners,
            _ if text.contains("in sync with leader") => Self::LearnerNotInSync,
            _ => Self::Other,
        }
    }
}

/// The meaning of the `cancel_reason` in a watch response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchCancelReason {
    PermissionDenied,
    Other,
}

impl WatchCancelReason {
    pub fn classify(reason: &str) -> Self {
        if reason.contains("permission denied") { Self::PermissionDenied } else { Self::Other }
    }
}

/// The meaning of the HTTP body with which a peer refuses to hash its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashRefusal {
    /// The peer has not reached the revision yet.
    FutureRevision,
    Other,
}

impl HashRefusal {
    pub fn classify(body: &str) -> Self {
        if body.contains("future revision") { Self::FutureRevision } else { Self::Other }
    }
}

/// The meaning of a line that a library logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LibraryWarning {
    /// The storage engine's advice to enlarge its block cache, which it divides into shards by the number of cores.
    SmallCacheShards,
    Other,
}

impl LibraryWarning {
    pub fn classify(message: &str) -> Self {
        if message.starts_with("Cache shard capacity is less than") { Self::SmallCacheShards } else { Self::Other }
    }
}

/// The cause of a refused plugin load, from a text that quotes the gRPC message.
///
/// A missing signature, a wrong signature and a user who is not root all get the code `PermissionDenied`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PluginRefusal {
    Unsigned,
    Other,
}

impl PluginRefusal {
    pub fn classify(text: &str) -> Self {
        if text.contains(NOT_SIGNED) { Self::Unsigned } else { Self::Other }
    }
}

/// The meaning of the message with which a peer refuses a Raft snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotRefusal {
    NoSpace,
    Other,
}

impl SnapshotRefusal {
    pub fn classify(message: &str) -> Self {
        if message.contains(NO_SPACE_FOR_SNAPSHOT) { Self::NoSpace } else { Self::Other }
    }
}

/// The meaning of the message with which a peer refuses a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeRefusal<'a> {
    /// The peer belongs to another cluster. `detail` is the rest of its message.
    ClusterMismatch {
        detail: &'a str,
    },
    Other,
}

impl<'a> HandshakeRefusal<'a> {
    pub fn classify(message: &'a str) -> Self {
        match message.strip_prefix(CLUSTER_MISMATCH).and_then(|rest| rest.strip_prefix(": ")) {
            Some(detail) => Self::ClusterMismatch { detail },
            None => Self::Other,
        }
    }
}

/// The meaning of the `trouble` in a member's backup report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTrouble {
    ScheduleFails,
    Other,
}

impl BackupTrouble {
    pub fn classify(trouble: &str) -> Self {
        if trouble.ends_with(NO_PLAN) { Self::ScheduleFails } else { Self::Other }
    }
}

/// The reason why a member of an older release waits, from the HTTP body of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OlderWaitReason {
    CorruptData,
    Other,
}

impl OlderWaitReason {
    pub fn classify(body: &[u8]) -> Self {
        if body.starts_with(b"its data is corrupt") { Self::CorruptData } else { Self::Other }
    }
}

/// The meaning of a syntax error on the server's command line, which has the text of Go's `flag` package.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagFailure<'a> {
    /// No flag has this name, which is given without dashes.
    Undefined {
        name: &'a str,
    },
    /// The flag with this name refuses its value, and the message does not say what it takes.
    BadValue {
        name: &'a str,
    },
    /// This word stands where a flag is expected.
    NotAFlag {
        word: &'a str,
    },
    Other,
}

impl<'a> FlagFailure<'a> {
    pub fn classify(message: &'a str) -> Self {
        if let Some(name) = message.strip_prefix(UNDEFINED_FLAG) {
            return Self::Undefined { name };
        }
        if let Some(quoted) = message.strip_suffix(" is not a valid flag") {
            return Self::NotAFlag { word: quoted.trim_matches('"') };
        }
        let head = message.strip_suffix(": parse error").or_else(|| message.strip_suffix(": invalid value"));
        match head.and_then(|head| head.rsplit_once(" for flag -")) {
            Some((_, name)) => Self::BadValue { name },
            None => Self::Other,
        }
    }
}

/// The meaning of one line of an error message from serde or the TOML parser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseFailure<'a> {
    /// A value is invalid or has the wrong type. The message may quote the value. `expected` describes a valid one.
    BadValue {
        expected: Option<&'a str>,
    },
    /// A field is unknown or missing.
    BadField,
    Other,
}

impl<'a> ParseFailure<'a> {
    pub fn classify(message: &'a str) -> Self {
        if message.starts_with("invalid type") || message.starts_with("invalid value") {
            let expected = message.rsplit_once(", expected ").map(|(_, expected)| expected);
            Self::BadValue { expected }
        } else if message.starts_with("unknown field") || message.starts_with("missing field") {
            Self::BadField
        } else {
            Self::Other
        }
    }
}

/// The type that serde expected, from the `expected` of [`ParseFailure::BadValue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedType {
    NonZeroU16,
    String,
    Other,
}

impl ExpectedType {
    pub fn classify(expected: &str) -> Self {
        match expected {
            "a nonzero u16" => Self::NonZeroU16,
            "a string" | "path string" => Self::String,
            _ => Self::Other,
        }
    }
}

/// The failure that the language runtime inside a plugin has written to stderr.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuntimeFailure {
    StackOverflow,
    Other,
}

impl RuntimeFailure {
    pub fn classify(stderr: &str) -> Self {
        if stderr.contains("stack overflow") { Self::StackOverflow } else { Self::Other }
    }
}

/// The OS error that a text quotes. For an [`io::Error`], use [`crate::files::is_no_space`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OsFailure {
    /// The disk is full, or the user's disk quota is exceeded.
    NoSpace,
    Other,
}

impl OsFailure {
    pub fn classify(text: &str) -> Self {
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            if text.contains(&io::Error::from(errno).to_string()) {
                return Self::NoSpace;
            }
        }
        Self::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_calls_are_classified() {
        for (message, expected) in [
            ("etcdserver: revision of auth store is old", CallFailure::OldAuthRevision),
            ("etcdserver: too many requests", CallFailure::TooManyRequests),
            ("etcdserver: request timed out, possibly due to connection lost", CallFailure::TimedOut),
            ("etcdserver: mvcc: required revision has been compacted", CallFailure::Compacted),
            ("etcdserver: mvcc: database space exceeded", CallFailure::QuotaFull),
            ("policy: etcdserver: mvcc: database space exceeded", CallFailure::Other),
            ("policy: etcdserver: request timed out", CallFailure::Other),
        ] {
            assert_eq!(CallFailure::classify(message), expected, "{message}");
        }
        assert_eq!(LoginFailure::classify("cannot log in: etcdserver: request timed out"), LoginFailure::TimedOut);
        assert_eq!(LoginFailure::classify("etcdserver: no leader"), LoginFailure::Other);
        assert_eq!(UnimplementedCause::classify("unknown service a.B"), UnimplementedCause::UnknownMethod);
        assert_eq!(UnimplementedCause::classify(""), UnimplementedCause::Other);
        assert_eq!(MessageAuthor::classify("kuorum: too large"), MessageAuthor::Member);
        assert_eq!(MessageAuthor::classify("limit: too fast"), MessageAuthor::Other);
        assert_eq!(without_kuorum_prefix("kuorum: too large"), "too large");
    }

    #[test]
    fn a_terse_error_matches_only_as_a_whole() {
        assert_eq!(TerseError::classify("etcdserver: user name not found"), TerseError::UserNotFound);
        assert_eq!(TerseError::classify("permission denied"), TerseError::PermissionDenied);
        assert_eq!(TerseError::classify("etcdserver: request timed out, possibly"), TerseError::Other);
    }

    #[test]
    fn refusals_of_etcd_are_classified() {
        for (text, expected) in [
            ("etcdserver: unhealthy cluster", MembershipRefusal::UnhealthyCluster),
            ("etcdserver: too many learner members in cluster", MembershipRefusal::TooManyLearners),
            ("can only promote a learner member which is in sync with leader", MembershipRefusal::LearnerNotInSync),
            ("etcdserver: member not found", MembershipRefusal::Other),
        ] {
            assert_eq!(MembershipRefusal::classify(text), expected, "{text}");
        }
        assert_eq!(WatchCancelReason::classify("etcdserver: permission denied"), WatchCancelReason::PermissionDenied);
        assert_eq!(HashRefusal::classify("required revision is a future revision\n"), HashRefusal::FutureRevision);
        assert_eq!(HashRefusal::classify("required revision has been compacted\n"), HashRefusal::Other);
    }

    #[test]
    fn the_texts_of_older_members_are_classified() {
        assert_eq!(PluginRefusal::classify("a: the plugin is not signed, and"), PluginRefusal::Unsigned);
        assert_eq!(SnapshotRefusal::classify("no room for the leader's store: 1 MiB"), SnapshotRefusal::NoSpace);
        let mismatch = HandshakeRefusal::ClusterMismatch { detail: "member 1" };
        assert_eq!(HandshakeRefusal::classify("cluster ID mismatch: member 1"), mismatch);
        assert_eq!(HandshakeRefusal::classify("cluster ID mismatch"), HandshakeRefusal::Other);
        let trouble = "the plugin a returned no backup plan, so old backups are not deleted";
        assert_eq!(BackupTrouble::classify(trouble), BackupTrouble::ScheduleFails);
        assert_eq!(OlderWaitReason::classify(b"its data is corrupt: a"), OlderWaitReason::CorruptData);
    }

    #[test]
    fn the_texts_of_parsers_runtimes_and_the_os_are_classified() {
        let bad_value = ParseFailure::BadValue { expected: Some("a string") };
        assert_eq!(ParseFailure::classify("invalid type: string \"a, expected b\", expected a string"), bad_value);
        assert_eq!(ParseFailure::classify("unknown field `a`, expected `b`"), ParseFailure::BadField);
        assert_eq!(ParseFailure::classify("unclosed table"), ParseFailure::Other);
        assert_eq!(FlagFailure::classify("flag provided but not defined: -a"), FlagFailure::Undefined { name: "a" });
        assert_eq!(ExpectedType::classify("path string"), ExpectedType::String);
        assert_eq!(RuntimeFailure::classify("fatal error: stack overflow\n"), RuntimeFailure::StackOverflow);
        assert_eq!(OsFailure::classify(&format!("write: {}", io::Error::from(Errno::DQUOT))), OsFailure::NoSpace);
        assert_eq!(OsFailure::classify(&io::Error::from(Errno::IO).to_string()), OsFailure::Other);
    }
}
