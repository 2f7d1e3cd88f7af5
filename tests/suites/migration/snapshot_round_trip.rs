//! A random history goes from a real etcd to Kuorum and back, by snapshots. All three must serve the same history.
//!
//! `KUORUM_RING_KEYS=2000000` takes a large store. The test prints what each step took.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{self as pb, request_op::Request};
use kuorum_tests::client::Client;
use kuorum_tests::clock::Stopwatch;
use kuorum_tests::etcdctl::{Printed, etcdutl, save};
use kuorum_tests::member::Member;
use kuorum_tests::process::{Process, peak_bytes};
use kuorum_tests::random::{Random, count, seed};
use kuorum_tests::subject::Subject;
use prost::Message;

use crate::restore::snapshots::{done, kuorum, restore_flags, words};

const FLAGS: [&str; 1] = ["--quota-backend-bytes=8000000000"];
/// Transactions after all keys are there. The first quarter of them is compacted.
const CHANGES: i64 = 400;
const READS: usize = 10_000;
const WATCHES: usize = 5;
const LEASES: u64 = 10;

/// The size of a store, and the revisions that can be read.
#[derive(Clone, Copy)]
struct History {
    keys: u64,
    compacted: i64,
    newest: i64,
}

fn key(number: u64) -> Bytes {
    format!("/ring/{number:09}").into()
}

fn put(number: u64, random: &mut Random) -> Request {
    let value = (0..random.below(64)).flat_map(|_| random.number().to_le_bytes()).collect();
    let lease = if random.one_in(50) { random.between(1, LEASES).cast_signed() } else { 0 };
    Request::RequestPut(pb::PutRequest { key: key(number), value, lease, ..Default::default() })
}

async fn fill(mut client: Client, keys: u64, random: &mut Random) -> History {
    for id in 1..=LEASES.cast_signed() {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 10_000 + id }).await.unwrap();
    }
    let mut newest = 0;
    for first in (0..keys).step_by(128) {
        client.commit((first..keys.min(first + 128)).map(|number| put(number, random))).await;
    }
    for _ in 0..CHANGES {
        let number = any_key(keys, random);
        let range_end = key(number + 1 + random.below(4));
        let key = key(number + 1);
        let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false });
        newest = client.commit([delete, put(number, random)]).await;
    }
    let compacted = newest - CHANGES / 4 * 3;
    client.kv.compact(pb::CompactionRequest { revision: compacted, physical: true }).await.unwrap();
    History { keys, compacted, newest }
}

/// Every second key is one of few, so that these have many versions in a store of any size.
fn any_key(keys: u64, random: &mut Random) -> u64 {
    let among = if random.one_in(2) { 100 } else { keys };
    random.below(among)
}

/// Asks for hashes, old versions, events and leases. Returns each query with its answer.
async fn told(mut client: Client, history: History, mut random: Random) -> Vec<(String, Vec<u8>)> {
    let History { keys, compacted, newest } = history;
    let any_revision = |random: &mut Random| compacted + random.between(1, newest.abs_diff(compacted)).cast_signed();
    let mut told = Vec::new();
    for revision in (compacted + 10..=newest).step_by(10) {
        let answer = client.hash_kv(revision).await;
        told.push((format!("hash at {revision}"), pb::HashKvResponse { header: None, ..answer }.encode_to_vec()));
    }
    for _ in 0..READS {
        let number = any_key(keys, &mut random);
        let revision = any_revision(&mut random);
        let range_end = key(number + random.between(1, 3));
        let read = pb::RangeRequest { key: key(number), range_end, revision, serializable: true, ..Default::default() };
        let answer = pb::RangeResponse { header: None, ..client.kv.range(read).await.unwrap().into_inner() };
        told.push((format!("key {number} at {revision}"), answer.encode_to_vec()));
    }
    for _ in 0..WATCHES {
        let first = any_revision(&mut random);
        told.push((format!("events from {first}"), events(&mut client, first, newest).await));
    }
    for id in 1..=LEASES.cast_signed() {
        let answer = client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await;
        let mut answer = pb::LeaseTimeToLiveResponse { header: None, ttl: 0, ..answer.unwrap().into_inner() };
        answer.keys.sort();
        told.push((format!("lease {id}"), answer.encode_to_vec()));
    }
    told
}

async fn events(client: &mut Client, start_revision: i64, last: i64) -> Vec<u8> {
    let key = key(0);
    let range_end = "\0".into();
    let create = pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    let mut responses = client.open_watch(create).await;
    let mut seen = Vec::new();
    let mut revision = 0;
    while revision < last {
        let response = responses.message().await.unwrap().unwrap();
        assert!(!response.canceled, "{response:?}");
        for event in response.events {
            seen.extend(event.encode_length_delimited_to_vec());
            revision = event.kv.unwrap().mod_revision;
        }
    }
    seen
}

/// Saves a snapshot of a member, and starts a server of another kind with it.
async fn hand_on(from: Member, to: &Subject, restore: impl FnOnce(&Member, &[&str]) -> Printed) -> Member {
    let begun = Stopwatch::start();
    let say = |step: String| eprintln!("after {} ms: {step}", begun.elapsed_us() / 1_000);
    let memory =
        |member: &Member| format!("{} took {} MiB", member.subject.name, peak_bytes(Process(member.id())) >> 20);
    let file = save(&from.endpoint(), from.home(), "ring.db");
    say(format!("{} MiB are saved; {}", file.metadata().unwrap().len() >> 20, memory(&from)));
    let mut member = Member::new(to, &FLAGS);
    done(restore(&member, &words(&restore_flags(&member, &file))));
    say("restored".to_owned());
    member.start_ready().await;
    say(format!("started; {}", memory(&member)));
    member
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_random_history_is_the_same_after_each_move() {
    let mut random = Random::new(seed("ring"));
    let etcd = Member::started(&Subject::etcd(), &FLAGS).await;
    let history = fill(etcd.client(), count("KUORUM_RING_KEYS", 1_000), &mut random).await;
    let expected = told(etcd.client(), history, random.clone()).await;
    let check = async |member: &Member| {
        for (found, expected) in told(member.client(), history, random.clone()).await.iter().zip(&expected) {
            assert!(found == expected, "{} differs: {}", member.subject.name, expected.0);
        }
    };
    let ours = hand_on(etcd, &Subject::kuorum(), |_, flags| kuorum(flags)).await;
    check(&ours).await;
    check(&hand_on(ours, &Subject::etcd(), |member, flags| etcdutl(member.home(), flags)).await).await;
}
