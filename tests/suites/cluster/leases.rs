//! What lease holders see. One test has a client with thousands of leases, and others have leases that expire.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang;
use kuorum_tests::kv;
use kuorum_tests::plugin_command::metrics;
use kuorum_tests::random::{Random, seed};
use kuorum_tests::subject::Subject;

use crate::cluster::get;

/// The number of leases. Renewed several times, they need more frames than HTTP/2 lets wait until a call takes them.
const LEASES: i64 = 4_000;
const ROUNDS: i64 = 4;
/// The TTL of these leases. They must not expire while thousands are granted on a busy machine.
const TTL: i64 = 600;
/// The shortest TTL that members grant with their election timeout.
const SHORT_TTL: i64 = 2;
/// An answer that takes longer will not come.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// A pause far below the election timeout.
const PAUSE: Duration = Duration::from_millis(300);

async fn grant(client: &Client, id: i64, ttl: i64) {
    client.lease.clone().lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("a lease is granted");
}

/// Grants a short lease with a key, awaits `wait`, and renews the lease. Asserts that the key exists exactly if the
/// renewal has succeeded. Returns whether the lease was gone.
async fn is_gone([granting, renewing, reading]: [Client; 3], id: i64, wait: impl AsyncFnOnce()) -> bool {
    let key = format!("service/{id}");
    grant(&granting, id, SHORT_TTL).await;
    let put = pb::PutRequest { lease: id, ..kv::put(key.clone(), "here") };
    // On a busy machine the lease may expire before this put.
    let has_key = granting.kv.clone().put(put).await.is_ok();
    wait().await;

    let renewal = Deadline::after(Duration::from_secs(SHORT_TTL.cast_unsigned()));
    let ttl = renewed(&renewing, std::iter::once(id)).await[0].1;
    let value = get(&mut reading.clone(), &key, false).await.unwrap();
    if ttl == 0 {
        assert_eq!(value, "", "lease {id} is gone, but its key is not");
    } else if has_key && !renewal.has_passed() {
        assert_eq!(value, "here", "lease {id} was renewed for {ttl} s");
    }
    ttl == 0
}

/// Renews leases on one stream. Returns the ids and TTLs of the answers in their order. Each renewal leaves in a
/// frame of its own.
async fn renewed(client: &Client, ids: impl Iterator<Item = i64> + Send + 'static) -> Vec<(i64, i64)> {
    let requests = stream::iter(ids).then(|id| async move {
        tokio::task::yield_now().await;
        pb::LeaseKeepAliveRequest { id }
    });
    let answers = client.lease.clone().lease_keep_alive(requests).await.expect("a stream is taken").into_inner();
    let shown = answers.map(|answer| answer.map(|answer| (answer.id, answer.ttl)).expect("the stream goes on"));
    hang::timeout(ANSWER_WITHIN, shown.collect()).await.expect("every renewal is answered")
}

/// A client with many leases sends all renewals at once. It sends them again while it waits for answers, as if a
/// member stood still.
#[tokio::test]
#[ignore = "slow"]
async fn thousands_of_leases_of_one_client_are_kept_by_any_member() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let granting = cluster.client(leader);
    stream::iter(1..=LEASES).for_each_concurrent(200, |id| grant(&granting, id, TTL)).await;
    for asked in [leader, follower] {
        let client = cluster.client(asked);
        // This opens the connection with another call, and the connection stays open.
        assert!(client.has_leader().await);
        cluster.members[asked].signal("STOP");
        let ids = || (0..ROUNDS * LEASES).map(|number| 1 + number % LEASES);
        let goes_on = async {
            tokio::time::sleep(PAUSE).await;
            cluster.members[asked].signal("CONT");
        };
        let (answers, ()) = tokio::join!(renewed(&client, ids()), goes_on);
        assert!(answers.into_iter().eq(ids().map(|id| (id, TTL))), "in their order, each for its whole time");
    }
    let leases = granting.lease.clone().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert_eq!(leases.len(), usize::try_from(LEASES).unwrap());
}

/// A client that hears that its lease is gone registers again. It must not find its own old key then.
#[tokio::test]
#[ignore = "slow"]
async fn a_lease_is_gone_only_once_its_keys_are() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &["--election-timeout=1300"]).await;
    let mut random = Random::new(seed("a_lease_is_gone_only_once_its_keys_are"));
    // These holders renew at about the time of the expiry.
    let holders = (1..=90).map(|id| {
        let clients = [0; 3].map(|_| cluster.client(usize::try_from(random.below(3)).unwrap()));
        let late = Duration::from_millis(random.between(1_950, 2_250));
        is_gone(clients, id, async move || tokio::time::sleep(late).await)
    });
    // This one renews as soon as its lease is reported as expired. So one lease is gone on a machine of any speed.
    let request = pb::LeaseTimeToLiveRequest { id: 100, keys: false };
    let mut lease = cluster.client(0).lease;
    let until_expired = async || {
        let mut ttl = async || lease.lease_time_to_live(request).await.unwrap().into_inner().ttl;
        kuorum_tests::eventually!(ttl().await < 0, "the lease never expires");
    };
    let last = is_gone([0, 1, 2].map(|number| cluster.client(number)), request.id, until_expired);
    let (_, is_last_gone) = tokio::join!(futures::future::join_all(holders), last);
    assert!(is_last_gone, "an expired lease was renewed");
}

/// The keys of a lease can exceed the size limit of a peer message. The leader must survive that.
#[tokio::test]
#[ignore = "slow"]
async fn the_keys_of_a_lease_do_not_travel_between_members() {
    const KEYS: usize = 200;
    const KEY_BYTES: usize = 30_000;
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let client = cluster.client(follower);
    grant(&client, 7, 600).await;
    for number in 0..KEYS {
        let key = format!("{number:0>KEY_BYTES$}").into();
        client.kv.clone().put(pb::PutRequest { key, lease: 7, ..pb::PutRequest::default() }).await.unwrap();
    }
    cluster.aligned().await;
    let sent_bytes = || {
        let page = metrics(&cluster.members[leader]);
        let series = page.lines().filter(|line| line.starts_with("etcd_network_peer_sent_bytes_total{"));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum::<usize>()
    };
    let before = sent_bytes();
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let lease = client.lease.clone().lease_time_to_live(request).await.unwrap().into_inner();
    assert_eq!((lease.keys.len(), lease.granted_ttl), (KEYS, 600));
    let sent = sent_bytes() - before;
    assert!(before > KEYS * KEY_BYTES && sent < KEYS * KEY_BYTES / 2, "{sent} bytes of {before}");
}
