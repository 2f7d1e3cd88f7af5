//! The decisions of admission plugins, as clients of three members see them.

use std::path::PathBuf;

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::kv;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::plugin::{load, put, write_file};

/// Rounds in which two writers race to violate the invariant of two policies (write skew).
const SKEW_ROUNDS: usize = 150;

/// Writes the probe under another name, for puts and deletes of keys with this prefix.
fn probe(cluster: &Cluster, name: &str, prefix: &str) -> PathBuf {
    let manifest = json!({
        "name": name, "version": "0.1.0", "kv_read": [""],
        "admission": {"match": [{"ops": ["put", "delete"], "prefix": prefix}]},
    });
    write_file(cluster, name, &PluginFile::golden("probe").with_manifest(&manifest))
}

/// Loads a plugin and enforces it.
pub(crate) fn enforce(cluster: &Cluster, file: &std::path::Path, name: &str, config: &Value, words: &[&str]) {
    let config = config.to_string();
    load(cluster, 0, file, &[&["--name", name, "--config-json", &config], words].concat()).json();
    // Through another member, if there is one.
    ask(cluster.members.last().unwrap(), &["activate", name]).json();
}

pub(crate) fn put_op(key: &str, value: &str) -> pb::RequestOp {
    kv::op(Request::RequestPut(kv::put(key.to_owned(), value.to_owned())))
}

pub(crate) fn delete(key: &str, range_end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.to_owned().into(), range_end: range_end.to_owned().into(), prev_kv: false }
}

pub(crate) fn told(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

/// A put that keeps the value of its key writes it again, so the plugin checks that value.
#[tokio::test]
#[ignore = "slow"]
async fn a_value_that_is_kept_is_checked_as_one_that_is_written() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    put(&cluster, 0, "long", "12345").await.unwrap();
    put(&cluster, 0, "short", "1234").await.unwrap();
    enforce(&cluster, &golden_path("probe"), "probe", &json!({"value_bytes_max": 4}), &[]);
    let keep = |key: &str| pb::PutRequest {
        key: key.to_owned().into(),
        ignore_value: true,
        ignore_lease: true,
        ..Default::default()
    };
    for asked in 0..3 {
        let mut client = cluster.client(asked);
        let refused = client.kv.put(keep("long")).await.unwrap_err();
        assert_eq!(told(&refused), (Code::InvalidArgument, "the value is too long"));
        let nested = pb::TxnRequest { failure: vec![kv::op(Request::RequestPut(keep("long")))], ..Default::default() };
        let txn = kv::txn([Request::RequestTxn(nested)]);
        let refused = client.kv.txn(txn).await.unwrap_err();
        assert_eq!(told(&refused), (Code::InvalidArgument, "the value is too long"));
        client.kv.put(keep("short")).await.unwrap();
        let missing = client.kv.put(keep("missing")).await.unwrap_err();
        assert_eq!(told(&missing), (Code::InvalidArgument, "etcdserver: key not found"));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn what_a_policy_refuses_is_refused_through_every_member_and_at_any_depth() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    enforce(&cluster, &golden_path("probe"), "probe", &json!({"value_bytes_max": 4}), &[]);
    for asked in 0..3 {
        put(&cluster, asked, "k", "1234").await.unwrap();
        let refused = put(&cluster, asked, "k", "12345").await.unwrap_err();
        assert_eq!(told(&refused), (Code::InvalidArgument, "the value is too long"));

        let mut txn = pb::TxnRequest { success: vec![put_op("k", "12345")], ..Default::default() };
        for _ in 0..3 {
            // The branch that is not taken is checked too, since the branch is unknown at admission.
            txn = pb::TxnRequest { failure: vec![kv::op(Request::RequestTxn(txn))], ..Default::default() };
        }
        let refused = cluster.client(asked).kv.txn(txn).await.unwrap_err();
        assert_eq!(told(&refused), (Code::InvalidArgument, "the value is too long"));
        let txn = pb::TxnRequest { success: vec![put_op("k", "1234")], ..Default::default() };
        cluster.client(asked).kv.txn(txn).await.unwrap();
    }
    // A member that was down loads the active policy before it serves again.
    let follower = cluster.follower().await;
    cluster.members[follower].restart().await;
    let refused = put(&cluster, follower, "k", "12345").await.unwrap_err();
    assert_eq!(told(&refused), (Code::InvalidArgument, "the value is too long"));

    ask(&cluster.members[0], &["off", "probe"]).json();
    for asked in 0..3 {
        put(&cluster, asked, "k", "12345").await.unwrap();
    }
}

/// An operator who has locked everybody out gets in again.
#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_that_denies_everything_does_not_lock_the_operator_out() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--strict-reconfig-check=false"]).await;
    for key in ["a", "b", "c"] {
        put(&cluster, 0, key, "v").await.unwrap();
    }
    let mut client = cluster.client(1);
    let grant = pb::LeaseGrantRequest { ttl: 60, id: 7 };
    client.lease.lease_grant(grant).await.unwrap();
    client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 8 }).await.unwrap();
    enforce(&cluster, &golden_path("probe"), "probe", &json!({"deny_all": true}), &[]);

    let denied = (Code::PermissionDenied, "nothing is allowed");
    assert_eq!(told(&put(&cluster, 2, "a", "w").await.unwrap_err()), denied);
    let refused = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 9 }).await.unwrap_err();
    assert_eq!(told(&refused), denied);
    let range = kv::txn([Request::RequestDeleteRange(delete("a", "z"))]);
    assert_eq!(told(&client.kv.txn(range).await.unwrap_err()), denied);

    // Plugins are not called for these: deletes, alone and in a transaction, compactions, leases that exist,
    // alarms, members and plugins.
    client.kv.delete_range(delete("a", "")).await.unwrap();
    let single = kv::txn([Request::RequestDeleteRange(delete("b", ""))]);
    client.kv.txn(single).await.unwrap();
    let revision = client.kv.delete_range(delete("c", "z")).await.unwrap().into_inner().header.unwrap().revision;
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 7 });
    let renewed = client.lease.lease_keep_alive(renewal).await.unwrap().into_inner().message().await.unwrap();
    assert_eq!(renewed.unwrap().ttl, 60);
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 8 }).await.unwrap();
    let alarm = |action| pb::AlarmRequest { action, member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    client.maintenance.alarm(alarm(pb::alarm_request::AlarmAction::Activate.into())).await.unwrap();
    client.maintenance.alarm(alarm(pb::alarm_request::AlarmAction::Deactivate.into())).await.unwrap();
    client.maintenance.status(pb::StatusRequest {}).await.unwrap();
    client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    let learner = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:9".to_owned()], is_learner: true };
    let added = client.cluster.member_add(learner).await.unwrap().into_inner().member.unwrap();
    client.cluster.member_remove(pb::MemberRemoveRequest { id: added.id }).await.unwrap();
    let leader = cluster.leader().await;
    let other = cluster.ids().await[(leader + 1) % 3];
    let request = pb::MoveLeaderRequest { target_id: other };
    let mut leading = cluster.client(leader).maintenance;
    // A member that has not applied the change of the members yet declines.
    if leading.move_leader(request).await.is_err() {
        leading.move_leader(request).await.unwrap();
    }

    load(&cluster, 2, &golden_path("probe"), &["--name", "probe", "--reset"]).json();
    ask(&cluster.members[2], &["activate", "probe"]).json();
    put(&cluster, 0, "a", "w").await.unwrap();
    ask(&cluster.members[0], &["rollback", "probe"]).json();
    assert_eq!(told(&put(&cluster, 1, "a", "w").await.unwrap_err()), denied);
    ask(&cluster.members[1], &["off", "probe"]).json();
    put(&cluster, 2, "a", "w").await.unwrap();
    ask(&cluster.members[1], &["remove", "probe"]).json();
}

/// Each of two policies reads the key that the other's clients write, and allows its own key only while the other is
/// missing. If apply did not compare the keys that were read, both writers of a round would now and then find the
/// other's key missing.
#[tokio::test]
#[ignore = "slow"]
async fn policies_that_read_each_others_keys_stay_serializable() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    for (name, own, other) in [("left", "/left", "/right"), ("right", "/right", "/left")] {
        let config = json!({"while_absent": [[own, other]]});
        enforce(&cluster, &probe(&cluster, name, own), name, &config, &["--kv-read", "/"]);
    }
    let mut one = 0;
    let mut none = 0;
    for round in 0..SKEW_ROUNDS {
        let mut client = cluster.client(round % 3);
        client.kv.delete_range(delete("/", "0")).await.unwrap();
        let (left, right) =
            tokio::join!(put(&cluster, round % 3, "/left", "v"), put(&cluster, (round + 1) % 3, "/right", "v"),);
        for (outcome, other) in [(&left, "/right"), (&right, "/left")] {
            let Err(refused) = outcome else { continue };
            assert_eq!(told(refused), (Code::FailedPrecondition, &*format!("{other} is there")));
        }
        match (left.is_ok(), right.is_ok()) {
            (true, true) => panic!("round {round}: both keys were put"),
            (false, false) => none += 1,
            _ => one += 1,
        }
    }
    assert_eq!((one, none), (SKEW_ROUNDS, 0), "of two writers one is first");
    let again: f64 = (0..3).map(|asked| admission_retries(&cluster, asked)).sum();
    assert!(again > 0.0, "no write was ever checked again: the writers did not meet");
}

/// How often a member repeated an admission check because a key in the read set had changed.
fn admission_retries(cluster: &Cluster, asked: usize) -> f64 {
    let metrics = crate::plugin::metrics(&cluster.members[asked]);
    let line = metrics.lines().find(|line| line.starts_with("plugin_judged_again_total{cause=\"read-set\"}"));
    line.and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("the series is always there")
}

/// Neither a plugin that warns nor one in shadow mode blocks a write.
#[tokio::test]
#[ignore = "slow"]
async fn warnings_and_shadows_change_nothing() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let config = json!({"trigger": "/warn/", "act": "warn"});
    enforce(&cluster, &probe(&cluster, "warns", "/warn/"), "warns", &config, &[]);
    put(&cluster, 0, "/warn/k", "v").await.unwrap();
    let config = json!({"deny_all": true}).to_string();
    let words = ["--name", "shadow", "--config-json", &config];
    load(&cluster, 0, &probe(&cluster, "shadow", "/"), &words).json();
    ask(&cluster.members[0], &["shadow", "shadow"]).json();
    put(&cluster, 0, "/warn/k", "v").await.unwrap();
    let metrics = crate::plugin::metrics(&cluster.members[0]);
    for line in [
        "plugin_verdicts_total{mode=\"enforce\",plugin=\"warns\",verdict=\"warn\"} 2",
        "plugin_verdicts_total{mode=\"shadow\",plugin=\"shadow\",verdict=\"deny\"} 1",
        "plugin_shadow_differs_total{plugin=\"shadow\"} 1",
    ] {
        assert!(metrics.lines().any(|shown| shown == line), "{line} is not among\n{metrics}");
    }
    let log = cluster.members[0].log();
    assert!(log.contains("a plugin warns of a request that it lets pass"), "{log}");
    assert!(log.contains("a plugin in shadow would have decided otherwise"), "{log}");
}
