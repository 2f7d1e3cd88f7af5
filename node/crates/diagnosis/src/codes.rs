//! The codes of problems. They are stable names, which metrics, alert rules and the manual use.

use kuorum_proto::kuorum::v1::Problem;
use kuorum_proto::kuorum::v1::Severity::{self, Critical, Note, Warning};

/// Every code, with its highest severity. A lint demands a drill, an alert rule and a section of the manual for those
/// above a note. These also need their words in `sentences.rs`.
pub const CODES: &[(&str, Severity)] = &[
    ("split-brain", Critical),
    ("no-quorum", Critical),
    ("no-leader", Critical),
    ("stalled", Critical),
    ("alarm-nospace", Critical),
    ("alarm-corrupt", Critical),
    ("alarm", Critical),
    ("diverged", Critical),
    ("data-corrupt", Critical),
    ("set-aside", Critical),
    ("earlier-history", Critical),
    ("disk-full", Critical),
    ("certificate-expired", Critical),
    ("plugin", Critical),
    ("member-unreachable", Warning),
    ("peer-blocked", Warning),
    ("member-waiting", Warning),
    ("two-voters", Warning),
    ("even-voters", Warning),
    ("standby-lag", Warning),
    ("standby-votes", Warning),
    ("runs-etcd", Warning),
    ("no-fsync", Warning),
    ("disk-hung", Warning),
    ("member-stalled", Warning),
    ("slow-disk", Warning),
    ("lag", Warning),
    ("quota", Warning),
    ("quota-warning", Warning),
    ("watch-lag", Warning),
    ("certificate-ending", Warning),
    ("backup-failed", Warning),
    ("backup-lost", Warning),
    ("backup-ahead", Warning),
    ("backup-behind", Warning),
    ("backup-tail", Warning),
    ("backup-old", Warning),
    ("backup-recipients", Warning),
    ("backup-unverified", Warning),
    ("failed-over", Note),
    ("leftover-force", Note),
    ("leader-priority", Note),
    ("may-found", Note),
    ("standby-level", Note),
    ("no-backups", Note),
    ("no-backup-yet", Note),
    ("backup-partial", Note),
    ("backup-targets-differ", Note),
    ("backup-in-data-dir", Note),
    ("backup-gap", Note),
    ("backup-held", Note),
    ("history-held", Note),
    ("backup-corrupt", Note),
    ("backup-undeleted", Note),
    ("backup-shared", Note),
    ("upgrade", Note),
    ("old-build", Note),
];

pub(crate) fn problem(severity: Severity, code: &str, text: impl Into<String>, advice: impl Into<String>) -> Problem {
    debug_assert!(CODES.iter().any(|(known, worst)| *known == code && severity <= *worst), "{code} is not listed so");
    Problem {
        severity: severity.into(),
        code: code.to_owned(),
        member: String::new(),
        text: text.into(),
        advice: advice.into(),
        steps: Vec::new(),
    }
}
