//! A policy that fails is caught by its trial. If it is forced, it destroys nothing, and every member says why.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, metrics, quota, run_with};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::docs::cookbook::recipe;
use crate::plugin::{inspected, load_script, put};

#[tokio::test]
#[ignore = "slow"]
async fn a_script_that_throws_needs_force_keeps_the_history_and_is_seen_from_every_member() {
    let cluster = Cluster::started(&Subject::kuorum(), 2, &["--auto-compaction-retention=1s"]).await;
    let member = &cluster.members[0];
    let right = recipe("keep-week");
    load_script(&cluster, 0, right, &[]).json();
    assert_eq!(ask(member, &["activate", "keep-week"]).json()["first_plans"][0]["text"], "compact nothing");
    let revision = put(&cluster, 0, "k", "old").await.unwrap();
    put(&cluster, 0, "k", "new").await.unwrap();

    let wrong = right.replace("config.history", "config.histroy");
    let why = ["did you mean history?", "keep-week.js:9"];
    let other_kind = recipe("protect").replace("protect", "keep-week");
    for (script, words) in [(&wrong, why), (&other_kind, ["from compaction to admission", "--force"])] {
        let policies = member.home().join("policies.toml");
        std::fs::write(&policies, "[plugins.keep-week]\ncomponent = 'script.js'\nmode = 'enforce'\n").unwrap();
        for printed in
            [load_script(&cluster, 0, script, &[]), ask(member, &["apply", "-f", policies.to_str().unwrap()])]
        {
            assert!(printed.code == 1 && words.iter().all(|word| printed.err.contains(word)), "{printed:?}");
        }
        assert!(inspected(&cluster, 0, "keep-week")["candidate"].is_null());
    }
    let policies = member.home().join("policies.toml");
    assert!(
        ask(member, &["apply", "-f", policies.to_str().unwrap(), "--dry-run"]).refusal().contains("its kind changes")
    );
    assert!(ask(member, &["configure", "keep-week", r#"--config-json={"history": "7"}"#]).err.contains("--force"));
    load_script(&cluster, 0, &wrong, &["--force"]).json();
    assert_eq!(ask(member, &["activate", "keep-week"]).code, 1);
    ask(member, &["activate", "keep-week", "--force"]).json();
    let says_why = |text: String| why.iter().all(|words| text.contains(words));
    for member in &cluster.members {
        eventually!(metrics(member).contains(why[1]), "no alert on {}", member.name);
        assert!(!metrics(member).contains(why[0]), "anybody may read the metrics");
        for command in [&["status"][..], &["plugin", "list"], &["plugin", "inspect", "keep-week"]] {
            let words = [command, &["--endpoints", &member.endpoint()]].concat().join(" ");
            eventually!(says_why(run_with(&[], &Vec::from_iter(words.split(' '))).out), "{words} hides it");
        }
    }
    assert!(!status_of(member).contains("has taken over"));
    ask(member, &["rollback", "keep-week"]).json();
    eventually!(!metrics(member).contains(why[1]), "the alert stays");
    let old = cluster.client(0).kv.range(pb::RangeRequest { revision, ..kv::get("k") }).await.unwrap();
    assert_eq!(old.into_inner().kvs[0].value, "old");
}

fn status_of(member: &Member) -> String {
    run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out
}

#[tokio::test]
#[ignore = "slow"]
async fn status_tells_when_the_flags_take_over_and_when_a_write_passes_unchecked() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--auto-compaction-retention=1s"]).await;
    let member = &cluster.members[0];
    let open = recipe("protect").replace("strict", "admission.on_failure = 'open'\nstrict").replace("lease", "laese");
    for (name, script) in [("protect", open), ("keep-week", recipe("keep-week").replace("'7d'", "'7'"))] {
        load_script(&cluster, 0, &script, &["--force"]).json();
        ask(member, &["activate", name, "--force"]).json();
    }
    let mut random = Random::new(1);
    put(&cluster, 0, "/prod/a", random.bytes(1 << 20)).await.unwrap();
    eventually!(status_of(member).contains("the request passed unchecked"), "{}", status_of(member));

    let db_bytes = cluster.client(0).maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner().db_size;
    quota(member, &["set", &(db_bytes * 10 / 9).to_string()]).json();
    eventually!(status_of(member).contains("auto compaction has taken over"), "{}", status_of(member));
    let first = pb::RangeRequest { revision: 1, ..kv::get("k") };
    eventually!(cluster.client(0).kv.range(first.clone()).await.is_err(), "nothing is compacted");
}

#[tokio::test]
#[ignore = "slow"]
async fn requests_that_break_a_guard_fail_alone() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let throws = recipe("team-label").replace("catch {", "catch (error) { throw error;");
    load_script(&cluster, 0, &throws, &[]).json();
    ask(&cluster.members[0], &["activate", "team-label"]).json();
    let key = "/registry/deployments/shop/web";
    let good = r#"{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"labels": {"team": "a"}}}"#;
    // In the first round, the guard has answered no request yet.
    for _ in 0..2 {
        let mut client = cluster.client(0);
        for _ in 0..20 {
            assert_eq!(client.kv.put(kv::put(key, "no object")).await.unwrap_err().code(), tonic::Code::Unavailable);
        }
        put(&cluster, 0, key, good).await.unwrap();
    }

    // This guard throws on the control requests too.
    let picky = throws.replace("try {", "try { request.ops[0].json().metadata.labels.team;");
    load_script(&cluster, 0, &picky, &[]).json();
    ask(&cluster.members[0], &["activate", "team-label"]).json();
    let mut shared = cluster.client(0);
    for _ in 0..20 {
        shared.kv.put(kv::put(key, "{}")).await.unwrap_err();
    }
    shared.kv.put(kv::put(key, good)).await.unwrap();
}
