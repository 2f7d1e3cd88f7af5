//! Events as sentences, for `kuorum status` and the console.
//!
//! An event has only a kind and a text, on the wire and in a member's file of events. The text is the same in every
//! release, so that the lists of older members merge with ours. A sentence is derived from the text, so the events of
//! older members get sentences too. [`ProblemChange`] and [`PluginChangeText`] each write and parse one form of text.

use std::fmt;

use kuorum_proto::kuorum::v1::ClusterEvent;

use crate::codes::ProblemCode as Code;
use crate::reporting::ProblemChange;

/// The text of an event about a change to a plugin, such as `the plugin a: activate revision 2, by ann`.
pub struct PluginChangeText<'a> {
    pub plugin: &'a str,
    /// The name of the change, such as `activate`.
    pub change: &'a str,
    /// The plugin's revision, if the change concerns one.
    pub revision: Option<u64>,
    /// The caller's user name or address. May be empty.
    pub caller: &'a str,
}

impl<'a> PluginChangeText<'a> {
    /// Parses what [`fmt::Display`] writes. Returns `None` for any other text.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (plugin, rest) = text.strip_prefix("the plugin ")?.split_once(": ")?;
        let (change, caller) = rest.split_once(", by ")?;
        match change.split_once(" revision ") {
            Some((change, number)) => Some(Self { plugin, change, revision: Some(number.parse().ok()?), caller }),
            None => Some(Self { plugin, change, revision: None, caller }),
        }
    }
}

impl fmt::Display for PluginChangeText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the plugin {}: {}", self.plugin, self.change)?;
        if let Some(revision) = self.revision {
            write!(f, " revision {revision}")?;
        }
        write!(f, ", by {}", self.caller)
    }
}

/// Returns an event as a whole sentence. An event of an unknown kind or form keeps its own text.
pub fn sentence_of(ClusterEvent { kind, text, .. }: &ClusterEvent) -> String {
    // A text begins either with an article or with the name of a member.
    let after_article = text.strip_prefix("the ");
    let reworded = match kind.as_str() {
        "problem" => ProblemChange::parse(text).map(problem_sentence),
        "policy" => PluginChangeText::parse(text).and_then(plugin_sentence),
        "election" | "restart" | "repair" => Some(format!("Member {text}")),
        "member" if after_article.is_none() => Some(format!("Member {text}")),
        _ => None,
    };

    match (reworded, after_article) {
        (Some(sentence), _) => format!("{sentence}."),
        (None, Some(rest)) => format!("The {rest}."),
        (None, None) => format!("{text}."),
    }
}

/// Says that a problem began or ended on a member.
fn problem_sentence(ProblemChange { code, member, has_begun }: ProblemChange<'_>) -> String {
    match Code::parse(code).and_then(problem_words) {
        Some((began, _)) if has_begun => format!("Member {member} {began}"),
        Some((_, ended)) => format!("Member {member} {ended}"),
        // A later build may know more problems.
        None if has_begun => format!("Member {member} has the problem \"{code}\""),
        None => format!("Member {member} no longer has the problem \"{code}\""),
    }
}

/// Says who changed a plugin, and how. Returns `None` for a change that this build does not know.
fn plugin_sentence(PluginChangeText { plugin, change, revision, caller }: PluginChangeText<'_>) -> Option<String> {
    let object = match revision {
        Some(revision) => format!("revision {revision} of the plugin {plugin}"),
        None => format!("the plugin {plugin}"),
    };
    let action = match change {
        "load" => format!("loaded {object}"),
        "refused load" => format!("tried to load {object}, which was refused"),
        "shadow" => format!("put {object} in shadow"),
        "activate" => format!("activated {object}"),
        "off" => format!("turned off {object}"),
        "rollback" => format!("rolled back {object}"),
        _ => return None,
    };

    if caller.is_empty() {
        return Some(format!("A caller {action}"));
    }
    Some(format!("The caller {caller} {action}"))
}

/// Returns what is said of a member when a problem begins, and when it ends. For a problem of the cluster, that member
/// is the one that saw it. Returns `None` for notes and alarms, which have no events of the kind `problem`.
fn problem_words(code: Code) -> Option<(&'static str, &'static str)> {
    let words = match code {
        Code::SplitBrain => ("sees members with different histories", "no longer sees different histories"),
        Code::NoQuorum => ("has lost the quorum", "reaches a quorum again"),
        Code::NoLeader => ("sees that the cluster has no leader", "no longer waits for an election"),
        Code::Stalled => ("sees that the cluster is stalled", "no longer reports the cluster as stalled"),
        Code::Diverged => ("sees that the members' data differ", "no longer sees that the members' data differ"),
        Code::DataCorrupt => ("has corrupt data", "no longer reports corrupt data"),
        Code::SetAside => {
            ("has set aside data that may be missing from the cluster", "no longer warns of data that it has set aside")
        }
        Code::EarlierHistory => ("has found backups of an earlier history", "no longer warns of an earlier history"),
        Code::DiskFull => ("refuses writes, since its disk is nearly full", "no longer reports a full disk"),
        Code::CertificateExpired => {
            ("has a certificate that is not valid now", "no longer reports an invalid certificate")
        }
        Code::CertificateRefused => {
            ("fails new TLS handshakes with a peer", "no longer reports a refused peer certificate")
        }
        Code::Plugin => ("has an enforced plugin that does not work", "no longer reports a plugin that does not work"),
        Code::MemberUnreachable => ("is unreachable, or does not reach a peer", "is no longer reported as unreachable"),
        Code::PeerBlocked => ("accepts no connection from a peer", "is no longer reported as blocked for a peer"),
        Code::PeerUrl => ("has other peer URLs than the member list", "is no longer reported with other peer URLs"),
        Code::MemberWaiting => ("runs, but waits and does not serve", "no longer waits"),
        Code::MemberMissing => ("is desired, but has no vote in the cluster", "is no longer reported as missing"),
        Code::TwoVoters => ("sees that the cluster has only two voters", "no longer warns of two voters"),
        Code::EvenVoters => ("sees an even number of voters", "no longer warns of an even number of voters"),
        Code::StandbyLag => ("is a standby that lags", "is no longer reported as a standby that lags"),
        Code::StandbyVotes => ("is a voter despite --standby", "is no longer reported as a voter with --standby"),
        Code::RunsEtcd => ("still runs etcd", "no longer runs etcd"),
        Code::NoFsync => ("runs with --unsafe-no-fsync", "no longer reports --unsafe-no-fsync"),
        Code::DiskHung => ("has a disk that hangs", "no longer reports a disk that hangs"),
        Code::MemberStalled => ("runs, but does not serve in time", "is no longer reported as stalled"),
        Code::SlowDisk => ("has a slow disk", "no longer warns of a slow disk"),
        Code::Lag => ("is far behind the leader", "is no longer reported as behind"),
        Code::Quota => ("has nearly reached its quota", "is no longer near its quota"),
        Code::QuotaWarning => ("has a warning from the quota plugin", "no longer has a warning from the quota plugin"),
        Code::WatchLag => ("has watchers that lag", "no longer reports watchers that lag"),
        Code::Connections => ("is short of client connections", "is no longer short of client connections"),
        Code::CertificateExpiring => {
            ("has a certificate that expires soon", "no longer reports a certificate that expires soon")
        }
        Code::ReloadFailed => (
            "can't reload a TLS file, its credentials or its desired members",
            "no longer reports a file that it can't reload",
        ),
        Code::BackupFailed => ("fails to take its backups", "no longer reports failed backups"),
        Code::BackupLost => ("has lost backups", "no longer reports lost backups"),
        Code::BackupDeletion => ("holds a mass deletion of backups", "no longer holds a mass deletion of backups"),
        Code::BackupAhead => {
            ("is missing writes that the backups have", "no longer reports writes that only the backups have")
        }
        Code::BackupBehind => ("sees that the backups are behind", "no longer warns that the backups are behind"),
        Code::BackupTail => ("has a problem with the backup tail", "no longer reports a problem with the backup tail"),
        Code::BackupOld => ("sees that the last backup is over two days old", "no longer warns of an old backup"),
        Code::BackupRecipients => ("does not encrypt its backups", "no longer warns of plaintext backups"),
        Code::BackupUnverified => ("can't read the newest backups", "no longer warns of unreadable backups"),
        Code::BackupShared => {
            ("sees that another cluster writes to the backup target", "no longer warns of a shared backup target")
        }
        Code::StaleWatchers => {
            ("warns that clients may have missed the restore", "no longer warns that clients missed the restore")
        }
        Code::PluginOff => {
            ("sees a plugin that the restore has switched off", "no longer warns of a plugin that is off")
        }
        Code::NoticesPaused => ("posts no notices since the restore", "no longer warns of paused notices"),
        _ => return None,
    };
    Some(words)
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::Severity;

    use super::*;

    #[test]
    fn each_problem_that_has_events_has_its_words() {
        for code in Code::ALL {
            let has_events = code.severity_max() > Severity::Note && !code.is_alarm();
            assert!(!has_events || problem_words(*code).is_some(), "{code:?} has no sentences");
        }
    }

    #[test]
    fn each_kind_of_event_is_a_sentence() {
        for (kind, text, sentence) in [
            ("problem", "plugin began on m0", "Member m0 has an enforced plugin that does not work."),
            ("problem", "no-quorum ended on a began on b", "Member a began on b reaches a quorum again."),
            ("problem", "later began on m0", "Member m0 has the problem \"later\"."),
            ("election", "m2 leads in term 4", "Member m2 leads in term 4."),
            ("restart", "m2 was stopped", "Member m2 was stopped."),
            ("member", "m2 puts off its stop", "Member m2 puts off its stop."),
            ("member", "the feature level was raised to 2", "The feature level was raised to 2."),
            ("alarm", "the alarm NOSPACE was raised", "The alarm NOSPACE was raised."),
            ("policy", "the plugin a was added", "The plugin a was added."),
            ("policy", "the plugin a: rollback, by ", "A caller rolled back the plugin a."),
            (
                "policy",
                "the plugin a: shadow revision 2, by ann",
                "The caller ann put revision 2 of the plugin a in shadow.",
            ),
        ] {
            assert_eq!(
                sentence_of(&ClusterEvent { kind: kind.into(), text: text.into(), ..Default::default() }),
                sentence
            );
        }
    }
}
