//! Clients that flood their watch streams or never read them. Others must get their events in time, and memory must
//! stay bounded.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::hang;
use kuorum_tests::kv;
use kuorum_tests::latency;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use pb::watch_request::RequestUnion;
use tonic::Streaming;

/// An event normally takes a millisecond. An event that takes longer was held up.
const IN_TIME: Duration = Duration::from_secs(2);
/// An event that takes longer will not come.
const COMES_WITHIN: Duration = Duration::from_secs(60);
/// The number of watches on one stream. Others wait for them if the member handles them one by one.
const WATCHES: usize = 20_000;
/// The number of requests on one stream. They have the same effect.
const REQUESTS: usize = 50_000;
/// The number of puts while clients do not read.
const PUTS: usize = 100;
/// The size of each value. It is far larger than a client takes before it has to read.
const VALUE_BYTES: usize = 100_000;
const CONNECTIONS: usize = 20;
const STREAMS_PER_CONNECTION: usize = 10;
/// How much a member may grow meanwhile. Its store grows by some 50 MB. A copy of each event for each of 200 streams
/// would take 4 GB.
const GROWTH_BYTES_MAX: u64 = 400 << 20;

fn create(key: String, range_end: &str, start_revision: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { start_revision, prev_kv: true, ..kv::watch(key, range_end.to_owned()) };
    kv::create_watch(create)
}

/// Opens a stream with one request and keeps it open.
async fn watch(client: &Client, request: pb::WatchRequest) -> Streaming<pb::WatchResponse> {
    let requests = stream::iter([request]).chain(stream::pending());
    client.watch.clone().watch(requests).await.expect("a watch is opened").into_inner()
}

async fn next(responses: &mut Streaming<pb::WatchResponse>, after: &str) -> pb::WatchResponse {
    let next = hang::timeout(COMES_WITHIN, responses.message()).await;
    let response = next.unwrap_or_else(|_| panic!("after {after}: no response within {} s", COMES_WITHIN.as_secs()));
    response.expect("the stream is whole").expect("the stream goes on")
}

async fn put(client: &Client, key: &str, value_bytes: usize) {
    client.put(key, &"v".repeat(value_bytes)).await.expect("a put is answered");
}

/// Sends all requests on one stream and reads the answers. Hangs up with the last request.
async fn flood(member: &Member, requests: Vec<pb::WatchRequest>) {
    let client = Client::new(&member.endpoint());
    let (all_sent, is_sent) = tokio::sync::oneshot::channel();
    let end = stream::once(async move {
        all_sent.send(()).expect("the test waits for it");
        std::future::pending().await
    });
    let requests = stream::iter(requests).chain(end);
    let mut responses = client.watch.clone().watch(requests).await.expect("a watch is opened").into_inner();
    let read = async { while let Ok(Some(_)) = responses.message().await {} };
    tokio::select! {
        sent = is_sent => sent.expect("the requests are sent in order"),
        () = read => panic!("the member ended the stream"),
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn floods_of_requests_on_a_watch_stream_hold_up_nobody() {
    let progress =
        || pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) };
    let cancel = |watch_id: usize| {
        let watch_id = i64::try_from(watch_id).unwrap();
        pb::WatchRequest { request_union: Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) }
    };
    let same = |_| create("same".to_owned(), "", 0);
    let range = |number: usize| create(format!("r{number}"), "s", 0);
    let of_old = |_| create("old".to_owned(), "", 1);
    let floods: [(&str, Vec<pb::WatchRequest>); 4] = [
        ("progress of many watches", (0..WATCHES).map(same).chain((0..REQUESTS).map(|_| progress())).collect()),
        ("ranges that come and go", (0..WATCHES).map(range).chain((0..WATCHES).map(cancel)).collect()),
        (
            "watches from the first revision",
            (0..WATCHES).map(of_old).chain((0..REQUESTS).map(|_| progress())).collect(),
        ),
        ("watches that are refused", (0..REQUESTS).map(|_| create("b".to_owned(), "a", 0)).collect()),
    ];
    let member = Member::started(&Subject::kuorum().with_low_priority(), &[]).await;
    let client = Client::new(&member.endpoint());
    let mut watched = watch(&client, create("watched".to_owned(), "", 0)).await;
    assert!(next(&mut watched, "nothing").await.created);
    for number in 0..1_000 {
        put(&client, &format!("history{number}"), 10).await;
    }
    for (name, requests) in floods {
        flood(&member, requests).await;

        let begun = now();
        put(&client, "watched", 10).await;
        assert_eq!(next(&mut watched, name).await.events.len(), 1);
        latency::check(&format!("an event after {name}"), now() - begun, IN_TIME);

        let begun = now();
        let mut new = watch(&client, create("watched".to_owned(), "", 0)).await;
        assert!(next(&mut new, name).await.created);
        latency::check(&format!("a new watch after {name}"), now() - begun, IN_TIME);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn watchers_that_never_read_cost_little_and_hold_up_nobody() {
    let member = Member::started(&Subject::kuorum().with_low_priority(), &[]).await;
    let client = Client::new(&member.endpoint());
    let mut read = watch(&client, create("w".to_owned(), "x", 0)).await;
    assert!(next(&mut read, "nothing").await.created);
    let mut unread = Vec::new();
    for _ in 0..CONNECTIONS {
        let client = Client::new(&member.endpoint());
        for _ in 0..STREAMS_PER_CONNECTION {
            unread.push(watch(&client, create("w".to_owned(), "x", 0)).await);
        }
    }
    let before = member.resident_bytes();
    for number in 0..PUTS {
        put(&client, &format!("w{}", number % 10), VALUE_BYTES).await;
        assert_eq!(next(&mut read, "a put").await.events.len(), 1);
    }
    let grown = member.resident_bytes().saturating_sub(before);
    assert!(grown < GROWTH_BYTES_MAX, "grown by {} MiB", grown >> 20);
    // A client that begins to read late has missed nothing. The other streams of its connection have filled their
    // shared window.
    let mut late = unread.pop().unwrap();
    drop(unread);
    let mut events = 0;
    while events < PUTS {
        events += next(&mut late, "a pause").await.events.len();
    }
    assert_eq!(events, PUTS);
}
