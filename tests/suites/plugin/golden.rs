//! Components that were built once, and that every host has to load. tests/data/golden/README.md says why.

use std::fs;
use std::process::Command;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::{Subject, workspace};
use serde_json::{Value, json};

use crate::plugin::workbench::{Workbench, answers};
use crate::plugin::{load, put};

/// Every component, with a configuration that it takes.
const COMPONENTS: [(&str, &str); 14] = [
    ("admission-guard", r#"{"range_deletes":{"allowed_within":["/tmp/"]}}"#),
    ("backup-dir", "{}"),
    ("backup-s3", r#"{"bucket":"backups"}"#),
    ("c-guard", "{}"),
    ("compaction-load-aware", r#"{"keep":{"minutes":10,"revisions":1000}}"#),
    ("core-admission", r#"{"value_bytes_max":1000}"#),
    ("probe", "{}"),
    ("probe-quota", "{}"),
    ("quota-forecast", r#"{"warn":{"quota_percent":70}}"#),
    ("tiny-admission", r#"{"value_bytes_max":1000}"#),
    ("tiny-backup-schedule", r#"{"hours":1,"keep":3}"#),
    ("tiny-backup-target", "{}"),
    ("tiny-compaction", r#"{"revisions":1000}"#),
    ("tiny-quota", r#"{"percent":90}"#),
];

#[tokio::test]
#[ignore = "slow"]
async fn every_golden_component_is_made_ready() {
    let directory = fs::read_dir(workspace().join("tests/data/golden")).unwrap();
    let names = directory.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut there: Vec<String> = names.filter_map(|name| name.strip_suffix(".wasm").map(ToOwned::to_owned)).collect();
    there.sort();
    assert_eq!(there, COMPONENTS.map(|(name, _)| name), "a component has come or gone");
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    for (name, config) in COMPONENTS {
        let loaded = load(&cluster, 0, &golden_path(name), &["--name", name, "--config-json", config]).json();
        assert_eq!((&loaded["ready"], &loaded["members"][0]["state"]), (&json!(true), &json!("ready")), "{loaded}");
    }

    // A core module is called like a component.
    ask(&cluster.members[0], &["activate", "core-admission"]).json();
    put(&cluster, 0, "k", vec![b'v'; 1_000]).await.unwrap();
    let refused = put(&cluster, 0, "k", vec![b'v'; 1_001]).await.unwrap_err();
    assert_eq!(refused.message(), "a value is longer than 1000 bytes");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_policies_of_c98b8a01_decide_as_before() {
    let bench = Workbench::new();
    let directory = workspace().join("tests/data/golden/policies-c98b8a01");
    let read = |name: &str| Command::new("gzip").arg("-dcf").arg(directory.join(name)).output().unwrap().stdout;
    let [questions, recorded]: [Value; 2] =
        ["questions.json", "answers.json"].map(|name| serde_json::from_slice(&read(name)).unwrap());
    for policy in recorded.as_array().unwrap() {
        let [name, kind] = ["file", "kind"].map(|field| policy[field].as_str().unwrap());
        let file = bench.save(name.trim_end_matches(".gz"), read(name));
        let printed = bench.test(&file, &policy["config"], &json!({ kind: questions[kind] }));
        assert_eq!(json!(answers(&printed)), policy["answers"], "{name}");
    }
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-feature-level=4"]).await;
    for (name, config) in [("backup-dir", "{}"), ("backup-s3", r#"{"bucket":"backups"}"#), ("backup-webdav", "{}")] {
        let file = bench.save("target.wasm", read(&format!("{name}.wasm.gz")));
        assert_eq!(ask(&cluster.members[0], &["load", &file, "--config-json", config]).json()["ready"], true);
    }
    let config = r#"--config-json={"full_schedule": "daily at 02:00 in Europe/Berlin"}"#;
    assert_eq!(ask(&cluster.members[0], &["load", "builtin:backup-retention", config]).json()["ready"], true);
}
