//! Protection ends only when somebody says so, whatever an operator or a client tries.

use std::collections::BTreeSet;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::kv;
use kuorum_tests::plugin_command::{Printed, ask};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tonic::Code;

use crate::backup::retention::{backups, files, take_full};
use crate::plugin::{inspected, put, slot, stands};

const GUARD: &str = "admission-guard";
const BUILTIN: &str = "builtin:admission-guard";
const SCHEDULE: &str = "tiny-backup-schedule";
const PREFIXES: [&str; 3] = ["/a/", "/b/", "/c/"];

fn protecting(prefixes: &[&str]) -> Value {
    json!({ "protected": prefixes.iter().map(|prefix| json!({ "prefix": prefix, "refuse": ["delete"] })).collect::<Vec<_>>() })
}

fn config(config: &Value) -> String {
    format!("--config-json={config}")
}

/// The prefixes that a client can't delete.
async fn protected(cluster: &Cluster, asked: usize) -> Vec<&'static str> {
    let mut protected = Vec::new();
    for prefix in PREFIXES {
        let delete = pb::DeleteRangeRequest { key: prefix.into(), ..Default::default() };
        if let Err(status) = cluster.client(asked).kv.delete_range(delete).await {
            assert_eq!(status.code(), Code::PermissionDenied, "{status}");
            protected.push(prefix);
        }
    }
    protected
}

#[tokio::test]
#[ignore = "slow"]
async fn no_load_and_no_shadow_after_it_ends_a_guard() {
    for (level, restored_candidate) in [("--max-feature-level=3", 5), ("--max-feature-level=4", 3)] {
        let cluster = Cluster::started(&Subject::kuorum(), 1, &[level]).await;
        let run = |words: &[&str]| ask(&cluster.members[0], words);
        run(&["load", BUILTIN, &config(&protecting(&["/a/"])), "--fuel=9000000"]).json();
        assert_eq!(run(&["load", BUILTIN, "--as=other"]).err.contains("needs feature level 4"), level.ends_with('3'));
        for (flag, code) in [("--wait=60", 0), ("--config-json=", 1), ("--config-json=[]", 1)] {
            run(&["activate", GUARD]).json();
            assert_eq!(run(&["load", BUILTIN, flag]).code, code, "{flag}");
            let shadow = run(&["shadow", GUARD]);
            assert!(shadow.code == 0 && shadow.err.contains("stays enforced"), "{shadow:?}");
            assert_eq!(protected(&cluster, 0).await, ["/a/"], "{flag}");
        }
        let loaded = run(&["load", BUILTIN, &config(&protecting(&["/b/"]))]).json();
        assert_eq!(
            loaded["changes"],
            json!([{ "field": "config.protected[0].prefix", "before": "/a/", "after": "/b/" }])
        );
        run(&["shadow", GUARD]).json();
        assert_eq!(run(&["configure", GUARD, &config(&json!({ "protect": [] }))]).code, 1);
        assert_eq!(slot(&inspected(&cluster, 0, GUARD), "candidate"), stands(restored_candidate, "shadow"));
        assert!(run(&["off", GUARD]).err.contains("the same revision as before, add --revision 1"));
        assert!(run(&["activate", GUARD]).err.contains("may weaken admission-guard: config.protected[0].prefix"));
        assert_eq!((run(&["load", "missing/admission-guard.wasm"]).code, run(&["shadow", GUARD]).code), (1, 0));
        assert_eq!(protected(&cluster, 0).await, ["/b/"]);
        assert!(run(&["load", BUILTIN, "--reset"]).err.contains("config.protected is removed, limits.fuel is removed"));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn one_component_serves_several_names_and_idle_rules_are_warned_of() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let run = |words: &[&str]| ask(&cluster.members[0], words);
    for (name, prefix, is_uploaded) in [("ann", "/a/", true), ("bob", "/b/", false)] {
        assert_eq!(
            run(&["load", BUILTIN, "--as", name, &config(&protecting(&[prefix]))]).json()["uploaded"],
            is_uploaded
        );
        run(&["activate", name]).json();
    }
    assert_eq!(protected(&cluster, 0).await, ["/a/", "/b/"]);
    assert!(run(&["shadow", "ann"]).err.contains("ann is no longer enforced"));
    assert_eq!(protected(&cluster, 0).await, ["/b/"]);
    assert_eq!(cluster.members[0].log().matches("compiled a plugin").count(), 1);

    let by_user = json!({ "protected": [{ "prefix": "/a/", "refuse": ["put"], "except_users": ["ann"] }] });
    assert!(run(&["load", BUILTIN, &config(&by_user)]).err.contains("authentication is off"));
    assert!(run(&["load", "builtin:backup-retention"]).err.contains("has no target"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_prefix_limit_holds_when_its_command_returns() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let limit = |prefix| config(&json!({ "limits": [{ "prefix": prefix, "max_keys": 1 }] }));
    ask(&cluster.members[0], &["load", "builtin:quota-forecast", &limit("/a/")]).json();
    let commands =
        [("/a/", "activate", "--timeout=60"), ("/b/", "configure", &limit("/b/")), ("/a/", "rollback", "--timeout=60")];
    for (prefix, command, flag) in commands {
        ask(&cluster.members[0], &[command, "quota-forecast", flag]).json();
        put(&cluster, 0, &format!("{prefix}1"), "v").await.unwrap();
        assert_eq!(put(&cluster, 0, &format!("{prefix}2"), "v").await.unwrap_err().code(), Code::ResourceExhausted);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_revocation_of_any_size_is_checked_as_a_delete() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let mut client = cluster.client(0);
    let leased = |key: String, lease| pb::PutRequest { key: key.into(), lease, ..Default::default() };
    // The protected key of lease 1 comes last.
    for (id, keys, last) in [(1, 1_050, "/a/1"), (2, 1_100, "/b/2"), (3, 1_099, "/b/3")] {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 3_600 }).await.unwrap();
        let keys = (0..keys).map(|number| format!("/{id}/{number}")).chain([last.to_owned()]);
        let op = |key| kv::op(pb::request_op::Request::RequestPut(leased(key, id)));
        for ops in keys.map(op).collect::<Vec<_>>().chunks(128) {
            client.kv.txn(pb::TxnRequest { success: ops.to_vec(), ..Default::default() }).await.unwrap();
        }
    }
    let mut rules = protecting(&["/a/"]);
    rules["delete_keys_max"] = 1_100.into();
    ask(&cluster.members[0], &["load", BUILTIN, &config(&rules), "--deadline-ms=10000"]).json();
    ask(&cluster.members[0], &["activate", GUARD]).json();
    assert_eq!(client.kv.put(leased("/a/new".into(), 3)).await.unwrap_err().code(), Code::PermissionDenied);
    for (id, reason) in [(1, "is protected"), (2, "would delete 1101 keys")] {
        let refused = client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap_err();
        assert!(refused.message().contains(reason), "{refused}");
    }
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 3 }).await.unwrap();
}

/// The slots of all plugins, without what members report of them.
fn revisions(cluster: &Cluster, asked: usize) -> Value {
    let listed = ask(&cluster.members[asked], &["list"]).json();
    let slots = |plugin: &Value| {
        let content = |name: &str| json!([slot(plugin, name), plugin[name]["config"]]);
        (plugin["name"].as_str().unwrap().to_owned(), json!(["current", "candidate", "previous"].map(content)))
    };
    Value::Object(listed["plugins"].as_array().unwrap().iter().map(slots).collect())
}

/// Runs a random command. Returns its output, and whether it is one that may change what is enforced.
fn random_command(cluster: &Cluster, asked: usize, random: &mut Random) -> (Printed, bool) {
    let member = &cluster.members[asked];
    let (name, component, good) = if random.one_in(3) {
        (SCHEDULE, golden_path(SCHEDULE).display().to_string(), json!({ "hours": 1, "keep": random.pick(&[1, 1_000]) }))
    } else {
        (GUARD, BUILTIN.to_owned(), protecting(&PREFIXES.into_iter().filter(|_| !random.one_in(3)).collect::<Vec<_>>()))
    };
    let text =
        if random.one_in(4) { random.pick(&["", "[]", "{", r#"{"typo":1}"#]).to_string() } else { good.to_string() };
    let flag = format!("--config-json={text}");
    let run = |words: &[&str]| {
        let before = revisions(cluster, asked);
        let printed = ask(member, words);
        eprintln!("{words:?}: {} {}", printed.code, printed.err);
        if printed.code != 0 || words.contains(&"--dry-run") {
            assert_eq!(revisions(cluster, asked), before, "{words:?}");
        }
        printed
    };
    match random.below(12) {
        0..=2 => {
            let loaded = run(&["load", &component, if random.one_in(2) { &flag } else { "--wait=60" }]);
            (if random.one_in(2) { run(&["shadow", name]) } else { loaded }, false)
        }
        3 | 4 => (run(&["configure", name, &flag]), true),
        5 => {
            let file = member.home().join("policies.toml");
            let mode = random.pick(&["enforce", "enforce", "shadow", "off"]);
            std::fs::write(file.with_file_name("config.json"), text).unwrap();
            let table = format!(
                "[plugins.{name}]\ncomponent = {component:?}\nmode = {mode:?}\nconfig_file = \"config.json\"\n"
            );
            std::fs::write(&file, table).unwrap();
            let words = [
                "apply",
                "-f",
                file.to_str().unwrap(),
                if random.one_in(4) { "--prune" } else { "--wait=60" },
                "--dry-run",
            ];
            // The dry run alone must tell.
            let dry = run(&words);
            run(&words[..4]);
            (dry, true)
        }
        6..=8 => (run(&["activate", name]), true),
        _ => (run(&[*random.pick(&["shadow", "off", "rollback", "remove"]), name]), true),
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn random_commands_restarts_and_failovers_cost_no_guard_and_no_backup_unannounced() {
    let mut random = Random::new(random::seed("slips"));
    let dir = tempfile::tempdir().unwrap();
    let flags = [&format!("--backup-dir={}", dir.path().display()), "--backup-keep=1s"];
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &flags).await;
    let keeps_all = json!({ "hours": 1, "keep": 1_000 });
    let schedule = golden_path(SCHEDULE).display().to_string();
    for (name, component, rules) in [(GUARD, BUILTIN, &protecting(&PREFIXES)), (SCHEDULE, &schedule, &keeps_all)] {
        ask(&cluster.members[0], &["load", component, &config(rules)]).json();
        ask(&cluster.members[0], &["activate", name]).json();
    }
    let mut guarded = PREFIXES.to_vec();
    let mut kept = BTreeSet::from([take_full(&cluster, 0).await, take_full(&cluster, 1).await]);
    for _ in 0..random::count("KUORUM_POLICY_STEPS", 60) {
        let asked = *random.pick(&[0, 1, 2]);
        match random.below(40) {
            0..=2 => {
                let victim = if random.one_in(2) { cluster.leader().await } else { asked };
                cluster.members[victim].restart().await;
                cluster.leader().await;
            }
            3..=9 => {
                let id = take_full(&cluster, asked).await;
                let current = &revisions(&cluster, asked)[SCHEDULE][0];
                kept.extend((current[0][1] == "enforce" && current[1] == keeps_all).then_some(id));
            }
            10 => {
                let endpoints = format!("--endpoints={}", cluster.members[asked].endpoint());
                // A member that has just restarted may refuse.
                if kuorum_tests::plugin_command::backup(&["now", "--accept-retention", &endpoints]).code == 0 {
                    kept.clear();
                }
            }
            _ => {
                let (Printed { out, err, code }, may_change) = random_command(&cluster, asked, &mut random);
                let signs = ["admission-guard is no longer enforced", "this may weaken admission-guard"];
                if code == 0 && may_change && signs.iter().any(|sign| out.contains(sign) || err.contains(sign)) {
                    guarded.clear();
                }
            }
        }
        let now = protected(&cluster, *random.pick(&[0, 1, 2])).await;
        assert!(guarded.iter().all(|prefix| now.contains(prefix)), "{guarded:?} became {now:?}");
        guarded = now;
        assert!(kept.is_subset(&files(dir.path())), "one of {kept:?} is gone");
    }
    assert_eq!(backups(&cluster.members[0], &["list"])["targetLost"], false);
    assert!(cluster.members.iter().all(|member| !member.log().contains("has lost backups")));
}
