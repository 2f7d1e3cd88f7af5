//! The shipped inhibition rules, in a real Alertmanager.

use std::collections::BTreeSet;
use std::fs;

use kuorum_tests::eventually;
use kuorum_tests::http1::Answer;
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::workspace;
use serde_json::{Value, json};

use crate::plugin::notices::start_alertmanager;

#[tokio::test]
#[ignore = "needs Alertmanager and a mount"]
async fn a_cause_silences_its_consequences_and_nothing_else() {
    let home = tempfile::tempdir().unwrap();
    let (port, _) = free_ports();
    let config = fs::read_to_string(workspace().join("node/docs/grafana/alertmanager.yaml")).unwrap();
    let _alertmanager = start_alertmanager(home.path(), port, &config).await;

    // The name, the cluster, the member, the severity, and whether it notifies.
    let firing = [
        ("KuorumNoNewBackup", "one", "a", "warning", true),
        ("KuorumBackupTargetLost", "one", "a", "warning", false),
        ("KuorumBackupTargetLost", "one", "b", "warning", true),
        ("KuorumBackupsFail", "one", "a", "warning", false),
        ("KuorumBackupTail", "other", "a", "warning", true),
        ("KuorumDiskHung", "one", "a", "warning", true),
        ("KuorumMemberLags", "one", "a", "warning", false),
        ("KuorumMemberLags", "one", "b", "warning", true),
        ("KuorumNoSpace", "one", "", "critical", true),
        ("KuorumStoreNearlyFull", "one", "a", "critical", false),
    ];
    let labels = |(name, cluster, instance, severity, _): &(&str, &str, &str, &str, bool)| {
        let mut labels = json!({ "alertname": name, "job": "kuorum", "cluster": cluster, "severity": severity });
        if !instance.is_empty() {
            labels["instance"] = json!(instance);
        }
        labels
    };
    let body = Value::from_iter(firing.iter().map(|alert| json!({ "labels": labels(alert) }))).to_string();
    let headers = "Content-Type: application/json\r\nConnection: close\r\n";
    Answer::ask(port, "POST", "/api/v2/alerts", headers, body.as_bytes());

    let notifying = || {
        let answer = Answer::ask(port, "GET", "/api/v2/alerts?inhibited=false", "Connection: close\r\n", b"");
        let alerts: Vec<Value> = serde_json::from_str(&answer.text()).unwrap();
        BTreeSet::from_iter(alerts.iter().map(|alert| name_of(&alert["labels"])))
    };
    let expected = BTreeSet::from_iter(firing.iter().filter(|alert| alert.4).map(|alert| name_of(&labels(alert))));
    eventually!(notifying() == expected, "{:?}", notifying());
}

fn name_of(labels: &Value) -> String {
    format!("{} {} {}", labels["alertname"], labels["cluster"], labels["instance"])
}
