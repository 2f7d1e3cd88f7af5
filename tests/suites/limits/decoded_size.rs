//! Requests that are far larger once they are decoded, or that leave a large buffer behind.

use futures::future::join_all;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::kuorum::v1;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http1::Answer;
use kuorum_tests::login::{Call, add_user, enable, grant_role, log_in, make_all, told};
use kuorum_tests::member::Member;
use kuorum_tests::process::{Process, peak_bytes};
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, raw};

/// Decoded at once, they would take over 1 GiB.
const REQUESTS: usize = 30;
const GROWTH_BYTES_MAX: u64 = 400 << 20;

/// 200,000 gets, within the default limits.
fn nested_txn() -> Call {
    let mut txn = kv::txn(vec![Request::RequestRange(kv::get("a")); 33]);
    for width in [33, 17, 11] {
        txn = kv::txn(vec![Request::RequestTxn(txn); width]);
    }
    Call::new("/etcdserverpb.KV/Txn", &txn)
}

fn load_with_empty_grants() -> Call {
    let outside = Some(v1::PluginOutside { http: vec![v1::PluginHttpGrant::default(); 500_000], files: Vec::new() });
    Call::new("/kuorum.v1.Plugins/Load", &v1::PluginLoadRequest { outside, ..Default::default() })
}

#[tokio::test]
#[ignore = "slow"]
async fn long_lists_take_bounded_memory_with_and_without_a_login() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &["--bcrypt-cost=4", "--election-timeout=5000"]).await;
    let follower = cluster.follower().await;
    let channel = cluster.client(follower).channel;
    let setup = [add_user("root", "root"), grant_role("root", "root"), add_user("ann", "hers"), enable()];
    make_all(&channel, &setup, None).await;
    let ann = log_in(&channel, "ann", "hers").await.unwrap();
    let peak = || peak_bytes(Process(cluster.members[follower].id()));
    let before = peak();
    let txn = nested_txn();
    for call in [&txn, &load_with_empty_grants()] {
        for (token, refusal) in [(None, "user name is empty"), (Some(ann.as_str()), "permission denied")] {
            let answers = join_all((0..REQUESTS).map(|_| told(&channel, call, token))).await;
            assert!(answers.iter().any(|answer| answer.ends_with(refusal)), "{answers:?}");
            assert!(peak() < before + GROWTH_BYTES_MAX, "{} took {} MiB", call.method, peak() >> 20);
        }
    }
    let root = log_in(&channel, "root", "root").await.unwrap();
    raw::call_as(&channel, txn.method, txn.message, Some(&root)).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn open_websockets_count_with_their_largest_message() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let create = r#"{"create_request":{"key":"YQ=="}}"#.to_owned() + &" ".repeat(3 << 20);
    let mut open = Vec::new();
    let refused = loop {
        let mut socket = Answer::websocket(member.client_port, "/v3/watch");
        socket.send(&create);
        if socket.receive().is_none() {
            break socket;
        }
        open.push(socket);
        assert!(open.len() * create.len() <= 128 << 20, "{} sockets are open", open.len());
    };
    assert_eq!(refused.close_code, Some(1011));
    member.client().put("b", &"v".repeat(1 << 20)).await.unwrap();
}
