//! Cross-origin requests on every entry point. etcd serves them all, so there is nothing to compare.

use bytes::Bytes;
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, raw};
use prost::Message as _;
use tonic::Code;
use tonic::transport::Channel;

const PUT: &[u8] = br#"{"key":"YQ==","value":"YQ=="}"#;
const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

async fn grpc(channel: &Channel, method: &'static str, message: Vec<u8>, origin: Option<&str>) -> Code {
    let messages = tokio_stream::once(Bytes::from(message));
    let answer = raw::open(channel, method, messages, origin.map(|origin| ("origin", origin))).await;
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn put() -> Vec<u8> {
    kv::put("a", "").encode_to_vec()
}

#[tokio::test]
async fn origins_that_are_not_named_are_refused_on_every_way_in() {
    let (metrics, pages) = free_ports();
    let flags = [
        "--cors=https://own.test:443".to_owned(),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        format!("--listen-client-http-urls=http://127.0.0.1:{pages}"),
    ];
    let member = Member::started(&Subject::kuorum(), &flags.each_ref().map(String::as_str)).await;
    let mut client = member.client();
    let ways = [
        (pages, "POST", "/v3/kv/put", "Content-Type: text/plain\r\n", 200),
        (pages, "POST", "/v3beta/kv/put", "Content-Type: application/grpc\r\n", 200),
        (pages, "OPTIONS", "/v3/kv/put", "", 200),
        (pages, "GET", "/v3/watch", WEBSOCKET, 101),
        (pages, "GET", "/debug/vars", "", 200),
        (metrics, "GET", "/metrics", "", 200),
        (member.peer_port, "GET", "/members", "", 200),
    ];
    // The last one is that of a page after DNS rebinding: it fits the header `Host`.
    let foreign = ["https://foreign.test", "null", "http://own.test", "http://localhost"];
    for origin in foreign.into_iter().chain(["https://own.test"]) {
        let is_foreign = foreign.contains(&origin);
        for (port, method, path, headers, served) in ways {
            let body = if method == "POST" { PUT } else { b"" };
            let answer = Answer::ask(port, method, path, &format!("Origin: {origin}\r\n{headers}"), body);
            assert_eq!(answer.status, if is_foreign { 403 } else { served }, "{origin} {method} {path}");
        }
        let code = grpc(&client.channel, "/etcdserverpb.KV/Put", put(), Some(origin)).await;
        assert_eq!(code, if is_foreign { Code::PermissionDenied } else { Code::Ok }, "{origin}");
        let found = client.kv.range(kv::get("a")).await.unwrap();
        assert_eq!(found.into_inner().count, i64::from(!is_foreign), "{origin}");
    }
}

#[tokio::test]
async fn own_services_take_no_call_from_a_page_though_all_origins_are_allowed() {
    let home = tempfile::tempdir().unwrap();
    let mut secured = Cluster::secured(&Subject::kuorum(), 1, &Secured::by(&Authority::new(home.path(), "ca")));
    secured.start().await;
    let plain = Member::started(&Subject::kuorum(), &[]).await;
    let origin = Some("https://foreign.test");
    for channel in [secured.client(0).channel, plain.client().channel] {
        assert_eq!(grpc(&channel, "/etcdserverpb.KV/Put", put(), origin).await, Code::Ok);
        for method in ["/kuorum.v1.Plugins/List", "/kuorum.v1.Plugins/Record", "/kuorum.v1.Backups/List"] {
            assert_eq!(grpc(&channel, method, Vec::new(), None).await, Code::Ok, "{method}");
            assert_eq!(grpc(&channel, method, Vec::new(), origin).await, Code::PermissionDenied, "{method}");
        }
    }
    let ask = |port, method, path| Answer::ask(port, method, path, "Origin: http://localhost\r\n", b"").status;
    assert_eq!(ask(plain.client_port, "OPTIONS", "/v3/kv/put"), 200);
    assert_eq!(ask(plain.client_port, "OPTIONS", "/kuorum.v1.Plugins/Load"), 403);
    assert_eq!(ask(plain.peer_port, "POST", "/members/replace"), 403);
}
