//! Requests of a few kilobytes that ask for far more. No member may crash on one, neither at once nor when it replays its
//! WAL. Other clients must go on writing.

use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::kv;
use kuorum_tests::latency;
use kuorum_tests::member::Member;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use pb::request_op::Request;
use tonic::Code;

use crate::cluster::get;

const VALUES: usize = 200;
const VALUE_BYTES: usize = 100_000;
/// The number of ranges in one request. Together they read a hundred times the 20 MB of values.
const RANGES: usize = 100;
/// The most memory that a member may take. An idle one takes some 60 MB. One answer may read 256 MiB, and encoding it
/// takes more.
const MEMORY_BYTES_MAX: u64 = 900 << 20;
/// A put that takes longer was held up.
const PUT_WITHIN: Duration = Duration::from_secs(5);

/// The most memory that a member has held so far.
fn peak_bytes(member: &Member) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
}

async fn fill(client: &mut Client) {
    for number in 0..VALUES {
        // The values are random, so none share memory and none compress.
        let value = Random::new(number as u64 + 1).bytes(VALUE_BYTES);
        client.kv.put(kv::put(format!("big/{number}"), value)).await.unwrap();
    }
}

/// Case 80. The request is a Raft log entry. No member may read the store a hundred times for it, on apply or on replay.
#[tokio::test]
#[ignore = "slow"]
async fn a_write_that_reads_the_store_a_hundred_times_harms_nobody() {
    let mut cluster = Cluster::started(&Subject::kuorum().with_low_priority(), 3, &[]).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader);
    fill(&mut client).await;
    let key = Bytes::from("big/");
    let range_end = Bytes::from("big0");
    let all = kv::range(key.clone(), range_end.clone());
    let written = kv::put("written", "1");
    let mut success = vec![kv::op(Request::RequestRange(all)); RANGES];
    success.push(kv::op(Request::RequestPut(written)));
    let mut asking = client.clone();
    let greedy = async { asking.kv.txn(pb::TxnRequest { success, ..pb::TxnRequest::default() }).await };
    let others = async {
        let mut longest = Duration::ZERO;
        for number in 0..50 {
            let begun = now();
            client.put("other", &number.to_string()).await.unwrap();
            longest = longest.max(now() - begun);
        }
        longest
    };
    let (refused, longest) = tokio::join!(greedy, others);
    assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    latency::check("a put beside the greedy transaction", longest, PUT_WITHIN);
    assert_eq!(get(&mut client, "written", false).await.unwrap(), "1");
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
    let deleted = client.kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!((usize::try_from(deleted.deleted), deleted.prev_kvs.len()), (Ok(VALUES), VALUES));

    let before = cluster.aligned().await;
    let peaks: Vec<u64> = cluster.members.iter().map(peak_bytes).collect();
    assert!(peaks.iter().all(|peak| *peak < MEMORY_BYTES_MAX), "{peaks:?}");
    cluster.kill();
    cluster.start().await;
    assert_eq!(cluster.aligned().await, before);
    let peaks: Vec<u64> = cluster.members.iter().map(peak_bytes).collect();
    assert!(peaks.iter().all(|peak| *peak < MEMORY_BYTES_MAX), "after a restart: {peaks:?}");
}
