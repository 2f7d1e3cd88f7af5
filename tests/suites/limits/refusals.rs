//! However early a limit refuses a call, the metrics, the audit log and `top` count it, and the log names the limit.

use std::io::Write as _;
use std::net::TcpStream;

use kuorum_tests::http1::Answer;
use kuorum_tests::http2::Wire;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{kuorum, metric_sum, metrics};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use prost::Message as _;

async fn audited_member() -> Member {
    let mut member = Member::new(&Subject::kuorum(), &["--audit-rules=call=KV"]);
    member.flags.push(format!("--audit-log={}", member.home().join("audit").display()));
    member.start_ready().await;
    member
}

/// Waits until this many puts have failed with this code, and checks that they are counted everywhere.
async fn assert_counted(member: &Member, count: u32, code: &str, limit: &str) {
    let code_label = format!(r#"grpc_code="{code}""#);
    let is_handled = |line: &str| {
        let is_of_put = line.starts_with("grpc_server_handled_total") && line.contains(r#"grpc_method="Put""#);
        is_of_put && line.contains(&code_label) && line.ends_with(&format!(" {count}"))
    };
    eventually!(metrics(member).lines().any(is_handled), "the metrics lack the failed puts");
    assert_eq!(metric_sum(member, &format!(r#"kuorum_limit_refusals_total{{limit="{limit}"}}"#)), f64::from(count));

    let audit = || std::fs::read_to_string(member.home().join("audit")).unwrap();
    eventually!(audit().matches(code).count() == count as usize, "{}", audit());
    let top = kuorum(&["top", "--output=json", "--endpoints", &member.endpoint()]).json();
    let put = top["methods"].as_array().unwrap().iter().find(|row| row["method"].as_str().unwrap().ends_with("Put"));
    assert_eq!(put.unwrap()["errors"][code], count, "{top}");
    member.wait_for_log(&format!(r#""limit":"{limit}""#));
}

#[tokio::test]
async fn a_request_that_is_refused_by_its_length_is_counted() {
    let member = audited_member().await;
    member.client().put("key", &"v".repeat(3 << 20)).await.unwrap_err();
    let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(5 << 20));
    let answer = Answer::ask(member.client_port, "POST", "/v3/kv/put", "", body.as_bytes()).text();
    assert!(answer.contains("larger than max"), "{answer}");
    assert_counted(&member, 2, "ResourceExhausted", "request-size").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stalled_sender_times_out_and_is_counted() {
    let member = audited_member().await;
    // The client never reads the credit for the rest of its message.
    let mut wire = Wire::new("member");
    wire.call("/etcdserverpb.KV/Put", &kv::put("key", vec![7; 1 << 20]).encode_to_vec(), true);
    let mut connection = TcpStream::connect(member.endpoint()).unwrap();
    connection.write_all(&wire.out).unwrap();
    assert_counted(&member, 1, "DeadlineExceeded", "stalled-sender").await;
    assert_eq!(metric_sum(&member, "kuorum_request_budget_bytes"), 0.0);
}
