//! Ordinary clients that send far more at once than the member can hold. They wait, and nothing fails.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use bytes::Bytes;
use futures::future::join_all;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::{self, HANG_TIMEOUT};
use kuorum_tests::http1::Answer;
use kuorum_tests::http2::Wire;
use kuorum_tests::member::{LONG_REQUEST_TIMEOUT, Member};
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::process::{Process, peak_bytes};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use tonic::Status;

/// The buffer of a member with 512 MiB of memory. Its request budget is 64 MiB.
const FLAGS: [&str; 2] = ["--max-client-buffer-bytes=134217728", LONG_REQUEST_TIMEOUT];

/// Starts all puts at once on the client's one connection, whose library sends a frame of each in turn.
async fn burst(client: &Client, puts: usize, value_bytes: usize) -> Vec<Status> {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let puts = (0..puts).map(|number| {
        let (mut kv, put) = (client.kv.clone(), kv::put(format!("burst/{number}"), value.clone()));
        tokio::spawn(async move { kv.put(put).await })
    });
    join_all(puts).await.into_iter().filter_map(|put| put.unwrap().err()).collect()
}

fn assert_none(refused: &[Status]) {
    assert!(refused.is_empty(), "{} puts were refused: {}", refused.len(), refused[0]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_burst_on_one_connection_waits_within_the_budget_and_fails_no_other_write() {
    let member = Member::started(&Subject::kuorum(), &FLAGS).await;
    let (client, other) = (member.client(), member.client());
    for (puts, value_bytes) in [(500, 1_000_000), (6_000, 50 << 10)] {
        let others = async {
            loop {
                other.put("other", &"v".repeat(500_000)).await.unwrap();
            }
        };
        tokio::select! {
            refused = burst(&client, puts, value_bytes) => assert_none(&refused),
            () = others => {}
        }
        assert_eq!(client.count(kv::range("burst/", "burst0")).await, i64::try_from(puts).unwrap());
    }
    let peak = peak_bytes(Process(member.id()));
    assert!(peak < 400 << 20, "{} MiB", peak >> 20);
    assert_eq!(metric_sum(&member, "kuorum_limit_refusals_total"), 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn bursts_of_several_connections_and_of_the_gateway_take_turns() {
    let member = Member::started(&Subject::kuorum(), &FLAGS).await;
    let port = member.client_port;
    let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_900_000));
    let json_puts = (0..80).map(|_| {
        let body = body.clone();
        tokio::task::spawn_blocking(move || Answer::ask(port, "POST", "/v3/kv/put", "", body.as_bytes()).text())
    });
    let clients = Vec::from_iter((0..8).map(|_| member.client()));
    let bursts = join_all(clients.iter().map(|client| burst(client, 60, 1_000_000)));
    let (answers, refused) = tokio::join!(join_all(json_puts), bursts);
    assert_none(&refused.concat());
    for answer in answers.into_iter().map(Result::unwrap) {
        assert!(answer.contains("revision"), "{answer}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_burst_of_small_puts_waits_too() {
    // The limit on calls is 32,768 with this buffer, and a follower forwards 16,384 proposals at a time.
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &FLAGS).await;
    let follower = cluster.follower().await;
    let client = cluster.client(follower);
    // The client knows the member's settings after its first call.
    client.put("key", "value").await.unwrap();
    assert_none(&burst(&client, 50_000, 100).await);
}

#[tokio::test]
#[ignore = "slow"]
async fn open_watches_do_not_keep_a_client_from_starting_another_call() {
    // With this buffer, a connection is told to keep to 5,904 calls at first.
    let member = Member::started(&Subject::kuorum(), &["--max-client-buffer-bytes=32000000"]).await;
    let client = member.client();
    let mut watches = Vec::new();
    for _ in 0..7_000 {
        let watch = hang::timeout(HANG_TIMEOUT, client.open_watch(kv::watch("quiet", ""))).await;
        watches.push(watch.expect("the limit on streams grows"));
    }
}

#[tokio::test]
async fn a_request_that_waits_when_the_member_stops_may_be_repeated() {
    // RST_STREAM for stream 11, with the code REFUSED_STREAM.
    const REFUSED: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 11, 0, 0, 0, 7];
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    // Five requests of 2 MB use up the connection's share. Only their beginnings are sent.
    let mut wire = Wire::new("member");
    for _ in 0..6 {
        wire.begin_message("/etcdserverpb.KV/Put", 2_000_000);
    }
    let mut connection = TcpStream::connect(member.endpoint()).unwrap();
    connection.write_all(&wire.out).unwrap();
    eventually!(metric_sum(&member, "kuorum_request_budget_waiting") == 1.0, "no request waits");
    member.stop();
    let mut answer = Vec::new();
    connection.read_to_end(&mut answer).unwrap();
    assert!(answer.windows(REFUSED.len()).any(|frame| frame == REFUSED), "{answer:?}");
}
