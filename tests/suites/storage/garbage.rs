//! A member frees its garbage by itself, so space and speed do not depend on what was deleted before.

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use kuorum_tests::client::Client;
use kuorum_tests::member::Member;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

fn key(number: usize) -> String {
    format!("jobs/{number:06}")
}

fn delete(from: usize, to: usize) -> pb::request_op::Request {
    RequestDeleteRange(pb::DeleteRangeRequest { key: key(from).into(), range_end: key(to).into(), prev_kv: false })
}

async fn compact(client: &mut Client) {
    let revision = client.put("later", "").await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

/// Fills almost half of the quota, and deletes four in nine keys. Then it restarts the member, and writes until that refuses.
async fn check_writes_up_to_quota(value_bytes: usize) {
    const QUOTA_BYTES: usize = 64 << 20;
    let mut member = Member::started(&Subject::kuorum(), &[&format!("--quota-backend-bytes={QUOTA_BYTES}")]).await;
    let (mut client, mut random) = (member.client(), Random::new(1));
    let group_keys = 9 * (15_000 / value_bytes);
    let groups = QUOTA_BYTES * 45 / 100 / (group_keys * value_bytes);
    let mut puts = |group: usize| {
        let numbers = group * group_keys..(group + 1) * group_keys;
        kv::txn(numbers.map(|number| RequestPut(kv::put(key(number), random.bytes(value_bytes)))))
    };
    for group in 0..groups {
        client.kv.txn(puts(group)).await.unwrap();
    }
    for first in (0..groups).map(|group| group * group_keys) {
        client.commit([delete(first, first + group_keys * 4 / 9)]).await;
    }
    compact(&mut client).await;
    member.kill();

    let mut client = member.start_ready().await;
    // The garbage is harmless so far. The new process finds it by a scan.
    eventually!(client.status().await.db_size_in_use < i64::try_from(QUOTA_BYTES / 3).unwrap(), "no garbage is found");
    let mut group = groups;
    let refusal = loop {
        match client.kv.txn(puts(group)).await {
            Ok(_) => group += 1,
            Err(refusal) => break refusal,
        }
        assert!(group < 3 * groups, "the quota is not enforced");
    };
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
    let keys = usize::try_from(client.count(kv::range("jobs/", "jobs0")).await).unwrap();
    assert!((85..100).contains(&(keys * value_bytes * 100 / QUOTA_BYTES)), "{keys} values fit");
    let in_use_bytes = usize::try_from(client.status().await.db_size_in_use).unwrap();
    assert!(in_use_bytes > QUOTA_BYTES * 9 / 10, "{in_use_bytes} bytes are in use");
}

#[tokio::test]
#[ignore = "slow"]
async fn garbage_in_value_files_does_not_stop_writes() {
    check_writes_up_to_quota(15_000).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn garbage_in_tables_does_not_stop_writes() {
    check_writes_up_to_quota(1_500).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_records_of_a_mass_delete_go_without_a_defragmentation() {
    const KEYS: usize = 40_000;
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let (mut client, mut random) = (member.client(), Random::new(1));
    for first in (0..KEYS).step_by(125) {
        client.commit((first..first + 125).map(|number| RequestPut(kv::put(key(number), random.bytes(100))))).await;
    }
    client.commit((0..KEYS).step_by(1_000).map(|first| delete(first + 1, first + 1_000))).await;
    compact(&mut client).await;

    eventually!(client.status().await.db_size < 100_000, "the store does not shrink");
    member.wait_for_log("merged tables to free their garbage");
    assert_eq!(client.kv.range(kv::range("jobs/", "jobs0")).await.unwrap().into_inner().kvs.len(), KEYS / 1_000);
}
