//! Quotas, alarms and limits on prefixes, with plugins that decide them and without.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{PluginMode, PluginSetModeRequest};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::login::{add_user, enable, grant_role, told};
use kuorum_tests::plugin_command::{Tail, ask, metrics, quota};
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::plugin::{FAR_DEADLINE, load, put, write_file};

const MIB: usize = 1 << 20;
const QUOTA_BYTES: usize = 64 * MIB;
const VALUE_BYTES: usize = 256 << 10;
/// A plugin is called each second, on a machine that may be busy.
const DECIDED_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

fn shown(cluster: &Cluster, asked: usize) -> Value {
    quota(&cluster.members[asked], &["show", "--prefix", "greedy/", "--prefix", "modest/"]).json()
}

/// Waits until a decision with this alarm is active.
async fn decided(cluster: &Cluster, asked: usize, alarm: &str) -> Value {
    let deadline = HangDeadline::after(DECIDED_WITHIN);
    loop {
        let shown = shown(cluster, asked);
        if shown["decision"]["alarm"] == alarm {
            return shown;
        }
        assert!(!deadline.has_passed(), "the alarm is never {alarm}: {shown}");
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until all members tell the same usage below the prefixes. A write may still be on its way. Returns the usage.
async fn usage(cluster: &Cluster) -> Value {
    let deadline = HangDeadline::after(DECIDED_WITHIN);
    loop {
        let told = (0..cluster.members.len()).map(|asked| shown(cluster, asked)["prefixes"].take());
        let mut told: Vec<Value> = told.collect();
        if told.iter().all(|usage| *usage == told[0]) {
            return told.remove(0);
        }
        assert!(!deadline.has_passed(), "{told:?}");
        tokio::time::sleep(POLL).await;
    }
}

#[track_caller]
fn assert_limited(refused: Result<i64, Status>) {
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
    assert!(refused.message().starts_with("kuorum: the limit below \"greedy/\" is "), "{refused:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_greedy_prefix_is_stopped_before_the_cluster_is_full_and_goes_on_after_maintenance() {
    let flag = format!("--quota-backend-bytes={QUOTA_BYTES}");
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&flag]).await;
    let leader = cluster.leader().await;
    let config = json!({
        "warn": {"quota_percent": 25},
        "limits": [{"prefix": "greedy/", "quota_percent": 20, "only_when_warned": true}],
        "check_seconds": 1,
    });
    load(&cluster, leader, &golden_path("quota-forecast"), &["--config-json", &config.to_string()]).json();
    ask(&cluster.members[leader], &["activate", "quota-forecast"]).json();
    let other = (leader + 1) % 3;
    let modest = async {
        for number in 0..u64::MAX {
            put(&cluster, other, &format!("modest/{}", number % 100), "v").await.expect("others write on");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let greedy = async {
        let mut last = 0;
        for number in 0..QUOTA_BYTES / 4 / VALUE_BYTES {
            // The value is random, since the store compresses its tables.
            last = put(&cluster, leader, &format!("greedy/{number}"), Random::new(1).bytes(VALUE_BYTES)).await.unwrap();
        }
        let shown = decided(&cluster, leader, "warn").await;
        assert_eq!(shown["full_members"], json!([]), "the warning comes before etcd's alarm");
        decided(&cluster, other, "warn").await;
        assert!(metrics(&cluster.members[other]).contains("plugin_quota_alarm 1"));
        assert_limited(put(&cluster, leader, "greedy/new", "v").await);
        assert_limited(put(&cluster, other, "greedy/0", vec![b'x'; VALUE_BYTES + 1]).await);
        put(&cluster, other, "greedy/0", vec![b'y'; VALUE_BYTES]).await.expect("it takes no more than before");
        last
    };
    let last = tokio::select! { () = modest => 0, last = greedy => last };
    cluster.aligned().await;
    let counted = usage(&cluster).await;

    // A member that starts again knows the limit and counts alike.
    cluster.members[other].restart().await;
    assert_eq!(usage(&cluster).await, counted);
    assert_limited(put(&cluster, other, "greedy/new", "v").await);

    let delete = pb::DeleteRangeRequest { key: "greedy/".into(), range_end: "greedy0".into(), ..Default::default() };
    cluster.client(other).kv.delete_range(delete).await.unwrap();
    assert!(last > 0);
    let revision = put(&cluster, other, "greedy/new", "v").await.expect("there is space again");
    let compact = pb::CompactionRequest { revision, physical: true };
    cluster.client(other).kv.compact(compact).await.unwrap();
    decided(&cluster, other, "none").await;
    assert!(metrics(&cluster.members[other]).contains("plugin_quota_alarm 0"));
    put(&cluster, other, "greedy/large", vec![b'x'; VALUE_BYTES]).await.unwrap();
}

/// A quota plugin that answers as told. It is not called for requests.
async fn with_probe(answer: &str) -> Cluster {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    put(&cluster, 0, "k", "value").await.unwrap();
    let manifest = json!({
        "name": "probe", "version": "0.1.0", "admission": {"match": [{"ops": ["put"], "prefix": "none/"}]},
    });
    let file = write_file(&cluster, "probe", &PluginFile::golden("probe-quota").with_manifest(&manifest));
    let config = json!({"quota": answer}).to_string();
    load(&cluster, 0, &file, &[&["--force", "--config-json", &config], &FAR_DEADLINE[..]].concat()).json();
    // The command would wait for a decision.
    let request = PluginSetModeRequest { name: "probe".into(), mode: PluginMode::Enforce.into(), ..Default::default() };
    PluginsClient::new(cluster.client(0).channel).set_mode(request).await.unwrap();
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_that_allows_nothing_keeps_no_operator_from_helping() {
    let cluster = with_probe("nothing").await;
    let shown = decided(&cluster, 0, "nospace").await;
    assert_eq!(shown["full_members"], json!(["0"]));
    // No limit keeps a value from becoming shorter, but the alarm does.
    let refused = put(&cluster, 0, "k", "v").await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    let mut client = cluster.client(0);
    let disarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        alarm: pb::AlarmType::Nospace.into(),
        member_id: 0,
    };
    client.maintenance.alarm(disarm).await.unwrap();
    // The plugin says the same again, and that raises nothing. Its limit stands.
    let tail = Tail::of(&cluster.members[0], "probe");
    for _ in 0..3 {
        tail.next_within(DECIDED_WITHIN).expect("it is asked again");
    }
    let refused = put(&cluster, 0, "a", "v").await.unwrap_err();
    assert!(refused.message().starts_with("kuorum: the limit below \"\" is 0 keys"), "{refused}");
    let revision = put(&cluster, 0, "k", "short").await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    assert_eq!(client.kv.delete_range(delete).await.unwrap().into_inner().deleted, 1);
    ask(&cluster.members[0], &["off", "probe"]).json();
    put(&cluster, 0, "a", "v").await.expect("the limits went with the plugin");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_that_breaks_or_sets_too_many_limits_changes_nothing() {
    for (answer, reason) in
        [("loop", "it used up its fuel"), ("many-limits", "10000 prefixes have limits, but at most 256 are allowed")]
    {
        let cluster = with_probe(answer).await;
        eventually!(cluster.members[0].log().contains(reason), "{answer}: {}", cluster.members[0].log());
        assert_eq!(shown(&cluster, 0)["decision"], Value::Null);
        assert_eq!(ask(&cluster.members[0], &["activate", "probe", "--timeout=1"]).code, 1);
        put(&cluster, 0, "a", "v").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_quota_changes_while_the_cluster_serves() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--quota-backend-bytes=50000000"]).await;
    let quota_of = async |cluster: &Cluster, asked: usize| cluster.client(asked).status().await.db_size_quota;
    let set = |words: &[&str]| quota(&cluster.members[0], words).json();
    assert_eq!(set(&["set", "2MiB"]), json!({"quota_bytes": 2 << 20, "is_set": true}));
    // Another member may learn of the quota a moment later.
    let large = vec![b'x'; MIB];
    let mut taken = 0;
    let refused = loop {
        match put(&cluster, 1, &format!("k{}", taken % 4), large.clone()).await {
            Ok(_) => taken += 1,
            Err(refused) => break refused,
        }
        assert!(taken < 20, "the members take more than the quota");
    };
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    assert_eq!(set(&["set", "100MiB"])["quota_bytes"], 100 << 20);
    cluster.aligned().await;
    cluster.members[2].restart().await;
    assert_eq!(quota_of(&cluster, 2).await, 100 << 20);
    assert!(metrics(&cluster.members[2]).contains("etcd_server_quota_backend_bytes 104857600"));
    let small = quota(&cluster.members[0], &["set", "8"]);
    assert!(small.refusal().contains("a quota has 1048576 to "), "{small:?}");
    assert_eq!(quota(&cluster.members[0], &["reset"]).json(), json!({"quota_bytes": 50_000_000, "is_set": false}));

    let channel = cluster.client(0).channel;
    for call in [add_user("root", "root"), grant_role("root", "root"), enable()] {
        let answer = told(&channel, &call, None).await;
        assert!(answer.starts_with("ok"), "{answer}");
    }
    assert!(quota(&cluster.members[0], &["show"]).refusal().contains("user name is empty"));
}
