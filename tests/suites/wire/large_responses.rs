//! Responses that are built in memory. Unlike in etcd, they may take only a quarter of the client buffer.

use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_tests::kv;
use kuorum_tests::member::{LONG_REQUEST_TIMEOUT, Member};
use kuorum_tests::subject::Subject;
use tonic::Code;

#[tokio::test]
#[ignore = "slow"]
async fn a_response_over_its_bound_is_refused_before_it_takes_the_memory() {
    let buffer = format!("--max-client-buffer-bytes={}", 4_u64 << 30);
    let member = Member::started(&Subject::kuorum(), &[&buffer, LONG_REQUEST_TIMEOUT]).await;
    let mut client = member.client();
    for number in 0..10 {
        client.kv.put(kv::put(format!("big/{number}"), vec![number; 1 << 20])).await.unwrap();
    }
    // Each range reads 10 MiB.
    let read = |ranges: usize| kv::txn(vec![Request::RequestRange(kv::range("big/", "big0")); ranges]);

    let refused = client.kv.txn(read(110)).await.map(drop).unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    let peak_bytes = member.status_bytes("VmHWM:");
    assert!(peak_bytes < 400 << 20, "the refusal took {peak_bytes} bytes");

    // The lower bound of a writing transaction does not apply.
    assert_eq!(client.kv.txn(read(27)).await.unwrap().into_inner().responses.len(), 27);
}
