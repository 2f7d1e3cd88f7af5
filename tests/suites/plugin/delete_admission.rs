//! Plugins that are asked about plain deletes.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::v3lockpb::UnlockRequest;
use kuorum_proto::v3lockpb::lock_client::LockClient;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{Recorder, ask, plugin};
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::json;
use tonic::Code;

use crate::plugin::admission::{delete, enforce, put_op, told};
use crate::plugin::{load, put, write_file};

const GUARD: &str = "builtin:admission-guard";

/// Writes the probe with a manifest for all puts and deletes under /a/.
fn probe(cluster: &Cluster) -> PathBuf {
    let rules = json!([{"ops": ["put", "plain-delete"], "prefix": "/a/"}]);
    let manifest = json!({"name": "probe", "version": "1", "admission": {"match": rules}});
    write_file(cluster, "probe", &PluginFile::golden("probe").with_manifest(&manifest))
}

fn txn(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test]
#[ignore = "slow"]
async fn no_delete_gets_around_a_plugin_and_the_ways_out_stay_open() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let mut client = cluster.client(0);
    put(&cluster, 0, "/a/k", "v").await.unwrap();
    let config = json!({"deny_all": true}).to_string();
    load(&cluster, 0, &probe(&cluster), &["--config-json", &config]).json();
    client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 3, id: 7 }).await.unwrap();
    client.kv.put(pb::PutRequest { key: "/a/leased".into(), lease: 7, ..Default::default() }).await.unwrap();
    ask(&cluster.members[0], &["activate", "probe"]).json();

    let denied = (Code::PermissionDenied, "nothing is allowed");
    for (key, range_end) in [("/a/k", ""), ("/a/", "/a0"), ("/", "/a/z"), ("/", "\0"), ("\0", "\0")] {
        assert_eq!(told(&client.kv.delete_range(delete(key, range_end)).await.unwrap_err()), denied);
        let alone = txn(vec![kv::op(Request::RequestDeleteRange(delete(key, range_end)))]);
        let nested = kv::op(Request::RequestTxn(alone.clone()));
        for txn in
            [alone, txn(vec![nested.clone()]), pb::TxnRequest { failure: vec![nested], ..txn(vec![put_op("/b", "v")]) }]
        {
            assert_eq!(told(&client.kv.txn(txn).await.unwrap_err()), denied);
        }
    }
    let mut locks = LockClient::new(client.channel.clone());
    assert_eq!(locks.unlock(UnlockRequest { key: "/a/k".into() }).await.unwrap_err().message(), denied.1);
    client.kv.delete_range(delete("/b", "\0")).await.unwrap();

    eventually!(client.count(kv::get("/a/leased")).await == 0, "the lease does not expire");
    client.kv.compact(pb::CompactionRequest { revision: 4, physical: true }).await.unwrap();
    for action in [pb::alarm_request::AlarmAction::Activate, pb::alarm_request::AlarmAction::Deactivate] {
        let alarm = pb::AlarmRequest { action: action.into(), member_id: 1, alarm: pb::AlarmType::Nospace.into() };
        assert_eq!(client.maintenance.alarm(alarm).await.unwrap().into_inner().alarms.len(), 1);
    }
    ask(&cluster.members[0], &["off", "probe"]).json();
    assert_eq!(client.kv.delete_range(delete("\0", "\0")).await.unwrap().into_inner().deleted, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn below_level_2_such_a_plugin_is_refused_and_an_older_one_is_warned_of() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-feature-level=1"]).await;
    let refused = load(&cluster, 0, &probe(&cluster), &[]);
    assert!(refused.refusal().ends_with("then run `kuorum upgrade finalize`"), "{refused:?}");

    let config = json!({"protected": [{"prefix": "/a/", "refuse": ["delete"]}]}).to_string();
    let older = load(&cluster, 0, &golden_path("admission-guard"), &["--config-json", &config]);
    assert!(older.err.contains("protected[0] is never asked about `etcdctl del`"), "{older:?}");
    ask(&cluster.members[0], &["activate", "admission-guard"]).json();
    cluster.client(0).kv.delete_range(delete("/a/", "/a0")).await.unwrap();
}

/// Writers add keys through two members, while a third deletes the range as often as it can.
#[tokio::test]
#[ignore = "slow"]
async fn a_limit_on_deleted_keys_holds_under_writes_and_in_a_replay() {
    const KEYS_MAX: i64 = 6;
    const ROUNDS: usize = 40;
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let config = json!({"delete_keys_max": KEYS_MAX});
    enforce(&cluster, Path::new(GUARD), "admission-guard", &config, &[]);
    let recording = cluster.members[0].home().join("traffic");
    let recorder = Recorder::of(&cluster.members, &recording, &[]);
    let passed = Cell::new(0);
    let refused = Cell::new(0);
    for round in 0..ROUNDS {
        let start = format!("/{round}/");
        let end = format!("/{round}0");
        // In every other round the range stays within the limit, and its delete must pass.
        let keys = if round % 2 == 0 { KEYS_MAX } else { 4 * KEYS_MAX };
        let keys: Vec<String> = (0..keys).map(|key| format!("{start}{key}")).collect();
        let puts = keys.iter().enumerate().map(|(at, key)| put(&cluster, at % 2, key, "v"));
        let deleted = async {
            put(&cluster, 2, "/pause", "v").await.unwrap();
            match cluster.client(2).kv.delete_range(delete(&start, &end)).await {
                Ok(response) => {
                    assert!(response.get_ref().deleted <= KEYS_MAX, "round {round}: {response:?}");
                    passed.set(passed.get() + 1);
                }
                Err(status) => {
                    assert!(round % 2 == 1 && status.code() == Code::PermissionDenied, "round {round}: {status}");
                    refused.set(refused.get() + 1);
                }
            }
        };
        tokio::join!(futures::future::try_join_all(puts), deleted).0.unwrap();
    }
    assert!(passed.get() >= ROUNDS / 2 && refused.get() > 0, "{passed:?} {refused:?}");
    recorder.ended();

    let words = ["replay", recording.to_str().unwrap(), "--new", GUARD, "--output", "json", "--config-json"];
    assert_eq!(plugin(&[&words[..], &[&config.to_string()]].concat()).json()["differ"], 0);
    let without_limit = plugin(&[&words[..], &["{}"]].concat());
    assert_eq!(without_limit.out.lines().count(), refused.get() + 1, "{without_limit:?}");
}
