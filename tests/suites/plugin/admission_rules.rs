//! The included plugin `admission-rules`, in the real host. Its own tests run natively, without the host's limits.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::subject::Subject;
use serde_json::json;
use tonic::Code;

use crate::plugin::put;

#[tokio::test]
#[ignore = "slow"]
async fn rules_and_schemas_hold_and_no_value_breaks_the_plugin() {
    let config = json!({
        "rules": [
            {"name": "replicas", "prefix": "/apps/", "expression": "value.replicas <= 10"},
            {"name": "pairs", "prefix": "/pairs/", "expression": "value.all(a, value.all(b, a == b))"},
            {"name": "kept", "prefix": "/kept/", "operations": ["put"], "expression": "old_value == null || old_value.owner == value.owner"},
            {"name": "few", "expression": "deleted_keys <= 1"},
        ],
        "schemas": [{"prefix": "/apps/", "schema": {"properties": {"ports": {"items": {"maximum": 65535}}}}}],
    });
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    ask(&cluster.members[0], &["load", "builtin:admission-rules", "--config-json", &config.to_string()]).json();
    ask(&cluster.members[0], &["activate", "admission-rules"]).json();
    let refusal = async |key, value: String, expected| {
        let refused = put(&cluster, 0, key, value).await.unwrap_err();
        assert!(refused.code() == Code::InvalidArgument && refused.message().contains(expected), "{refused}");
    };
    refusal("/apps/a", json!({"replicas": 11}).to_string(), "value.replicas <= 10 must be true").await;
    refusal("/apps/a", json!({"ports": [1, 70_000]}).to_string(), "at /ports/1: must be <=65535").await;
    refusal("/apps/a", "[".repeat(10_000), "nested more than 100 deep").await;
    // Five traps in a row would quarantine the plugin.
    for _ in 0..6 {
        refusal("/pairs/a", json!(vec![0; 20_000]).to_string(), "too expensive to check").await;
    }
    put(&cluster, 0, "/apps/a", json!({"replicas": 10}).to_string()).await.unwrap();
    put(&cluster, 0, "/apps/b", json!({"notes": "n".repeat(1_500_000), "replicas": 1}).to_string()).await.unwrap();

    // The old value needs no grant, and may be larger than what `kv_read` reads otherwise.
    put(&cluster, 0, "/kept/a", json!({"owner": "ann", "notes": "n".repeat(1_200_000)}).to_string()).await.unwrap();
    let refused = put(&cluster, 0, "/kept/a", json!({"owner": "bob"}).to_string()).await.unwrap_err();
    assert!(refused.message().contains("rule \"kept\" refuses"), "{refused}");
    put(&cluster, 0, "/kept/a", json!({"owner": "ann"}).to_string()).await.unwrap();

    let all = pb::DeleteRangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let refused = cluster.client(0).kv.delete_range(all).await.unwrap_err();
    assert!(refused.message().contains("deleted_keys <= 1 must be true"), "{refused}");
}
