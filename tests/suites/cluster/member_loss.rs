//! What clients see when a cluster has lost members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::clock::{Deadline, now};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::latency;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use tonic::Code;

use crate::cluster::get;

/// A member that waits for others gives up a request after ten seconds. This is far more.
const GIVES_UP_WITHIN: Duration = Duration::from_secs(60);
/// Enough time for a lone member to finish all its startup work.
const LONGER_THAN_A_START: Duration = Duration::from_secs(6);

/// Case 53. A minority serves serializable reads, and refuses everything that needs a quorum.
#[tokio::test]
#[ignore = "slow"]
async fn a_minority_refuses_writes_and_serves_serializable_reads_until_the_others_are_back() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--election-timeout=1000"]).await;
    let leader = cluster.leader().await;
    cluster.client(leader).put("k", "before").await.unwrap();
    cluster.aligned().await;
    cluster.members[leader].kill();
    let left = cluster.follower().await;
    let mut client = cluster.client(left);
    client.put("k", "with two").await.unwrap();
    cluster.aligned().await;

    let other = 3 - leader - left;
    cluster.members[other].kill();
    assert_eq!(get(&mut client, "k", true).await.unwrap(), "with two");
    let deadline = HangDeadline::after(GIVES_UP_WITHIN);
    let mut reading = client.clone();
    let mut comparing = client.clone();
    // A client asks in this way whether it still holds its lock.
    let compares = pb::TxnRequest {
        compare: vec![pb::Compare { key: "k".into(), ..Default::default() }],
        ..pb::TxnRequest::default()
    };
    let (written, read, compared) =
        tokio::join!(client.put("k", "alone"), get(&mut reading, "k", false), comparing.kv.txn(compares));
    for refused in [written.unwrap_err(), read.unwrap_err(), compared.unwrap_err()] {
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    }
    assert!(!deadline.has_passed());
    assert_eq!(get(&mut client, "k", true).await.unwrap(), "with two");
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..pb::RangeRequest::default() };
    let read = kv::op(pb::request_op::Request::RequestRange(read));
    let reads = pb::TxnRequest { success: vec![read], ..pb::TxnRequest::default() };
    assert!(client.kv.txn(reads).await.unwrap().into_inner().succeeded);
    let mut demanding = tonic::Request::new(pb::PutRequest::default());
    demanding.metadata_mut().insert("hasleader", "true".parse().unwrap());
    assert_eq!(client.kv.put(demanding).await.unwrap_err().message(), "etcdserver: no leader");

    for number in [leader, other] {
        cluster.members[number].start();
    }
    for number in [leader, other] {
        cluster.members[number].ready().await;
    }
    client.put_for_sure(kv::put("k", "together")).await;
    cluster.aligned().await;
    assert_eq!(get(&mut cluster.client(leader), "k", false).await.unwrap(), "together");
}

/// A write that was in flight when its leader died is either applied or refused. Later writes succeed.
#[tokio::test]
async fn writes_go_on_after_the_leader_is_killed() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let client = cluster.client(follower);
        let revision = client.put("k", &format!("{round} before")).await.unwrap();
        cluster.members[leader].kill();
        // The follower may not know yet that its leader is gone. Its unsent requests wait for the next leader. One that
        // it has sent is refused if it was not applied.
        let mut outcome = client.put("k", &format!("{round} after")).await;
        if outcome.as_ref().is_err_and(|refused| refused.message().ends_with("previous leader failure")) {
            outcome = client.put("k", &format!("{round} after")).await;
        }
        assert_eq!(outcome.unwrap(), revision + 1);
        cluster.members[leader].start_ready().await;
        assert_eq!(get(&mut cluster.client(leader), "k", false).await.unwrap(), format!("{round} after"));
    }
    cluster.aligned().await;
}

/// The other members see that the leader's process has ended, so they need not wait for an election timeout. Neither
/// must a write that was on its way to the leader.
#[tokio::test]
#[ignore = "slow"]
async fn a_leader_that_is_killed_is_replaced_at_once() {
    const REPLACED_WITHIN: Duration = Duration::from_secs(5);
    // A wait of half this timeout counts as a hang.
    let election_timeout = Duration::from_secs(40);
    let flags = [format!("--election-timeout={}", election_timeout.as_millis())];
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&flags[0]]).await;
    let leader = cluster.leader().await;
    let mut clients = Vec::new();
    let ends = Arc::new(AtomicBool::new(false));
    for number in (0..3).filter(|number| *number != leader) {
        let client = cluster.client(number);
        let ends = Arc::clone(&ends);
        client.put("k", "before").await.unwrap();
        clients.push(tokio::spawn(async move {
            let mut written = 0;
            let mut longest = Duration::ZERO;
            while !ends.load(Ordering::Relaxed) || written == 0 {
                let begun = now();
                let deadline = HangDeadline::after(election_timeout / 2);
                written += u32::from(client.put("k", "after").await.is_ok());
                assert!(!deadline.has_passed(), "a write waited for the leader that is gone");
                longest = longest.max(now() - begun);
            }
            longest
        }));
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.members[leader].kill();
    let killed_at = now();
    let killed = HangDeadline::after(election_timeout / 2);
    let other = cluster.client((leader + 1) % 3);
    // One that was sent to the leader that is gone is refused.
    while let Err(refused) = other.put("k", "after").await {
        assert!(!killed.has_passed(), "{refused}");
    }
    assert!(!killed.has_passed(), "no other leader in time");
    latency::check("the first put after the kill", now() - killed_at, REPLACED_WITHIN);
    ends.store(true, Ordering::Relaxed);
    for client in clients {
        latency::check("a put that was in flight", client.await.unwrap(), REPLACED_WITHIN);
    }
}

#[tokio::test]
async fn a_leader_that_is_told_to_stop_hands_over_first() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let client = cluster.client(follower);
    let status = client.status().await;
    let exit = cluster.members[leader].stop();
    assert!(exit.success());
    let log = cluster.members[leader].log();
    assert!(log.contains("leadership transfer succeeded"), "{log}");
    client.put("k", "v").await.unwrap();
    let after = client.status().await;
    assert_eq!(after.raft_term, status.raft_term + 1);
}

/// All members are killed at once. One or two of them have writes that the others lack.
#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_comes_back_after_all_its_members_are_killed() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    for round in 0..3 {
        let revision = cluster.client(round).put("k", &round.to_string()).await.unwrap();
        cluster.kill();
        cluster.start().await;
        assert_eq!(get(&mut cluster.client(2 - round), "k", false).await.unwrap(), round.to_string());
        assert_eq!(cluster.aligned().await.0, revision);
    }
}

/// A renewed lease lives on under the next leader. A lease without renewal ends, but not earlier than promised.
#[tokio::test]
#[ignore = "slow"]
async fn leases_survive_their_leader() {
    const TTL: i64 = 6;
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let mut client = cluster.client(follower);
    let id = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: TTL, id: 0 }).await.unwrap().into_inner().id;
    let attached = pb::PutRequest { key: "leased".into(), lease: id, ..pb::PutRequest::default() };
    client.kv.put(attached).await.unwrap();
    cluster.members[leader].kill();
    let promised = Deadline::after(Duration::from_secs(TTL.cast_unsigned()));
    let mut keep_alive =
        client.lease.lease_keep_alive(tokio_stream::iter([pb::LeaseKeepAliveRequest { id }])).await.unwrap();
    assert_eq!(keep_alive.get_mut().message().await.unwrap().unwrap().ttl, TTL);
    let range = || kv::get("leased");
    let gone_by = HangDeadline::after(GIVES_UP_WITHIN);
    while client.kv.range(range()).await.unwrap().into_inner().count == 1 {
        assert!(!gone_by.has_passed(), "the lease never runs out");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(promised.has_passed(), "the lease ran out early");
}

/// Clients may take all of a member's client connection slots. Another member that restarts must still reach it.
#[tokio::test]
#[ignore = "slow"]
async fn members_find_each_other_beside_more_clients_than_there_are_places() {
    const FILES: &str = "--nofile=400:400";
    const CLIENTS: usize = 700;
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    for member in &mut cluster.members {
        member.wrapper = ["prlimit", FILES].map(Into::into).into();
    }
    cluster.start().await;
    let leader = cluster.leader().await;
    let [crowded, other] = [(leader + 1) % 3, (leader + 2) % 3];
    let endpoint = cluster.members[crowded].endpoint();
    let idle: Vec<_> = (0..CLIENTS).map_while(|_| std::net::TcpStream::connect(&endpoint).ok()).collect();
    cluster.members[leader].kill();
    cluster.members[other].kill();
    let client = cluster.members[leader].start_ready().await;
    client.put("k", "beside them").await.unwrap();
    drop(idle);
}

/// A member that starts has old data, and may not even know that there are users. etcd keeps clients out as well.
#[tokio::test]
#[ignore = "slow"]
async fn clients_are_let_in_once_a_member_has_caught_up() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    cluster.kill();
    cluster.members[0].start();
    let mut client = cluster.client(0);
    let early = async {
        // It may not listen yet.
        while get(&mut client, "k", true).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let early = tokio::time::timeout(LONGER_THAN_A_START, early).await;
    assert!(early.is_err(), "a member that knows no leader answers");
    cluster.members[1].start();
    cluster.members[0].ready().await;
    assert_eq!(get(&mut cluster.client(0), "k", true).await.unwrap(), "v");
}

/// The store of a member that nobody writes to would grow on otherwise.
#[tokio::test]
#[ignore = "slow"]
async fn a_member_at_its_quota_stops_writes_that_go_to_others() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    cluster.members[2].flags.push("--quota-backend-bytes=16777216".to_owned());
    cluster.start().await;
    let mut client = cluster.client(0);
    // The quota counts bytes on disk, so the value must not compress.
    let mut random = Random::new(1);
    let value: String = (0..1 << 16).map(|_| format!("{:016x}", random.number())).collect();
    let deadline = HangDeadline::after(GIVES_UP_WITHIN);
    let refused = loop {
        if let Err(refused) = client.put("k", &value).await {
            break refused;
        }
        assert!(!deadline.has_passed(), "no member says that its quota is used up");
    };
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    let list = pb::AlarmRequest::default();
    let alarms = client.maintenance.alarm(list).await.unwrap().into_inner().alarms;
    let full: Vec<u64> = alarms.iter().map(|alarm| alarm.member_id).collect();
    assert_eq!(full, [cluster.ids().await[2]]);
}
