//! The state of periodic plugins: across leaders, restarts, revisions and restores.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::guide::pin_dependencies;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, backup};
use kuorum_tests::subject::{Subject, workspace};
use serde_json::{Value, json};

use crate::docs::cookbook::recipe;
use crate::plugin::compaction::{Clocks, OLD_WITHIN, compacted, is_compacted_to, stays_compacted_to, write};
use crate::plugin::languages::{built, languages};
use crate::plugin::{inspected, load, load_script, put, script};
use crate::restore::after_restore::has_warning;

/// Remembers each tag that it was enforced with.
const COLLECTS_TAGS: &str = "evaluate({ state = { tags: [] } }, { tag }) {
    const tags = [...new Set([...state.tags, tag])];
    const limits = [{ prefix: '/closed/', maxKeys: 0 }];
    return { alarm: 'none', limits, state: { tags }, notice: 'hello', reason: `saw ${state.tags}`, nextCallInMs: 1000 };
}";

fn state_of(cluster: &Cluster, asked: usize, name: &str) -> Value {
    inspected(cluster, asked, name)["states"][0].clone()
}

fn has_decided(cluster: &Cluster, asked: usize, name: &str, words: &str) -> bool {
    ask(&cluster.members[asked], &["inspect", name]).json()["history"].to_string().contains(words)
}

fn with_tag(tag: &str) -> String {
    format!("--config-json={}", json!({ "tag": tag }))
}

#[tokio::test]
#[ignore = "slow"]
async fn only_the_enforced_revision_changes_the_state_and_a_restore_brings_it_back() {
    let (directory, webhook) = (tempfile::tempdir().unwrap(), Mock::start(|_| Reply::new(200, "")));
    let place = directory.path().display();
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[&format!("--backup-dir={place}")]).await;
    let back_up =
        |cluster: &Cluster| backup(&["now", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();
    let source = script("quota", COLLECTS_TAGS);
    load_script(&cluster, 0, &source, &[&with_tag("a"), &format!("--http=webhook={}", webhook.url())]).json();
    ask(&cluster.members[0], &["activate", "own"]).json();
    back_up(&cluster);

    load_script(&cluster, 0, &source, &[&with_tag("shadow")]).json();
    ask(&cluster.members[0], &["shadow", "own"]).json();
    eventually!(has_decided(&cluster, 0, "own", "saw a,shadow"), "a shadow has no copy of the state");
    ask(&cluster.members[0], &["off", "own", "--revision=2"]).json();
    ask(&cluster.members[0], &["configure", "own", &with_tag("preview"), "--dry-run"]).json();
    ask(&cluster.members[0], &["configure", "own", &with_tag("b")]).json();
    ask(&cluster.members[0], &["configure", "own", &with_tag(&"x".repeat(16_384)), "--force"]).json();
    eventually!(has_decided(&cluster, 0, "own", "the limit is 16 KiB"), "nobody is told");
    ask(&cluster.members[0], &["rollback", "own"]).json();
    cluster.members[0].restart().await;
    eventually!(has_decided(&cluster, 0, "own", "saw a,b"), "the state is lost");
    let state = state_of(&cluster, 0, "own");
    assert_eq!((&state["state"], &state["changes"]), (&json!({ "tags": ["a", "b"] }), &json!(2)));
    back_up(&cluster);
    drop(cluster);

    let restored = Cluster::started(&Subject::kuorum(), 1, &[&format!("--restore-from={place}")]).await;
    let posted = webhook.asked().len();
    eventually!(has_decided(&restored, 0, "own", "saw a,b"), "the restored plugin is off");
    assert_eq!(state_of(&restored, 0, "own"), state);
    put(&restored, 0, "/closed/a", "").await.unwrap_err();
    let is_paused = || has_warning(&restored.members[0], "notices-paused");
    ask(&restored.members[0], &["activate", "own", "--accept-loss"]).json();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert!(is_paused() && webhook.asked().len() == posted);
    ask(&restored.members[0], &["activate", "own"]).json();
    eventually!(webhook.asked().len() > posted, "the notices never resume");
    assert!(!is_paused());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_state_is_refused_while_older_members_may_run() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-feature-level=9"]).await;
    let hidden = "evaluate(...all) { return { alarm: 'none', reason: `${all[0].state}` }; }";
    for code in [COLLECTS_TAGS, hidden] {
        let refused = load_script(&cluster, 0, &script("quota", code), &[]);
        assert!(refused.code == 1 && refused.err.contains("needs feature level 10"), "{refused:?}");
    }
    let stateless = "evaluate() { const state = 'none'; return { alarm: state }; }";
    load_script(&cluster, 0, &script("quota", stateless), &[]).json();
}

/// Activates a loaded `once-a-day` that keeps 1,000 revisions. The first leader dies between its state and its
/// compaction, unless the machine is so slow that the history is a minute old by then.
async fn compacts_once_across_leader_kills(cluster: &mut Cluster, clocks: &Clocks) {
    let to = write(cluster, 0, 1_010).await - 1_000;
    ask(&cluster.members[0], &["activate", "once-a-day"]).json();
    eventually!(!state_of(cluster, 0, "once-a-day").is_null(), "it never plans");
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.members[leader].kill();
        let next = cluster.leader().await;
        write(cluster, next, 5).await;
        clocks.age_history().await;
        is_compacted_to(cluster, next, to, OLD_WITHIN).await;
        stays_compacted_to(cluster, next, to).await;
        cluster.members[leader].start_ready().await;
    }
    cluster.aligned().await;
    assert_eq!((compacted(cluster, 0).await, &state_of(cluster, 0, "once-a-day")["changes"]), (to, &json!(1)));
}

#[tokio::test]
#[ignore = "needs Rust's Wasm target"]
async fn a_daily_compaction_runs_once_across_leader_kills() {
    let home = tempfile::tempdir().unwrap();
    let component = built(home.path(), "rust", "compaction", |project| {
        pin_dependencies(project);
        std::fs::copy(workspace().join("plugin-sdk/examples/once_a_day.rs"), project.join("src/lib.rs")).unwrap();
    });
    let (mut cluster, clocks) = Clocks::with_cluster(3, &[]).await;
    load(&cluster, 0, &component, &["--as=once-a-day", "--config-json={}"]).json();
    compacts_once_across_leader_kills(&mut cluster, &clocks).await;
    drop(cluster);

    // `make languages-test` repeats the scenario with the cookbook's script.
    if languages("rust").iter().any(|language| language == "js") {
        let (mut cluster, clocks) = Clocks::with_cluster(3, &[]).await;
        load_script(&cluster, 0, recipe("once-a-day"), &[r#"--config-json={"revisions": 1000}"#]).json();
        compacts_once_across_leader_kills(&mut cluster, &clocks).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_that_came_with_a_state_outlives_all_members() {
    let directory = tempfile::tempdir().unwrap();
    let flags = [&format!("--backup-dir={}", directory.path().display()), "--strict-reconfig-check=false"];
    let (mut cluster, clocks) = Clocks::with_cluster(3, &flags).await;
    let code = "planBackup({ state, members }) {
        const builds = members.map((member) => member.build);
        return { action: state && state.builds.length < builds.length ? 'full' : 'none', state: { builds }, nextCallInMs: 1000 };
    }";
    load_script(&cluster, 0, &script("backup-schedule", code), &[]).json();
    ask(&cluster.members[0], &["activate", "own"]).json();
    eventually!(state_of(&cluster, 0, "own")["changes"] == 1, "it never plans");
    let builds: [String; 3] = serde_json::from_value(state_of(&cluster, 0, "own")["state"]["builds"].clone()).unwrap();
    assert!(builds.iter().all(|build| build.starts_with(env!("CARGO_PKG_VERSION"))), "{builds:?}");

    // Backups are a minute apart, so the next one has to wait.
    let endpoint = cluster.members[0].endpoint();
    backup(&["now", "--full", "--endpoints", &endpoint, "--output=json"]).json();
    let fulls =
        || backup(&["list", "--endpoints", &endpoint]).out.lines().filter(|line| line.contains(" full ")).count();
    let before = fulls();
    let learner =
        pb::MemberAddRequest { peer_ur_ls: vec![Member::new(&Subject::kuorum(), &[]).peer_url()], is_learner: true };
    cluster.client(0).cluster.member_add(learner).await.unwrap();
    eventually!(state_of(&cluster, 0, "own")["changes"] == 2, "it never sees the new member");
    cluster.kill();
    cluster.start().await;
    clocks.jump_by(55);
    eventually!(fulls() == before + 1, "the backup is forgotten");
    assert_eq!(state_of(&cluster, 0, "own")["changes"], 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_schedule_does_not_take_its_own_state_for_a_write() {
    let directory = tempfile::tempdir().unwrap();
    let cluster =
        Cluster::started(&Subject::kuorum(), 1, &[&format!("--backup-dir={}", directory.path().display())]).await;
    let code = "planBackup({ state, writesSinceLast }) {
        const idleCalls = writesSinceLast > 0n ? 0 : (state?.idleCalls ?? 0) + 1;
        return { action: 'none', state: { idleCalls }, nextCallInMs: 1000 };
    }";
    load_script(&cluster, 0, &script("backup-schedule", code), &[]).json();
    ask(&cluster.members[0], &["activate", "own"]).json();
    backup(&["now", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();
    let idle_calls = || state_of(&cluster, 0, "own")["state"]["idleCalls"].as_u64();
    eventually!(idle_calls() > Some(3), "its state counts as a write");
    cluster.client(0).lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 3_600 }).await.unwrap();
    eventually!(idle_calls() == Some(0), "a change without a revision does not count");
}
