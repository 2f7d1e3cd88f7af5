//! The HTTP endpoints for probes and other members, compared with etcd's.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;

/// The least number of digits in an id. Versions, codes and lengths have fewer.
const ID_DIGITS_MIN: usize = 12;
/// Parts of etcd's metrics that Kuorum has nothing to count for.
const NOT_IN_KUORUM: &[&str] = &[
    // The language that etcd is written in, and its library for metrics.
    "go_",
    "promhttp_",
    // Its engine and its index.
    "etcd_debugging_disk_backend_commit_",
    "etcd_debugging_mvcc_index_compaction_",
    "etcd_mvcc_db_open_read_transactions",
    // The files of its snapshots. Kuorum has none.
    "etcd_debugging_snap_",
    "etcd_snap_",
    // The interface of etcd 2.
    "etcd_debugging_store_",
    // etcd's gRPC proxy, which is another subcommand of its binary.
    "etcd_grpc_proxy_",
    // The steps in which it sends events.
    "etcd_debugging_mvcc_pending_events_",
    "etcd_debugging_server_watch_send_loop_",
    // Here a new cluster has its version from the start.
    "\"ClusterVersionSet\"",
    // Switches for others. And one that is on in Kuorum, so it has another stage.
    "\"AllAlpha\"",
    "\"AllBeta\"",
    "\"CompactHashCheck\"",
    // The same bounds, written otherwise.
    "etcd_debugging_lease_ttl_total_bucket",
];

/// The parts of an HTTP response that must be the same: the status line, the meaningful headers and the body.
fn page(member: &Member, port: u16, request: &str) -> String {
    page_for(member, port, request, "")
}

/// Requests an HTTP endpoint with a body, see [`page`].
fn page_for(member: &Member, port: u16, request: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the port takes connections");
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    write!(stream, "{request} HTTP/1.1\r\nHost: localhost\r\n{length}\r\n{body}").unwrap();
    let (head, body) = read(&mut BufReader::new(stream));
    let mut headers: Vec<String> = head.lines().skip(1).map(str::to_lowercase).collect();
    headers.retain(|header| {
        let name = header.split(':').next().unwrap_or_default();
        ["content-type", "allow", "x-content-type-options", "x-etcd-cluster-id"].contains(&name)
    });
    headers.sort();
    let status = head.lines().next().unwrap_or_default();
    // etcd lists its checks in the order of a Go map.
    let mut body: Vec<&str> = body.lines().collect();
    body.sort_unstable();
    let text = format!("{status}\n{}\n\n{}", headers.join("\n"), body.join("\n"));
    let text = text.replace(&format!(":{}", member.client_port), ":CLIENT");
    without_ids(&text.replace(&format!(":{}", member.peer_port), ":PEER"))
}

/// Reads head and body by the announced length, because etcd takes five seconds to close a connection on its peer
/// port.
fn read(stream: &mut impl BufRead) -> (String, String) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).expect("a head is text"), 0, "no whole head: {head:?}");
    }
    let lower = head.to_lowercase();
    let length = lower.lines().find_map(|line| line.strip_prefix("content-length: ")).expect("an answer has a length");
    let mut body = vec![0; length.parse().expect("a length is a number")];
    stream.read_exact(&mut body).expect("a body is as long as its head says");
    (head.trim_end().to_owned(), String::from_utf8(body).expect("a body is text"))
}

/// Hides numbers as long as an id, decimal or hexadecimal. They differ between members.
fn without_ids(text: &str) -> String {
    let mut out = String::new();
    let mut digits = String::new();
    for letter in text.chars().chain(['\n']) {
        if letter.is_ascii_hexdigit() {
            digits.push(letter);
            continue;
        }
        let is_id = digits.len() >= ID_DIGITS_MIN;
        out.push_str(if is_id { "ID" } else { &digits });
        out.push(letter);
        digits.clear();
    }
    out
}

#[test]
fn ids_alone_are_hidden() {
    assert_eq!(without_ids(r#"{"id":5485004264193368478,"v":"3.7.0"}"#), "{\"id\":ID,\"v\":\"3.7.0\"}\n");
    assert_ne!(without_ids("HTTP/1.1 200"), without_ids("HTTP/1.1 404"));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn pages_are_those_of_etcd() {
    let client = ["/health", "/livez", "/readyz", "/readyz?verbose", "/livez/serializable_read", "/version", "/foo"];
    let peer = ["/members", "/version", "/health", "/metrics", "/foo"];
    let kuorum = Member::started(&Subject::kuorum(), &[]).await;
    let etcd = Member::started(&Subject::etcd(), &[]).await;
    for member in [&kuorum, &etcd] {
        member.client().await_storage_version("3.7.0").await;
    }
    for method in ["GET", "POST"] {
        for path in client {
            let request = format!("{method} {path}");
            let of = |member: &Member| page(member, member.client_port, &request);
            assert_eq!(of(&kuorum), of(&etcd), "{request} on a client URL");
        }
        for path in peer {
            let request = format!("{method} {path}");
            let of = |member: &Member| page(member, member.peer_port, &request);
            assert_eq!(of(&kuorum), of(&etcd), "{request} on a peer URL");
        }
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_hashes_that_members_ask_for_are_those_of_etcd() {
    let sides = [Member::started(&Subject::kuorum(), &[]).await, Member::started(&Subject::etcd(), &[]).await];
    for member in &sides {
        for arguments in [&["put", "a", "1"][..], &["put", "a", "2"], &["put", "b", "3"], &["compaction", "3"]] {
            assert!(etcdctl(&member.endpoint(), arguments).success);
        }
    }
    for body in [r#"{"revision":0}"#, r#"{"revision":4}"#, r#"{"revision":2}"#, r#"{"revision":9}"#, "{}", "x"] {
        for method in ["GET", "POST"] {
            let of = |member: &Member| page_for(member, member.peer_port, &format!("{method} /members/hashkv"), body);
            assert_eq!(of(&sides[0]), of(&sides[1]), "{method} {body}");
        }
    }
}

/// The types and the series of a member's metrics, without their values. Labels stay in their order.
fn series(member: &Member) -> BTreeSet<String> {
    let text = Answer::ask(member.client_port, "GET", "/metrics", "", b"").text();
    let named = text.lines().filter(|line| !line.starts_with("# HELP")).map(|line| {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            return kind.to_owned();
        }
        let line = without_ids(line);
        let Some((name, rest)) = line.split_once('{') else {
            return line.split(' ').next().unwrap_or_default().to_owned();
        };
        let (labels, _) = rest.rsplit_once('}').expect("labels end");
        format!("{name}{{{labels}}}")
    });
    named.collect()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn what_etcds_metrics_show_is_shown_here_as_well() {
    let sides = [Member::started(&Subject::kuorum(), &[]).await, Member::started(&Subject::etcd(), &[]).await];
    let [kuorum, etcd] = sides.each_ref().map(|member| {
        let requests: [(&[&str], bool); 8] = [
            (&["put", "a", "1"], true),
            (&["put", "a", "2", "--lease=7"], false),
            (&["get", "a"], true),
            (&["get", "a", "--rev=99"], false),
            (&["del", "a"], true),
            (&["lease", "grant", "60"], true),
            (&["compaction", "2"], true),
            (&["user", "add", "somebody:secret"], true),
        ];
        for (arguments, succeeds) in requests {
            assert_eq!(etcdctl(&member.endpoint(), arguments).success, succeeds, "{arguments:?}");
        }
        series(member)
    });
    let is_known = |series: &&String| NOT_IN_KUORUM.iter().any(|part| series.contains(part));
    let missing: Vec<&String> = etcd.difference(&kuorum).filter(|series| !is_known(series)).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}

#[tokio::test]
async fn a_member_shows_its_threads_only_if_a_flag_says_so() {
    let get = |member: &Member, path| Answer::ask(member.client_port, "GET", path, "", b"");
    assert_eq!(get(&Member::started(&Subject::kuorum(), &[]).await, "/debug/pprof/").status, 404);
    let member = Member::started(&Subject::kuorum(), &["--enable-pprof"]).await;
    let table = get(&member, "/debug/pprof/?seconds=2").text();
    // The raft thread wakes up for each tick.
    let raft = table.lines().find(|line| line.starts_with("raft ")).unwrap_or_else(|| panic!("{table}"));
    assert!(raft.split_whitespace().nth(3).unwrap().parse::<u32>().unwrap() > 0, "{table}");
    assert_eq!(get(&member, "/debug/pprof/?seconds=99999").status, 400);
    assert!(get(&member, "/debug/pprof/heap").text().contains("no profiles of Go"));
}
