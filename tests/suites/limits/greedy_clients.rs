//! Clients that ask for far more than they send, do not read their answers, or do not end their requests. The member's
//! memory must stay bounded, and others must hardly notice.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::hang::{self, HangDeadline};
use kuorum_tests::member::{LONG_REQUEST_TIMEOUT, Member};
use kuorum_tests::process::{self, Process};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv, latency, raw};
use prost::Message as _;
use tonic::transport::Endpoint;
use tonic::{Code, Streaming};

const RANGE: &str = "/etcdserverpb.KV/Range";
/// The memory of an idle member. It takes some 60 MB, and full caches take 128 MB more.
const IDLE_BYTES: u64 = 250 << 20;
/// A put that takes longer was held up.
const PUT_WITHIN: Duration = Duration::from_secs(2);

const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// The longest wait for an answer while others are slow. It takes a few seconds.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// The end of a put in JSON, behind its value.
const END: &str = "\"}";

/// A range over everything below `big/`.
fn all() -> pb::RangeRequest {
    kv::range("big/", "big0")
}

/// Puts `values` values of `bytes` bytes below `big/`.
async fn fill(client: &Client, values: usize, bytes: usize) {
    for number in 0..values {
        // The values are random, so none share memory and none compress.
        let value = Random::new(number as u64 + 1).bytes(bytes);
        client.kv.clone().put(kv::put(format!("big/{number:04}"), value)).await.unwrap();
    }
}

/// Asks for a range on a connection of its own. The connection takes only the start of the answer.
async fn ask(member: &Member, request: &pb::RangeRequest) -> Streaming<Bytes> {
    ask_for(member, RANGE, request.encode_to_vec()).await
}

async fn ask_for(member: &Member, method: &'static str, message: Vec<u8>) -> Streaming<Bytes> {
    let endpoint = Endpoint::from_shared(member.client_url()).unwrap().initial_stream_window_size(65_535);
    let channel = endpoint.connect().await.unwrap();
    raw::ask(&channel, method, message).await.unwrap()
}

/// Puts small values until `others` is done. Returns the longest time that a put took, too.
async fn put_beside<T>(client: &Client, others: impl Future<Output = T>) -> (T, Duration) {
    let mut kv = client.kv.clone();
    let mut others = std::pin::pin!(others);
    let mut longest = Duration::ZERO;
    loop {
        let put = kv::put("small", "1");
        let begun = now();
        let done = tokio::select! {
            biased;
            done = &mut others => Some(done),
            put = kv.put(put) => {
                put.unwrap();
                None
            }
        };
        longest = longest.max(now() - begun);
        if let Some(done) = done {
            return (done, longest);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn values_that_compress_well_take_no_more_memory_than_others() {
    const VALUE_BYTES: usize = 50_000;
    const ROUNDS: usize = 700;
    const AT_ONCE: usize = 10;
    let member = Member::started(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT]).await;
    let client = Client::new(&member.endpoint());
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let mut peak_bytes = 0;
    for _ in 0..ROUNDS {
        let puts = (0..AT_ONCE).map(|number| {
            let key = format!("key-{number}-with-a-name-of-usual-length").into();
            let value = value.clone();
            let mut kv = client.kv.clone();
            async move { kv.put(pb::PutRequest { key, value, ..pb::PutRequest::default() }).await.unwrap() }
        });
        join_all(puts).await;
        peak_bytes = peak_bytes.max(member.resident_bytes());
    }
    assert!(peak_bytes < 2 * IDLE_BYTES, "the member took {} MiB", peak_bytes >> 20);
}

#[tokio::test]
#[ignore = "slow"]
async fn answers_that_nobody_reads_take_next_to_no_memory() {
    const VALUES: usize = 60;
    const CLIENTS: usize = 60;
    let mut member = Member::started(&Subject::kuorum().with_low_priority(), &[LONG_REQUEST_TIMEOUT]).await;
    let client = member.ready().await;
    fill(&client, VALUES, 1 << 20).await;
    // All answers together would take 3.6 GB.
    let request = all();
    let asked = join_all((0..CLIENTS).map(|_| ask(&member, &request)));
    let (unread, longest) = put_beside(&client, asked).await;
    latency::check("a put beside unread answers", longest, PUT_WITHIN);
    let peak = process::peak_bytes(Process(member.id()));
    assert!(peak < IDLE_BYTES + (200 << 20), "{} MiB", peak >> 20);

    // A client that reads gets the whole answer, as of one revision, though keys change meanwhile.
    let mut answer = ask(&member, &request).await;
    fill(&client, 2, 10).await;
    let answer = pb::RangeResponse::decode(answer.message().await.unwrap().unwrap()).unwrap();
    assert_eq!((answer.kvs.len(), answer.count, answer.more), (VALUES, 60, false));
    assert!(answer.kvs.iter().all(|kv| kv.value.len() == 1 << 20));
    let revision = answer.header.unwrap().revision;
    assert!(answer.kvs.iter().all(|kv| kv.mod_revision <= revision));
    let limited = ask(&member, &pb::RangeRequest { limit: 20, revision, ..request }).await.message().await;
    let limited = pb::RangeResponse::decode(limited.unwrap().unwrap()).unwrap();
    assert_eq!((&limited.kvs[..], limited.count, limited.more), (&answer.kvs[..20], 60, true));
    drop(unread);
}

#[tokio::test]
#[ignore = "slow"]
async fn large_answers_wait_for_buffer_space_and_small_ones_do_not() {
    // The buffer has space for four of the answers. The short timeouts make the wait short.
    let flags = ["--max-client-buffer-bytes=32000000", "--heartbeat-interval=10", "--election-timeout=100"];
    let mut member = Member::started(&Subject::kuorum().with_low_priority(), &flags).await;
    let client = member.ready().await;
    fill(&client, 60, 100_000).await;
    let request = all();
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(ask(&member, &request).await);
    }
    let mut kv = client.kv.clone();
    let (answer, longest) = put_beside(&client, kv.range(request.clone())).await;
    let refused = answer.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, "etcdserver: too many requests"));
    latency::check("a put beside a range that waits for the buffer", longest, PUT_WITHIN);
    // A closed connection frees its share of the buffer.
    let (answer, ()) = tokio::join!(kv.range(request), async { drop(unread) });
    assert_eq!(answer.unwrap().into_inner().kvs.len(), 60);
}

#[tokio::test]
#[ignore = "slow"]
async fn reads_of_large_values_hold_up_nobody() {
    const READS: usize = 80;
    let mut member = Member::started(&Subject::kuorum().with_low_priority(), &[LONG_REQUEST_TIMEOUT]).await;
    fill(&member.ready().await, 60, 1 << 20).await;
    // Each read scans 60 MB and returns next to nothing.
    let by_value = pb::RangeRequest {
        sort_target: pb::range_request::SortTarget::Value.into(),
        sort_order: pb::range_request::SortOrder::Descend.into(),
        limit: 1,
        keys_only: true,
        ..all()
    };
    let greedy = Client::new(&member.endpoint());
    // The member gives new connections to its threads in turn, so these clients reach all of them.
    let others: Vec<Client> = (0..4).map(|_| Client::new(&member.endpoint())).collect();
    let reads = join_all((0..READS).map(|_| {
        let mut kv = greedy.kv.clone();
        let by_value = by_value.clone();
        async move { kv.range(by_value).await.unwrap().into_inner().kvs.len() }
    }));
    let reads = async { (reads.await, Duration::ZERO) }.boxed_local();
    let reads = others.iter().fold(reads, |reads, other| {
        async move {
            let ((read, before), longest) = put_beside(other, reads).await;
            (read, longest.max(before))
        }
        .boxed_local()
    });
    let (read, longest) = reads.await;
    assert_eq!(read, [1; READS]);
    latency::check("a put beside reads of large values", longest, PUT_WITHIN);
}

/// Whether the member has neither answered nor closed a connection.
fn stands(connection: &TcpStream) -> bool {
    connection.set_nonblocking(true).unwrap();
    connection.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[tokio::test]
#[ignore = "slow"]
async fn large_writes_of_many_clients_are_all_taken() {
    // Together they exceed the limit on writes in flight.
    const WRITES: usize = 100;
    const VALUE_BYTES: usize = 1_400_000;
    let mut member = Member::started(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT]).await;
    let client = member.ready().await;
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let writes = join_all((0..WRITES).map(|number| {
        let mut kv = Client::new(&member.endpoint()).kv;
        let key = format!("large/{number}").into();
        let value = value.clone();
        async move { kv.put(pb::PutRequest { key, value, ..pb::PutRequest::default() }).await.map(drop) }
    }));
    let (written, _) = put_beside(&client, writes).await;
    let refused: Vec<_> = written.into_iter().filter_map(Result::err).collect();
    assert!(refused.is_empty(), "{} writes were refused: {}", refused.len(), refused[0]);
}

#[tokio::test]
async fn half_a_greeting_on_the_peer_port_costs_nothing_and_ends() {
    let member = Member::started(&Subject::kuorum(), &["--log-level=error"]).await;
    let begin = || {
        let mut connection = TcpStream::connect(("127.0.0.1", member.peer_port)).unwrap();
        connection.write_all(b"kuo").unwrap();
        connection
    };
    let processes = [Process(member.id())];
    // Accepting the connections costs CPU, which may last into the first seconds. A cost per open connection shows in every
    // second. A second counts only if some are still open at its end, because the member closes stalled ones.
    let mut half = Vec::new();
    let deadline = HangDeadline::after(ANSWER_WITHIN / 2);
    loop {
        if !half.iter().any(stands) {
            half = (0..900).map(|_| begin()).collect();
        }
        let begun = process::Mark::new(&processes);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let taken = begun.taken(&processes);
        if taken.cpu < Duration::from_millis(100) && half.iter().any(stands) {
            break;
        }
        assert!(!deadline.has_passed(), "the member never becomes idle; its last second took {taken:?}");
    }
    // There are more connections than slots. The oldest are evicted, so the member can still serve an HTTP endpoint.
    half.clear();
    half.extend((0..1_000).map(|_| begin()));
    let begun = now();
    let mut connection = TcpStream::connect(("127.0.0.1", member.peer_port)).unwrap();
    connection.set_read_timeout(Some(ANSWER_WITHIN)).unwrap();
    connection.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    assert_eq!(status(&mut connection), "200");
    latency::check("a request beside stalled connections", now() - begun, PUT_WITHIN);
}

#[tokio::test]
async fn idle_connections_keep_out_neither_clients_nor_members() {
    const FILES: &str = "--nofile=400:400";
    let mut member = Member::new(&Subject::kuorum(), &[]);
    member.wrapper = ["prlimit", FILES].map(Into::into).into();
    member.start_ready().await;
    let idle: Vec<_> = (0..700).map_while(|_| std::net::TcpStream::connect(member.endpoint()).ok()).collect();
    assert!(idle.len() > 400, "only {} connections were taken", idle.len());
    // Idle connections keep their slots for two minutes, unless they are evicted.
    let deadline = HangDeadline::after(ANSWER_WITHIN);
    Client::new(&member.endpoint()).kv.put(kv::put("a", "1")).await.unwrap();
    for port in [member.client_port, member.peer_port] {
        let connection = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let version = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n";
        let (mut read, mut write) = connection.into_split();
        tokio::io::AsyncWriteExt::write_all(&mut write, version).await.unwrap();
        let mut head = [0; 12];
        let answer = tokio::io::AsyncReadExt::read_exact(&mut read, &mut head);
        hang::timeout(ANSWER_WITHIN, answer).await.expect("there is a place").unwrap();
        assert_eq!(&head, b"HTTP/1.1 200");
    }
    assert!(!deadline.has_passed());
    drop(idle);
}

#[tokio::test]
#[ignore = "slow"]
async fn snapshots_that_are_hardly_read_are_evicted_for_others() {
    const VALUES: usize = 8;
    // The limit on requests in progress.
    const SLOW: usize = 4;
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let client = member.ready().await;
    fill(&client, VALUES, 1 << 20).await;
    let mut slow = Vec::new();
    for _ in 0..SLOW {
        let mut snapshot = ask_for(&member, SNAPSHOT, Vec::new()).await;
        snapshot.message().await.unwrap();
        slow.push(snapshot);
    }
    let read_whole = async {
        let mut snapshot = raw::ask(&client.channel, SNAPSHOT, Vec::new()).await?;
        let mut bytes = 0;
        while let Some(piece) = snapshot.message().await? {
            bytes += piece.len();
        }
        Ok::<_, tonic::Status>(bytes)
    };
    let bytes = hang::timeout(ANSWER_WITHIN, read_whole).await.expect("a place becomes free").unwrap();
    assert!(bytes > VALUES << 20, "{bytes}");
    // One of the slow clients lost its slot, and is told why. The others continue.
    let mut ends = Vec::new();
    for mut snapshot in slow {
        ends.push(loop {
            match snapshot.message().await {
                Ok(Some(_)) => {}
                Ok(None) => break Code::Ok,
                Err(status) => break status.code(),
            }
        });
    }
    assert_eq!(ends.iter().filter(|code| **code == Code::ResourceExhausted).count(), 1, "{ends:?}");
    assert_eq!(ends.iter().filter(|code| **code == Code::Ok).count(), SLOW - 1, "{ends:?}");
}

/// Begins a put over the gateway, up to its value in Base64.
fn begin_put(member: &Member, value_bytes: usize) -> TcpStream {
    const BEGIN: &str = r#"{"key":"YQ==","value":""#;
    let mut connection = TcpStream::connect(member.endpoint()).unwrap();
    connection.set_read_timeout(Some(ANSWER_WITHIN)).unwrap();
    let bytes = BEGIN.len() + value_bytes + END.len();
    let head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {bytes}\r\n\r\n{BEGIN}");
    connection.write_all(head.as_bytes()).unwrap();
    connection
}

/// The status of the answer.
fn status(connection: &mut TcpStream) -> String {
    let mut head = [0; 12];
    connection.read_exact(&mut head).unwrap();
    String::from_utf8_lossy(&head[9..]).into_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn requests_that_do_not_end_are_evicted_for_slow_ones() {
    const FLAGS: [&str; 1] = ["--max-client-buffer-bytes=64000000"];
    // With these flags 42 of the requests are received at a time. They make way for those that wait.
    const REQUESTS: usize = 50;
    const ENDED: usize = 16;
    let member = Member::started(&Subject::kuorum(), &FLAGS).await;
    let piece = vec![b'A'; 100_000];
    let most = vec![b'A'; 2_400_000];
    let hold_back = || {
        let mut connection = begin_put(&member, most.len() + 4);
        connection.write_all(&most).unwrap();
        connection.set_nonblocking(true).unwrap();
        connection
    };
    let mut stuck: Vec<TcpStream> = (0..REQUESTS).map(|_| hold_back()).collect();
    let is_answered = |connection: &&TcpStream| connection.peek(&mut [0]).is_ok_and(|bytes| bytes > 0);
    eventually!(
        stuck.iter().filter(is_answered).count() >= ENDED,
        "{} ended",
        stuck.iter().filter(is_answered).count()
    );
    let mut slow = begin_put(&member, 4 * piece.len());
    for _ in 0..4 {
        slow.write_all(&piece).unwrap();
        stuck.push(hold_back());
    }
    slow.write_all(END.as_bytes()).unwrap();
    assert_eq!(status(&mut slow), "200");
    let mut ended = stuck.into_iter().find(|connection| is_answered(&connection)).expect("some are answered");
    assert_eq!(status(&mut ended), "429");
}
