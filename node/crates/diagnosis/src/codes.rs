//! The codes of problems. Their names are stable: JSON, metrics, alert rules and the manual use them.
//!
//! On the wire a code is a string, because a member of a later build may report a code that this build does not know.
//! Such a problem has no [`ProblemCode`], and is passed on and shown as it came.

use kuorum_proto::kuorum::v1::{Problem, Severity};

/// The most facts in the summary of a problem.
pub(crate) const FACTS_MAX: usize = 2;

/// Defines the enum from one table, so that no code can miss its name or its severity.
macro_rules! problem_codes {
    ($($variant:ident = $name:literal, $severity_max:ident;)*) => {
        /// The kind of a problem. Problems of the same severity are shown in the order of their codes.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum ProblemCode {
            $($variant,)*
        }

        impl ProblemCode {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the stable name of the code.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the highest severity that a problem with this code can have.
            pub(crate) fn severity_max(self) -> Severity {
                match self {
                    $(Self::$variant => Severity::$severity_max,)*
                }
            }
        }
    };
}

// A lint demands a section of the manual for each code. A code above a note also needs a drill, an alert rule, and its
// words in `sentences.rs`.
problem_codes! {
    SplitBrain = "split-brain", Critical;
    NoQuorum = "no-quorum", Critical;
    NoLeader = "no-leader", Critical;
    Stalled = "stalled", Critical;
    AlarmNoSpace = "alarm-nospace", Critical;
    AlarmCorrupt = "alarm-corrupt", Critical;
    OtherAlarm = "alarm", Critical;
    Diverged = "diverged", Critical;
    DataCorrupt = "data-corrupt", Critical;
    SetAside = "set-aside", Critical;
    EarlierHistory = "earlier-history", Critical;
    DiskFull = "disk-full", Critical;
    CertificateExpired = "certificate-expired", Critical;
    CertificateRefused = "certificate-refused", Critical;
    Plugin = "plugin", Critical;
    MemberUnreachable = "member-unreachable", Warning;
    PeerBlocked = "peer-blocked", Warning;
    PeerUrl = "peer-url", Warning;
    MemberWaiting = "member-waiting", Warning;
    MemberMissing = "member-missing", Warning;
    TwoVoters = "two-voters", Warning;
    EvenVoters = "even-voters", Warning;
    StandbyLag = "standby-lag", Warning;
    StandbyVotes = "standby-votes", Warning;
    RunsEtcd = "runs-etcd", Warning;
    NoFsync = "no-fsync", Warning;
    DiskHung = "disk-hung", Warning;
    MemberStalled = "member-stalled", Warning;
    SlowDisk = "slow-disk", Warning;
    Lag = "lag", Warning;
    Quota = "quota", Warning;
    QuotaWarning = "quota-warning", Warning;
    WatchLag = "watch-lag", Warning;
    Connections = "connections", Warning;
    CertificateExpiring = "certificate-ending", Warning;
    ReloadFailed = "reload-failed", Warning;
    BackupFailed = "backup-failed", Warning;
    BackupLost = "backup-lost", Warning;
    BackupDeletion = "backup-deletion", Warning;
    BackupAhead = "backup-ahead", Warning;
    BackupBehind = "backup-behind", Warning;
    BackupTail = "backup-tail", Warning;
    BackupOld = "backup-old", Warning;
    BackupRecipients = "backup-recipients", Warning;
    BackupUnverified = "backup-unverified", Warning;
    BackupShared = "backup-shared", Warning;
    StaleWatchers = "stale-watchers", Warning;
    PluginOff = "plugin-off", Warning;
    NoticesPaused = "notices-paused", Warning;
    FailedOver = "failed-over", Note;
    LeftoverForce = "leftover-force", Note;
    LeaderPriority = "leader-priority", Note;
    MayBootstrap = "may-found", Note;
    StandbyLevel = "standby-level", Note;
    NoBackups = "no-backups", Note;
    NoBackupYet = "no-backup-yet", Note;
    BackupPartial = "backup-partial", Note;
    BackupTargetsDiffer = "backup-targets-differ", Note;
    BackupInDataDir = "backup-in-data-dir", Note;
    BackupGap = "backup-gap", Note;
    BackupHeld = "backup-held", Note;
    HistoryHeld = "history-held", Note;
    HistoryCompacted = "history-compacted", Note;
    BackupCorrupt = "backup-corrupt", Note;
    BackupUndeleted = "backup-undeleted", Note;
    BackupUnmarked = "backup-unmarked", Note;
    Upgrade = "upgrade", Note;
    OldBuild = "old-build", Note;
}

impl ProblemCode {
    /// Returns the code with this name, or `None` if this build does not know the name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }

    /// Returns the code of a problem, or `None` if only a later build knows that code.
    pub fn of(problem: &Problem) -> Option<Self> {
        Self::parse(&problem.code)
    }

    /// Returns true if the code stands for one of etcd's alarms.
    pub(crate) fn is_alarm(self) -> bool {
        matches!(self, Self::AlarmNoSpace | Self::AlarmCorrupt | Self::OtherAlarm)
    }
}

/// A problem that still needs its summary.
#[must_use]
pub struct Draft(Problem);

impl Draft {
    /// Adds what `kuorum status` prints by default.
    ///
    /// `headline` says what is wrong. It has no name of a member and no figure, because problems with the same code and
    /// headline are merged. `facts` are one or two short lines. `fix` is the one next step, and the one that loses least.
    pub fn summary(self, headline: impl Into<String>, facts: &[&str], fix: impl Into<String>) -> Problem {
        debug_assert!(facts.len() <= FACTS_MAX, "{} has too many facts", self.0.code);
        let facts = facts.iter().filter(|fact| !fact.is_empty()).map(|fact| (*fact).to_owned()).collect();
        Problem { headline: headline.into(), facts, fix: fix.into(), ..self.0 }
    }
}

/// Begins a problem without a member's name and without steps. `text` says in full what is wrong, and `advice` has all
/// remedies.
///
/// The text of a member's problem has no subject, because `kuorum status --verbose` prints it after "member NAME:".
pub fn problem(severity: Severity, code: ProblemCode, text: impl Into<String>, advice: impl Into<String>) -> Draft {
    debug_assert!(severity <= code.severity_max(), "{code:?} is not listed with the severity {severity:?}");
    Draft(Problem {
        severity: severity.into(),
        code: code.as_str().to_owned(),
        text: text.into(),
        advice: advice.into(),
        ..Problem::default()
    })
}

/// Returns the problem as one of the member with this name.
pub(crate) fn on_member(name: &str, problem: Problem) -> Problem {
    Problem { member: name.to_owned(), ..problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_a_name_of_its_own() {
        for code in ProblemCode::ALL {
            assert_eq!(ProblemCode::parse(code.as_str()), Some(*code));
        }
        assert_eq!(ProblemCode::parse("of-a-later-build"), None);
    }
}
