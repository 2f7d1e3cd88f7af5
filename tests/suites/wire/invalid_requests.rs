//! Requests that must be refused with the exact status. The member must still answer after each.

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::side::Side;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, kv, raw};
use pb::request_op::Request;
use prost::Message as _;
use tonic::Code;

/// The depth of nesting that breaks a decoder or a recursive check. prost stops at 100 levels, and Go's decoder at
/// 10,000.
const NESTED: usize = 1_000;
/// The deepest transaction that any member accepts, whatever its limit of operations.
const DEEPEST: usize = 1_024;

async fn lives(side: &mut Side, after: &str) {
    let answer = side.answer("put alive 1").await;
    assert!(answer.starts_with("put rev="), "after {after}: {answer}");
    assert!(side.member.is_running(), "after {after}: the member has ended");
}

#[tokio::test]
async fn refusals_have_their_status_and_the_member_lives() {
    let puts: Vec<String> = (0..129).map(|number| format!("put p{number} 1")).collect();
    let too_many = format!("txn then [{}]", puts.join("; "));
    let refusals = [
        ("put \"\" 1", "error InvalidArgument \"etcdserver: key is not provided\""),
        ("range \"\"", "error InvalidArgument \"etcdserver: key is not provided\""),
        ("delete \"\"", "error InvalidArgument \"etcdserver: key is not provided\""),
        ("put a z*1600000", "error InvalidArgument \"etcdserver: request is too large\""),
        ("range a..b sort=77/ascend", "error InvalidArgument \"etcdserver: invalid sort option\""),
        ("range a..b sort=key/-3", "error InvalidArgument \"etcdserver: invalid sort option\""),
        ("txn then [nothing]", "error InvalidArgument \"etcdserver: key not found\""),
        ("put a 1 lease=99", "error NotFound \"etcdserver: requested lease not found\""),
        ("revoke 99", "error NotFound \"etcdserver: requested lease not found\""),
        ("compact r9999", "error OutOfRange \"etcdserver: mvcc: required revision is a future revision\""),
        (too_many.as_str(), "error InvalidArgument \"etcdserver: too many operations in txn request\""),
    ];
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    for (request, refusal) in refusals {
        assert_eq!(side.answer(request).await, refusal, "{request}");
        lives(&mut side, request).await;
    }
    let message = side.answer("put a z*3000000").await;
    assert!(message.starts_with("error ResourceExhausted \"grpc: received message larger than max ("), "{message}");
    assert!(message.ends_with("vs. 2097152)\""), "{message}");
    lives(&mut side, "a message of 3 MB").await;
}

#[tokio::test]
async fn unknown_enum_values_are_survived() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    let mut requests = vec![
        "txn if [9:version a = 1]",
        "txn if [version a 9 1]",
        "watch S1 a filter=77",
        "alarm activate 9 own",
        "alarm deactivate 9 own",
        "downgrade 9 3.6.0",
    ];
    if !side.member.subject.is_etcd {
        // Case 18. This request kills etcd 3.7.3.
        requests.push("alarm 9 none 0");
    }
    for request in requests {
        let answer = side.answer(request).await;
        assert!(!answer.starts_with("no answer"), "{request}: {answer}");
        lives(&mut side, request).await;
    }
}

#[tokio::test]
async fn a_thousand_nested_txns_are_survived() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    let mut txn = pb::TxnRequest::default();
    for _ in 0..NESTED {
        txn = kv::txn([Request::RequestTxn(txn)]);
    }
    let answer = side.client.kv.clone().txn(txn).await;
    if let Err(status) = answer {
        let is_refusal = matches!(status.code(), Code::InvalidArgument | Code::Internal | Code::ResourceExhausted);
        assert!(is_refusal, "{status:?}");
    }
    lives(&mut side, "nested txns").await;
}

/// Makes a nested transaction with a put at every level, so that each level adds to the answer.
fn nested_puts(levels: usize) -> pb::TxnRequest {
    let mut txn = pb::TxnRequest::default();
    for level in 0..levels {
        let mut success = vec![kv::op(Request::RequestPut(kv::put(level.to_string(), "")))];
        if level > 0 {
            success.push(kv::op(Request::RequestTxn(txn)));
        }
        txn = pb::TxnRequest { success, ..pb::TxnRequest::default() };
    }
    txn
}

#[test]
#[ignore = "slow"]
fn the_deepest_txn_that_is_admitted_is_carried_out_and_replayed() {
    // Encoding recurses here as it does in the member, and a test's thread has only a small stack.
    let test = || {
        block_on(async {
            let mut side = Side::started(&Subject::kuorum(), &["--max-txn-ops=5000"]).await;
            // The call is raw, because this side's decoder stops at a hundred levels.
            let request = nested_puts(DEEPEST).encode_to_vec();
            raw::call(&side.client.channel, "/etcdserverpb.KV/Txn", request).await.unwrap();
            let written = format!("count={DEEPEST}");
            assert!(side.answer("range 0..a count_only").await.contains(&written));
            // The store is not durable yet, so the member must replay the log.
            side.restart().await;
            assert!(side.answer("range 0..a count_only").await.contains(&written));
        });
    };
    std::thread::Builder::new().stack_size(64 << 20).spawn(test).unwrap().join().unwrap();
}

#[tokio::test]
async fn a_body_that_is_no_message_is_refused() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    // The path is that of a put. The body has a field 1 that claims more bytes than there are.
    let answer = raw::call(&side.client.channel, "/etcdserverpb.KV/Put", &b"\x0a\xff\xff\x01x"[..]).await;
    let status = answer.expect_err("a broken message is refused");
    assert_eq!(status.code(), Code::Internal, "{status:?}");
    lives(&mut side, "a broken message").await;
}

#[tokio::test]
async fn an_unknown_method_is_unimplemented() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    for path in ["/etcdserverpb.KV/Frobnicate", "/no.such.Service/Put"] {
        let status = raw::call(&side.client.channel, path, Bytes::new()).await.expect_err("no such method");
        assert_eq!(status.code(), Code::Unimplemented, "{status:?}");
    }
    lives(&mut side, "unknown methods").await;
}
