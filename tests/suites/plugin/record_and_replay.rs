//! Requests that are recorded on a live cluster, and replayed against a plugin.

use std::collections::BTreeMap;
use std::time::Duration;

use kuorum_proto::kuorum::v1::PluginRecordRequest;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::plugin_command::{Recorder, Tail, ask, backup, plugin};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};

use crate::plugin::mixed_load::Load;
use crate::plugin::observability::first_line;
use crate::plugin::{load, put};

const GUARD: &str = "admission-guard";
/// The load goes on up to this revision. Each configuration refuses a few puts in a hundred.
const LOADED_REVISION: i64 = 1_000;
/// How long to wait for lines that are too many.
const QUIET: Duration = Duration::from_millis(300);
const DRAINED_WITHIN: Duration = Duration::from_secs(60);
/// More records than a recorder's queue holds.
const PILED_UP: usize = 3_000;
const VALUE_BYTES: usize = 8 << 10;

/// Milliseconds and first key of a request, and how often it was refused then by the old configuration and by the new.
type Refusals = BTreeMap<(u64, String), [u64; 2]>;

/// The refusals of both revisions, as members told them while they happened. Ends when they are those that were found,
/// and no more come.
fn told(tails: &[Tail], found: &Refusals) -> Refusals {
    let mut refusals = Refusals::new();
    let deadline = HangDeadline::after(DRAINED_WITHIN);
    loop {
        let before = refusals.clone();
        for tail in tails {
            while let Some(line) = tail.next_within(QUIET) {
                let has_failed = line["what"] == "failure";
                if line["verdict"] == "deny" || has_failed {
                    let request = (line["unix_ms"].as_u64().unwrap(), line["key"].as_str().unwrap().to_owned());
                    let revision = usize::try_from(line["revision"].as_u64().unwrap()).unwrap();
                    // On a busy machine a shadow call is skipped or times out. Only the replay has its verdict.
                    if !has_failed || found.get(&request).is_some_and(|counts| counts[revision - 1] > 0) {
                        refusals.entry(request).or_default()[revision - 1] += 1;
                    }
                }
            }
        }
        if (refusals == *found && refusals == before) || deadline.has_passed() {
            return refusals;
        }
    }
}

/// Waits until the store is at this revision or a later one.
async fn reaches(cluster: &Cluster, revision: i64) {
    let client = cluster.client(0);
    eventually!(
        client.status().await.header.unwrap().revision >= revision,
        "the load does not reach revision {revision}"
    );
}

/// The first key of a request, as a replay shows it.
fn first_key(question: &Value) -> String {
    let words = question.as_str().unwrap();
    words.strip_prefix("put ").and_then(|words| words.split_once(", ")).expect("the load puts first").0.to_owned()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_replay_finds_the_requests_that_two_configurations_decide_differently() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let member = &cluster.members[0];
    let path = golden_path(GUARD);
    // The new configuration is stricter with some keys, and less strict with others.
    let old = json!({"value_bytes_max": [{"prefix": "/guarded/", "bytes": 90}]}).to_string();
    let new = json!({
        "value_bytes_max": [{"prefix": "/elsewhere/", "bytes": 95}],
        "protected": [{"prefix": "/elsewhere/load/7", "refuse": ["put"]}],
    });
    let new = new.to_string();
    load(&cluster, 0, &path, &["--config-json", &old]).json();
    ask(member, &["activate", GUARD]).json();
    ask(member, &["shadow", GUARD]).json();
    load(&cluster, 0, &path, &["--config-json", &new]).json();
    ask(member, &["shadow", GUARD]).json();

    let tails: Vec<Tail> = cluster.members.iter().map(|member| Tail::of(member, GUARD)).collect();
    for (asked, tail) in tails.iter().enumerate() {
        first_line(&cluster, asked, tail).await;
    }
    let recording = member.home().join("traffic");
    let recorder = Recorder::of(&cluster.members, &recording, &[]);
    let mut traffic = Load::on(&cluster);
    traffic.enter("recorded");
    reaches(&cluster, LOADED_REVISION).await;
    assert_eq!(traffic.ended().failures, [""; 0]);
    let recorded = recorder.ended();

    let words = ["replay", recording.to_str().unwrap(), "--new", path.to_str().unwrap(), "--output", "json"];
    let replayed = plugin(&[&words[..], &["--config-json", &new, "--old-config-json", &old]].concat());
    assert_eq!(replayed.code, 1, "{replayed:?}");
    let lines: Vec<Value> = replayed.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (summary, differences) = lines.split_last().unwrap();
    let mut found = Refusals::new();
    for line in differences {
        let request = (line["unix_ms"].as_u64().unwrap(), first_key(&line["question"]));
        let by_new = line["new"].as_str().unwrap().starts_with("deny ");
        found.entry(request).or_default()[usize::from(by_new)] += 1;
    }
    // No key is refused by both.
    let refusals = told(&tails, &found);
    assert_eq!(found, refusals);
    let [by_old, by_new] = [0, 1].map(|which| refusals.values().map(|counts| counts[which]).sum::<u64>());
    assert!(by_old > 0 && by_new > 0, "the load has shown nothing: {summary}");
    assert_eq!((&summary["refused_by_old_alone"], &summary["refused_by_new_alone"]), (&by_old.into(), &by_new.into()));
    assert_eq!((&summary["compared"], &recorded["left_out"]), (&recorded["requests"], &0.into()));

    // Nothing was enforced, so the requests were decided as by a plugin that allows everything.
    let alike = plugin(&[&words[..], &["--config-json", "{}"]].concat());
    assert_eq!((alike.code, &alike.json()["differ"]), (0, &0.into()), "{alike:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn what_was_refused_and_what_plugins_read_is_recorded() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    let path = golden_path(GUARD);
    let strict = json!({"value_bytes_max": [{"prefix": "", "bytes": 4}]}).to_string();
    load(&cluster, 0, &path, &["--config-json", &strict]).json();
    ask(member, &["activate", GUARD]).json();
    put(&cluster, 0, "/limits/a", "1").await.unwrap();
    let recording = member.home().join("traffic");
    let words = ["--prefix", "/a/", "--prefix", "/limits/", "--kv-read", "/limits/", "--redact"];
    let recorder = Recorder::of(&cluster.members, &recording, &words);
    put(&cluster, 0, "/a/short", "1234").await.unwrap();
    put(&cluster, 0, "/b/short", "1234").await.unwrap();
    put(&cluster, 0, "/a/long", "secret").await.unwrap_err();
    eventually!(
        String::from_utf8_lossy(&std::fs::read(&recording).unwrap()).contains("/a/long"),
        "the last request is not recorded"
    );
    let recorded = recorder.ended();
    assert_eq!((&recorded["requests"], &recorded["keys"]), (&2.into(), &1.into()), "{recorded}");
    assert!(!String::from_utf8_lossy(&std::fs::read(&recording).unwrap()).contains("secret"));

    let recording = recording.to_str().unwrap();
    let replay =
        |config: &str| plugin(&["replay", recording, "--new", path.to_str().unwrap(), "--config-json", config]);
    let same = replay(&strict);
    assert_eq!((same.code, same.out.as_str()), (0, "2 requests, and no answer differs\n"), "{same:?}");
    let other = replay("{}");
    assert_eq!(other.code, 1);
    let told: Vec<&str> = other.out.lines().collect();
    assert!(told[0].ends_with(" put /a/long, 6 bytes"), "{other:?}");
    assert!(told[1].starts_with("  old: deny invalid-argument: "), "{other:?}");
    assert_eq!(told[2..], ["  new: allow"]);
    assert!(other.refusal().starts_with("kuorum plugin replay: 1 of 2 answers differ"), "{other:?}");

    std::fs::write(member.home().join("foreign"), "{}").unwrap();
    let foreign = member.home().join("foreign");
    for (file, why) in [(foreign.to_str().unwrap(), "is not a recording"), ("/nowhere/x", "No such file")] {
        let refused = plugin(&["replay", file, "--new", path.to_str().unwrap()]);
        assert_eq!((refused.code, refused.err.lines().count()), (2, 1), "{refused:?}");
        assert!(refused.err.contains(why), "{refused:?}");
    }
    let again = ask(member, &["record", "--out", recording]);
    assert!(again.refusal().contains("File exists"), "{again:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn questions_of_other_kinds_are_asked_again() {
    const LIMIT: &str = r#"{"limits":[{"prefix":"/a/","max_keys":5}]}"#;
    let home = tempfile::tempdir().unwrap();
    let flag = format!("--backup-dir={}", home.path().display());
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flag]).await;
    let member = &cluster.members[0];
    let recording = member.home().join("questions");
    let recorder = Recorder::of(&cluster.members, &recording, &[]);
    let plugins = [
        ("quota-forecast", LIMIT, r#"{"limits":[{"prefix":"/a/","max_keys":6}]}"#, "a plugin decides"),
        ("tiny-backup-schedule", r#"{"hours":1,"keep":3}"#, r#"{"hours":0,"keep":3}"#, "a plugin plans backups"),
    ];
    // The plugin of backups has to see one.
    assert_eq!(backup(&["now", "--endpoints", &member.endpoint()]).code, 0);
    for (name, config, _, said) in plugins {
        load(&cluster, 0, &golden_path(name), &["--config-json", config]).json();
        ask(member, &["activate", name]).json();
        eventually!(member.log().contains(said), "{name} is not asked: {}", member.log_tail());
    }
    let recorded = recorder.ended();
    assert!(recorded["questions"].as_u64().unwrap() >= 2, "{recorded}");
    for (name, config, other, _) in plugins {
        let path = golden_path(name);
        let words = ["replay", recording.to_str().unwrap(), "--new", path.to_str().unwrap(), "--output", "json"];
        let alike = plugin(&[&words[..], &["--config-json", config]].concat());
        assert!(alike.code == 0 && alike.json()["compared"].as_u64().unwrap() > 0, "{name}: {alike:?}");
        let changed = plugin(&[&words[..], &["--config-json", other]].concat());
        assert_eq!(changed.code, 1, "{name}: {changed:?}");
    }
}

/// Puts keys, some at a time.
async fn put_many(cluster: &Cluster, count: usize) {
    for some in (0..count).collect::<Vec<_>>().chunks(50) {
        let puts = some
            .iter()
            .map(|number| async move { put(cluster, 0, &format!("/{number}"), vec![b'v'; VALUE_BYTES]).await });
        futures::future::join_all(puts).await.into_iter().for_each(|told| assert!(told.is_ok(), "{told:?}"));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_recorder_that_never_reads_holds_nobody_up() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let mut plugins = PluginsClient::new(cluster.client(0).channel).max_decoding_message_size(usize::MAX);
    let request = || PluginRecordRequest { prefixes: Vec::new(), value_bytes_max: u32::MAX };
    let mut slow = plugins.record(request()).await.unwrap().into_inner();
    // These would fail if anybody waited for the recorder.
    put_many(&cluster, PILED_UP).await;
    let mut told = 0;
    let mut left_out = 0;
    let mut deadline = HangDeadline::after(DRAINED_WITHIN);
    while told + left_out < PILED_UP as u64 {
        deadline.observe(told + left_out);
        assert!(!deadline.has_passed(), "{told} records came, and {left_out} were left out");
        let records = slow.message().await.unwrap().unwrap();
        told += records.records.len() as u64;
        left_out += records.left_out;
    }
    assert_eq!(told + left_out, PILED_UP as u64);
    assert!(left_out > 0, "everything was kept for a recorder that did not read");

    // There are slots for a few recorders. One that disconnects frees its slot.
    let mut others = Vec::new();
    let refused = loop {
        match plugins.record(request()).await {
            Ok(other) => others.push(other),
            Err(status) => break status,
        }
    };
    assert_eq!((refused.message(), others.len()), ("etcdserver: too many requests", 3));
    drop(others);
    let deadline = HangDeadline::after(DRAINED_WITHIN);
    while plugins.record(request()).await.is_err() {
        assert!(!deadline.has_passed(), "those who hung up are still recorded for");
    }
    put(&cluster, 0, "last", "v").await.unwrap();
}
