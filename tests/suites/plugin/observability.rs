//! An operator's view of plugins that work, and of those that do not.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::clock::now;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::latency;
use kuorum_tests::plugin_command::{Tail, ask};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use crate::plugin::{component, inspected, load, metrics, put};

const COMES_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// Far more verdicts than a tail shows in a second.
const MANY: u64 = 1_000;
/// The most verdicts that allow which a tail shows in one second of the clock.
const SHOWN_PER_SECOND: u64 = 200;

/// Puts a key through a member again and again until that member's tail shows a line. Returns that line.
pub(crate) async fn first_line(cluster: &Cluster, asked: usize, tail: &Tail) -> Value {
    let deadline = HangDeadline::after(COMES_WITHIN);
    loop {
        put(cluster, asked, "/guarded/first", vec![b'v'; 1]).await.unwrap();
        if let Some(line) = tail.next_within(POLL) {
            return line;
        }
        assert!(!deadline.has_passed(), "nothing was told");
    }
}

/// The next line about this key.
fn line_about(tail: &Tail, key: &str) -> Value {
    let deadline = HangDeadline::after(COMES_WITHIN);
    loop {
        match tail.next_within(POLL) {
            Some(line) if line["key"] == key => return line,
            Some(_) | None => assert!(!deadline.has_passed(), "nothing was told of {key}"),
        }
    }
}

/// Makes many puts that are allowed. Returns how many of them the tail shows, and how many it leaves out.
async fn told_of_many(cluster: &Cluster, tail: &Tail) -> (u64, u64) {
    let client = cluster.client(0);
    for some in (0..MANY).collect::<Vec<_>>().chunks(100) {
        let puts = some.iter().map(|number| {
            let mut kv = client.kv.clone();
            let key = format!("/guarded/{number}").into();
            async move { kv.put(pb::PutRequest { key, value: "v".into(), ..Default::default() }).await }
        });
        futures::future::join_all(puts).await.into_iter().for_each(|told| assert!(told.is_ok(), "{told:?}"));
    }
    put(cluster, 0, "/guarded/last", vec![b'v'; 2_000]).await.unwrap_err();
    let mut told = 0;
    let mut left_out = 0;
    loop {
        let line = tail.next_within(COMES_WITHIN).expect("the last is told");
        left_out += line["left_out"].as_u64().unwrap();
        if line["key"] == "/guarded/last" {
            return (told, left_out);
        }
        told += 1;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn verdicts_are_told_as_they_happen() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let path = component(&cluster, "one", 0);
    load(&cluster, 0, &path, &[]).json();
    ask(&cluster.members[0], &["shadow", "guard"]).json();
    let tail = Tail::of(&cluster.members[0], "guard");
    let allowed = first_line(&cluster, 0, &tail).await;
    assert_eq!(allowed["plugin"], "guard");
    assert_eq!((&allowed["what"], &allowed["verdict"]), (&"verdict".into(), &"allow".into()), "{allowed}");
    assert_eq!((&allowed["kind"], &allowed["mode"]), (&"admission".into(), &"shadow".into()), "{allowed}");
    assert!(allowed["unix_ms"].as_i64().unwrap() > 0 && allowed["fuel"].as_u64().unwrap() > 0, "{allowed}");

    put(&cluster, 0, "/guarded/long", vec![b'v'; 2_000]).await.unwrap();
    let denied = line_about(&tail, "/guarded/long");
    assert_eq!((&denied["verdict"], &denied["code"]), (&"deny".into(), &"invalid-argument".into()), "{denied}");
    assert_eq!((&denied["operation"], &denied["text"]), (&"put".into(), &"a value is longer than 1024 bytes".into()));

    ask(&cluster.members[0], &["activate", "guard"]).json();
    put(&cluster, 0, "/elsewhere/long", vec![b'v'; 2_000]).await.unwrap();
    put(&cluster, 0, "/guarded/enforced", vec![b'v'; 2_000]).await.unwrap_err();
    let denied = line_about(&tail, "/guarded/enforced");
    assert_eq!((&denied["mode"], &denied["revision"]), (&"enforce".into(), &1.into()), "{denied}");

    // Only some of the verdicts that allow are shown, if there are many in a second. The others are counted.
    let begun = now();
    let (shown, left_out) = told_of_many(&cluster, &tail).await;
    let took = now() - begun;
    assert_eq!(shown + left_out, MANY);
    // The puts may begin and end in the middle of a second.
    assert!(shown <= SHOWN_PER_SECOND * (took.as_secs() + 2), "{shown} verdicts were shown in {took:?}");
    // Within this time, the bound above implies that some are left out.
    latency::check("a thousand puts", took, Duration::from_millis(2_999));
    cluster.members[0].signal("TERM");
    assert!(cluster.members[0].exited_within(COMES_WITHIN).is_some(), "it waits for whoever follows a plugin");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_quarantined_plugin_is_seen_wherever_an_operator_looks() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let path = component(&cluster, "one", 0);
    let member = &cluster.members[0];
    // This fuel is not enough for a single call.
    load(&cluster, 0, &path, &["--fuel", "1"]).json();
    ask(member, &["activate", "guard", "--force"]).json();
    let standing = || inspected(&cluster, 0, "guard")["current"]["here"].clone();
    assert_eq!((&standing()["health"], &standing()["limits"]["fuel"]), (&"ok".into(), &1.into()));
    assert_eq!(standing()["kinds"], serde_json::json!(["admission"]));
    assert_eq!(standing()["description"], "Refuses values longer than 1 KiB.");
    for _ in 0..5 {
        let refused = put(&cluster, 0, "/guarded/a", vec![b'v'; 1]).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused:?}");
    }
    let status = cluster.client(0).status().await;
    assert_eq!(status.errors, [""; 0], "a member with an error is replaced by those who run it for Kubernetes");
    assert_eq!(standing()["health"], "quarantined");
    assert!(cluster.members[0].log().contains("a plugin failed too often, and is quarantined for a while"));
    let shown = metrics(member);
    for series in [
        "plugin_quarantined{plugin=\"guard\"} 1",
        "plugin_timeouts_total{budget=\"fuel\",plugin=\"guard\"} 5",
        "plugin_traps_total{plugin=\"guard\"} 5",
        "plugin_unjudged_requests_total{outcome=\"refused\",plugin=\"guard\"} 5",
    ] {
        assert!(shown.contains(series), "{series}: {shown}");
    }
    put(&cluster, 0, "/elsewhere/a", vec![b'v'; 1]).await.unwrap();

    // Other revisions of the plugin are not blamed for it, and neither is a plugin that is never called.
    load(&cluster, 0, &path, &["--reset"]).json();
    assert!(metrics(member).contains("plugin_quarantined{plugin=\"guard\"} 1"));
    ask(member, &["activate", "guard"]).json();
    put(&cluster, 0, "/guarded/a", vec![b'v'; 1]).await.unwrap();
    assert!(metrics(member).contains("plugin_quarantined{plugin=\"guard\"} 0"));

    let log = cluster.members[0].log();
    for change in ["load", "activate"] {
        let line = log.lines().find(|line| {
            line.contains("an operator changed a plugin") && line.contains(&format!("\"change\":\"{change}\""))
        });
        let line: Value = serde_json::from_str(line.expect("changes are logged")).unwrap();
        assert_eq!((&line["plugin"], &line["revision"]), (&"guard".into(), &1.into()), "{line}");
        assert!(line["remote"].as_str().unwrap().starts_with("127.0.0.1:"), "{line}");
    }
}
