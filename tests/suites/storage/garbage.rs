//! A member frees its garbage by itself, so space and speed do not depend on what was deleted before.

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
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
    client.put("later", "").await.unwrap();
    compact_to_current(client).await;
}

async fn compact_to_current(client: &mut Client) {
    let revision = client.status().await.header.unwrap().revision;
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

/// Puts long, random keys until the member refuses. Returns their number.
async fn fill_with_long_keys(client: &mut Client, random: &mut Random) -> usize {
    for count in (0..40_000).step_by(100) {
        let put = |_| RequestPut(kv::put([&b"jobs/"[..], &random.bytes(500)[..]].concat(), ""));
        if let Err(refusal) = client.kv.txn(kv::txn((0..100).map(put))).await {
            assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
            return count;
        }
        if count % 1_000 == 0 {
            compact_to_current(client).await;
            // It drops the compacted changes, so that the live keys alone fill the quota.
            client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
        }
    }
    panic!("the quota is not enforced");
}

/// The tombstones of the compacted revision stay, and here they are larger than the quota.
#[tokio::test]
#[ignore = "slow"]
async fn a_full_store_takes_writes_again_after_one_delete_and_a_compaction_at_its_revision() {
    let mut member = Member::started(&Subject::kuorum(), &[SMALL_QUOTA]).await;
    let (mut client, mut random) = (member.client(), Random::new(1));
    let first_count = fill_with_long_keys(&mut client, &mut random).await;
    for restarts in [false, true] {
        let all = pb::DeleteRangeRequest { key: "jobs/".into(), range_end: "jobs0".into(), prev_kv: false };
        client.kv.delete_range(all).await.unwrap();
        compact_to_current(&mut client).await;
        assert!(client.status().await.db_size_in_use > 4 << 20, "the tombstones fit into the quota");
        if restarts {
            member.kill();
            client = member.start_ready().await;
        }
        let member_id = client.status().await.header.unwrap().member_id;
        let (action, alarm) = (pb::alarm_request::AlarmAction::Deactivate.into(), pb::AlarmType::Nospace.into());
        client.maintenance.alarm(pb::AlarmRequest { action, member_id, alarm }).await.unwrap();

        let count = fill_with_long_keys(&mut client, &mut random).await;
        assert!(count.abs_diff(first_count) < first_count / 5, "{count} keys fit, and at first {first_count}");
    }
}

const SMALL_QUOTA: &str = "--quota-backend-bytes=4194304";
/// Values of this size take 2.4% of the small quota each.
const LARGE_VALUE_BYTES: usize = 100_000;

/// The size of a store is only a lower bound during a conversion, so a new store must not need one.
#[tokio::test]
async fn a_new_member_has_value_files_before_it_serves() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    member.start();
    let mut client = member.client();
    let put = kv::put("first", Random::new(1).bytes(LARGE_VALUE_BYTES));
    while client.kv.put(put.clone()).await.is_err() {
        assert!(member.is_running(), "{}", member.log_tail());
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }

    let values = member.data_dir().join("member/store/values");
    eventually!(values.join("converted").exists(), "the store is not converted");
    assert!(!member.log().contains("moving large values"), "{}", member.log_tail());
}

/// Fills 72% of the small quota, deletes it all, and compacts without waiting for the removal.
async fn leave_compaction_running(client: &mut Client, random: &mut Random) {
    for number in 0..30 {
        client.kv.put(kv::put(key(number), random.bytes(LARGE_VALUE_BYTES))).await.unwrap();
    }
    client.commit([delete(0, 30)]).await;
    let revision = client.put("later", "").await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_put_at_the_quota_waits_for_a_running_compaction() {
    // The compaction pauses 60 times. The election timeout makes the request timeout long.
    let flags =
        [SMALL_QUOTA, "--compaction-batch-limit=1", "--compaction-sleep-interval=40ms", "--election-timeout=9000"];
    let member = Member::started(&Subject::kuorum(), &flags).await;
    let (mut client, mut random) = (member.client(), Random::new(1));
    leave_compaction_running(&mut client, &mut random).await;

    let mut count = 0;
    let refusal = loop {
        match client.kv.put(kv::put(key(count), random.bytes(LARGE_VALUE_BYTES))).await {
            Ok(_) => count += 1,
            Err(refusal) => break refusal,
        }
        assert!(count < 42, "the quota is not enforced");
    };
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
    assert!(count >= 38, "only {count} values fit");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_behind_with_a_compaction_does_not_stop_the_others() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[SMALL_QUOTA]);
    cluster.members[2].flags.extend(["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"].map(String::from));
    cluster.start().await;
    let (mut client, mut random) = (cluster.client(0), Random::new(1));
    leave_compaction_running(&mut client, &mut random).await;
    for number in 0..20 {
        client.kv.put(kv::put(key(number), random.bytes(LARGE_VALUE_BYTES))).await.unwrap();
    }

    let slow = cluster.client(2);
    eventually!(slow.status().await.db_size_in_use > 4 << 20, "the slow member does not seem to be full");
    let waiting = tokio::spawn(async move { slow.put("waits", "").await });
    // Meanwhile that member checks its quota once a second, since it sees puts.
    while !waiting.is_finished() {
        client.put("goes-on", "").await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(waiting.await.unwrap().unwrap_err().message(), "etcdserver: request timed out");
    cluster.members[2].wait_for_log("writes wait at the quota");
    client.put("goes-on", "").await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_near_its_quota_skips_to_the_newest_of_its_queued_compactions() {
    const COMPACTIONS: usize = 12;
    let flags = [SMALL_QUOTA, "--compaction-batch-limit=1", "--compaction-sleep-interval=40ms"];
    let member = Member::started(&Subject::kuorum(), &flags).await;
    let (mut client, mut random) = (member.client(), Random::new(1));
    for number in 0..34 {
        client.kv.put(kv::put(key(number), random.bytes(LARGE_VALUE_BYTES))).await.unwrap();
    }
    // The first compaction pauses 120 times for these keys, and the others queue up behind it.
    client.commit((100..160).map(|number| RequestPut(kv::put(key(number), "")))).await;
    client.commit([delete(100, 160)]).await;
    for _ in 1..COMPACTIONS {
        let revision = client.put("later", "").await.unwrap();
        client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    }
    compact(&mut client).await;

    let finished = member.log().matches("finished scheduled compaction").count();
    assert!((1..COMPACTIONS).contains(&finished), "{finished} compactions have run");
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
