//! Behaviour that clients of etcd 3.4 and 3.5 rely on.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, login};
use serde_json::{Value, json};

#[tokio::test]
async fn json_errors_have_the_old_fields_beside_the_new() {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    let setup = [login::add_user("root", "root"), login::grant_role("root", "root"), login::enable()];
    login::make_all(&member.client().channel, &setup, None).await;
    let refusal = |path, body: &str| {
        let answer = Answer::ask(member.client_port, "POST", path, "", body.as_bytes());
        assert_eq!(answer.status, 400, "{path}");
        serde_json::from_str::<Value>(&answer.text()).unwrap()
    };
    let text = "etcdserver: user name is empty";
    assert_eq!(refusal("/v3/cluster/member/list", "{}"), json!({ "code": 3, "message": text, "error": text }));
    let error = json!({ "code": 3, "message": text, "grpc_code": 3, "http_code": 400, "http_status": "Bad Request" });
    assert_eq!(refusal("/v3/lease/keepalive", r#"{"ID":1}"#), json!({ "error": error }));
    assert_eq!(refusal("/v3/watch", r#"{"create_request":5}"#)["code"], 3);
}

#[tokio::test]
async fn a_half_closed_watch_stream_outlasts_its_watchers_except_in_json() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let mut client = member.client();
    let revision = client.put("a", "").await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let create = kv::create_watch(pb::WatchCreateRequest { start_revision: 1, ..kv::watch("a", "") });
    let mut responses = client.watch.watch(tokio_stream::once(create)).await.unwrap().into_inner();
    while !responses.message().await.unwrap().unwrap().canceled {}

    let create = br#"{"create_request":{"key":"YQ==","start_revision":1}}"#;
    assert!(Answer::ask(member.client_port, "POST", "/v3/watch", "", create).text().contains("compact_revision"));
    let end = tokio::time::timeout(Duration::from_millis(200), responses.message()).await;
    assert!(end.is_err(), "{end:?}");
}
