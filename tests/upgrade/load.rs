//! The clients that run while members are replaced, and what they must find afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::recorder::{self, Recorder};
use kuorum_tests::subject::target_dir;
use kuorum_tests::{block_on, clock};
use kuorum_tests::{linearizability, watches};

use crate::put;

/// The writer turns to the next member after this time. A write that hangs therefore shows as a pause.
const CALL_MAX: Duration = Duration::from_millis(250);
/// The time between two writes.
const REST: Duration = Duration::from_millis(4);
/// The TTL of the writer's lease. It is shorter than a roll, so that the lease lives by renewals alone.
const TTL_SECONDS: i64 = 10;
/// The writer renews its lease after so many writes.
const RENEWED_EVERY: u64 = 50;
/// The clients whose history is checked. There are few, because the members may be unoptimized builds.
const CLIENTS: usize = 2;

/// A writer that measures its pauses and holds a lease, beside clients and watchers whose history is checked.
pub(crate) struct Load {
    name: &'static str,
    lease: i64,
    recorder: Recorder,
    stops: Arc<AtomicBool>,
    writer: JoinHandle<Written>,
}

#[derive(Default)]
struct Written {
    acknowledged: Vec<Bytes>,
    /// The writes that got no answer within [`CALL_MAX`].
    timeouts: usize,
    longest_pause: Duration,
}

impl Load {
    /// Starts the clients. Their keys begin with `name`.
    pub(crate) async fn start(cluster: &mut Cluster, name: &'static str, seed: u64) -> Load {
        let mut client = cluster.client(0);
        let lease = client.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL_SECONDS }).await;
        let lease = lease.expect("a lease is granted").into_inner().id;
        client.put_for_sure(pb::PutRequest { lease, ..put(format!("{name}/leased"), 1) }).await;
        let (revision, _) = cluster.aligned().await;
        let endpoints: Vec<String> = cluster.members.iter().map(Member::endpoint).collect();
        let recorder = Recorder::start(recorder::Load {
            endpoints: endpoints.clone(),
            prefix: format!("{name}/checked/"),
            first_revision: revision + 1,
            clients: CLIENTS,
            serializable: false,
            seed,
            saved_as: target_dir().join("faults").join(format!("upgrade-{name}-{seed}")),
        });
        let stops = Arc::new(AtomicBool::new(false));
        // It has its own thread, so that a blocking call of the test is not taken for a pause.
        let writer = std::thread::spawn({
            let stops = Arc::clone(&stops);
            move || block_on(write(&endpoints, name, lease, &stops))
        });
        Load { name, lease, recorder, stops, writer }
    }

    /// Stops the clients, and checks that every member has all that was acknowledged. Returns the writer's longest pause.
    pub(crate) async fn check(self, cluster: &mut Cluster) -> Duration {
        let Load { name, lease, mut recorder, stops, writer } = self;
        recorder.stop().await;
        stops.store(true, Ordering::Relaxed);
        let written = writer.join().expect("the writer does not panic");
        for member in &cluster.members {
            let query = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
            let held = member.client().lease.lease_time_to_live(query).await.expect("a member answers").into_inner();
            assert_eq!(held.keys, [format!("{name}/leased")], "{}: the lease is lost", member.name);
        }
        cluster.client(0).lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.expect("the lease lives");
        for member in &cluster.members {
            let (key, range_end) = (format!("{name}/written/").into(), format!("{name}/written0").into());
            let range = pb::RangeRequest { key, range_end, keys_only: true, ..pb::RangeRequest::default() };
            let found = member.client().kv.range(range).await.expect("a member answers").into_inner();
            let found: BTreeSet<Bytes> = found.kvs.into_iter().map(|kv| kv.key).collect();
            let lost: Vec<&Bytes> = written.acknowledged.iter().filter(|key| !found.contains(*key)).collect();
            assert!(lost.is_empty(), "{} has lost {lost:?}", member.name);
        }
        let (revision, hash) = cluster.aligned().await;
        recorder.read_all().await;
        let history = recorder.finish(revision).await;
        assert!(!written.acknowledged.is_empty() && !history.past.is_empty(), "{name}: nothing was written");
        if let Err(problem) = linearizability::check(&history).and_then(|()| watches::check(&history)) {
            panic!("{name}: {problem}");
        }
        eprintln!(
            "{name}: {} writes kept, {} timed out, {} requests linearizable, {} events watched, hash {hash} on all, \
             longest pause {:.3} s",
            written.acknowledged.len(),
            written.timeouts,
            history.operations.len(),
            history.past.len(),
            written.longest_pause.as_secs_f64()
        );
        written.longest_pause
    }
}

/// Writes one key after the other through one member, and through the next when that one fails. Ends with a write that
/// succeeds, so that no pause is left out.
async fn write(endpoints: &[String], name: &str, lease: i64, stops: &AtomicBool) -> Written {
    let clients: Vec<Client> = endpoints.iter().map(|endpoint| Client::new(endpoint)).collect();
    let (mut written, mut last, mut asked) = (Written::default(), clock::now(), 0);
    for number in 0_u64.. {
        let mut client = clients[asked].clone();
        let request = put(format!("{name}/written/{number}"), 1);
        let key = request.key.clone();
        if number.is_multiple_of(RENEWED_EVERY) {
            tokio::spawn(renew(client.clone(), lease));
        }
        let answer = tokio::time::timeout(CALL_MAX, client.kv.put(request)).await;
        written.timeouts += usize::from(answer.is_err());
        if let Ok(Ok(_)) = answer {
            let now = clock::now();
            written.longest_pause = written.longest_pause.max(now - last);
            written.acknowledged.push(key);
            last = now;
            if stops.load(Ordering::Relaxed) {
                break;
            }
        } else {
            assert!(clock::now() - last < crate::DONE_WITHIN, "no member takes a write");
            asked = (asked + 1) % clients.len();
        }
        tokio::time::sleep(REST).await;
    }
    written
}

/// Renews a lease once. That may fail while a member stops, and the next renewal comes long before the lease expires.
async fn renew(mut client: Client, id: i64) {
    if let Ok(answers) = client.lease.lease_keep_alive(tokio_stream::once(pb::LeaseKeepAliveRequest { id })).await {
        answers.into_inner().message().await.ok();
    }
}
