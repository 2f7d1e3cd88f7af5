//! etcd migration: real etcd members are stopped, and restarted as Kuorum members with the same flags and directories.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::member::Member;
use kuorum_tests::random::{Random, seed};
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, eventually, files};

use crate::cluster::get;
use crate::storage::corrupt_members::rebuild;

const DONE_WITHIN: Duration = Duration::from_secs(60);
/// A client turns to the next member when one takes longer.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);
/// How many writes follow on a change of the cluster.
const WRITES: u64 = 30;
/// The longest time between two members' ends, in milliseconds.
const APART_MAX: u64 = 80;
const LEASE: i64 = 77;

/// A client that writes one key after the other, each until some member confirms it.
struct Writer {
    endpoints: Vec<String>,
    confirmed: AtomicU64,
    stops: AtomicBool,
}

impl Writer {
    fn key(number: u64) -> String {
        format!("written/{number}")
    }

    async fn run(self: Rc<Writer>) {
        let mut clients = self.endpoints.iter().map(|endpoint| Client::new(endpoint)).cycle();
        let mut client = clients.next().expect("there are members");
        for number in 1.. {
            let key = Writer::key(number);
            let value = number.to_string();
            while !matches!(tokio::time::timeout(ANSWERED_WITHIN, client.put(&key, &value)).await, Ok(Ok(_))) {
                client = clients.next().expect("there are members");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            self.confirmed.store(number, Ordering::Relaxed);
            if self.stops.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    /// Waits until some more writes are confirmed.
    async fn goes_on(&self) {
        let before = self.confirmed.load(Ordering::Relaxed);
        eventually!(
            every = Duration::from_millis(10),
            self.confirmed.load(Ordering::Relaxed) >= before + WRITES,
            "the client is not served after write {before}"
        );
    }
}

/// Makes history, some of it compacted, and a lease with a key.
async fn fill(client: &mut Client) {
    for number in 0..40 {
        client.put(&format!("old/{}", number % 7), &number.to_string()).await.unwrap();
    }
    client.kv.compact(pb::CompactionRequest { revision: 20, physical: true }).await.unwrap();
    client.lease.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 5_000 }).await.unwrap();
    let leased = pb::PutRequest { key: "leased".into(), lease: LEASE, ..pb::PutRequest::default() };
    client.kv.put(leased).await.unwrap();
}

#[test]
#[ignore = "needs etcd"]
fn an_etcd_cluster_goes_on_as_one_of_kuorum() {
    let mut random = Random::new(seed("takeover"));
    block_on(tokio::task::LocalSet::new().run_until(async {
        let mut cluster = Cluster::started(&Subject::etcd(), 3, &[]).await;
        fill(&mut cluster.client(0)).await;
        let ids = cluster.ids().await;
        let writer = Rc::new(Writer {
            endpoints: cluster.members.iter().map(Member::endpoint).collect(),
            confirmed: AtomicU64::new(0),
            stops: AtomicBool::new(false),
        });
        let writing = tokio::task::spawn_local(Rc::clone(&writer).run());
        writer.goes_on().await;
        // Each member stops at a different WAL position, with entries that it does not know to be committed.
        let mut order = vec![0, 1, 2];
        order.rotate_left(usize::try_from(random.below(3)).unwrap());
        for number in &order {
            match random.one_in(2) {
                true => cluster.members[*number].kill(),
                false => {
                    cluster.members[*number].signal("TERM");
                    while cluster.members[*number].is_running() {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    cluster.members[*number].kill();
                }
            }
            tokio::time::sleep(Duration::from_millis(random.below(APART_MAX))).await;
        }
        let etcds: Vec<_> =
            cluster.members.iter().map(|member| files::contents(&member.data_dir().join("member"))).collect();
        order.rotate_left(usize::try_from(random.below(3)).unwrap());
        for number in &order {
            cluster.members[*number].subject = Subject::kuorum();
            cluster.members[*number].start();
            tokio::time::sleep(Duration::from_millis(random.below(APART_MAX))).await;
        }
        for member in &mut cluster.members {
            member.ready().await;
        }
        writer.goes_on().await;
        // A later start finds the data as the member left it.
        cluster.members[order[0]].kill();
        writer.goes_on().await;
        cluster.members[order[0]].start_ready().await;
        writer.stops.store(true, Ordering::Relaxed);
        writing.await.unwrap();

        assert_eq!(cluster.ids().await, ids);
        let (revision, _) = cluster.aligned().await;
        let confirmed = writer.confirmed.load(Ordering::Relaxed);
        for number in 0..3 {
            let mut client = cluster.client(number);
            for write in 1..=confirmed {
                assert_eq!(get(&mut client, &Writer::key(write), true).await.unwrap(), write.to_string());
            }
            let query = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
            let lease = client.lease.lease_time_to_live(query).await.unwrap().into_inner();
            assert_eq!((lease.granted_ttl, lease.keys), (5_000, vec!["leased".into()]));
            for old in (21..=revision).step_by(7) {
                let hash = cluster.client(number).hash_kv(old).await.hash;
                assert_eq!(hash, cluster.client(0).hash_kv(old).await.hash, "revision {old}");
            }
            let log = cluster.members[number].log();
            assert_eq!(log.matches("took over the data of etcd").count(), 1, "{}", cluster.members[number].log_tail());
        }
        for (member, before) in cluster.members.iter().zip(&etcds) {
            assert!(
                files::contents(&member.data_dir().join("member/before-takeover")) == *before,
                "a file of etcd's has changed"
            );
        }
    }));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_member_takes_the_place_of_etcd_only_when_that_has_stopped() {
    let mut member = Member::started(&Subject::etcd(), &[]).await;
    member.client().put("a", "1").await.unwrap();
    let mut heir = Member::new(&Subject::kuorum(), &[]);
    heir.set_data_dir(member.data_dir().to_owned());
    let refused = |heir: &mut Member, words: &str| {
        heir.start();
        let status = heir.exited_within(DONE_WITHIN).expect("it does not start");
        let log = heir.log();
        let said = log.lines().last().unwrap_or_default();
        assert!(!status.success() && said.contains(words), "{said}");
    };
    refused(&mut heir, "an etcd runs on this data directory: stop it first");
    member.kill();

    // Whenever the takeover is killed, the next start resumes it.
    let mut random = Random::new(seed("taking over"));
    member.subject = Subject::kuorum();
    for _ in 0..4 {
        member.start();
        tokio::time::sleep(Duration::from_millis(random.below(600))).await;
        member.kill();
    }
    let mut client = member.start_ready().await;
    assert_eq!(get(&mut client, "a", false).await.unwrap(), "1");
    client.put("a", "2").await.unwrap();
    member.kill();
    member.start();
    assert_eq!(get(&mut member.ready().await, "a", false).await.unwrap(), "2");
    assert!(etcdctl(&member.endpoint(), &["member", "list"]).stdout.contains("started"));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_member_with_a_corrupt_etcd_gets_the_data_of_the_others() {
    let mut cluster = Cluster::started(&Subject::etcd(), 3, &[]).await;
    cluster.client(0).put("a", "1").await.unwrap();
    for member in &mut cluster.members {
        member.kill();
        member.subject = Subject::kuorum();
    }
    let etcds = cluster.members[2].data_dir().join("member");
    let database = etcds.join("snap").join("db");
    let mut bytes = std::fs::read(&database).unwrap();
    // The headers stay, so that the file still looks like a database.
    bytes[8_192..].fill(0xff);
    std::fs::write(&database, bytes).unwrap();
    let before = files::contents(&etcds);
    cluster.members.iter_mut().for_each(Member::start);
    let corrupt = &mut cluster.members[2];
    let status = corrupt.exited_within(DONE_WITHIN).expect("it does not start");
    assert!(!status.success() && corrupt.log().contains("run `kuorum member rebuild`"), "{}", corrupt.log_tail());
    for member in &mut cluster.members[..2] {
        member.ready().await;
    }
    rebuild(&cluster.members[2]);
    cluster.members[2].start_ready().await;
    cluster.aligned().await;
    assert_eq!(get(&mut cluster.client(2), "a", true).await.unwrap(), "1");
    assert!(files::contents(&etcds.join("before-takeover")) == before, "a file of etcd's has changed");
}
