//! Checks the table of causes, and generates Alertmanager's inhibition rules from it and the alert rules.

use std::collections::BTreeSet;
use std::fs;

use super::*;

const GRAFANA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/grafana");
const HEAD: &str = "\
# For Alertmanager, so that one cause sends one notification. Merge `route` and `inhibit_rules` into your configuration.
#
# The labels job, cluster and namespace must tell your clusters apart. If another label does that, add it to each list of labels.
#
# Generated from node/crates/diagnosis/src/causes.rs. To update: UPDATE_GOLDENFILES=1 cargo test -p kuorum-diagnosis inhibition
route:
  receiver: on-call
  # The same alert on several members is one notification.
  group_by: [alertname, job, cluster, namespace]
receivers:
  - name: on-call
inhibit_rules:
";
/// An alert, and another that reports the same fault by other metrics.
const DUPLICATES: [(&str, &str); 3] = [
    ("KuorumAllMembersDown", "KuorumMemberDown"),
    ("KuorumMemberDown", "KuorumMemberUnreachable"),
    ("KuorumNoNewBackup", "KuorumBackupsFail"),
];
/// These are related only in some situations, which an alert does not show.
const UNDECIDABLE: [(ProblemCode, ProblemCode); 2] = [(BackupFailed, Plugin), (PluginOff, BackupTail)];

/// One alert rule that watches a problem of the status.
struct Alert<'a> {
    name: &'a str,
    code: ProblemCode,
    is_critical: bool,
    names_member: bool,
}

fn alerts(rules: &str) -> Vec<Alert<'_>> {
    let mut alerts = Vec::new();
    for rule in rules.split("- alert: ").skip(1) {
        let Some((_, rest)) = rule.split_once("troubleshooting.md#") else { continue };
        let Some(code) = ProblemCode::parse(rest.lines().next().unwrap()) else { continue };
        alerts.push(Alert {
            name: rule.lines().next().unwrap(),
            code,
            is_critical: rule.contains("severity: critical"),
            names_member: !rule.contains("without (instance"),
        });
    }
    alerts
}

fn rule(source: &str, targets: &BTreeSet<&str>, is_critical: bool, equal: &str) -> String {
    let targets = Vec::from_iter(targets.iter().copied()).join("|");
    // A warning never silences a page.
    let severity = if is_critical { "" } else { ", severity!=\"critical\"" };
    format!(
        "  - source_matchers: [alertname=\"{source}\"]\n    target_matchers: [alertname=~\"{targets}\"{severity}]\n    \
         equal: [{equal}]\n"
    )
}

fn configuration(rules: &str) -> String {
    let alerts = alerts(rules);
    let mut text = HEAD.to_owned();
    let scopes = [(Cluster, "job, cluster, namespace"), (Member, "job, cluster, namespace, instance")];

    for (source, target) in DUPLICATES {
        assert!([source, target].iter().all(|name| rules.contains(&format!("- alert: {name}\n"))));
        text += &rule(source, &[target].into(), false, scopes[0].1);
    }

    for name in BTreeSet::from_iter(alerts.iter().map(|alert| alert.name)) {
        let sources = Vec::from_iter(alerts.iter().filter(|alert| alert.name == name));
        let source = sources[0];
        for (scope, equal) in scopes {
            let mut targets = BTreeSet::new();
            for target in &alerts {
                let is_decidable = !UNDECIDABLE.contains(&(source.code, target.code));
                let can_compare = scope == Cluster || (source.names_member && target.names_member);
                if reach(source.code, target.code) == Some(scope) && is_decidable && can_compare {
                    targets.insert(target.name);
                }
            }
            if !targets.is_empty() {
                text += &rule(name, &targets, sources.iter().all(|alert| alert.is_critical), equal);
            }
        }
    }
    text
}

#[test]
fn the_inhibition_rules_are_those_of_the_table() {
    let expected = configuration(&fs::read_to_string(format!("{GRAFANA}/alerts.yaml")).unwrap());
    let path = format!("{GRAFANA}/alertmanager.yaml");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        fs::write(&path, &expected).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap() == expected, "{path} is stale: run this test with UPDATE_GOLDENFILES=1");
}

#[test]
fn no_problem_follows_from_itself() {
    // Codes that nothing else explains are removed, until none is left. A cycle would stay.
    let mut left = ProblemCode::ALL.to_vec();
    while !left.is_empty() {
        let before = left.clone();
        left.retain(|code| before.iter().any(|cause| reach(*cause, *code).is_some()));
        assert!(left.len() < before.len(), "a cycle among {left:?}");
    }
}
