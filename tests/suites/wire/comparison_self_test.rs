//! Tests the comparison itself. It must see no difference between two real etcds. It must notice one falsified answer
//! and shrink the script.

use std::time::Duration;

use kuorum_tests::generate;
use kuorum_tests::lockstep::Pair;
use kuorum_tests::script::Script;
use kuorum_tests::shrink::{cut, shrink};
use kuorum_tests::subject::Subject;

fn script() -> Vec<String> {
    let mut lines = generate::lines(1, 150);
    // The test falsifies the answer to the second put, which shows the previous value.
    lines.push("put distinct 1".to_owned());
    lines.push("range d..e".to_owned());
    lines.push("put distinct 2 prev".to_owned());
    lines.extend(generate::lines(2, 50));
    lines
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn two_etcds_show_no_difference() {
    let lines = script();
    let script = Script::of_lines("two etcds", lines.iter().map(String::as_str));
    let mut pair = Pair::started(&Subject::etcd(), &[]).await;
    pair.run(&script).await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_falsified_answer_is_seen_and_shrunk() {
    let lines = script();
    let script = Script::of_lines("falsified", lines.iter().map(String::as_str));
    let etcd = Subject::etcd();
    let falsifier = |text: &str| text.replace("prev [distinct=1", "prev [distinct=7");
    let mut pair = Pair::started(&etcd, &[]).await;
    pair.subject.falsifier = Some(falsifier);
    let difference = pair.run(&script).await.unwrap_err();
    assert_eq!(difference.line, "put distinct 2 prev");
    drop(pair);
    let ending = cut(lines, difference);
    let shrunk = shrink(&etcd, Some(falsifier), ending.lines, ending.difference).await;
    assert_eq!(shrunk.lines, ["put distinct 1", "put distinct 2 prev"]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_falsified_event_is_seen() {
    let lines = ["watch S1 a", "put a 1", "events S1"];
    let script = Script::of_lines("event", lines);
    let mut pair = Pair::started(&Subject::etcd(), &[]).await;
    pair.run(&script).await.unwrap();
    // The watcher is the same, but the script expects one event less. The event arrives before the progress notification.
    let missing = Script::parse("event", "watch S1 a\nput a 1\nprogress S1\nevents S1\n= no events\n").unwrap();
    pair.events_wait = Duration::ZERO;
    let difference = pair.run(&missing).await.unwrap_err();
    assert!(difference.got.contains("PUT a=1"), "{difference}");
}
