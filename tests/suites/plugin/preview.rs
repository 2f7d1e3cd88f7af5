//! What a change of a policy says beforehand, and what it holds.

mod changes;
mod random;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, backup, kuorum, quota, run_with};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::{Value, json};

use crate::docs::cookbook::recipe;
use crate::plugin::{load_script, put};

const KEEPER: &str = "compaction-load-aware";
const KEEPS_A_WEEK: &str = r#"--config-json={"keep": {"minutes": 10080, "revisions": 1}}"#;

fn status(member: &Member) -> String {
    run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]).out
}

/// The same, and the command must exit with 0.
fn healthy_status(member: &Member) -> String {
    kuorum(&["status", "--endpoints", &member.endpoint(), "--output=json"]).out
}

async fn is_compacted(cluster: &Cluster, revision: i64) -> bool {
    let request = pb::RangeRequest { key: "k".into(), revision, ..pb::RangeRequest::default() };
    cluster.client(0).kv.range(request).await.is_err_and(|refusal| refusal.message().contains("compacted"))
}

/// All that a dry run must leave as it is.
fn policies(member: &Member) -> Value {
    let mut listed = ask(member, &["list"]).json();
    for plugin in listed["plugins"].as_array_mut().unwrap() {
        for slot in ["current", "candidate", "previous"] {
            plugin[slot].as_object_mut().map(|revision| revision.remove("here"));
        }
    }
    listed
}

/// A member whose flags keep a second of history, and whose plugin keeps a week. Returns a revision in that week.
async fn keeping_a_week(flags: &[&str]) -> (Cluster, i64) {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&["--auto-compaction-retention=1s"], flags].concat()).await;
    ask(&cluster.members[0], &["load", &format!("builtin:{KEEPER}"), KEEPS_A_WEEK]).json();
    ask(&cluster.members[0], &["activate", KEEPER]).json();
    let old = put(&cluster, 0, "k", "old").await.unwrap();
    put(&cluster, 0, "k", "new").await.unwrap();
    (cluster, old)
}

/// Gives the flags three times their retention. A slow machine can only hide a fault.
async fn assert_kept(cluster: &Cluster, revision: i64) {
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert!(!is_compacted(cluster, revision).await);
}

#[tokio::test]
#[ignore = "slow"]
async fn history_outlasts_its_plugin_and_a_restart_until_the_printed_command_is_run() {
    let (mut cluster, old) = keeping_a_week(&[]).await;
    let warnings = ask(&cluster.members[0], &["off", KEEPER]).json()["warnings"].to_string();
    ask(&cluster.members[0], &["remove", KEEPER]).json();
    cluster.members[0].restart().await;
    eventually!(healthy_status(&cluster.members[0]).contains("history-held"), "nobody is told");
    assert_kept(&cluster, old).await;

    let command = warnings.split('`').nth(1).unwrap().strip_prefix("kuorum plugin ").unwrap();
    let words = Vec::from_iter(command.split(' '));
    let foretold = ask(&cluster.members[0], &[&words[..], &["--dry-run"]].concat()).json();
    assert!(foretold["warnings"][0].as_str().unwrap().contains("which keeps only 1 s"), "{foretold}");
    assert!(healthy_status(&cluster.members[0]).contains("history-held"));
    ask(&cluster.members[0], &words).json();
    eventually!(is_compacted(&cluster, old).await, "the flags never take over");
    assert!(!healthy_status(&cluster.members[0]).contains("history-held"));
}

#[tokio::test]
#[ignore = "slow"]
async fn held_history_gives_way_to_the_quota() {
    history_gives_way_to_the_quota("shadow").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_history_of_a_working_plugin_gives_way_to_the_quota() {
    history_gives_way_to_the_quota("activate").await;
}

async fn history_gives_way_to_the_quota(verb: &str) {
    let (cluster, old) = keeping_a_week(&["--quota-backend-bytes=20000000"]).await;
    ask(&cluster.members[0], &[verb, KEEPER]).json();
    assert_kept(&cluster, old).await;
    let mut random = kuorum_tests::random::Random::new(1);
    for _ in 0..5 {
        put(&cluster, 0, "k", random.bytes(1_000_000)).await.unwrap();
    }
    let db_bytes = async || cluster.client(0).status().await.db_size;
    eventually!(db_bytes().await > 5_000_000, "the size is not measured");
    let lowered = quota(&cluster.members[0], &["set", &(db_bytes().await * 11 / 10).to_string()]);
    assert!(lowered.err.contains("may be compacted by --auto-compaction-retention"), "{lowered:?}");
    eventually!(is_compacted(&cluster, old).await, "the store is left to fill up");
    cluster.members[0].wait_for_log("the history that a plugin has kept is compacted");
    assert!(status(&cluster.members[0]).contains("history-compacted"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_cannot_hold_history_asks_first() {
    let (cluster, old) = keeping_a_week(&["--max-feature-level=6"]).await;
    let refused = ask(&cluster.members[0], &["off", KEEPER]);
    assert!(refused.refusal().contains("--accept-loss"), "{refused:?}");
    let guard = load_script(&cluster, 0, recipe("short-locks"), &[]);
    assert!(guard.code == 1 && guard.err.contains("needs feature level 7"), "{guard:?}");
    assert_kept(&cluster, old).await;
    ask(&cluster.members[0], &["off", KEEPER, "--accept-loss"]).json();
    eventually!(is_compacted(&cluster, old).await, "the flags never take over");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_target_replaces_another_only_after_a_test_backup() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let flags =
        [format!("--backup-dir={}", old.path().display()), format!("--plugin-dirs=new={}", new.path().display())];
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flags[0], &flags[1]]).await;
    let (member, wrong) = (&cluster.members[0], Mock::start(|_| Reply::new(404, "")));
    let loaded =
        ask(member, &["load", "builtin:backup-webdav", &format!("--http=store={}/bakups", wrong.url())]).json();
    assert!(loaded["warnings"].to_string().contains("enforcing the plugin needs --force"), "{loaded}");
    let refused = ask(member, &["activate", "backup-webdav"]);
    assert!(refused.refusal().contains("it can't store a test backup"), "{refused:?}");
    backup(&["now", "--endpoints", &member.endpoint(), "--output=json"]).json();

    let printed = ask(member, &["load", "builtin:backup-dir", "--files=backups=new", "--dry-run"]);
    let tried = printed.json();
    assert_eq!(tried["first_plans"][0]["kind"], json!("backup-target"));
    let [replaces, no_tail]: [String; 2] = serde_json::from_value(tried["warnings"].clone()).unwrap();
    assert!(replaces.contains("replaces --backup-to") && no_tail.contains("--backup-tail-interval"), "{tried}");
    assert!(printed.err.contains(&format!("warning: {replaces}\n  also: {no_tail}\n")), "{printed:?}");
    assert_eq!(std::fs::read_dir(new.path()).unwrap().count(), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_guard_meets_the_existing_keys_and_sees_their_leases() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    let lock = async |key: &str, ttl| {
        let lease =
            cluster.client(0).lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl }).await.unwrap().into_inner().id;
        cluster.client(0).kv.put(pb::PutRequest { lease, ..kv::put(key.to_owned(), "v") }).await
    };
    lock("/locks/long", 3_600).await.unwrap();
    lock("/locks/short", 60).await.unwrap();
    for key in ["/locks/none", "/other"] {
        put(&cluster, 0, key, "v").await.unwrap();
    }
    // The lease of a minute may expire on a slow machine.
    let (before, tried) = (policies(member), load_script(&cluster, 0, recipe("short-locks"), &["--dry-run"]).json());
    let keys = &tried["existing_keys"][0];
    assert!(keys["refused"] == 2 && keys["checked"] == keys["matched"], "{keys}");
    assert_eq!([&keys["examples"][0]["key"], &keys["examples"][1]["key"]], ["/locks/long", "/locks/none"]);
    assert_eq!(policies(member), before);

    load_script(&cluster, 0, recipe("short-locks"), &[]).json();
    ask(member, &["activate", "short-locks"]).json();
    lock("/locks/a", 60).await.unwrap();
    lock("/other", 61).await.unwrap();
    assert!(lock("/locks/b", 61).await.unwrap_err().message().contains("at most 60 seconds"));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_keys_of_a_trial_are_bounded_and_use_up_no_rate() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-txn-ops=20000"]).await;
    let op = |number| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(kv::put(format!("/k/{number}"), "v"))),
    };
    let txn = pb::TxnRequest { success: (0..10_001).map(op).collect(), ..pb::TxnRequest::default() };
    cluster.client(0).kv.txn(txn).await.unwrap();
    let config = r#"--config-json={"rates": {"above_space_percent": 0, "each_user": {"puts_per_s": 1, "burst": 100}}}"#;
    let tried = ask(&cluster.members[0], &["load", "builtin:admission-guard", config]).json();
    let keys = &tried["existing_keys"][0];
    assert!(keys["matched"] == 10_001 && keys["refused"] == 0 && keys["checked"].as_u64() <= Some(10_000), "{keys}");
    assert!(keys["text"].as_str().unwrap().contains("a preflight check stops after 10000 keys"), "{keys}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_guard_that_answers_nothing_needs_force() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    load_script(&cluster, 0, &recipe("freeze").replace("Fri 16:00", "Fri 4pm"), &[]).json();
    let refused = ask(&cluster.members[0], &["activate", "freeze"]);
    assert!(refused.refusal().contains("is no window"), "{refused:?}");
    put(&cluster, 0, "/config/a", "v").await.unwrap();
    ask(&cluster.members[0], &["activate", "freeze", "--force"]).json();
    put(&cluster, 0, "/config/a", "v").await.unwrap_err();
}
