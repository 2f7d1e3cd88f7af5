//! The I/O workers: one single-threaded tokio runtime per core. A connection stays on the worker that it was given to.
//!
//! The acceptor distributes sockets round-robin. A multi-threaded runtime has seven times the p99 latency in this workload. The
//! first worker also runs the few global tasks, such as detecting a lost leader and folding histogram samples.
//!
//! Shutdown is in reverse order: the listeners close, open streams end, calls in flight get a grace period, and then the
//! runtimes are dropped.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use kuorum_base::metrics;
use kuorum_base::{files, info, warn};
use kuorum_raft::consensus::answers::PostOffice;
use kuorum_state::command::TXN_STACK_BYTES;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::Options;
use super::client::{Calls, Client, Connections, LOOK_EVERY};
use super::listen::{Bound, Entrance, Role};
use super::listener::Listener;
use super::places::{Place, Places};
use super::unfinished::Unfinished;
use super::{connection, gateway};
use crate::audit::Audit;
use crate::service::{self, Node};

/// Accepted sockets that may be queued for one I/O worker. Beyond that the acceptor waits.
const SOCKETS_WAITING_MAX: usize = 1024;
/// The grace period for calls in flight at shutdown. etcd waits up to seven seconds, but a member should exit within a second
/// and a half, including its leadership transfer.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// Pause after a failed accept, which nearly always means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Consecutive checks without a leader after which streams that require one are ended (etcd: maxNoLeaderCnt).
const LEADERLESS_LOOKS_MAX: u32 = 3;
/// How often histogram samples are folded: samples that nobody scrapes must not pile up.
const FOLD_INTERVAL: Duration = Duration::from_secs(5);

/// The state that every call uses. Each I/O worker has its own copy in its own `Arc`, so that cores do not contend on one
/// reference count.
#[derive(Clone)]
pub(super) struct Front {
    pub(super) node: Arc<Node>,
    pub(super) options: Options,
    /// Becomes true when the node stops.
    pub(super) stopping: watch::Receiver<bool>,
    /// True while there has been no leader for some time.
    pub(super) leaderless: watch::Receiver<bool>,
    /// Permits for calls through the JSON gateway.
    pub(super) gateway_places: Arc<Semaphore>,
    pub(super) unfinished: Unfinished,
    pub(super) calls: Arc<Calls>,
}

/// An accepted socket, queued for an I/O worker.
struct Accepted {
    socket: std::net::TcpStream,
    address: SocketAddr,
    entrance: Entrance,
    place: Place,
}

/// The number of I/O workers: one per core.
pub fn shards() -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    u16::try_from(cores).unwrap_or(u16::MAX)
}

/// A handle to the running acceptor and I/O workers.
pub struct Serving {
    stopping: watch::Sender<bool>,
    acceptor: JoinHandle<()>,
    shards: Vec<JoinHandle<()>>,
    audit: Option<Audit>,
}

/// Serves peers and metrics, and clients after [`Opener::open`]. `office` must be sized for [`shards`] I/O workers.
///
/// # Errors
/// When the OS cannot provide a thread or a runtime.
pub fn serve(node: Arc<Node>, bound: Bound, office: PostOffice, options: &Options) -> io::Result<(Serving, Opener)> {
    let (stopping, stop) = watch::channel(false);
    let (open, opened) = watch::channel(false);
    let (leaderless_sender, leaderless) = watch::channel(false);
    let gateway_places = gateway::places(options);
    let unfinished = Unfinished::new(node.budget.clone(), options.message_bytes_max);
    let (audit, options, stopping_seen) = (options.audit.clone(), options.clone(), stop.clone());
    let calls = Arc::new(Calls::within(&node.budget));
    let front = Front { node, options, stopping: stopping_seen, leaderless, gateway_places, unfinished, calls };
    let mut leaderless_sender = Some(leaderless_sender);
    let mut doors = Vec::new();
    let mut threads = Vec::new();
    for number in 0..office.shards() {
        let (door, sockets) = mpsc::channel(SOCKETS_WAITING_MAX);
        doors.push(door);
        let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(shards().into()).build()?;
        let front = Arc::new(front.clone());
        let shard = Shard { number, front, office: office.clone(), for_all: leaderless_sender.take() };
        let thread = std::thread::Builder::new().name(format!("io-{number}")).stack_size(TXN_STACK_BYTES);
        threads.push(thread.spawn(move || shard.run(runtime, sockets))?);
    }
    let for_clients = bound.listeners.iter().filter(|(_, it)| matches!(it.role, Role::Client | Role::Grpc));
    let addresses = for_clients.map(|(listener, entrance)| Ok((listener.address()?, !entrance.is_open)));
    let opener = Opener { open, addresses: addresses.collect::<io::Result<_>>()? };
    let acceptor =
        std::thread::Builder::new().name("accept".into()).spawn(move || accept_all(bound, doors, stop, opened))?;
    Ok((Serving { stopping, acceptor, shards: threads, audit }, opener))
}

/// Starts accepting client connections.
pub struct Opener {
    open: watch::Sender<bool>,
    /// The gRPC addresses, and whether each requires TLS.
    addresses: Vec<(String, bool)>,
}

impl Opener {
    pub fn open(&self) {
        self.open.send_replace(true);
        info!("ready to serve client requests");
        for (address, is_secure) in &self.addresses {
            let words = match is_secure {
                true => "serving client traffic securely",
                false => "serving client traffic insecurely; this is strongly discouraged!",
            };
            info!(words, traffic = "grpc+http", address = address.as_str());
        }
    }
}

impl Serving {
    /// Ends open streams, gives calls in flight a grace period, and closes every connection.
    pub fn stop(self) {
        self.stopping.send_replace(true);
        for thread in std::iter::once(self.acceptor).chain(self.shards) {
            thread.join().expect("a panic on an API thread ends the process");
        }
        self.audit.iter().for_each(Audit::finish);
    }
}

fn accept_all(
    bound: Bound,
    doors: Vec<mpsc::Sender<Accepted>>,
    stop: watch::Receiver<bool>,
    opened: watch::Receiver<bool>,
) {
    let Bound { runtime, listeners } = bound;
    let shares = files::Shares::of_this_process();
    let [clients, peers, monitors] = [shares.clients, shares.peers, shares.metrics].map(Places::new);
    runtime.block_on(async move {
        let mut accepting = JoinSet::new();
        for (listener, entrance) in listeners {
            let role = entrance.role;
            let places = match role {
                Role::Client | Role::Grpc | Role::ClientPages => &clients,
                Role::Peer => &peers,
                Role::Metrics => &monitors,
            };
            let accepts = accept(listener, entrance, doors.clone(), places.clone());
            let opened = opened.clone();
            accepting.spawn(async move {
                // Clients wait in the listen backlog until this member knows the cluster.
                if !matches!(role, Role::Peer | Role::Metrics) {
                    becomes_true(opened).await;
                }
                accepts.await;
            });
        }
        // Dropping the set then closes the listeners.
        becomes_true(stop).await;
    });
}

async fn accept(listener: Listener, entrance: Entrance, doors: Vec<mpsc::Sender<Accepted>>, places: Places) {
    for door in doors.iter().cycle() {
        let (socket, address) = loop {
            match listener.accept().await {
                Ok(accepted) => break accepted,
                Err(error) => {
                    warn!("a connection could not be accepted", error = error.to_string());
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        };
        let place = places.take().await;
        if door.send(Accepted { socket, address, entrance: entrance.clone(), place }).await.is_err() {
            return;
        }
    }
}

struct Shard {
    number: u16,
    front: Arc<Front>,
    office: PostOffice,
    /// Set on the I/O worker that runs the global tasks.
    for_all: Option<watch::Sender<bool>>,
}

impl Shard {
    fn run(self, runtime: Runtime, sockets: mpsc::Receiver<Accepted>) {
        runtime.block_on(self.serve(sockets));
        // Blocking tasks that still run have no caller left.
        runtime.shutdown_background();
    }

    async fn serve(self, mut sockets: mpsc::Receiver<Accepted>) {
        tokio::spawn(self.office.run_shard(self.number, self.front.node.patience));
        if let Some(leaderless) = self.for_all {
            tokio::spawn(watch_leader(Arc::clone(&self.front), leaderless));
            tokio::spawn(fold_samples());
            let node = Arc::clone(&self.front.node);
            tokio::spawn(node.questions.clone().answer_all(Arc::clone(&node)));
            tokio::spawn(service::full_disk::watch(node));
        }
        let pages = connection::Pages::new(&self.front);
        let stopping = becomes_true(self.front.stopping.clone());
        tokio::pin!(stopping);
        let mut connections = Connections::default();
        let mut looks = tokio::time::interval(LOOK_EVERY);
        // After a pause of the whole process, clients get time to read.
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                () = &mut stopping => break,
                Some(ended) = tasks.join_next_with_id() => {
                    connections.closed(ended.map_or_else(|error| error.id(), |(id, ())| id));
                }
                accepted = sockets.recv() => {
                    let Some(accepted) = accepted else { break };
                    let client = Arc::new(Client::new(accepted.address, accepted.entrance.role, self.front.node.budget.clone()));
                    let served = serve_one(Arc::clone(&self.front), pages.clone(), Arc::clone(&client), accepted);
                    connections.opened(client, tasks.spawn(served));
                    // Yields after each connection. Otherwise a client that opens many, with a thousand calls each, would make
                    // all others wait for the whole burst.
                    tokio::task::yield_now().await;
                }
                _ = looks.tick() => connections.look(&self.front.node.budget),
            }
        }
        let drained = async {
            while tasks.join_next().await.is_some() {}
            service::all_have_left().await;
        };
        // Tasks that outlast the grace period are aborted with the set.
        drop(tokio::time::timeout(STOP_GRACE, drained).await);
    }
}

async fn serve_one(front: Arc<Front>, pages: connection::Pages, client: Arc<Client>, accepted: Accepted) {
    let Accepted { socket, entrance, place, .. } = accepted;
    if let Ok(socket) = TcpStream::from_std(socket) {
        connection::serve(front, pages, (socket, entrance), client, place).await;
    }
}

/// Resolves once the value is true or its sender is dropped.
pub(super) async fn becomes_true(mut value: watch::Receiver<bool>) {
    drop(value.wait_for(|value| *value).await);
}

/// Tells streams that require a leader when there has been none for [`LEADERLESS_LOOKS_MAX`] election timeouts.
async fn watch_leader(front: Arc<Front>, leaderless: watch::Sender<bool>) {
    let mut looks = tokio::time::interval(front.options.election_timeout);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut without = 0;
    loop {
        looks.tick().await;
        without = match front.node.consensus.status().leader {
            Some(_) => 0,
            None => u32::min(without + 1, LEADERLESS_LOOKS_MAX),
        };
        let now = without == LEADERLESS_LOOKS_MAX;
        leaderless.send_if_modified(|before| std::mem::replace(before, now) != now);
    }
}

async fn fold_samples() {
    let mut interval = tokio::time::interval(FOLD_INTERVAL);
    loop {
        interval.tick().await;
        metrics::get().fold_samples();
    }
}
