//! Activations under load while leaders are killed. Once `activate` returns, no write that the policy refuses is applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::{self, HangDeadline};
use kuorum_tests::plugin_command::{Printed, ask, plugin};
use kuorum_tests::plugin_file::PluginFile;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::json;
use tonic::Code;

use crate::plugin::{load, write_file};

/// The number of rounds. A release runs 50. A round takes some three seconds.
const ROUNDS_VARIABLE: &str = "KUORUM_FAULT_ROUNDS";
const ROUNDS: usize = 2;
const WRITERS: usize = 6;
const PREFIX: &str = "/guarded/";
/// A value that the policy refuses.
const LONG: &str = "a value that is too long";
const SHORT: &str = "v";
const AGAIN_WITHIN: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(20);

/// Counts over all writers.
#[derive(Default)]
struct Counts {
    long_taken: AtomicU64,
    long_denied: AtomicU64,
    short_taken: AtomicU64,
}

/// Waits until the writers have counted more of something. So the policy was off for a while, or on.
async fn more(of: &AtomicU64) {
    let before = of.load(Ordering::Acquire);
    eventually!(of.load(Ordering::Acquire) >= before + 5, "the policy is always off, or always on");
}

/// Writes long and short values in turn until told to stop. Accepts only the policy's own refusal, and errors from the
/// death of a leader.
async fn write(client: Client, number: usize, stop: Arc<AtomicBool>, counts: Arc<Counts>) {
    let mut client = client;
    for turn in 0_u64.. {
        if stop.load(Ordering::Acquire) {
            return;
        }
        let value = if turn % 2 == 0 { LONG } else { SHORT };
        match client.kv.put(kv::put(format!("{PREFIX}{number}"), value)).await {
            Ok(_) if value == LONG => drop(counts.long_taken.fetch_add(1, Ordering::AcqRel)),
            Ok(_) => drop(counts.short_taken.fetch_add(1, Ordering::AcqRel)),
            Err(status) if status.message() == "the value is too long" => {
                assert_eq!(value, LONG, "a short value was denied");
                counts.long_denied.fetch_add(1, Ordering::AcqRel);
            }
            // The member died, or has no leader yet.
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {
                tokio::time::sleep(PAUSE).await;
            }
            Err(status) => panic!("{value:?}: {status}"),
        }
    }
}

/// Asks all members for a change until one has made it. It does no harm to ask again for a change that was made
/// already.
async fn change(cluster: &Cluster, words: &'static [&'static str]) -> u64 {
    let endpoints: Vec<String> = cluster.members.iter().map(kuorum_tests::member::Member::endpoint).collect();
    let endpoints = endpoints.join(",");
    let deadline = HangDeadline::after(AGAIN_WITHIN);
    loop {
        let endpoints = endpoints.clone();
        // On a thread of its own, so that writers go on meanwhile.
        let printed: Printed = tokio::task::spawn_blocking(move || {
            plugin(&[words, &["--endpoints", &endpoints, "--output", "json"]].concat())
        })
        .await
        .unwrap();
        if printed.code == 0 {
            return printed.json()["policy_epoch"].as_u64().unwrap();
        }
        assert!(!deadline.has_passed(), "{words:?}: {printed:?}");
        tokio::time::sleep(PAUSE).await;
    }
}

/// The revision of the store, known to be the newest.
async fn revision(cluster: &Cluster) -> i64 {
    let deadline = HangDeadline::after(AGAIN_WITHIN);
    loop {
        for asked in 0..cluster.members.len() {
            if let Ok(response) = cluster.client(asked).kv.range(kv::get("k")).await {
                return response.into_inner().header.unwrap().revision;
            }
        }
        assert!(!deadline.has_passed(), "no member answers");
        tokio::time::sleep(PAUSE).await;
    }
}

/// Counts the puts of long values with revisions above `above`, up to `to`.
async fn long_between(cluster: &Cluster, asked: usize, above: i64, to: i64) -> usize {
    let create =
        pb::WatchCreateRequest { start_revision: above + 1, progress_notify: true, ..kv::watch(PREFIX, "/guarded0") };
    let request = |union| pb::WatchRequest { request_union: Some(union) };
    let (send, requests) = tokio::sync::mpsc::channel(4);
    send.send(request(pb::watch_request::RequestUnion::CreateRequest(create))).await.unwrap();
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    let mut responses = cluster.client(asked).watch.watch(requests).await.unwrap().into_inner();
    let mut long = 0;
    loop {
        send.send(request(pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {})))
            .await
            .unwrap();
        let response = hang::timeout(AGAIN_WITHIN, responses.message()).await.expect("the watch goes on");
        let response = response.unwrap().expect("the stream stays open");
        assert!(!response.canceled, "{response:?}");
        for event in &response.events {
            let kv = event.kv.as_ref().unwrap();
            if kv.mod_revision <= to && kv.value == LONG {
                long += 1;
            }
        }
        // An answer with events names the store's revision, however far behind the events are.
        let told = match response.events.last() {
            Some(event) => event.kv.as_ref().unwrap().mod_revision,
            None if response.created => above,
            None => response.header.unwrap().revision,
        };
        if told >= to {
            return long;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn nothing_follows_an_activation_that_the_policy_refuses_whoever_leads() {
    let rounds = kuorum_tests::random::count(ROUNDS_VARIABLE, ROUNDS);
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let manifest = json!({
        "name": "guard", "version": "0.1.0",
        "admission": {"match": [{"ops": ["put"], "prefix": PREFIX}]},
    });
    let file = write_file(&cluster, "guard", &PluginFile::golden("probe").with_manifest(&manifest));
    load(&cluster, 0, &file, &["--config-json", "{\"value_bytes_max\":4}"]).json();

    let stop = Arc::new(AtomicBool::new(false));
    let counts = Arc::new(Counts::default());
    let writers: Vec<_> = (0..WRITERS)
        .map(|number| tokio::spawn(write(cluster.client(number % 3), number, stop.clone(), counts.clone())))
        .collect();
    let count = |of: &AtomicU64| of.load(Ordering::Acquire);
    for round in 0..rounds {
        more(&counts.long_taken).await;
        let leader = cluster.leader().await;
        // The leader dies somewhere between the request's arrival and its answer, or just before or after.
        let (epoch, ()) = tokio::join!(change(&cluster, &["activate", "guard"]), async {
            // Spread over the time that the command takes.
            let killed_ms = (round * 60 + 30) / rounds;
            tokio::time::sleep(Duration::from_millis(killed_ms.try_into().unwrap())).await;
            cluster.members[leader].signal("KILL");
        });
        let above = revision(&cluster).await;
        cluster.members[leader].restart().await;
        tokio::time::sleep(PAUSE * 10).await;
        let to = revision(&cluster).await;
        let long = long_between(&cluster, leader, above, to).await;
        assert_eq!(long, 0, "round {round}: long values between {above} and {to}, under policy epoch {epoch}");
        more(&counts.long_denied).await;
        change(&cluster, &["off", "guard"]).await;
    }
    stop.store(true, Ordering::Release);
    for writer in writers {
        writer.await.unwrap();
    }
    let taken = count(&counts.long_taken);
    let denied = count(&counts.long_denied);
    println!("{rounds} rounds: {taken} long values taken, {denied} denied, {} short", count(&counts.short_taken));
    cluster.aligned().await;
    let epoch = |member| ask(member, &["list"]).json()["policy_epoch"].as_u64().unwrap();
    let epochs: Vec<u64> = cluster.members.iter().map(epoch).collect();
    assert!(epochs.iter().all(|epoch| *epoch == epochs[0]), "{epochs:?}");
}
