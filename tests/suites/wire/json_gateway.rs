//! The JSON gateway, compared with etcd's. Both get the same requests in the same order.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::subject::Subject;
use serde_json::Value;

/// Fields that differ between two members, whatever they are asked.
const OWN: [&str; 10] = [
    "cluster_id",
    "member_id",
    "raft_term",
    "leader",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "hash",
];
/// Fields of an error that etcd has dropped in 3.6.
const OLDER_ERROR_FIELDS: [&str; 4] = ["error", "grpc_code", "http_code", "http_status"];
/// Headers that clients read.
const HEADERS: [&str; 6] = [
    "content-type",
    "grpc-metadata-content-type",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
    "www-authenticate",
];

/// Characters of a response that a reported difference shows.
const SHOWN_MAX: usize = 900;

/// Requests and their bodies, in order. Later ones meet what earlier ones wrote.
const REQUESTS: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"YQ==","value":"Yg=="}"#),
    ("kv/put", r#"{"key":"YQ==","value":"_-8","prev_kv":true}"#),
    ("kv/put", r#"{"key":"YQ==","value":"/+8=","prevKv":true,"ignore_lease":false}"#),
    ("kv/range", r#"{"key":"YQ=="}"#),
    ("kv/range", r#" {"key" : "YQ==", "limit" : "1", "rangeEnd":"eg==","nothing":{"a":[1,{}]}} "#),
    // Base64 that is not quite regular.
    ("kv/range", r#"{"key":"YQ"}"#),
    ("kv/range", r#"{"key":"YQ="}"#),
    ("kv/range", r#"{"key":"YR=="}"#),
    ("kv/range", r#"{"key":"YR"}"#),
    ("kv/range", r#"{"key":"\n\r\nYQ==\n"}"#),
    ("kv/range", r#"{"key":"YWFh\n\n\n\n"}"#),
    ("kv/range", r#"{"key":"YQ==","count_only":true}"#),
    ("kv/range", r#"{"key":"YQ==","limit":null,"sort_order":"DESCEND","sort_target":"KEY"}"#),
    ("kv/range", r#"{"key":"YQ==","sort_order":"UPWARD"}"#),
    ("kv/range", r#"{"key":"YQ==","sort_order":1,"limit":1.0,"min_mod_revision":"2e0"}"#),
    ("kv/range", r#"{"key":"YQ==","sort_order":77}"#),
    ("kv/range", r#"{"key":"YQ==","revision":999}"#),
    ("kv/range", r#"{"key":"bm90aGluZw=="}"#),
    ("kv/range", ""),
    ("kv/range", "{}"),
    ("kv/range", "{}{"),
    ("kv/range", "{} rest"),
    // Invalid JSON, or JSON of the wrong type for the message.
    ("kv/range", "[]"),
    ("kv/range", "5"),
    ("kv/range", "{"),
    ("kv/range", r#"{"key":"YQ==","#),
    ("kv/range", r#"{"key":5}"#),
    ("kv/range", r#"{"key":"*"}"#),
    ("kv/range", r#"{"key":["YQ=="]}"#),
    ("kv/range", "{\"limit\": 5,\n \"key\": {\"a\": 1}}"),
    ("kv/range", r#"{"key":"YQ==","limit":1.5}"#),
    ("kv/range", r#"{"key":"YQ==","limit":"9223372036854775808"}"#),
    ("kv/range", r#"{"key":"YQ==","serializable":"true"}"#),
    ("kv/range", r#"{"key":"YQ==","sort_order":[]}"#),
    // Messages within messages.
    (
        "kv/txn",
        r#"{"compare":[{"target":"VALUE","key":"YQ==","value":"/+8="}],
            "success":[{"requestRange":{"key":"YQ=="}},{"request_put":{"key":"Yg==","value":""}}],
            "failure":[{"request_delete_range":{"key":"YQ=="}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"result":"GREATER","target":"CREATE","key":"YQ==","create_revision":"100"}],
            "success":[],"failure":[{"request_txn":{"success":[{"request_delete_range":{"key":"Yg=="}}]}}]}"#,
    ),
    ("kv/txn", r#"{"success":{"request_range":{"key":"YQ=="}}}"#),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"YQ=="}}, 5]}"#),
    ("kv/txn", r#"{"success":[null]}"#),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"YQ=="},"request_put":{}}]}"#),
    ("kv/txn", "{}"),
    ("kv/deleterange", r#"{"key":"Yg==","prev_kv":true}"#),
    ("kv/deleterange", r#"{"key":"YQ==","prev_kv":true}"#),
    ("kv/compaction", r#"{"revision":"3"}"#),
    ("kv/compaction", r#"{"revision":"3"}"#),
    ("lease/grant", r#"{"ID":"-77","TTL":200}"#),
    ("lease/grant", r#"{"ID":77,"TTL":"200"}"#),
    ("lease/grant", r#"{"ID":77,"TTL":"200"}"#),
    ("lease/keepalive", r#"{"ID":77}"#),
    ("lease/keepalive", r#"{"ID":77}{"ID":"78"} {"ID":"77"}"#),
    ("lease/keepalive", r#"{"ID":77}{"ID":"x"}{"ID":77}"#),
    ("lease/keepalive", r#"{"ID":77}x"#),
    ("lease/keepalive", ""),
    ("lease/timetolive", r#"{"ID":78,"keys":true}"#),
    ("kv/lease/timetolive", r#"{"ID":"78"}"#),
    ("lease/leases", "{}"),
    ("lease/revoke", r#"{"ID":"77"}"#),
    ("kv/lease/revoke", r#"{"ID":"77"}"#),
    ("maintenance/alarm", r#"{"action":"GET"}"#),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"5"}"#),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":1,"memberID":5}"#),
    ("maintenance/status", "{}"),
    ("maintenance/hashkv", "{}"),
    ("maintenance/defragment", ""),
    ("maintenance/transfer-leadership", r#"{"targetID":"1"}"#),
    ("cluster/member/remove", r#"{"ID":"1"}"#),
    ("auth/status", "{}"),
    // Elections and locks. A holder that locks again takes a revision, unlike in etcd.
    ("lease/grant", r#"{"ID":"171","TTL":600}"#),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/campaign", r#"{"name":"ZQ==","lease":"5","value":"MQ=="}"#),
    ("election/campaign", r#"{"name":"ZQ==","lease":"171","value":"MQ=="}"#),
    ("election/campaign", r#"{"name":"ZQ==","lease":"171","value":"Mg=="}"#),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/proclaim", r#"{"value":"Mw=="}"#),
    ("election/proclaim", r#"{"leader":{"key":"ZS9hYg==","rev":"1","lease":"171"},"value":"Mw=="}"#),
    ("election/proclaim", r#"{"leader":{"lease":"171"},"value":"Mw=="}"#),
    ("election/resign", "{}"),
    ("election/resign", r#"{"leader":{"key":"ZS9hYg==","rev":"1","lease":"171"}}"#),
    ("lock/lock", r#"{"name":"bA==","lease":"5"}"#),
    ("lock/lock", r#"{"name":"bA==","lease":"171"}"#),
    ("lock/unlock", r#"{"key":"bC9hYg=="}"#),
    ("lock/unlock", r#"{"key":"bC9hYg=="}"#),
    ("lock/unlock", "{}"),
    // Paths that lead nowhere.
    ("foo", "{}"),
    ("", "{}"),
    ("kv/", "{}"),
    ("kv/range/", "{}"),
];

/// Hides what differs between members.
fn masked(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            if fields.contains_key("code") {
                fields.retain(|name, _| !OLDER_ERROR_FIELDS.contains(&name.as_str()));
            }
            for (name, field) in fields.iter_mut() {
                let is_own = OWN.contains(&name.as_str()) && !field.is_object();
                *field = if is_own { "...".into() } else { masked(field.take()) };
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| *item = masked(item.take())),
        _ => {}
    }
    value
}

/// The lines of a body. Invalid JSON fails the test.
fn shown(lines: &[String]) -> Vec<Value> {
    lines.iter().map(|line| masked(serde_json::from_str(line).expect("every line is JSON"))).collect()
}

/// Status, headers and body, as far as both must have the same.
fn answer(member: &Member, method: &str, path: &str, headers: &str, body: &[u8]) -> (u16, Vec<String>, Vec<Value>) {
    let answer = Answer::ask(member.client_port, method, path, headers, body);
    let known = answer.headers.iter().filter(|(name, _)| HEADERS.contains(&name.as_str()));
    let mut known: Vec<String> = known.map(|(name, value)| format!("{name}: {value}")).collect();
    known.sort();
    let status = answer.status;
    let text = answer.text();
    (status, known, shown(&text.lines().map(str::to_owned).collect::<Vec<_>>()))
}

async fn both() -> [Member; 2] {
    let kuorum = Subject::kuorum();
    let etcd = Subject::etcd();
    tokio::join!(Member::started(&kuorum, &[]), Member::started(&etcd, &[])).into()
}

/// Asks both members. Returns the difference between their answers.
fn difference(members: &[Member; 2], method: &str, path: &str, headers: &str, body: &str) -> Option<String> {
    let [kuorum, etcd] = members.each_ref().map(|member| answer(member, method, path, headers, body.as_bytes()));
    let start = |answer: &(_, _, _)| format!("{answer:?}").chars().take(SHOWN_MAX).collect::<String>();
    let answers = || format!("\n  kuorum {}\n  etcd   {}", start(&kuorum), start(&etcd));
    (kuorum != etcd).then(|| format!("{method} {path} {headers:?} {body:.200}{}", answers()))
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn answers_in_json_are_those_of_etcd() {
    let members = both().await;
    for member in &members {
        member.client().await_storage_version("3.7.0").await;
    }
    let ask = |(path, body): &(&str, &str)| difference(&members, "POST", &format!("/v3/{path}"), "", body);
    let mut differences: Vec<String> = REQUESTS.iter().filter_map(ask).collect();
    let range = r#"{"key":"YQ=="}"#;
    differences.extend(difference(&members, "POST", "/v3beta/kv/range", "", range));
    for method in ["GET", "PUT", "DELETE"] {
        differences.extend(difference(&members, method, "/v3/kv/range", "", range));
    }
    let headers = ["Grpc-Timeout: 50S", "Grpc-Timeout: x", "Authorization: Bearer x", "Origin: http://a"];
    for header in headers {
        differences.extend(difference(&members, "POST", "/v3/kv/range", &format!("{header}\r\n"), range));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// serde_json and Go have other words for broken syntax. The codes are the same.
#[tokio::test]
#[ignore = "needs etcd"]
async fn broken_json_is_refused_with_the_same_code() {
    let members = both().await;
    let open = r#"{"success":[{"request_txn":"#;
    let close = "}]}";
    let deep = format!("{}{{}}{}", open.repeat(20_000), close.repeat(20_000));
    for body in ["{key", "{'key':1}", r#"{"key":"YQ==",}"#, r#"{"key" "YQ=="}"#, "nul", deep.as_str()] {
        let codes = members.each_ref().map(|member| {
            let (status, _, body) = answer(member, "POST", "/v3/kv/txn", "", body.as_bytes());
            (status, body[0]["code"].clone())
        });
        assert_eq!(codes[0], codes[1], "{body:.40}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_large_body_is_refused_and_a_large_answer_is_whole() {
    let members = both().await;
    for (bytes, value) in [(1 << 20, "QUJD"), (3 << 20, "QUJD"), (40 << 20, "QUJD")] {
        let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, value.repeat(bytes / 3));
        let [kuorum, etcd] = members.each_ref().map(|member| answer(member, "POST", "/v3/kv/put", "", put.as_bytes()));
        assert_eq!((kuorum.0, &kuorum.2[0]["code"]), (etcd.0, &etcd.2[0]["code"]), "{bytes} bytes");
    }
    let value = "QUJD".repeat(300_000);
    for key in ["Yg==", "Yw==", "ZA=="] {
        let put = format!(r#"{{"success":[{{"request_put":{{"key":"{key}","value":"{value}"}}}}]}}"#);
        assert_eq!(difference(&members, "POST", "/v3/kv/txn", "", &put), None);
    }
    let all = r#"{"key":"YQ==","range_end":"eg=="}"#;
    assert_eq!(difference(&members, "POST", "/v3/kv/range", "", all), None);
    let all = format!(r#"{{"success":[{{"request_range":{all}}}]}}"#);
    assert_eq!(difference(&members, "POST", "/v3/kv/txn", "", &all), None);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn streams_are_lines_that_come_at_once() {
    for member in both().await {
        let ask = |path: &str, body: &str| Answer::ask(member.client_port, "POST", path, "", body.as_bytes());
        let mut watch = ask("/v3/watch", r#"{"create_request":{"key":"YQ==","range_end":"eg=="}}"#);
        assert_eq!(shown(&watch.lines(1))[0]["result"]["created"], true);
        assert_eq!(ask("/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#).status, 200);
        let event = &shown(&watch.lines(1))[0]["result"]["events"][0];
        assert_eq!((&event["kv"]["key"], &event["type"]), (&"YQ==".into(), &Value::Null));
        assert_eq!(ask("/v3/kv/deleterange", r#"{"key":"YQ=="}"#).status, 200);
        assert_eq!(shown(&watch.lines(1))[0]["result"]["events"][0]["type"], "DELETE");
        assert_eq!(ask("/v3/lease/grant", r#"{"ID":"171","TTL":600}"#).status, 200);
        let leader = ask("/v3/election/campaign", r#"{"name":"ZQ==","lease":"171","value":"MQ=="}"#).text();
        let leader: Value = serde_json::from_str(&leader).expect("an answer is JSON");
        let mut observe = ask("/v3/election/observe", r#"{"name":"ZQ=="}"#);
        assert_eq!(shown(&observe.lines(1))[0]["result"]["kv"]["value"], "MQ==");
        let proclaim = format!(r#"{{"leader":{},"value":"Mg=="}}"#, leader["leader"]);
        assert_eq!(ask("/v3/election/proclaim", &proclaim).status, 200);
        assert_eq!(shown(&observe.lines(1))[0]["result"]["kv"]["value"], "Mg==");
        let mut snapshot = ask("/v3/maintenance/snapshot", "{}");
        let first = &shown(&snapshot.lines(1))[0]["result"];
        assert!(first["blob"].is_string(), "{first}");
        // etcd records its storage version only some time after its start.
        assert!(first["version"] == "3.7.0" || member.subject.name != "kuorum", "{first}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_page_can_watch_over_a_websocket() {
    let headers = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: Bearer, token\r\n";
    for member in both().await {
        let open = |path: &str| {
            let socket = Answer::ask(member.client_port, "GET", path, headers, b"");
            let header =
                |name: &str| socket.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone());
            // The example of RFC 6455.
            assert_eq!(
                (socket.status, header("sec-websocket-accept")),
                (101, Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=".into()))
            );
            assert_eq!(header("sec-websocket-protocol").as_deref(), Some("Bearer"));
            socket
        };
        let mut watch = open("/v3/watch");
        watch.send(r#"{"create_request":{"key":"YQ=="}}"#);
        let text = watch.receive().expect("the watch is told of");
        assert!(text.contains(r#""created":true"#) && !text.ends_with('\n'), "{text}");
        let put = Answer::ask(member.client_port, "POST", "/v3/kv/put", "", br#"{"key":"YQ==","value":"Yg=="}"#);
        assert_eq!(put.status, 200);
        assert!(watch.receive().is_some_and(|text| text.contains(r#""value":"Yg==""#)));
        watch.send(r#"{"cancel_request":{"watch_id":"0"}}"#);
        assert!(watch.receive().is_some_and(|text| text.contains(r#""canceled":true"#)));
    }
}

#[tokio::test]
async fn a_range_of_any_size_is_one_websocket_message() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    for bytes in [3, 60_000, 1_200_000] {
        member.client().put("a", &"v".repeat(bytes)).await.unwrap();
        let mut range = Answer::websocket(member.client_port, "/v3/kv/range");
        range.send(r#"{"key":"YQ=="}"#);
        let response: Value = serde_json::from_str(&range.receive().unwrap()).unwrap();
        assert_eq!(response["kvs"][0]["value"].as_str().unwrap().len(), bytes / 3 * 4);
        assert_eq!(range.receive(), None);
    }
    member.client().put("a", "it still serves").await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_watch_response_of_any_size_is_one_websocket_frame() {
    const KEYS: usize = 12;
    for member in both().await {
        let mut watch = Answer::websocket(member.client_port, "/v3/watch");
        watch.send(r#"{"create_request":{"key":"YQ==","range_end":"Yg==","prev_kv":true}}"#);
        let mut next_events = || {
            let frames = watch.receive_frames().expect("the watch goes on");
            assert_eq!(frames.len(), 1, "{}", member.subject.name);
            serde_json::from_slice::<Value>(&frames[0]).unwrap()["result"]["events"].as_array().map_or(0, Vec::len)
        };
        assert_eq!(next_events(), 0);
        let mut client = member.client();
        for number in 0..KEYS {
            client.put(&format!("a{number}"), &"v".repeat(100_000 * number)).await.unwrap();
            assert_eq!(next_events(), 1);
        }
        let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
        client.kv.delete_range(all).await.unwrap();
        assert_eq!(next_events(), KEYS);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_lock_is_handed_on_and_a_caller_that_goes_leaves_its_place() {
    for member in both().await {
        let ask = |path: &str, body: &str| Answer::ask(member.client_port, "POST", path, "", body.as_bytes());
        for lease in 1..=3 {
            assert_eq!(ask("/v3/lease/grant", &format!(r#"{{"ID":{lease},"TTL":600}}"#)).status, 200);
        }
        let port = member.client_port;
        let lock = move |lease: u32, headers: &str| {
            let body = format!(r#"{{"name":"bA==","lease":{lease}}}"#);
            Answer::ask(port, "POST", "/v3/lock/lock", headers, body.as_bytes()).status
        };
        assert_eq!(lock(1, ""), 200);
        assert_eq!(lock(2, "Grpc-Timeout: 200m\r\n"), 504);
        let third = std::thread::spawn(move || lock(3, ""));
        let holders = || ask("/v3/kv/range", r#"{"key":"bC8=","range_end":"bDA=","count_only":true}"#).text();
        // The second has gone, and the third waits.
        while !holders().contains(r#""count":"2""#) {
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(!third.is_finished());
        assert_eq!(ask("/v3/lock/unlock", r#"{"key":"bC8x"}"#).status, 200);
        assert_eq!(third.join().expect("the thread only asks"), 200);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn paths_with_empty_parts_lead_to_those_without() {
    let members = both().await;
    for path in ["/v3//kv/range", "/v3/./kv/../kv/range?a=b", "//version", "/v3beta/kv/range", "/version/.."] {
        let answers = members.each_ref().map(|member| {
            let answer = Answer::ask(member.client_port, "POST", path, "", b"{}");
            let location = answer.headers.iter().find(|(name, _)| name == "location").cloned();
            (answer.status, location)
        });
        assert_eq!(answers[0], answers[1], "{path}");
    }
    // The names are etcd's, which has more of them.
    let facts = members.each_ref().map(|member| {
        let page = Answer::ask(member.client_port, "GET", "/debug/vars", "", b"").text();
        serde_json::from_str::<Value>(&page).expect("the page is JSON")
    });
    let [ours, etcds] = facts.each_ref().map(|facts| facts["raft.status"].as_object().unwrap());
    assert!(ours.len() > 3 && ours.keys().all(|name| etcds.contains_key(name)), "{ours:?}");
}

#[tokio::test]
async fn a_stream_that_fails_before_its_first_request_is_counted() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let headers = "Transfer-Encoding: chunked\r\nGrpc-Timeout: 1m\r\n";
    for (path, method) in [("/v3/watch", "Watch"), ("/v3/lease/keepalive", "LeaseKeepAlive")] {
        let answer = Answer::ask_without_length(member.client_port, "POST", path, headers, b"");
        assert_eq!(answer.status, 504, "{path}");
        let series = format!(r#"grpc_server_handled_total{{grpc_code="DeadlineExceeded",grpc_method="{method}""#);
        assert_eq!(metric_sum(&member, &series), 1.0, "{path}");
    }
}

#[tokio::test]
async fn a_later_request_that_is_too_large_ends_its_stream_with_an_error() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    for (path, first) in [("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#), ("/v3/lease/keepalive", r#"{"ID":1}"#)]
    {
        let mut socket = Answer::websocket(member.client_port, path);
        socket.send(first);
        assert!(socket.receive().unwrap().contains("result"));
        // Each part fits into a WebSocket message.
        socket.send(&format!(r#"{{"a":"{}"#, "a".repeat(3 << 20)));
        socket.send(&"a".repeat(2 << 20));
        let last: Value = serde_json::from_str(&socket.receive().unwrap()).unwrap();
        assert!(last["error"]["message"].as_str().unwrap().contains("larger than max"), "{last}");
    }
}

#[tokio::test]
async fn a_malformed_later_request_is_logged_and_ends_no_watcher() {
    for malformed in ["ping", r#"{"create_request":5}"#] {
        let member = Member::started(&Subject::kuorum(), &[]).await;
        let mut watch = Answer::websocket(member.client_port, "/v3/watch");
        watch.send(r#"{"create_request":{"key":"YQ=="}}"#);
        assert!(watch.receive().unwrap().contains("created"));
        watch.send(malformed);
        member.wait_for_log("a JSON stream has a malformed request");
        member.client().put("a", "b").await.unwrap();
        assert!(watch.receive().unwrap().contains(r#""value":"Yg==""#));
    }
}
