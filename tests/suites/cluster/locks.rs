//! A lock or an election that was won stays won, whatever earlier calls with the same lease do.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::v3electionpb::{CampaignRequest, CampaignResponse, ResignRequest};
use kuorum_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::{self, HANG_TIMEOUT};
use kuorum_tests::login::Call;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv, raw};
use prost::Message as _;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Status;

const HOLDER: i64 = 1;
const RETRIER: i64 = 2;
const NEXT: i64 = 3;
/// A follower may stand still for seconds without an election.
const PATIENT: &str = "--election-timeout=5000";
/// Long enough for a request, or its cancellation, to reach a member's socket. If it does not, a test shows less.
const DELIVERY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
enum Queue {
    Lock,
    Election,
}

impl Queue {
    const BOTH: [Self; 2] = [Self::Lock, Self::Election];

    fn name(self) -> Bytes {
        format!("{self:?}").into()
    }

    /// Wins, and returns the call that releases.
    async fn win(self, client: Client, lease: i64) -> Result<Call, Status> {
        self.win_with(client, lease, "v").await
    }

    async fn win_with(self, client: Client, lease: i64, value: &'static str) -> Result<Call, Status> {
        let name = self.name();
        Ok(match self {
            Self::Lock => {
                let won = send(client, Call::new("/v3lockpb.Lock/Lock", &LockRequest { name, lease })).await?;
                Call::new("/v3lockpb.Lock/Unlock", &UnlockRequest { key: LockResponse::decode(won).unwrap().key })
            }
            Self::Election => {
                let campaign = CampaignRequest { name, lease, value: value.into() };
                let won = send(client, Call::new("/v3electionpb.Election/Campaign", &campaign)).await?;
                let leader = CampaignResponse::decode(won).unwrap().leader;
                Call::new("/v3electionpb.Election/Resign", &ResignRequest { leader })
            }
        })
    }

    fn begin(self, client: &Client, lease: i64) -> JoinHandle<Result<Call, Status>> {
        tokio::spawn(self.win(client.clone(), lease))
    }

    /// Its keys, the oldest first.
    async fn keys(self, client: &Client) -> Result<Vec<kuorum_proto::mvccpb::KeyValue>, Status> {
        let range = kv::range(format!("{self:?}/"), format!("{self:?}0"));
        let mut keys = client.kv.clone().range(range).await?.into_inner().kvs;
        keys.sort_by_key(|found| found.create_revision);
        Ok(keys)
    }

    async fn leases(self, client: &Client) -> Vec<i64> {
        self.keys(client).await.unwrap().iter().map(|found| found.lease).collect()
    }
}

async fn send(client: Client, call: Call) -> Result<Bytes, Status> {
    raw::call(&client.channel, call.method, call.message).await
}

async fn ended<T>(call: JoinHandle<T>) -> T {
    hang::timeout(HANG_TIMEOUT, call).await.expect("the call ends").unwrap()
}

async fn grant(client: &Client, leases: i64) {
    for id in 1..=leases {
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl: 36_000, id }).await.unwrap();
    }
}

/// Three members, of which one will stand still.
struct Scene {
    cluster: Cluster,
    slow: usize,
    at_slow: Client,
    at_leader: Client,
}

impl Scene {
    async fn start() -> Self {
        let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[PATIENT]).await;
        let slow = cluster.follower().await;
        let leader = cluster.leader().await;
        let [at_slow, at_leader] = [slow, leader].map(|number| cluster.client(number));
        grant(&at_slow, NEXT).await;
        Self { cluster, slow, at_slow, at_leader }
    }

    /// Lets the slow member go on, until it has acted on what it was sent.
    async fn resume(&self) {
        self.cluster.members[self.slow].signal("CONT");
        for _ in 0..5 {
            self.at_slow.put_for_sure(kv::put("other", "")).await;
        }
    }
}

#[tokio::test]
async fn a_waiter_that_gave_up_at_a_paused_member_does_not_delete_the_key_of_its_retry() {
    let scene = Scene::start().await;
    let Scene { cluster, slow, at_slow, at_leader } = &scene;
    for queue in Queue::BOTH {
        let release = queue.win(at_leader.clone(), HOLDER).await.unwrap();
        let attempt = queue.begin(at_slow, RETRIER);
        eventually!(metric_sum(&cluster.members[*slow], "etcd_debugging_mvcc_watcher_total") == 1.0, "nobody waits");
        let next = queue.begin(at_leader, NEXT);
        eventually!(queue.leases(at_leader).await.len() == 3, "the next one never joins");
        cluster.members[*slow].signal("STOP");
        attempt.abort();
        let retry = queue.begin(at_leader, RETRIER);
        send(at_leader.clone(), release).await.unwrap();
        let release = ended(retry).await.unwrap();
        scene.resume().await;
        assert_eq!(queue.leases(at_leader).await, [RETRIER, NEXT], "{queue:?}");
        assert!(!next.is_finished());
        send(at_leader.clone(), release).await.unwrap();
        ended(next).await.unwrap();
    }
}

#[tokio::test]
async fn calls_that_a_paused_member_reads_late_leave_the_holder_alone() {
    let scene = Scene::start().await;
    let Scene { cluster, slow, at_slow, at_leader } = &scene;
    for queue in Queue::BOTH {
        let release = queue.win(at_leader.clone(), HOLDER).await.unwrap();
        cluster.members[*slow].signal("STOP");
        let late =
            [tokio::spawn(send(at_slow.clone(), release)).abort_handle(), queue.begin(at_slow, HOLDER).abort_handle()];
        sleep(DELIVERY).await;
        late.iter().for_each(tokio::task::AbortHandle::abort);
        sleep(DELIVERY).await;
        let before = queue.keys(at_leader).await.unwrap().remove(0);
        queue.win(at_leader.clone(), HOLDER).await.unwrap();
        scene.resume().await;
        let places = Vec::from_iter(queue.keys(at_leader).await.unwrap().iter().map(|found| found.create_revision));
        assert_eq!(places, [before.create_revision], "{queue:?}");
    }
}

#[tokio::test]
async fn a_waiter_is_called_expired_only_if_its_lease_has_ended() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let client = cluster.client(0);
    for (queue, expired) in Queue::BOTH.into_iter().zip(["mutex: session is expired", "election: not leader"]) {
        grant(&client, NEXT).await;
        let release = queue.win(client.clone(), HOLDER).await.unwrap();
        let watchers = || metric_sum(&cluster.members[0], "etcd_debugging_mvcc_watcher_total");
        eventually!(watchers() == 0.0, "the earlier watchers stay");
        let patient = queue.begin(&client, RETRIER);
        eventually!(watchers() == 1.0, "it never waits");
        let ending = queue.begin(&client, NEXT);
        eventually!(watchers() == 2.0, "it never waits");
        // A second call with the same lease takes the key over, and deletes it when it gives up.
        let impatient = queue.begin(&client, RETRIER);
        eventually!(queue.keys(&client).await.unwrap().iter().any(|found| found.version == 2), "no takeover");
        impatient.abort();
        eventually!(queue.leases(&client).await.len() == 2, "a waiter that gave up stays");
        let revoke = async |id| client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
        revoke(NEXT).await;
        send(client.clone(), release).await.unwrap();
        assert_eq!(ended(ending).await.err().unwrap().message(), expired);
        ended(patient).await.unwrap();
        assert_eq!(queue.leases(&client).await, [RETRIER]);
        revoke(HOLDER).await;
        revoke(RETRIER).await;
    }
}

#[tokio::test]
async fn a_call_that_outlives_its_client_undoes_neither_a_release_nor_a_new_value() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let client = cluster.client(0);
    grant(&client, NEXT).await;
    let deleted = "etcdserver: the key of this call was deleted while it waited; call Lock again";
    for (queue, refusal) in Queue::BOTH.into_iter().zip([deleted, "election: not leader"]) {
        let release = queue.win(client.clone(), HOLDER).await.unwrap();
        let [released, repeated] = [NEXT, RETRIER].map(|lease| queue.begin(&client, lease));
        eventually!(queue.leases(&client).await.len() == 3, "they never join");
        let unlock = UnlockRequest { key: format!("{queue:?}/{NEXT:x}").into() };
        send(client.clone(), Call::new("/v3lockpb.Lock/Unlock", &unlock)).await.unwrap();
        let retry = tokio::spawn(queue.win_with(client.clone(), RETRIER, "new"));
        eventually!(queue.keys(&client).await.unwrap()[1].version == 2, "no takeover");
        send(client.clone(), release).await.unwrap();
        ended(repeated).await.unwrap();
        let release = ended(retry).await.unwrap();
        let value = queue.keys(&client).await.unwrap().remove(0).value;
        assert_eq!(value, if matches!(queue, Queue::Election) { "new" } else { "" });
        send(client.clone(), release).await.unwrap();
        assert_eq!(ended(released).await.err().unwrap().message(), refusal);
        assert!(queue.leases(&client).await.is_empty());
    }
}

/// The state that the contenders share.
#[derive(Default)]
struct Contest {
    tries: AtomicU64,
    victories: AtomicU64,
    refusals: Mutex<BTreeMap<String, u64>>,
    /// The lease that is inside, for each of [`Queue::BOTH`].
    inside: [AtomicI64; 2],
}

/// Tries with short timeouts, each time at a random member and with the same lease. A release is as impatient.
async fn contend(contest: Arc<Contest>, clients: Vec<Client>, lease: i64, seed: u64, tries: u64) {
    let mut random = Random::new(seed);
    let number = usize::from(lease % 2 == 0);
    let (queue, inside) = (Queue::BOTH[number], &contest.inside[number]);
    while contest.tries.fetch_add(1, Ordering::Relaxed) < tries {
        let patience = Duration::from_millis(random.between(1, 60));
        let release = match timeout(patience, queue.win(random.pick(&clients).clone(), lease)).await {
            Ok(Ok(release)) => release,
            Ok(Err(status)) => {
                assert!(!status.message().contains("expired"), "{status}");
                *contest.refusals.lock().unwrap().entry(status.message().to_owned()).or_default() += 1;
                continue;
            }
            Err(_) => continue,
        };
        assert_eq!(inside.swap(lease, Ordering::SeqCst), 0, "{queue:?} has two holders");
        contest.victories.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(random.below(5))).await;
        if let Ok(Ok(keys)) = timeout(patience, queue.keys(random.pick(&clients))).await {
            assert_eq!(keys.first().map(|first| first.lease), Some(lease), "the holder of {queue:?} has lost its key");
        }
        inside.store(0, Ordering::SeqCst);
        for patience in (1..).map(|attempt| attempt * patience) {
            if let Ok(Ok(_)) = timeout(patience, send(random.pick(&clients).clone(), release.clone())).await {
                break;
            }
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn random_tries_with_short_timeouts_and_pauses_never_make_two_holders() {
    const CONTENDERS: i64 = 12;
    let mut random = Random::new(random::seed("locks"));
    let tries = random::count("KUORUM_LOCK_TRIES", 3_000);
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let clients = Vec::from_iter((0..3).map(|number| cluster.client(number)));
    grant(&clients[0], CONTENDERS).await;
    let contest = Arc::new(Contest::default());
    let spawn = |lease| tokio::spawn(contend(Arc::clone(&contest), clients.clone(), lease, random.number(), tries));
    let contenders = Vec::from_iter((1..=CONTENDERS).map(spawn));
    let mut pauses = 0;
    while !contenders.iter().any(JoinHandle::is_finished) {
        sleep(Duration::from_millis(random.between(200, 1_000))).await;
        let member = random.pick(&cluster.members);
        member.signal("STOP");
        // The long pauses cause elections.
        let pause_ms = if random.one_in(5) { 2_500 } else { random.between(20, 400) };
        sleep(Duration::from_millis(pause_ms)).await;
        member.signal("CONT");
        pauses += 1;
    }
    for contender in contenders {
        ended(contender).await;
    }
    println!("{tries} tries, {} won, {pauses} pauses", contest.victories.load(Ordering::Relaxed));
    println!("refusals: {:?}", contest.refusals.lock().unwrap());
    // A client that missed its answer may hold a key. Each gets its turn when all ask again.
    let last_turn = async |(queue, lease): (Queue, i64)| {
        let release = queue.win(clients[0].clone(), lease).await?;
        send(clients[0].clone(), release).await
    };
    let all = || (1..=CONTENDERS).flat_map(|lease| Queue::BOTH.map(|queue| (queue, lease))).map(last_turn);
    let turns =
        async || hang::timeout(HANG_TIMEOUT, futures::future::join_all(all())).await.expect("a key blocks the queue");
    eventually!(turns().await.iter().all(Result::is_ok), "some never get their turn");
}
