//! Clients that connect to a TLS port and send nothing, another protocol, or too much.

use std::io::{ErrorKind, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, latency};
use tempfile::TempDir;

const SILENT: usize = 1_000;
const WATCHES: usize = 2_000;
/// A put that is blocked by stalled handshakes takes ten seconds.
const PUT_WITHIN: Duration = Duration::from_secs(8);
/// The start of a TLS handshake record that announces 512 bytes.
const HALF_A_GREETING: [u8; 11] = [0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03];

async fn secured_member() -> (Member, TempDir) {
    let home = tempfile::tempdir().unwrap();
    let mut member = Member::new(&Subject::kuorum(), &[]);
    member.secured = Some(Secured::by(&Authority::new(home.path(), "ca")));
    member.start_ready().await;
    (member, home)
}

async fn put(client: &mut Client) -> Duration {
    let begun: Instant = now();
    client.kv.put(kv::put("/k", "")).await.unwrap();
    now() - begun
}

#[tokio::test]
#[ignore = "slow"]
async fn silent_handshakes_hold_up_nobody() {
    let (member, _home) = secured_member().await;
    let mut standing = member.client();
    put(&mut standing).await;
    let silent: Vec<TcpStream> = (0..SILENT)
        .map(|number| {
            let mut stream = TcpStream::connect(member.endpoint()).unwrap();
            // Every second client starts a handshake and stalls.
            if number % 2 == 1 {
                stream.write_all(&HALF_A_GREETING).unwrap();
            }
            stream
        })
        .collect();
    let longest = put(&mut standing).await.max(put(&mut member.client()).await);
    latency::check("a put beside silent handshakes", longest, PUT_WITHIN);
    // Each connection is closed within the handshake timeout.
    let last = silent.into_iter().next_back().unwrap();
    last.set_read_timeout(Some(Duration::from_secs(90))).unwrap();
    let ended = kuorum_tests::socket::read(&last, &mut [0; 64]);
    let is_closed = ended.as_ref().map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |count| *count == 0);
    assert!(is_closed, "{ended:?}");
    put(&mut member.client()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn two_thousand_watches_on_one_connection_hold_up_nobody() {
    let (member, _home) = secured_member().await;
    let watcher = member.client();
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        let mut responses = watcher.open_watch(kv::watch("/k", "")).await;
        assert!(responses.message().await.unwrap().unwrap().created);
        watches.push(responses);
    }
    // They don't read yet.
    let mut other = member.client();
    for _ in 0..10 {
        let took = put(&mut other).await;
        latency::check("a put beside unread watches", took, PUT_WITHIN);
    }
    for watch in &mut watches {
        let mut events = 0;
        while events < 10 {
            events += watch.message().await.unwrap().unwrap().events.len();
        }
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn whoever_speaks_tls_to_a_plain_port_or_the_reverse_is_named_in_one_line() {
    let (secured, _home) = secured_member().await;
    let plain = Member::started(&Subject::kuorum(), &[]).await;
    for (member, url, words) in [
        (&secured, format!("http://{}", secured.endpoint()), "uses no TLS, but this URL begins with https://"),
        (&plain, format!("https://{}", plain.endpoint()), "uses TLS, but this URL begins with http://"),
    ] {
        // On a busy machine etcdctl may give up before it is refused.
        let deadline = HangDeadline::after(Duration::from_secs(60));
        while !member.log().contains(words) {
            assert!(!deadline.has_passed(), "no line: {}", member.log());
            let answer = etcdctl(&url, &["--dial-timeout=1s", "--command-timeout=1s", "get", "a"]);
            assert!(!answer.success, "{answer:?}");
        }
        let log = member.log();
        let line = log.lines().find(|line| line.contains(words)).expect("it is there");
        assert!(line.contains("rejected connection on client endpoint") && line.contains("127.0.0.1:"), "{line}");
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn pages_are_served_over_tls_in_both_versions_of_http() {
    let (member, _home) = secured_member().await;
    let Secured { authorities, client, .. } = member.secured.clone().unwrap();
    for version in ["--http1.1", "--http2"] {
        let page = std::process::Command::new("curl")
            .args(["--silent", "--show-error", version, "--cacert"])
            .arg(&authorities)
            .arg("--cert")
            .arg(&client.certificate)
            .arg("--key")
            .arg(&client.key)
            .arg(format!("{}/health", member.client_url()))
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&page.stdout), r#"{"health":"true","reason":""}"#, "{version} {page:?}");
    }
}
