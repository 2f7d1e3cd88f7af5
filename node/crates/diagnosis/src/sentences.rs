//! Events as sentences, for `kuorum status` and the console.
//!
//! A sentence is derived from the event's text. That text is the same in every release, so that the lists of older
//! members merge with ours, and their events get sentences too.

use kuorum_proto::kuorum::v1::ClusterEvent;

use crate::reporting::ProblemChange;

/// A problem's code, and what is said of the member when it begins and when it ends. For a problem of the cluster, that
/// member is the one that saw it.
#[rustfmt::skip]
const PROBLEMS: &[(&str, &str, &str)] = &[
    ("split-brain", "sees members with different histories", "no longer sees different histories"),
    ("no-quorum", "reaches no quorum", "reaches a quorum again"),
    ("no-leader", "sees that the cluster has no leader", "no longer waits for an election"),
    ("stalled", "sees that the cluster is stalled", "no longer reports the cluster as stalled"),
    ("diverged", "sees that the members' data differ", "no longer sees that the members' data differ"),
    ("data-corrupt", "has corrupt data", "no longer reports corrupt data"),
    ("set-aside", "has set aside data that the cluster may lack", "no longer warns of data that it has set aside"),
    ("earlier-history", "has found backups of an earlier history", "no longer warns of an earlier history"),
    ("disk-full", "refuses writes, since its disk is nearly full", "no longer reports a full disk"),
    ("certificate-expired", "has a certificate that is not valid now", "no longer reports an invalid certificate"),
    ("plugin", "has an enforced plugin that does not work", "no longer reports a plugin that does not work"),
    ("member-unreachable", "is unreachable, or does not reach a peer", "is no longer reported as unreachable"),
    ("peer-blocked", "can't be dialled by a peer", "is no longer reported as one that can't be dialled"),
    ("member-waiting", "runs, but waits and does not serve", "no longer waits"),
    ("two-voters", "sees that the cluster has only two voters", "no longer warns of two voters"),
    ("even-voters", "sees an even number of voters", "no longer warns of an even number of voters"),
    ("standby-lag", "is a standby that lags", "is no longer reported as a standby that lags"),
    ("standby-votes", "is a voter despite --standby", "is no longer reported as a voter with --standby"),
    ("runs-etcd", "still runs etcd", "no longer runs etcd"),
    ("no-fsync", "runs with --unsafe-no-fsync", "no longer reports --unsafe-no-fsync"),
    ("disk-hung", "has a disk that hangs", "no longer reports a disk that hangs"),
    ("member-stalled", "runs, but does not serve in time", "is no longer reported as stalled"),
    ("slow-disk", "has a slow disk", "no longer warns of a slow disk"),
    ("lag", "is far behind the leader", "is no longer reported as behind"),
    ("quota", "has nearly reached its quota", "is no longer near its quota"),
    ("quota-warning", "has a warning from the quota plugin", "no longer has a warning from the quota plugin"),
    ("watch-lag", "has watchers that lag", "no longer reports watchers that lag"),
    ("certificate-ending", "has a certificate that expires soon", "no longer reports a certificate that expires soon"),
    ("backup-failed", "fails to take its backups", "no longer reports failed backups"),
    ("backup-lost", "has lost backups", "no longer reports lost backups"),
    ("backup-ahead", "lacks writes that the backups have", "no longer reports writes that only the backups have"),
    ("backup-behind", "sees that the backups are behind", "no longer warns that the backups are behind"),
    ("backup-tail", "has trouble with the tail of the backups", "no longer reports trouble with the backup tail"),
    ("backup-old", "sees that the last backup is over two days old", "no longer warns of an old backup"),
    ("backup-recipients", "does not encrypt its backups", "no longer warns of plaintext backups"),
    ("backup-unverified", "can't read the newest backups", "no longer warns of unreadable backups"),
];

/// The name of a plugin's change, and what is said before and after the plugin.
const PLUGIN_CHANGES: &[(&str, &str, &str)] = &[
    ("load", "loaded", ""),
    ("refused load", "tried to load", ", which was refused"),
    ("shadow", "put", " in shadow"),
    ("activate", "activated", ""),
    ("off", "turned off", ""),
    ("rollback", "rolled back", ""),
];

pub fn sentence_of(ClusterEvent { kind, text, .. }: &ClusterEvent) -> String {
    let worded = match kind.as_str() {
        "problem" => ProblemChange::parse(text).map(of_problem),
        "policy" => of_plugin_change(text),
        "election" | "restart" | "repair" => Some(format!("Member {text}")),
        "member" if !text.starts_with("the ") => Some(format!("Member {text}")),
        _ => None,
    };
    let plain = || text.strip_prefix("the ").map_or_else(|| text.clone(), |rest| format!("The {rest}"));
    worded.unwrap_or_else(plain) + "."
}

fn of_problem(ProblemChange { code, member, has_begun }: ProblemChange<'_>) -> String {
    match (PROBLEMS.iter().find(|(known, ..)| *known == code), has_begun) {
        (Some((_, words, _)), true) | (Some((_, _, words)), false) => format!("Member {member} {words}"),
        // A later build may know more problems.
        (None, true) => format!("Member {member} has the problem \"{code}\""),
        (None, false) => format!("Member {member} no longer has the problem \"{code}\""),
    }
}

/// Reads a text such as `the plugin a: activate revision 2, by ann`.
fn of_plugin_change(text: &str) -> Option<String> {
    let (name, rest) = text.strip_prefix("the plugin ")?.split_once(": ")?;
    let (change, caller) = rest.split_once(", by ")?;
    let (change, which) = match change.split_once(" revision ") {
        Some((change, number)) => (change, format!("revision {number} of ")),
        None => (change, String::new()),
    };
    let (_, verb, end) = PLUGIN_CHANGES.iter().find(|(known, ..)| *known == change)?;
    let who = if caller.is_empty() { "A caller".to_owned() } else { format!("The caller {caller}") };
    Some(format!("{who} {verb} {which}the plugin {name}{end}"))
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::Severity;

    use super::*;
    use crate::codes::CODES;

    #[test]
    fn each_problem_that_has_events_has_its_words() {
        let has_events = |(code, worst): &&(&str, Severity)| *worst > Severity::Note && !code.starts_with("alarm");
        for (code, _) in CODES.iter().filter(has_events) {
            assert!(PROBLEMS.iter().any(|(known, ..)| known == code), "{code} has no sentences");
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
