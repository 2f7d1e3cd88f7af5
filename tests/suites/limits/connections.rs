//! Connections to the client port that carry junk, stay idle, or come in a burst.

use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use kuorum_tests::http1::Answer;
use kuorum_tests::http2::Wire;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::process::{Process, peak_bytes};
use kuorum_tests::random::Random;
use kuorum_tests::side::Side;
use kuorum_tests::subject::Subject;
use kuorum_tests::{hang, kv};

const IDLE_CONNECTIONS: usize = 1_000;
/// How long to wait for an answer to junk. No answer is fine too.
const JUNK_WAIT: Duration = Duration::from_millis(300);
/// A request that has to be answered, and is not within this time, never will be.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
const SEED: u64 = 20_260_801;

fn connect(side: &Side) -> TcpStream {
    let stream = TcpStream::connect(side.member.endpoint()).expect("the port takes connections");
    stream.set_write_timeout(Some(ANSWER_WITHIN)).expect("a timeout can be set");
    stream
}

/// Sends bytes and reads the answer, if there is one. The member may close the connection at any moment.
fn send(side: &Side, bytes: &[u8]) -> Vec<u8> {
    send_and_wait(side, bytes, JUNK_WAIT)
}

fn send_and_wait(side: &Side, bytes: &[u8], wait: Duration) -> Vec<u8> {
    let mut stream = connect(side);
    stream.set_read_timeout(Some(wait)).expect("a timeout can be set");
    let mut answer = Vec::new();
    if stream.write_all(bytes).is_ok() {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = kuorum_tests::socket::read(&stream, &mut buffer) {
            answer.extend_from_slice(&buffer[..count]);
            if answer.len() > 1 << 20 {
                break;
            }
        }
    }
    answer
}

async fn lives(side: &mut Side, after: &str) {
    let answer = side.answer("put alive 1").await;
    assert!(answer.starts_with("put rev="), "after {after}: {answer}");
}

#[tokio::test]
async fn garbage_on_the_client_port_is_survived() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    let mut random = Random::new(SEED);
    for length in [1_usize, 3, 24, 100, 1_000, 65_536] {
        let garbage: Vec<u8> = (0..length).map(|_| (random.number() & 0xff) as u8).collect();
        send(&side, &garbage);
    }
    // An HTTP/2 preface with nonsense in place of frames, then one with frames that claim the longest length.
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    send(&side, &[preface.as_slice(), &[0xff; 200]].concat());
    send(&side, &[preface.as_slice(), &[0xff, 0xff, 0xff, 0x01, 0x05, 0, 0, 0, 1]].concat());
    // A TLS hello on a port without TLS.
    send(&side, &[0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03]);
    lives(&mut side, "garbage").await;
}

#[tokio::test]
async fn http_1_junk_is_answered_with_an_error() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    let status = |request: &str| {
        let request = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let answer = send_and_wait(&side, request.as_bytes(), ANSWER_WITHIN);
        String::from_utf8_lossy(&answer).lines().next().unwrap_or_default().to_owned()
    };
    let missing = status("GET /no/such/page");
    assert!(missing.contains(" 404"), "{missing}");
    let refused = status("DELETE /health");
    assert!(refused.contains(" 405"), "{refused}");
    let healthy = status("GET /health");
    assert!(healthy.contains(" 200"), "{healthy}");
    for junk in [
        b"GET /health HTTP/9.9\r\n\r\n".as_slice(),
        b"NONSENSE\r\n\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: -5\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 7\r\nConnection: close\r\n\r\nnotjson",
    ] {
        send(&side, junk);
    }
    let long_header = format!("GET /health HTTP/1.1\r\nX: {}\r\n\r\n", "y".repeat(2 << 20));
    send(&side, long_header.as_bytes());
    lives(&mut side, "HTTP/1 junk").await;
}

#[tokio::test]
async fn a_thousand_idle_connections_are_held() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    let idle: Vec<TcpStream> = (0..IDLE_CONNECTIONS).map(|_| connect(&side)).collect();
    lives(&mut side, "idle connections were opened").await;
    drop(idle);
    lives(&mut side, "idle connections were closed").await;
}

#[tokio::test]
async fn leaked_connections_are_closed_for_new_ones_and_those_with_a_call_are_not() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    member.wrapper = ["prlimit", "--nofile=400:400"].map(Into::into).into();
    let watcher = member.start_ready().await;
    let mut watch = watcher.open_watch(kv::watch("watched", "")).await;
    assert!(watch.message().await.unwrap().unwrap().created);
    let mut websocket = Answer::websocket(member.client_port, "/v3/watch");
    websocket.send(r#"{"create_request":{"key":"d2F0Y2hlZA=="}}"#);
    websocket.receive().unwrap();

    let mut leaked = Vec::new();
    for _ in 0..400 {
        let client = member.client();
        hang::timeout(ANSWER_WITHIN, client.put("key", "value")).await.expect("a slot becomes free").unwrap();
        leaked.push(client);
    }
    member.wait_for_log("all connection slots for clients are taken");
    assert!(metric_sum(&member, "kuorum_client_connections_evicted_total") > 0.0);
    // The first was evicted, and its library connects again.
    leaked[0].put("watched", "value").await.unwrap();
    assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);
    assert!(websocket.receive().unwrap().contains("events"));
}

/// Makes 200 connections with 200 calls each while the member is stopped. `end` ends each one. Returns once they are served.
async fn burst<T>(side: &mut Side, end: impl Fn(TcpStream) -> T) {
    let mut wire = Wire::new("member");
    let mut ended = Vec::new();
    for _ in 0..200 {
        wire.call("/etcdserverpb.Watch/Watch", &[], false);
    }
    side.member.signal("STOP");
    for _ in 0..200 {
        let mut stream = connect(side);
        stream.write_all(&wire.out).unwrap();
        ended.push(end(stream));
    }
    side.member.signal("CONT");
    // A new connection is behind the burst.
    side.member.client().kv.put(kv::put("after", "")).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_burst_of_connections_takes_little_memory_and_closed_ones_start_no_calls() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    lives(&mut side, "the start").await;
    let calls = |side: &Side| metric_sum(&side.member, "grpc_server_started_total");
    let process = Process(side.member.id());
    let before = peak_bytes(process);
    burst(&mut side, drop).await;
    // The reset of a connection may come late.
    assert!(calls(&side) < 10_000.0, "{} calls", calls(&side));
    burst(&mut side, |stream| (stream.shutdown(Shutdown::Write), stream)).await;
    assert!(calls(&side) > 10_000.0, "{} calls", calls(&side));
    let grown_mib = (peak_bytes(process) - before) >> 20;
    let workers = kuorum_tests::process::cores() as u64;
    assert!(grown_mib < 30 + 5 * workers, "{grown_mib} MiB");
}
