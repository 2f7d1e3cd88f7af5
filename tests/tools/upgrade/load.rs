//! The clients that run while members are replaced, and what they must find afterwards.

use std::thread::JoinHandle;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::recorder::{self, Recorder};
use kuorum_tests::subject::target_dir;
use kuorum_tests::traffic::{LEASES, Traffic};
use kuorum_tests::{block_on, clock, linearizability, watches};
use tokio::sync::oneshot;

/// The clients whose history is checked. There are few, because the members may be unoptimized builds.
const CLIENTS: usize = 2;

/// A writer that measures its pauses and holds leases, beside clients and watchers whose history is checked.
pub(crate) struct Load {
    name: &'static str,
    recorder: Recorder,
    stop: oneshot::Sender<()>,
    writer: JoinHandle<Duration>,
}

impl Load {
    /// Starts the clients. The checked keys begin with `name`.
    pub(crate) async fn start(cluster: &mut Cluster, name: &'static str, seed: u64) -> Load {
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
        let (stop, stopped) = oneshot::channel();
        let (start, started) = oneshot::channel();
        let write = async move || {
            let traffic = Traffic::new(endpoints.iter().map(|endpoint| Client::new(endpoint)).collect(), None).await;
            let begun = clock::now();
            let until_stopped = async {
                traffic.goes_on().await;
                start.send(()).ok();
                stopped.await.ok();
            };
            traffic.during(until_stopped).await;
            traffic.longest_pause_since(begun)
        };
        // It has its own thread, so that a blocking call of the test is not taken for a pause.
        let writer = std::thread::spawn(move || block_on(write()));
        started.await.expect("the writer starts");
        Load { name, recorder, stop, writer }
    }

    /// Stops the clients, and checks that every member has all that was acknowledged. Returns the writer's longest pause.
    pub(crate) async fn check(self, cluster: &mut Cluster) -> Duration {
        let Load { name, mut recorder, stop, writer } = self;
        recorder.stop().await;
        drop(stop);
        let pause = writer.join().expect("no write, event or lease is lost");
        for id in LEASES {
            cluster.client(0).lease.lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("the lease lives");
        }
        let (revision, hash) = cluster.aligned().await;
        recorder.read_all().await;
        let history = recorder.finish(revision).await;
        assert!(!history.past.is_empty(), "{name}: nothing was written");
        if let Err(problem) = linearizability::check(&history).and_then(|()| watches::check(&history)) {
            panic!("{name}: {problem}");
        }
        let requests = history.operations.len();
        let events = history.past.len();
        eprintln!(
            "{name}: {requests} requests linearizable, {events} events watched, hash {hash} on all, longest pause {pause:.3?}"
        );
        pause
    }
}
