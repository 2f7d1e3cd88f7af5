//! Policy files: `apply`, `configure`, and a cluster that is founded with its policies.

use std::path::PathBuf;
use std::time::Duration;

use kuorum_proto::etcdserverpb::AlarmRequest;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, quota};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tonic::Code;

use crate::plugin::{PREPARED_WITHIN, inspected, load, put, slot, stands};

const GUARD: &str = "admission-guard";

/// Writes a policy file that refuses puts under a prefix, and its component beside it.
fn write_policies(member: &Member, prefix: &str, verb: &str) -> PathBuf {
    std::fs::copy(golden_path(GUARD), member.home().join("guard.wasm")).unwrap();
    let text = format!(
        "quota = \"1GiB\"\n[plugins.{GUARD}]\ncomponent = \"guard.wasm\"\nmode = \"enforce\"\nlimits.fuel = 900000\n\
         config.protected = [{{ prefix = \"{prefix}\", refuse = [\"{verb}\"] }}]\n"
    );
    let path = member.home().join("policies.toml");
    std::fs::write(&path, text).unwrap();
    path
}

async fn is_guarded(cluster: &Cluster, asked: usize, key: &str) -> bool {
    let refusal = put(cluster, asked, key, "v").await.err();
    refusal.inspect(|status| assert_eq!(status.code(), Code::PermissionDenied, "{status}")).is_some()
}

async fn raft_index(cluster: &Cluster) -> u64 {
    cluster.client(0).status().await.raft_index
}

/// The error of a command that failed. Warnings about the golden component's manifest come before it.
fn last_error(printed: &Printed) -> &str {
    assert_eq!(printed.code, 1, "{printed:?}");
    printed.err.lines().last().unwrap()
}

fn actions(printed: &Printed) -> Vec<Value> {
    printed.json()["plugins"].as_array().unwrap().iter().map(|plugin| plugin["action"].clone()).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_file_is_applied_once_and_a_configuration_changes_alone() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    let apply = |prefix, verb, flags: &[&str]| {
        ask(member, &[&["apply", "-f", write_policies(member, prefix, verb).to_str().unwrap()], flags].concat())
    };
    load(&cluster, 0, &golden_path("c-guard"), &[]).json();
    let before = raft_index(&cluster).await;
    assert!(
        last_error(&apply("/a/", "burn", &["--dry-run"]))
            .contains("line 2: plugin admission-guard: the plugin does not take")
    );
    assert_eq!(actions(&apply("/a/", "put", &["--dry-run"])), ["create", "unnamed"]);
    assert_eq!(raft_index(&cluster).await, before);

    assert_eq!(actions(&apply("/a/", "put", &["--prune"])), ["create", "remove"]);
    assert!(is_guarded(&cluster, 0, "/a/1").await);
    assert_eq!(quota(member, &["show"]).json()["quota_bytes"], 1 << 30);
    let before = raft_index(&cluster).await;
    assert_eq!(actions(&apply("/a/", "put", &[])), ["unchanged"]);
    assert_eq!(raft_index(&cluster).await, before);
    assert!(last_error(&apply("/b/", "put", &["--expected-epoch=0"])).contains("the policy epoch is 1, not 0"));

    let configure = |text| ask(member, &["configure", GUARD, "--config-json", text]);
    assert!(configure(r#"{"protected": 1}"#).refusal().contains("does not take its configuration"));
    let plugin = inspected(&cluster, 0, GUARD);
    assert_eq!((slot(&plugin, "current"), slot(&plugin, "candidate")), (stands(1, "enforce"), None));
    let changed = configure(r#"{ "protected": [ {"refuse": ["put"], "prefix": "/b/"} ] }"#).json();
    assert_eq!(changed["changes"], json!([{"field": "config.protected[0].prefix", "before": "/a/", "after": "/b/"}]));
    assert_eq!(changed["plugin"]["current"]["limits"]["fuel"], 900_000);
    assert!(is_guarded(&cluster, 0, "/b/1").await && !is_guarded(&cluster, 0, "/a/1").await);
    assert_eq!(actions(&apply("/b/", "put", &[])), ["unchanged"], "only the spelling of the JSON differs");
    ask(member, &["rollback", GUARD]).json();
    assert!(is_guarded(&cluster, 0, "/a/1").await);

    let unmatched = configure(r#"{"protected": [{"prefix": "/x/", "refuse": ["delete"]}]}"#);
    assert!(unmatched.code == 0 && unmatched.err.contains("plain-delete"), "{unmatched:?}");
    let header = cluster.client(0).status().await.header;
    let raise = AlarmRequest { action: 1, member_id: header.unwrap().member_id, alarm: 1 };
    cluster.client(0).maintenance.alarm(raise).await.unwrap();
    assert!(apply("/c/", "put", &[]).err.contains("`etcdctl alarm disarm`"));
}

#[tokio::test]
#[ignore = "slow"]
async fn founders_serve_nobody_before_their_policies_and_never_apply_them_again() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    let path = write_policies(&cluster.members[0], "/a/", "burn");
    cluster.members.iter_mut().for_each(|member| member.flags.push(format!("--initial-policies={}", path.display())));
    let first = &mut cluster.members[0];
    first.start();
    assert_eq!(first.exited_within(PREPARED_WITHIN).unwrap().code(), Some(1));
    assert!(first.log().contains("does not take its configuration") && !first.data_dir().join("member").exists());

    write_policies(&cluster.members[0], "/a/", "put");
    cluster.members[..2].iter_mut().for_each(Member::start);
    eventually!(
        cluster.members[..2].iter().any(|member| member.log().contains("raft leader changed")),
        "{}",
        cluster.members[0].log_tail()
    );
    let early = tokio::time::timeout(Duration::from_millis(300), put(&cluster, 0, "/a/early", "v")).await;
    assert!(!matches!(early, Ok(Ok(_))), "a quorum without the policies took a write");
    // These two restart in the middle of founding.
    cluster.members[..2].iter_mut().for_each(Member::kill);
    cluster.start().await;
    for asked in 0..3 {
        assert!(is_guarded(&cluster, asked, "/a/1").await);
    }
    assert_eq!(slot(&inspected(&cluster, 0, GUARD), "current"), stands(1, "enforce"));

    ask(&cluster.members[0], &["off", GUARD]).json();
    std::fs::remove_file(path).unwrap();
    cluster.kill();
    cluster.start().await;
    assert!(!is_guarded(&cluster, 0, "/a/1").await);
}
